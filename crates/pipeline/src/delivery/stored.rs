//! Deduplication: tests whether a queued event (a `WindowEntry`) is already in the stream, so that the sink task can
//! skip the events that the source resends after a restart.
//!
//! When the sink opens the stream, it reads the stream's end (the *read-back*), and keeps a hash (*digest*) of each
//! message id in [`StoredIds`]. Two events may share an id, so the digest is combined with the event's commit LSN if
//! the message has one.

use waljet_event::Lsn;

use crate::delivery::window::WindowEntry;
use crate::{IdDigest, StoredIds};

impl WindowEntry {
    /// Returns the digest of the event's id, also if no message can be made of it.
    pub(crate) fn id_digest(&self) -> Option<IdDigest> {
        match (&self.message, &self.raw) {
            (Some(message), _) => Some(IdDigest::of(&message.id)),
            (None, raw) => raw.as_ref().and_then(|raw| raw.id_digest()),
        }
    }
}

impl StoredIds {
    /// Returns whether the stream contains an event.
    pub(crate) fn contains(&self, entry: &WindowEntry) -> bool {
        // A retried dead letter was already looked up in the stream before it was queued.
        if entry.dead_letter.is_some() {
            return false;
        }
        if self.before.is_some_and(|before| entry.position.commit_lsn < before) {
            return true;
        }
        if self.ids.is_empty() {
            return false;
        }
        // A row that cannot be published is in the stream if its dead letter was edited and retried.
        let Some(message) = &entry.message else { return entry.id_digest().is_some_and(|id| self.ids.contains(&id)) };
        let id = IdDigest::of(&message.id);
        let commit_lsn = message.position.commit_lsn;
        // A message with a position header was recorded with its commit LSN. One without that header was recorded by
        // its id alone, or together with its subject if the stream has other publishers.
        self.ids.contains(&id.at(commit_lsn))
            || self.ids.contains(&id)
            || self.ids.contains(&id.under(message.subject.as_str()))
            || trimmed(&message.id, commit_lsn).is_some_and(|id| self.ids.contains(&id))
    }

    /// Removes an event from the set, so that a second event with the same id in the same transaction does not count as
    /// stored, too.
    pub(crate) fn remove(&mut self, entry: &WindowEntry) {
        let Some(message) = entry.message.as_ref().filter(|_| !self.ids.is_empty()) else { return };
        let commit_lsn = message.position.commit_lsn;
        if !self.ids.remove(&IdDigest::of(&message.id).at(commit_lsn))
            && let Some(id) = trimmed(&message.id, commit_lsn).filter(|_| entry.dead_letter.is_none())
        {
            self.ids.remove(&id);
        }
    }
}

/// The digest of an id without leading and trailing blanks; `None` if it has none. A stream may have messages that an
/// older relay has stored with the id in this form, and these must be recognized, too.
fn trimmed(id: &str, commit_lsn: Lsn) -> Option<IdDigest> {
    let trimmed = id.trim();
    (trimmed.len() < id.len()).then(|| IdDigest::of(trimmed).at(commit_lsn))
}

//! What the keeper knows, and what follows from it: when a checkpoint is due, and what it contains.

use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Lsn, Timestamp};

use super::horizons::Horizons;
use super::schedule::Due;
use crate::{Checkpoint, Confirmed, FailureLog, LastCommit, Replace, StreamMark};

/// The position of an idle relay moves with the WAL of other sessions. Only after this much WAL is it stored at once:
/// each save writes WAL itself, up to a page and a little more.
const SAVE_AT_ONCE: u64 = 64 * 1024;

/// How often the relay checks whether an unusable store has become usable.
const CHECK_UNUSABLE: Duration = Duration::from_secs(30);

/// Ends the stored settings of a publication that may have skipped rows, so that they differ from all real ones.
const MAY_SKIP: char = '?';

/// The progress of the lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// Everything up to here is stored.
    pub(crate) confirmed: Option<Confirmed>,
    /// The last transaction with stored events.
    pub(crate) last_commit: Option<LastCommit>,
    /// The last known state of the stream.
    pub(crate) stream: Option<StreamMark>,
    /// How many connections of the source the lane knows.
    pub(crate) connections: u64,
}

impl Progress {
    pub(super) fn has_other_stream_than(&self, saved: &Checkpoint) -> bool {
        self.stream.is_some() && self.stream != saved.stream
    }
}

/// What the store contains. Until it has a checkpoint, positions are reported at once.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one value")]
pub(super) enum Content {
    /// Nothing yet, or no store is wanted.
    Empty,
    /// It does not exist, or must not be used. The operator was warned.
    Unusable,
    Saved(Checkpoint),
}

/// What this process knows about a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gap {
    None,
    /// The operator has accepted the one in the store, which the next save may replace.
    Accepted,
    /// It has detected one, and stores no position any more.
    Detected,
    /// The store has that gap.
    Stored,
}

/// The publication of the current connection.
#[derive(Debug)]
struct Publication {
    settings: String,
    may_skip: bool,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) content: Content,
    pub(super) saved_at: Instant,
    /// The latest position that this process tried to store. The store may have it although its answer was lost.
    pub(super) tried: Option<Confirmed>,
    pub(super) horizons: Horizons,
    publication: Option<Publication>,
    pub(super) gap: Gap,
    /// Whether the database has the history that the positions belong to. Until then, no position may replace one that
    /// a restored database still knows.
    pub(super) is_proven: bool,
    /// How many connections were made. Until the lane knows the last one, its position may be of a lost history.
    pub(super) connections: u64,
    pub(super) logged: FailureLog,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            content: Content::Empty,
            saved_at: Instant::now(),
            tried: None,
            horizons: Horizons::default(),
            publication: None,
            gap: Gap::None,
            is_proven: false,
            connections: 0,
            logged: FailureLog::default(),
        }
    }

    /// Returns the position of the lane if it may be reported without a save.
    pub(super) fn needs_no_save(&self, progress: &Progress, own_wal: u64) -> Option<Lsn> {
        let confirmed = self.valid_position(progress)?;
        self.saved().is_none_or(|saved| distance(saved, confirmed) <= own_wal).then_some(confirmed.lsn)
    }

    /// Returns when the progress of the lane must be stored.
    pub(super) fn due(&self, progress: &Progress, own_wal: u64, interval: Duration) -> Due {
        let Some(confirmed) = self.valid_position(progress) else { return Due::Never };
        let saved = match &self.content {
            Content::Saved(saved) => saved,
            Content::Unusable if self.saved_at.elapsed() > CHECK_UNUSABLE => return Due::At(Instant::now()),
            Content::Empty | Content::Unusable => return Due::Never,
        };
        let moved = distance(saved, confirmed);
        if progress.has_other_stream_than(saved) || self.horizons.has_news(confirmed.lsn) || moved >= SAVE_AT_ONCE {
            Due::At(self.saved_at + interval)
        } else if moved > own_wal {
            Due::AfterDelay
        } else {
            Due::Never
        }
    }

    /// Returns the next checkpoint, and what it may replace. What the lane does not know stays as it is: the position
    /// of an idle relay moves even if it has never reached the broker.
    pub(super) fn next(&self, progress: &Progress, at: Timestamp) -> Option<(Checkpoint, Replace)> {
        let (confirmed, saved) = (self.valid_position(progress)?, self.saved());
        let before = saved.filter(|saved| saved.confirmed.history == confirmed.history);
        let reached = self.horizons.reached(confirmed.lsn);
        let visible = reached.map(|horizon| horizon.visible.clone().with(before.and_then(|old| old.visible.as_ref())));
        let next = Checkpoint {
            confirmed: resume(Some(confirmed), saved)?,
            last_commit: progress.last_commit.or_else(|| saved?.last_commit),
            stream: progress.stream.clone().or_else(|| saved?.stream.clone()),
            visible: visible.or_else(|| saved?.visible.clone()),
            publication: self.publication(),
            gap: None,
            at,
        };
        Some((next, if self.gap == Gap::Accepted { Replace::Anything } else { Replace::Earlier }))
    }

    /// Notes that a checkpoint is sent to the store.
    pub(super) fn tries(&mut self, next: &Checkpoint) {
        self.tried = Some(next.confirmed);
        if next.stream.is_some() && self.saved().is_none_or(|saved| saved.stream != next.stream) {
            self.horizons.has_events_up_to(next.confirmed.lsn);
        }
    }

    /// Takes the checkpoint that was read. Its publication counts until the server shows one.
    pub(super) fn loaded(&mut self, stored: Checkpoint) {
        if let (None, Some(text)) = (&self.publication, &stored.publication) {
            let (settings, may_skip) = (text.trim_end_matches(MAY_SKIP).to_owned(), text.ends_with(MAY_SKIP));
            self.publication = Some(Publication { settings, may_skip });
        }
        self.content = Content::Saved(stored);
    }

    pub(super) fn saved(&self) -> Option<&Checkpoint> {
        if let Content::Saved(saved) = &self.content { Some(saved) } else { None }
    }

    /// Returns the saved checkpoint with the latest position that the store may have. It would not take an earlier one.
    pub(super) fn latest(&self) -> Option<Checkpoint> {
        Some(Checkpoint { confirmed: resume(self.tried, self.saved())?, ..self.saved()?.clone() })
    }

    pub(super) fn set_publication(&mut self, settings: String) {
        self.publication = Some(Publication { settings, may_skip: false });
    }

    /// Returns the publication in its stored form.
    pub(super) fn publication(&self) -> Option<String> {
        let Publication { settings, may_skip } = self.publication.as_ref()?;
        Some(settings.chars().chain(may_skip.then_some(MAY_SKIP)).collect())
    }

    /// Notes that rows may have been skipped. Returns the checkpoint that says so, unless that is stored.
    pub(super) fn mark_skipped(&mut self) -> Option<Checkpoint> {
        self.publication.as_mut()?.may_skip = true;
        let publication = self.publication();
        let latest = self.latest().filter(|latest| latest.publication != publication)?;
        Some(Checkpoint { publication, ..latest })
    }

    /// Returns the position of the lane, if it may be stored and reported to the server.
    fn valid_position(&self, progress: &Progress) -> Option<Confirmed> {
        let has_ended = matches!(self.gap, Gap::Detected | Gap::Stored);
        progress.confirmed.filter(|_| !has_ended && self.is_proven && progress.connections >= self.connections)
    }
}

/// Returns how far a position is past the saved one. That of another timeline says nothing about this one's slot.
fn distance(saved: &Checkpoint, now: Confirmed) -> u64 {
    if now.history == saved.confirmed.history { now.lsn.bytes_since(saved.confirmed.lsn) } else { u64::MAX }
}

/// Returns where to resume: at the position that this process knows, unless the store has a later one. Then another
/// relay had this slot, and may have followed the database to a later timeline.
pub(crate) fn resume(own: Option<Confirmed>, stored: Option<&Checkpoint>) -> Option<Confirmed> {
    match (own, stored.map(|stored| stored.confirmed)) {
        (Some(own), Some(stored)) if own.follows(stored) => Some(own),
        (own, stored) => stored.or(own),
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::History;

    use super::*;

    fn confirmed(timeline: u32, lsn: u64) -> Confirmed {
        Confirmed { history: History { system_id: 7, timeline }, lsn: Lsn(lsn) }
    }

    fn checkpoint(timeline: u32, lsn: u64) -> Checkpoint {
        Checkpoint::new(confirmed(timeline, lsn), Timestamp(0))
    }

    #[test]
    fn the_later_position_of_one_history_counts() {
        assert_eq!(resume(None, None), None);
        assert_eq!(resume(Some(confirmed(1, 5)), None), Some(confirmed(1, 5)));
        assert_eq!(resume(None, Some(&checkpoint(1, 5))), Some(confirmed(1, 5)));
        assert_eq!(resume(Some(confirmed(1, 5)), Some(&checkpoint(1, 9))), Some(confirmed(1, 9)));
        assert_eq!(resume(Some(confirmed(1, 9)), Some(&checkpoint(1, 5))), Some(confirmed(1, 9)));
    }

    #[test]
    fn of_two_timelines_the_later_one_counts() {
        assert_eq!(resume(Some(confirmed(1, 9)), Some(&checkpoint(2, 5))), Some(confirmed(2, 5)));
        assert_eq!(resume(Some(confirmed(2, 5)), Some(&checkpoint(1, 9))), Some(confirmed(2, 5)));
    }
}

//! Divides the queued events into *groups* for the `atomic` publisher mode. NATS stores each group as one atomic batch:
//! completely or not at all.
//!
//! A group is normally one database transaction. The events are numbered *entries* of the *window*, the sink task's
//! queue. Before the sink task sends an entry, it asks for the entry's [`Readiness`]. That scans ahead to the end of
//! the transaction, or to the first entry that cannot be in the same batch.

use std::ops::Range;

use tokio::time::Instant;

use crate::delivery::sink_state::dead_letters::{DeadLetterTracker, Handling};
use crate::delivery::window::Window;
use crate::{Placement, StoredIds};

/// The parts of the sink's state that decide whether an entry can be sent now.
#[derive(Debug)]
pub(crate) struct GroupingInput<'a> {
    pub(crate) window: &'a Window,
    pub(crate) dead_letters: &'a DeadLetterTracker,
    /// No more events will come.
    pub(crate) ends: bool,
    /// No more events can come until something leaves the window.
    pub(crate) full: bool,
}

/// Whether an entry can be sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The entry can be sent, at this position within its group.
    Now(Placement),
    /// The entry must wait until more of its transaction has been received.
    Later,
    /// The entry with this number cannot be sent, so its whole transaction waits.
    Blocked(u64),
}

/// Decides which window entries form one atomic batch.
///
/// A transaction waits in the window until its end is received, or until it is larger than a batch or the window. Then
/// it is sent in several parts, and no part counts as whole.
#[derive(Debug, Default)]
pub(crate) struct Grouping {
    /// The maximum number of entries in a group.
    max_entries: u64,
    /// The current group.
    group: Option<Group>,
    /// The entries that were already checked for a group whose end has not been received. The scan resumes after them.
    scanned: Option<Range<u64>>,
}

/// The entries `first..end`.
#[derive(Clone, Copy, Debug)]
struct Group {
    first: u64,
    end: u64,
    /// Whether the group is a whole transaction.
    whole: bool,
}

/// Why a group ends.
enum GroupEnd {
    /// The transaction ends.
    Complete,
    /// The next entry of the transaction cannot be in the same group.
    Cut,
}

impl Grouping {
    pub(crate) fn new(max_entries: usize) -> Self {
        Self { max_entries: max_entries.max(1) as u64, group: None, scanned: None }
    }

    /// Returns whether an entry can be sent now. The caller asks for the entries in window order.
    pub(crate) fn readiness(&mut self, number: u64, stored: &StoredIds, view: &GroupingInput<'_>) -> Readiness {
        let current = self.group.filter(|group| (group.first..group.end).contains(&number));
        let Group { first, end, whole } = match current {
            Some(group) => group,
            None => match self.form_group(number, stored, view) {
                Ok(group) => group,
                Err(readiness) => return readiness,
            },
        };
        Readiness::Now(Placement { first: number == first, last: number + 1 == end, whole })
    }

    /// Returns whether an entry belongs to the current group, and is not its only one.
    pub(crate) fn is_grouped(&self, number: u64) -> bool {
        self.group.is_some_and(|Group { first, end, .. }| end - first > 1 && (first..end).contains(&number))
    }

    /// Returns the first entry of the transaction whose end was not received, if none of its entries was sent.
    pub(crate) fn unfinished_transaction(&self, window: &Window) -> Option<u64> {
        if window.is_between_transactions() {
            return None;
        }
        let last = window.end().checked_sub(1)?;
        let commit_lsn = window.get(last)?.position.commit_lsn;
        let is_same_transaction =
            |number: &u64| window.get(*number).is_some_and(|entry| entry.position.commit_lsn == commit_lsn);
        let first = (window.front()..=last).rev().take_while(is_same_transaction).last()?;
        let begun =
            window.continues_transaction(first, commit_lsn) || self.group.is_some_and(|group| group.end > first);
        (!begun).then_some(first)
    }

    /// Forms the group that begins with entry `first`. The error says why that entry has to wait.
    fn form_group(&mut self, first: u64, stored: &StoredIds, view: &GroupingInput<'_>) -> Result<Group, Readiness> {
        let GroupingInput { window, dead_letters, ends, full } = *view;
        let Some(entry) = window.get(first) else { return Err(Readiness::Later) };
        let (commit_lsn, now) = (entry.position.commit_lsn, Instant::now());
        // A retried dead letter is always sent alone.
        if entry.dead_letter.is_some() {
            let group = Group { first, end: first + 1, whole: false };
            self.group = Some(group);
            return Ok(group);
        }
        let mut end =
            self.scanned.as_ref().filter(|scanned| scanned.start == first).map_or(first, |scanned| scanned.end);
        let group_end = loop {
            let Some(entry) = window.get(end) else {
                self.scanned = Some(first..end);
                if window.is_between_transactions() {
                    break GroupEnd::Complete;
                }
                // Send what is there if the rest cannot come: the source has ended, or this transaction fills the
                // window.
                if ends || (full && window.front() == first) {
                    break GroupEnd::Cut;
                }
                return Err(Readiness::Later);
            };
            // A retried dead letter is queued only between transactions, so it also marks the end of this one.
            if entry.position.commit_lsn != commit_lsn || entry.dead_letter.is_some() {
                break GroupEnd::Complete;
            }
            let handling = dead_letters.handling(end, entry, now);
            let is_group_full = end - first >= self.max_entries;
            // An entry that is already in the stream or in the dead-letter store must not be sent again.
            let is_handled = handling == Handling::Done || stored.contains(entry) || dead_letters.contains(entry);
            // The stream was not read far enough to show whether it has this entry.
            let may_be_stored = stored.through.is_some_and(|through| !entry.position.at_or_before(&through));
            if is_group_full || is_handled || may_be_stored {
                break GroupEnd::Cut;
            }
            match handling {
                Handling::Send => {}
                Handling::Wait => return Err(Readiness::Blocked(end)),
                // Send the entries before this one first, because they may have the same ordering key.
                _ => break GroupEnd::Cut,
            }
            end += 1;
        };
        let whole = matches!(group_end, GroupEnd::Complete) && !window.continues_transaction(first, commit_lsn);
        let group = Group { first, end: end.max(first + 1), whole };
        self.group = Some(group);
        self.scanned = None;
        Ok(group)
    }
}

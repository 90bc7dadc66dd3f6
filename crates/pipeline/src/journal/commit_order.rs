//! Restores the order of the commits among the entries of the *journal*, the index of published events.
//!
//! The journal has the order of the stream. In `lanes` mode, that differs from the order of the commits, because events
//! with different ordering keys overtake each other.

use super::{EntryOrigin, JournalEntry};
use crate::DEFAULT_MAX_EVENTS;
use crate::locate::went_back;

/// How many events one event can overtake, or be overtaken by: all of them were in the largest possible window.
pub(super) const MAX_OVERTAKEN: usize = DEFAULT_MAX_EVENTS;

/// Sorts the entries that are read in the stream's order, in bounded memory.
#[derive(Debug, Default)]
pub(super) struct CommitOrder {
    /// The last entries, which may have overtaken entries that are not read yet.
    held: Vec<JournalEntry>,
}

impl CommitOrder {
    /// Takes the next entries, or `None` at the end. Returns those whose place is now certain, or `None` after the
    /// last.
    pub(super) fn push(&mut self, next: Option<Vec<JournalEntry>>) -> Option<Vec<JournalEntry>> {
        let mut entries = std::mem::take(&mut self.held);
        let Some(next) = next else { return Some(entries).filter(|rest| !rest.is_empty()) };
        entries.extend(next);
        for run in entries.chunk_by_mut(are_comparable) {
            run.sort_by_key(|entry| (entry.position.commit_lsn, entry.position.ordinal));
        }
        self.held = entries.split_off(entries.len().saturating_sub(MAX_OVERTAKEN));
        Some(entries)
    }
}

/// Returns whether the positions of two neighbours show the order of their commits. They do not for a retried dead
/// letter, for a row that a catch-up has published, or after a restore or a failover. No entry is moved past those.
fn are_comparable(earlier: &JournalEntry, later: &JournalEntry) -> bool {
    [earlier, later].iter().all(|entry| entry.origin == EntryOrigin::Row && !entry.position.is_from_table())
        && earlier.position.history == later.position.history
        && !went_back((&earlier.position, earlier.commit_time), (&later.position, later.commit_time))
}

#[cfg(test)]
mod tests {
    use waljet_event::{Lsn, Position, Timestamp};

    use super::*;

    fn entry(commit: u64) -> JournalEntry {
        JournalEntry { position: Position { commit_lsn: Lsn(8 * commit), ..Position::default() }, ..Default::default() }
    }

    fn sorted(parts: Vec<Vec<JournalEntry>>) -> Vec<u64> {
        let mut order = CommitOrder::default();
        let entries = parts.into_iter().map(Some).chain([None, None]).filter_map(|part| order.push(part)).flatten();
        entries.map(|entry| entry.position.commit_lsn.0 / 8).collect()
    }

    #[test]
    fn an_event_that_a_whole_window_has_overtaken_comes_first_again() {
        let last = 3 * MAX_OVERTAKEN as u64;
        let late = last - MAX_OVERTAKEN as u64;
        let others = (1..=last).filter(|commit| *commit != late).map(entry).collect();
        assert_eq!(sorted(vec![others, vec![entry(late)]]), Vec::from_iter(1..=last));
    }

    #[test]
    fn no_event_is_moved_past_one_whose_position_does_not_show_the_order() {
        let changes: [fn(&mut JournalEntry); 4] = [
            |entry| entry.origin = EntryOrigin::Retried,
            |entry| entry.position.commit_lsn.0 += 7,
            |entry| entry.position.history.timeline = 2,
            |entry| entry.commit_time = Timestamp(60_000_000),
        ];
        for change in changes {
            let mut entries = Vec::from([5, 4, 1].map(entry));
            change(&mut entries[2]);
            assert_eq!(sorted(vec![entries]), [4, 5, 1]);
        }
    }
}

//! The last step of `waljet verify`: checks that the events of each aggregate are stored in order. Different aggregates
//! may overtake each other, as in the publisher mode `lanes`.

use waljet_fault::Fault;
use waljet_job::Reporter;

use super::entry::SortEntry;
use super::report::{Difference, VerifyReport};
use super::sort::Sorter;

/// The stored events, by ordering key and then by their sequence in the stream.
#[derive(Default)]
pub(super) struct Order(Sorter);

impl Order {
    /// Adds a row with its message.
    pub(super) fn add(&mut self, row: SortEntry, message: &SortEntry) -> Result<(), Fault> {
        let SortEntry { id, key, table, sequence, .. } = row;
        // The high half of the sort key is the aggregate's digest, and the low half the stream sequence.
        let key = u128::from(key) << 64 | u128::from(message.sequence.unwrap_or_default().unsigned_abs());
        self.0.push(key, &SortEntry { id, table, sequence, position: message.position, ..SortEntry::default() })
    }

    /// Reports each event that is stored directly after a later event of its aggregate.
    pub(super) fn check(self, report: &mut VerifyReport, reporter: &dyn Reporter) -> Result<(), Fault> {
        let mut previous: Option<(u128, SortEntry)> = None;
        self.0.drain(&mut *reporter.begin("checking the order"), |key, event| {
            // Compare with the previous event only if it is of the same aggregate (the high half of the key).
            if let Some((_, before)) = previous.as_ref().filter(|(other, _)| other >> 64 == key >> 64)
                && is_earlier(&event, before)
            {
                let detail = || format!("is stored after the later event {}", before.id);
                report.add_of(Difference::Reordered, &event, Some(key as i64), detail);
            }
            previous = Some((key, event));
            Ok(())
        })
    }
}

/// Returns whether `event` must come before `other`.
fn is_earlier(event: &SortEntry, other: &SortEntry) -> bool {
    let inserted_first = event.table == other.table && event.sequence.is_some() && event.sequence < other.sequence;
    match (event.position, other.position) {
        // A catch-up publishes rows of any age from the table, with a new position. So its position says nothing about
        // the order, and only the sequence column shows that the event should have come first.
        (Some(one), _) if one.from_table && inserted_first => true,
        // Positions of different clusters or timelines cannot be compared.
        (Some(one), Some(other)) if one.history != other.history => false,
        // Commit order decides. A transaction that inserted first may have committed later.
        (Some(one), Some(other)) if one.commit_lsn != other.commit_lsn => one.commit_lsn < other.commit_lsn,
        (Some(one), Some(other)) => one.ordinal < other.ordinal || inserted_first,
        _ => inserted_first,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::WalPosition;

    #[test]
    fn commits_decide_the_order_and_the_sequence_column_only_without_them() {
        // An event has its row's sequence, and optionally a history and a commit LSN. LSN 71 stands for a catch-up.
        let event = |sequence, commit: Option<(u32, u64)>| SortEntry {
            sequence: Some(sequence),
            position: commit.map(|(history, commit_lsn)| WalPosition {
                history,
                commit_lsn,
                ordinal: 0,
                from_table: commit_lsn == 71,
            }),
            ..SortEntry::default()
        };
        let stored = event(5, Some((1, 50)));
        // The commit order overrides the sequence column.
        assert!(is_earlier(&event(6, Some((1, 40))), &stored) && !is_earlier(&event(4, Some((1, 60))), &stored));
        // Within one commit, the column counts. Another history cannot be compared.
        assert!(is_earlier(&event(4, Some((1, 50))), &stored) && !is_earlier(&event(4, Some((2, 40))), &stored));
        // Without a position, only the column counts.
        assert!(is_earlier(&event(4, None), &stored) && !is_earlier(&event(6, None), &stored));
        // For the event of a catch-up, the column counts too, in any history.
        assert!(is_earlier(&event(4, Some((1, 71))), &stored) && !is_earlier(&event(6, Some((1, 71))), &stored));
        assert!(is_earlier(&event(4, Some((2, 71))), &stored));
        // The sequences of different tables cannot be compared.
        assert!(!is_earlier(&SortEntry { table: 1, ..event(4, None) }, &stored));
    }
}

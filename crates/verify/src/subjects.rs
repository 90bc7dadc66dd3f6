//! Decides, for `waljet verify`, which absent events were removed by the stream's per-subject limit
//! (`max_msgs_per_subject`), and are therefore expired instead of missing. That is the case if the subject is full and
//! all of its messages are newer than the event's outbox row.
//!
//! There can be too many subjects to keep in memory. So all messages, and the rows without a message, go through an
//! external sort. The high half of the key is the subject's digest, and the low half is the stream sequence. One pass
//! then sees each subject's messages, oldest first, followed by its rows.

use waljet_fault::Fault;
use waljet_job::Silent;

use super::entry::SortEntry;
use super::report::VerifyReport;
use super::sort::Sorter;

/// The sort position of a row: after all messages of its subject.
const AFTER_MESSAGES: u64 = u64::MAX;

/// The messages and the rows without a message, by subject.
pub(super) struct Subjects {
    /// How many messages the stream keeps of a subject.
    max_per_subject: u64,
    entries: Sorter,
}

impl Subjects {
    pub(super) fn new(max_per_subject: u64) -> Self {
        Self { max_per_subject, entries: Sorter::default() }
    }

    /// Adds a message with the digest of its subject, and a time that is not before its commit.
    pub(super) fn message(&mut self, subject: u64, sequence: u64, time: Option<i64>) -> Result<(), Fault> {
        self.entries.push(u128::from(subject) << 64 | u128::from(sequence), &SortEntry { time, ..SortEntry::default() })
    }

    /// Adds a row that has no message.
    pub(super) fn row(&mut self, row: &SortEntry) -> Result<(), Fault> {
        self.entries.push(u128::from(row.subject) << 64 | u128::from(AFTER_MESSAGES), row)
    }

    /// Reports each row as expired or missing. A row's time may be up to `margin` ahead of UTC, if it has no time zone.
    pub(super) fn check(self, margin: i64, report: &mut VerifyReport) -> Result<(), Fault> {
        let Self { max_per_subject, entries } = self;
        let (mut current_subject, mut count, mut oldest) = (None, 0_u64, None);
        entries.drain(&mut Silent, |key, entry| {
            // A new subject begins. Its first entry is its oldest message, if it has any.
            if current_subject.replace(key >> 64) != Some(key >> 64) {
                (count, oldest) = (0, entry.time);
            }
            let is_message = key as u64 != AFTER_MESSAGES;
            if is_message {
                count += 1;
            } else if count >= max_per_subject && entry.time <= oldest.map(|time: i64| time.saturating_add(margin)) {
                // The subject is full, and even its oldest message is newer than this row.
                report.rows.expired += 1;
            } else {
                report.add_missing(&entry);
            }
            Ok(())
        })
    }
}

//! The merge step of `waljet verify`, a sort-merge join of the outbox rows with the stream's messages.
//!
//! The input is sorted by event id, and has one *entry* for each row, each message, and each *explanation*: a fact that
//! excuses an absent or different message, such as a dead letter or an event that is still in the slot. For each id,
//! the rows are paired with the messages and their digests are compared. A row without a message is reported as
//! missing, unless an explanation or one of the [`ComparisonLimits`] accounts for it.

use std::ops::Range;

use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_job::Reporter;

use super::entry::{EntryKind, SortEntry};
use super::order::Order;
use super::report::{Difference, VerifyReport, time_text};
use super::schemas::BEYOND_LIMITS;
use super::sort::Sorter;
use super::subjects::Subjects;

/// The maximum number of entries of one kind kept per id. A publisher may give the same id to millions of messages.
const MAX_ENTRIES_PER_KIND: usize = 100;

/// The limits that decide whether something is a difference. Times are those of [`Timestamp`].
#[derive(Clone, Debug, Default)]
pub(super) struct ComparisonLimits {
    /// Messages without a row are ignored unless they were stored within this time span.
    pub(super) span: Range<i64>,
    /// The stream may have removed the messages of rows that were written up to this time.
    pub(super) expired: Option<i64>,
    /// The cleanup may have removed the events of rows up to this time. It deletes those rows soon afterwards, so a row
    /// without a time is no excuse for a missing event.
    pub(super) cleaned_up: Option<i64>,
    /// Events committed before this time are overdue if they are still waiting in the slot.
    pub(super) overdue: i64,
    /// Messages up to this sequence must have a row. `None` if no message has to.
    pub(super) rows_up_to: Option<i64>,
    /// Messages from this sequence on were stored during the comparison. Their rows may be too new to have been read.
    pub(super) first_new_sequence: Option<i64>,
    /// The cleanup may have removed the rows of messages that were stored before this time.
    pub(super) cleaned: Option<i64>,
    /// Whether some subjects of another relay's stream were not read. A row that waljet rejects may have one of them.
    pub(super) omits_subjects: bool,
    /// Whether another subject or header value in another relay's message is a difference, and not only a note. A
    /// shadow stream has other subjects on purpose.
    pub(super) requires_same_metadata: bool,
    /// How far the times in the rows may be ahead of UTC.
    pub(super) zone_margin: i64,
    /// The digest of each earlier history (cluster and timeline), with the LSN from which the database lacks its
    /// commits.
    pub(super) lost_from: Vec<(u32, Lsn)>,
}

/// Compares all entries, and writes the result to the report.
pub(super) fn compare(
    entries: Sorter,
    subjects: Option<Subjects>,
    limits: &ComparisonLimits,
    report: &mut VerifyReport,
    reporter: &dyn Reporter,
) -> Result<(), Fault> {
    let mut comparison = GroupComparison {
        limits,
        report,
        subjects,
        order: Order::default(),
        rows: Vec::new(),
        messages: Vec::new(),
        explanations: Vec::new(),
    };
    let mut current = None;
    entries.drain(&mut *reporter.begin("comparing rows and messages"), |key, entry| {
        if current.replace(key) != Some(key) {
            comparison.finish_id()?;
        }
        comparison.add(entry);
        Ok(())
    })?;
    comparison.finish_id()?;
    if let Some(subjects) = comparison.subjects {
        subjects.check(limits.zone_margin, comparison.report)?;
    }
    comparison.order.check(comparison.report, reporter)
}

/// A running comparison, with the entries of the current id.
struct GroupComparison<'a> {
    limits: &'a ComparisonLimits,
    report: &'a mut VerifyReport,
    /// Collects the rows without a message, if the stream has a limit for each subject.
    subjects: Option<Subjects>,
    /// Collects the matched events, whose order is checked at the end.
    order: Order,
    rows: Vec<SortEntry>,
    messages: Vec<SortEntry>,
    /// The entries that may explain an absence or a difference, such as dead letters and replayed copies.
    explanations: Vec<SortEntry>,
}

impl GroupComparison<'_> {
    fn add(&mut self, entry: SortEntry) {
        let list = match entry.kind() {
            // A row that was updated during the scan may have been read twice.
            EntryKind::Row | EntryKind::DroppedRow | EntryKind::RefusedRow if self.rows.contains(&entry) => return,
            EntryKind::Row | EntryKind::DroppedRow | EntryKind::RefusedRow => &mut self.rows,
            EntryKind::Message | EntryKind::Retried => &mut self.messages,
            EntryKind::OtherRow
            | EntryKind::Copy
            | EntryKind::InSlot
            | EntryKind::DeadLetter
            | EntryKind::Edited
            | EntryKind::Discarded => &mut self.explanations,
        };
        if list.iter().filter(|other| other.kind == entry.kind).count() < MAX_ENTRIES_PER_KIND {
            list.push(entry);
        }
    }

    /// Compares the rows and messages of the current id, and clears them.
    fn finish_id(&mut self) -> Result<(), Fault> {
        // With the relay's own stream, an `OtherRow` entry marks a row from before the relay, which is not compared.
        if !self.report.other_relay && self.explanation(EntryKind::OtherRow).is_some() {
            self.rows.clear();
        }
        self.messages.sort_unstable_by_key(|message| message.sequence);
        // A later message on another subject is a consumer's copy, and not a duplicate of the other relay.
        let subject = |entry: &SortEntry| entry.metadata.as_ref()?.subject.clone();
        if let Some(original) = self.messages.first().filter(|_| self.report.other_relay && self.rows.len() < 2) {
            let original = subject(original);
            self.messages.retain(|message| subject(message) == original);
        }
        let has_row = !self.rows.is_empty() || self.explanation(EntryKind::OtherRow).is_some();
        self.report.has_ids |= !self.messages.is_empty();
        self.report.has_common_id |=
            has_row && (!self.messages.is_empty() || self.explanation(EntryKind::Copy).is_some());
        if self.rows.is_empty() {
            self.count_messages_without_row();
        } else if self.messages.len() > self.rows.len() {
            self.report_duplicate();
        }
        // Two rows may have the same id. Sort those whose payload is in the stream to the end, so that they are popped
        // and matched first. Any other row is paired with the oldest remaining message.
        let payload = |entry: &SortEntry| entry.content.map(|content| content.payload);
        self.rows.sort_by_key(|row| self.messages.iter().any(|message| payload(message) == payload(row)));
        while let Some(row) = self.rows.pop() {
            self.report.count_row(row.time.map(Timestamp));
            let index = self.messages.iter().position(|message| payload(message) == payload(&row)).unwrap_or(0);
            if self.messages.is_empty() {
                self.count_row_without_message(&row)?;
            } else {
                let message = self.messages.remove(index);
                self.report.rows.stored += 1;
                self.check_content(&row, &message);
                if row.kind() == EntryKind::Row && message.kind() == EntryKind::Message {
                    self.order.add(row, &message)?;
                }
            }
        }
        self.messages.clear();
        self.explanations.clear();
        Ok(())
    }

    /// Returns the current id's explanation of this kind, if there is one.
    fn explanation(&self, kind: EntryKind) -> Option<&SortEntry> {
        self.explanations.iter().find(|other| other.kind() == kind)
    }

    /// Compares a message with its row, unless an operator has edited the event, and checks its schema.
    fn check_content(&mut self, row: &SortEntry, message: &SortEntry) {
        let difference = row.content.zip(message.content).and_then(|(row, message)| row.difference(&message));
        if self.explanation(EntryKind::Edited).is_none() {
            let metadata = row.metadata.as_ref().zip(message.metadata.as_ref());
            let change = metadata.and_then(|(expected, found)| self.report.metadata.compare(expected, found));
            let change = change.filter(|_| self.limits.requires_same_metadata);
            if let Some(detail) = difference.map(|part| format!("has {part} than its row")).or(change) {
                self.report.add_of(Difference::Changed, row, message.sequence, || detail);
            }
        }
        // If both have the same content, use the row's result: only the row is sure to know the schema's version.
        let validated = if difference.is_none() && row.content.is_some() { row } else { message };
        self.check_schema(validated.violation.as_deref(), message);
    }

    /// Counts the result of a validation. An empty `violation` means valid, and `None` that there is no schema.
    fn check_schema(&mut self, violation: Option<&str>, message: &SortEntry) {
        let Some(counts) = &mut self.report.schemas else { return };
        match violation {
            None => counts.without_schema += 1,
            Some("") => counts.valid += 1,
            Some(BEYOND_LIMITS) => counts.add_beyond_limits(&message.id),
            Some(violation) => {
                self.report.add(Difference::Invalid, &message.id, message.sequence, || violation.to_owned());
            }
        }
    }

    fn report_duplicate(&mut self) {
        let [first, second, ..] = self.messages.as_slice() else { return };
        let detail = || format!("was stored before, at {}", first.sequence.unwrap_or_default());
        self.report.add(Difference::Duplicated, &first.id, second.sequence, detail);
    }

    /// Counts a row without a message under the first reason that explains it, or else as missing.
    fn count_row_without_message(&mut self, row: &SortEntry) -> Result<(), Fault> {
        if let Some(copy) = self.explanation(EntryKind::Copy).cloned() {
            self.report.rows.replayed += 1;
            self.check_content(row, &copy);
        } else if row.kind() == EntryKind::DroppedRow {
            self.report.rows.dropped += 1;
        } else if self.explanation(EntryKind::Discarded).is_some() && self.explanation(EntryKind::DeadLetter).is_none()
        {
            self.report.rows.discarded += 1;
        } else if row.kind() == EntryKind::RefusedRow && !self.report.other_relay
            || self.explanation(EntryKind::DeadLetter).is_some()
        {
            self.report.rows.dead_letters += 1;
        } else if row.kind() == EntryKind::RefusedRow && self.limits.omits_subjects {
            self.report.rows.unknown += 1;
        } else if let Some(committed) = self.explanation(EntryKind::InSlot).and_then(|waiting| waiting.time) {
            if committed >= self.limits.overdue {
                self.report.rows.in_flight += 1;
            } else {
                self.report.overdue += 1;
                let detail = || format!("has waited for the relay since {}", time_text(Timestamp(committed)));
                self.report.add_of(Difference::Missing, row, None, detail);
            }
        } else if self.limits.expired.is_some_and(|limit| row.time.is_none_or(|written| written <= limit))
            || self.limits.cleaned_up.zip(row.time).is_some_and(|(limit, written)| written <= limit)
        {
            self.report.rows.expired += 1;
        } else if let Some(subjects) = &mut self.subjects {
            subjects.row(row)?;
        } else {
            self.report.add_missing(row);
        }
        Ok(())
    }

    /// Handles messages without a row. That is normal after a cleanup, and a difference only where a row is required.
    fn count_messages_without_row(&mut self) {
        let in_span = |message: &&SortEntry| message.time.is_none_or(|stored| self.limits.span.contains(&stored));
        let Some(message) = self.messages.iter().find(in_span).cloned() else { return };
        if self.explanation(EntryKind::OtherRow).is_some() {
            return;
        }
        let is_cleaned = self.limits.cleaned.is_some_and(|limit| message.time.is_none_or(|stored| stored < limit));
        // If `rows_up_to` is `None`, no sequence is below it, because `None` sorts before any `Some`.
        if message.sequence <= self.limits.rows_up_to && !is_cleaned {
            self.report
                .add(Difference::Unexpected, &message.id, message.sequence, || "has no committed row".to_owned());
            return;
        }
        let is_new = self.limits.first_new_sequence.is_some_and(|first| message.sequence >= Some(first));
        let count = if is_new { &mut self.report.new_messages } else { &mut self.report.messages_without_row };
        *count += self.messages.len() as u64;
        let is_lost = |(history, from): &(u32, Lsn)| {
            message.position.is_some_and(|position| position.history == *history && position.commit_lsn >= from.0)
        };
        if self.limits.lost_from.iter().any(is_lost) {
            let detail = || "has no row: a failover or a restore has lost its commit".to_owned();
            self.report.add(Difference::LostCommit, &message.id, message.sequence, detail);
        }
        // Check duplicates and schemas only for waljet's messages, which have a position. Other publishers have their
        // own rules for ids and payloads.
        if self.messages.iter().any(|message| message.position.is_some()) {
            self.report_duplicate();
            self.check_schema(message.violation.as_deref(), &message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::Content;

    const LIMITS: ComparisonLimits = ComparisonLimits {
        omits_subjects: false,
        requires_same_metadata: false,
        span: 0..100,
        expired: None,
        cleaned_up: None,
        overdue: 0,
        rows_up_to: None,
        first_new_sequence: None,
        cleaned: None,
        zone_margin: 0,
        lost_from: Vec::new(),
    };

    /// Compares entries of one id, each with its kind and payload, at the time 50.
    fn found(limits: &ComparisonLimits, entries: &[(EntryKind, u64)]) -> Vec<Difference> {
        let (mut sorter, mut report) = (Sorter::default(), VerifyReport::default());
        for (kind, payload) in entries {
            let content = Some(Content { payload: *payload, ..Content::default() });
            let entry =
                SortEntry { kind: (*kind).into(), sequence: Some(7), time: Some(50), content, ..SortEntry::default() };
            sorter.push(1, &entry).unwrap();
        }
        compare(sorter, None, limits, &mut report, &waljet_job::Silent).unwrap();
        Difference::ALL.into_iter().filter(|kind| report.count(*kind) > 0).collect()
    }

    #[test]
    fn rows_with_the_same_id_are_one_event_only_if_they_are_equal() {
        // Two equal entries are one row that was read twice.
        assert_eq!(found(&LIMITS, &[(EntryKind::Row, 1), (EntryKind::Row, 1), (EntryKind::Message, 1)]), []);
        // Two rows with different payloads need two outcomes: here a message and a dead letter.
        for stored in [1, 2] {
            let entries =
                [(EntryKind::Row, 1), (EntryKind::Row, 2), (EntryKind::Message, stored), (EntryKind::DeadLetter, 0)];
            assert_eq!(found(&LIMITS, &entries), []);
            assert_eq!(found(&LIMITS, &entries[..3]), [Difference::Missing]);
        }
    }

    #[test]
    fn a_message_needs_a_row_only_if_the_row_must_have_been_read() {
        let (limits, message) = (ComparisonLimits { rows_up_to: Some(7), ..LIMITS }, [(EntryKind::Message, 1)]);
        // The message has sequence 7 and time 50. It needs a row, unless one of the limits below exempts it.
        assert_eq!(found(&limits, &message), [Difference::Unexpected]);
        assert_eq!(found(&limits, &[message[0], (EntryKind::OtherRow, 0)]), []);
        assert_eq!(found(&ComparisonLimits { rows_up_to: Some(6), ..LIMITS }, &message), []);
        assert_eq!(found(&ComparisonLimits { span: 51..100, ..limits.clone() }, &message), []);
        assert_eq!(found(&ComparisonLimits { cleaned: Some(51), ..limits }, &message), []);
    }

    #[test]
    fn only_rows_up_to_the_limit_can_be_expired() {
        let cleaned_up = |limit| found(&ComparisonLimits { cleaned_up: Some(limit), ..LIMITS }, &[(EntryKind::Row, 1)]);
        assert_eq!((cleaned_up(50).len(), cleaned_up(49).len()), (0, 1));
        assert_eq!(found(&ComparisonLimits { expired: Some(50), ..LIMITS }, &[(EntryKind::Row, 1)]), []);
        assert_eq!(
            found(&ComparisonLimits { expired: Some(49), ..LIMITS }, &[(EntryKind::Row, 1)]),
            [Difference::Missing]
        );
    }
}

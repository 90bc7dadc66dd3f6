//! The binary format of a page of the *journal*, the index of which event has which sequence in the stream. A page has
//! the events of a range of sequences, delta-encoded in about 22 bytes each.
//!
//! The first byte is the [`PageSource`]. Each entry has a byte of flags, the fields that the flags name, the id, and
//! its shape. Numbers are LEB128. All but the id are differences from the entry before, in zigzag form.
//!
//! | bits | meaning | fields |
//! | --- | --- | --- |
//! | 0, 1 | the form of the id | text: length and bytes; UUID: 16 bytes; number |
//! | 2, 3 | the [`EntryOrigin`] | |
//! | 4 | sequences without an event come before it | their number |
//! | 5 | it is not the next change of the same transaction | commit LSN, ordinal, commit time |
//! | 6 | it has another cluster or timeline | system identifier, timeline |
//! | 7 | it was stored at another time | that time |

use std::ops::RangeInclusive;

use bytestring::ByteString;
use waljet_event::{History, Lsn, Position, Timestamp, headers};

use crate::{DeadLetterState, OutboundMessage};

// The flags of an entry, as in the table above.
const UUID: u8 = 1;
const NUMBER: u8 = 2;
const AFTER_SKIPPED_SEQUENCES: u8 = 1 << 4;
const OTHER_TRANSACTION: u8 = 1 << 5;
const OTHER_HISTORY: u8 = 1 << 6;
const OTHER_TIME: u8 = 1 << 7;

/// What the journal knows about a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalEntry {
    /// The message's sequence in the stream.
    pub sequence: u64,
    /// The id of its event.
    pub id: ByteString,
    /// The position of its event.
    pub position: Position,
    /// When the event was committed.
    pub commit_time: Timestamp,
    /// When the message was first stored.
    pub stored_at: Timestamp,
    /// Where the event came from.
    pub origin: EntryOrigin,
    /// A checksum of the subject and the size of the headers, to detect changed settings. 0 if it is not known.
    pub shape: u8,
}

/// Where the event of a message came from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EntryOrigin {
    /// From the relay's source.
    #[default]
    Row,
    /// From a dead letter that an operator has retried.
    Retried,
    /// From the dead-letter store, where it has waited behind one.
    Parked,
}

impl EntryOrigin {
    /// Reads the value of the header `Waljet-Dead-Letter`.
    #[must_use]
    pub fn of(header: Option<&str>) -> Self {
        match header {
            None => Self::Row,
            Some(state) if state == DeadLetterState::Parked.name() => Self::Parked,
            Some(_) => Self::Retried,
        }
    }

    /// Returns the value of that header.
    #[must_use]
    pub fn header(self) -> Option<&'static str> {
        match self {
            Self::Row => None,
            Self::Retried => Some(DeadLetterState::Retry.name()),
            Self::Parked => Some(DeadLetterState::Parked.name()),
        }
    }
}

impl JournalEntry {
    /// Describes a message.
    pub(crate) fn of(message: &OutboundMessage, is_dead_letter: bool, sequence: u64, stored_at: Timestamp) -> Self {
        let origin =
            if is_dead_letter { EntryOrigin::of(message.headers.get(headers::DEAD_LETTER)) } else { EntryOrigin::Row };
        let OutboundMessage { position, commit_time, .. } = *message;
        Self { sequence, id: message.id.clone(), position, commit_time, stored_at, origin, shape: shape(message) }
    }

    /// Returns whether both entries describe the same event. The timeline is ignored, because a slot resends an event
    /// with the new timeline after a failover.
    pub(crate) fn is_same_event(&self, other: &Self) -> bool {
        let identity = |entry: &Self| (entry.position.commit_lsn, entry.position.ordinal);
        self.id == other.id && identity(self) == identity(other)
    }
}

/// Computes [`JournalEntry::shape`].
pub(crate) fn shape(message: &OutboundMessage) -> u8 {
    let size = message.headers.as_str().len() as u32;
    let sum = message.subject.as_str().bytes().fold(size, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    (sum % 255) as u8 + 1
}

/// How the entries of a page became known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageSource {
    /// This relay has sent the messages.
    Sent = 1,
    /// The entries were read from the stream, so another relay may have sent some of the messages.
    ReadBack = 2,
    /// This relay has sent the messages, but their sequences are not known. The entries are numbered in commit order.
    Recorded = 3,
}

/// The entries of a range of sequences. A sequence without an entry has no event of a relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalPage {
    /// The sequences.
    pub range: RangeInclusive<u64>,
    /// When the oldest outbox row of its events was committed, or written. Cleanup will remove that row first.
    pub oldest_row_at: Option<Timestamp>,
    /// When its last event was stored.
    pub stored_at: Option<Timestamp>,
    /// The entries in their stored form.
    pub bytes: Vec<u8>,
}

impl JournalPage {
    /// Returns its first sequence.
    #[must_use]
    pub fn first(&self) -> u64 {
        *self.range.start()
    }

    /// Returns its last sequence.
    #[must_use]
    pub fn last(&self) -> u64 {
        *self.range.end()
    }

    /// Returns how its entries became known.
    #[must_use]
    pub fn source(&self) -> PageSource {
        let is_first_byte = |source: &PageSource| self.bytes.first() == Some(&(*source as u8));
        [PageSource::Sent, PageSource::Recorded].into_iter().find(is_first_byte).unwrap_or(PageSource::ReadBack)
    }

    /// Reads the entries. `None` if the page is damaged, or has the form of a later version.
    #[must_use]
    pub fn entries(&self) -> Option<Vec<JournalEntry>> {
        let (&source, bytes) = self.bytes.split_first()?;
        let (mut input, mut entries) = (Input(bytes), Vec::new());
        let mut last = JournalEntry { sequence: self.first().checked_sub(1)?, ..JournalEntry::default() };
        while !input.0.is_empty() {
            last = input.entry(&last).filter(|entry| self.range.contains(&entry.sequence))?;
            entries.push(last.clone());
        }
        (source == self.source() as u8).then_some(entries)
    }

    /// Counts the sequences in `among` whose entries [trimming](super::trim) has removed. An untrimmed page of sent
    /// messages has an entry for each sequence.
    pub(super) fn dropped(&self, entries: &[JournalEntry], among: &RangeInclusive<u64>) -> u64 {
        let all = (self.last().min(*among.end()) + 1).saturating_sub(self.first().max(*among.start()));
        let kept = entries.iter().filter(|entry| among.contains(&entry.sequence)).count() as u64;
        if self.source() == PageSource::Sent { all - kept } else { 0 }
    }

    /// Returns the prefix of the page that ends at `last`; `None` if the page does not contain that sequence.
    pub(crate) fn up_to(&self, last: u64) -> Option<Self> {
        let mut writer = PageWriter::new(self.first(), self.source());
        self.entries()?.iter().filter(|entry| entry.sequence <= last).for_each(|entry| writer.push(entry, None));
        self.range.contains(&last).then(|| writer.finish(last))
    }

    /// Returns the stored form of a plan (a page written before its messages are sent): the range, then the entries.
    #[must_use]
    pub fn to_plan(&self) -> Vec<u8> {
        [&self.first().to_be_bytes()[..], &self.last().to_be_bytes(), &self.bytes].concat()
    }

    /// Reads what [`to_plan`](Self::to_plan) has written.
    #[must_use]
    pub fn from_plan(plan: &[u8]) -> Option<Self> {
        let (first, rest) = plan.split_first_chunk()?;
        let (last, bytes) = rest.split_first_chunk()?;
        let range = u64::from_be_bytes(*first)..=u64::from_be_bytes(*last);
        Some(Self { range, oldest_row_at: None, stored_at: None, bytes: bytes.to_vec() })
    }
}

/// Writes a page, entry by entry.
#[derive(Debug)]
pub(crate) struct PageWriter {
    page: JournalPage,
    /// The position and commit time of the last entry, from which the next differences are computed.
    position: Position,
    commit_time: Timestamp,
}

impl PageWriter {
    /// Begins a page at a sequence, which is at least 1.
    #[must_use]
    pub(crate) fn new(first: u64, source: PageSource) -> Self {
        let page =
            JournalPage { range: first..=first - 1, oldest_row_at: None, stored_at: None, bytes: vec![source as u8] };
        Self { page, position: Position::default(), commit_time: Timestamp::default() }
    }

    /// Returns what is written so far.
    #[must_use]
    pub(crate) fn page(&self) -> &JournalPage {
        &self.page
    }

    /// Adds an entry after the last one. `row_time` is when its row was written, if it was published from the table.
    pub(crate) fn push(&mut self, entry: &JournalEntry, row_time: Option<Timestamp>) {
        let JournalEntry { sequence, position, commit_time, stored_at, .. } = *entry;
        let skipped_sequences = sequence - self.page.last() - 1;
        let is_next = (position.commit_lsn, position.ordinal, commit_time)
            == (self.position.commit_lsn, self.position.ordinal.wrapping_add(1), self.commit_time);
        let before = self.page.stored_at.unwrap_or_default();
        let bytes = &mut self.page.bytes;
        let (at, mut flags) = (bytes.len(), (entry.origin as u8) << 2);
        bytes.push(0);
        if skipped_sequences > 0 {
            flags |= AFTER_SKIPPED_SEQUENCES;
            put(bytes, skipped_sequences);
        }
        if !is_next {
            flags |= OTHER_TRANSACTION;
            put_difference(bytes, position.commit_lsn.0.cast_signed(), self.position.commit_lsn.0.cast_signed());
            put(bytes, position.ordinal);
            put_difference(bytes, commit_time.0, self.commit_time.0);
        }
        if position.history != self.position.history {
            flags |= OTHER_HISTORY;
            put(bytes, position.history.system_id);
            put(bytes, position.history.timeline.into());
        }
        if stored_at != before {
            flags |= OTHER_TIME;
            put_difference(bytes, stored_at.0, before.0);
        }
        bytes[at] = flags | put_id(bytes, &entry.id);
        bytes.push(entry.shape);
        (self.position, self.commit_time) = (position, commit_time);
        (self.page.range, self.page.stored_at) = (self.page.first()..=sequence, Some(stored_at));
        // A dead letter is old when it is published, but needs no row. So its age must not make the page expire.
        if entry.origin == EntryOrigin::Row {
            let time = row_time.unwrap_or(commit_time);
            self.page.oldest_row_at = Some(self.page.oldest_row_at.map_or(time, |oldest| oldest.min(time)));
        }
    }

    /// Ends the page at this sequence, or at its last entry if that is later.
    #[must_use]
    pub(crate) fn finish(self, last: u64) -> JournalPage {
        JournalPage { range: self.page.first()..=last.max(self.page.last()), ..self.page }
    }
}

/// Appends a number in LEB128.
fn put(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Appends `value - before` in zigzag form.
fn put_difference(bytes: &mut Vec<u8>, value: i64, before: i64) {
    let difference = value.wrapping_sub(before);
    put(bytes, ((difference << 1) ^ (difference >> 63)).cast_unsigned());
}

/// Appends an id in the shortest form from which exactly the same text can be rebuilt. Returns the flag of that form.
fn put_id(bytes: &mut Vec<u8>, id: &str) -> u8 {
    if let Some(uuid) = uuid(id) {
        bytes.extend_from_slice(&uuid.to_be_bytes());
        return UUID;
    }
    if let Some(number) = id.parse().ok().filter(|_| !id.starts_with(['0', '+'])) {
        put(bytes, number);
        return NUMBER;
    }
    put(bytes, id.len() as u64);
    bytes.extend_from_slice(id.as_bytes());
    0
}

/// Reads a UUID in the form in which PostgreSQL writes it.
pub(crate) fn uuid(id: &str) -> Option<u128> {
    let text: &[u8; 36] = id.as_bytes().try_into().ok()?;
    // Branchless: the digits are random, so the CPU would mispredict a branch for every third one.
    let (mut value, mut is_valid) = (0_u128, [8, 13, 18, 23].iter().all(|dash| text[*dash] == b'-'));
    for part in [&text[..8], &text[9..13], &text[14..18], &text[19..23], &text[24..]] {
        for byte in part {
            is_valid &= (byte.wrapping_sub(b'0') < 10) | (byte.wrapping_sub(b'a') < 6);
            value = value << 4 | u128::from((byte & 0xf) + 9 * (byte >> 6));
        }
    }
    is_valid.then_some(value)
}

/// The bytes of a page that are not read yet.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    /// Decodes the next entry, whose fields are stored as differences from the entry `before` it.
    fn entry(&mut self, before: &JournalEntry) -> Option<JournalEntry> {
        let flags = self.byte()?;
        let has = |flag: u8| flags & flag != 0;
        let skipped_sequences = if has(AFTER_SKIPPED_SEQUENCES) { self.number()? } else { 0 };
        let mut position = Position { ordinal: before.position.ordinal.wrapping_add(1), ..before.position };
        let mut commit_time = before.commit_time;
        if has(OTHER_TRANSACTION) {
            position.commit_lsn = Lsn(self.after(position.commit_lsn.0.cast_signed())?.cast_unsigned());
            position.ordinal = self.number()?;
            commit_time = Timestamp(self.after(commit_time.0)?);
        }
        if has(OTHER_HISTORY) {
            position.history = History { system_id: self.number()?, timeline: self.number()?.try_into().ok()? };
        }
        let stored_at = if has(OTHER_TIME) { Timestamp(self.after(before.stored_at.0)?) } else { before.stored_at };
        let origin = *[EntryOrigin::Row, EntryOrigin::Retried, EntryOrigin::Parked].get(usize::from(flags >> 2 & 3))?;
        let sequence = before.sequence.checked_add(skipped_sequences)?.checked_add(1)?;
        Some(JournalEntry {
            sequence,
            id: self.id(flags & 3)?,
            position,
            commit_time,
            stored_at,
            origin,
            shape: self.byte()?,
        })
    }

    fn id(&mut self, form: u8) -> Option<ByteString> {
        match form {
            UUID => {
                // Formatted by hand, because `format!` would take most of the time of a search in the journal.
                let (mut text, digits) = ([b'-'; 36], b"0123456789abcdef");
                for (byte, at) in
                    self.bytes(16)?.iter().zip([0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34])
                {
                    (text[at], text[at + 1]) = (digits[usize::from(byte >> 4)], digits[usize::from(byte & 0xf)]);
                }
                Some(std::str::from_utf8(&text).ok()?.into())
            }
            NUMBER => Some(self.number()?.to_string().into()),
            _ => {
                let length = self.number()?.try_into().ok()?;
                Some(std::str::from_utf8(self.bytes(length)?).ok()?.into())
            }
        }
    }

    /// Reads a difference in zigzag form, and adds it to the previous value.
    fn after(&mut self, before: i64) -> Option<i64> {
        let number = self.number()?;
        Some(before.wrapping_add((number >> 1).cast_signed() ^ -(number & 1).cast_signed()))
    }

    /// Reads a number in LEB128.
    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn bytes(&mut self, count: usize) -> Option<&[u8]> {
        self.0.split_off(..count)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(entries: &[JournalEntry], last: u64) -> JournalPage {
        let mut writer = PageWriter::new(5, PageSource::Sent);
        entries.iter().for_each(|entry| writer.push(entry, None));
        writer.finish(last)
    }

    fn entry() -> impl Strategy<Value = JournalEntry> {
        let id = prop_oneof!["[0-9a-fA-G]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "[+-]?[0-9]{1,21}", ".{0,40}"];
        let number = || prop_oneof![0_u64..3, any::<u64>()];
        let identity = (number(), 0_u32..2, number(), number());
        (id, identity, number(), number(), 0_usize..3, any::<u8>()).prop_map(
            |(id, identity, commit, stored, origin, shape)| {
                let (system_id, timeline, lsn, ordinal) = identity;
                JournalEntry {
                    sequence: 0,
                    id: id.into(),
                    position: Position { history: History { system_id, timeline }, commit_lsn: Lsn(lsn), ordinal },
                    commit_time: Timestamp(commit.cast_signed()),
                    stored_at: Timestamp(stored.cast_signed()),
                    origin: [EntryOrigin::Row, EntryOrigin::Retried, EntryOrigin::Parked][origin],
                    shape,
                }
            },
        )
    }

    proptest! {
        #[test]
        fn entries_come_back_exactly(steps in prop::collection::vec((entry(), 1_u64..4), 0..20)) {
            let mut sequence = 4;
            let numbered = steps.into_iter().map(|(entry, step)| {
                sequence += step;
                JournalEntry { sequence, ..entry }
            });
            let entries: Vec<JournalEntry> = numbered.collect();
            let plan = JournalPage::from_plan(&written(&entries, 100).to_plan());
            prop_assert_eq!(plan.and_then(|plan| plan.entries()), Some(entries));
        }

        #[test]
        fn any_bytes_give_entries_or_none(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let page = JournalPage { bytes: [vec![1], bytes].concat(), ..written(&[], 9) };
            prop_assert!(page.entries().is_none_or(|entries| entries.len() <= 5));
        }
    }

    #[test]
    fn the_stored_form_stays_as_it_is() {
        let position = Position { history: History { system_id: 7, timeline: 1 }, commit_lsn: Lsn(300), ordinal: 0 };
        let (commit_time, stored_at) = (Timestamp(1), Timestamp(2));
        let first = JournalEntry {
            sequence: 5,
            id: "42".into(),
            position,
            commit_time,
            stored_at,
            shape: 9,
            ..JournalEntry::default()
        };
        let next = JournalEntry { sequence: 7, id: "a".into(), position: Position { ordinal: 1, ..position }, ..first };
        assert_eq!(written(&[first, next], 7).bytes, [1, 0xe2, 0xd8, 4, 0, 2, 7, 1, 4, 42, 9, 0x10, 1, 1, b'a', 9]);
    }
}

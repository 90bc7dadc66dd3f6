//! Reads what is left of a stream that has lost messages: up to where its events are in their places, and what has
//! been stored after them. The *journal* says which event belongs at which sequence.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;

use waljet_fault::Fault;

use crate::StoredEvent;
use crate::journal::{Head, Journal, JournalEntry, JournalReader, JournaledStream, PageSource, StreamState};

/// How many sequences are read from the stream at once.
const STEP: u64 = 8192;

/// The end of a stream that has lost messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remains {
    /// Whether the numbers of the journal's entries are the sequences that their events had.
    pub is_exact: bool,
    /// The sequence of the last event that is in its place, or 0.
    pub intact_to: u64,
    /// The relay's last event in the stream.
    pub tail: Option<StoredEvent>,
}

impl Remains {
    /// Searches the stream backwards. `is_replaced` says that it was created after the relay's last checkpoint.
    ///
    /// # Errors
    ///
    /// Any fault of a server.
    pub async fn read(
        (journal, head): (&dyn Journal, &Head),
        (stream, state): (&dyn JournaledStream, &StreamState),
        is_replaced: bool,
    ) -> Result<Self, Fault> {
        let mut remains = Self { is_exact: is_exact(journal, head, state).await?, ..Self::default() };
        // What an interrupted repair has published again can be at its old sequence by chance.
        let limit = head.lost_from.map_or(u64::MAX, |lost_from| lost_from - 1);
        let (mut last, mut step) = (state.last, 16);
        while last >= state.first.max(1) {
            let first = last.saturating_sub(step - 1).max(state.first).max(1);
            let events = own_events(stream, first..=last).await?;
            let mut recorded = HashMap::new();
            let mut reader = JournalReader::for_refill(journal, head.plan.clone(), first.max(head.floor)..=last);
            while remains.is_exact
                && !events.is_empty()
                && let Some(entries) = reader.next_entries().await?
            {
                recorded.extend(entries.into_iter().map(|entry| (entry.sequence, entry)));
            }
            for event in events.iter().rev() {
                remains.tail.get_or_insert(StoredEvent { sequence: event.sequence, position: event.position });
                let is_in_place = match recorded.get(&event.sequence) {
                    Some(entry) => entry.is_same_event(event),
                    None if remains.is_exact => !is_replaced && event.sequence < head.floor,
                    None => !is_replaced && head.lost_from.is_none(),
                };
                if is_in_place && event.sequence <= limit {
                    return Ok(Self { intact_to: event.sequence, ..remains });
                }
            }
            (last, step) = (first - 1, STEP.min(step * 8));
        }
        Ok(remains)
    }
}

/// An unfinished republication has made the journal record-only, but has not changed its entries.
async fn is_exact(journal: &dyn Journal, head: &Head, state: &StreamState) -> Result<bool, Fault> {
    if !head.is_record_only || head.lost_from.is_none() || state.unsuitable.is_some() {
        return Ok(!head.is_record_only);
    }
    Ok(journal.pages(head.end, 0).await?.pop().is_some_and(|page| page.source() != PageSource::Recorded))
}

/// Splits a range into parts that can be read at once.
pub(super) fn in_steps(range: RangeInclusive<u64>) -> impl Iterator<Item = RangeInclusive<u64>> {
    let last = *range.end();
    range.step_by(STEP as usize).map(move |first| first..=last.min(first + STEP - 1))
}

/// Reads this relay's events. An entry without an id is an event of another relay.
pub(super) async fn own_events(
    stream: &dyn JournaledStream,
    range: RangeInclusive<u64>,
) -> Result<Vec<JournalEntry>, Fault> {
    Ok(stream.entries(range).await?.into_iter().map(|(event, _)| event).filter(|event| !event.id.is_empty()).collect())
}

/// Returns the subjects of the messages in a range that are not this relay's events, each with its first sequence.
///
/// # Errors
///
/// Any fault of NATS.
pub async fn foreign_subjects(
    stream: &dyn JournaledStream,
    range: RangeInclusive<u64>,
) -> Result<BTreeMap<String, u64>, Fault> {
    let mut found = BTreeMap::new();
    for part in in_steps(range) {
        let own: HashSet<u64> = own_events(stream, part.clone()).await?.iter().map(|event| event.sequence).collect();
        if part.clone().any(|sequence| !own.contains(&sequence)) {
            let all = stream.subjects(*part.start()..part.end() + 1).await?;
            for (sequence, subject) in all.into_iter().filter(|(sequence, _)| !own.contains(sequence)) {
                found.entry(subject).or_insert(sequence);
            }
        }
    }
    Ok(found)
}

/// Counts the sequences after `intact_to` that had a message, but no event of this relay.
///
/// # Errors
///
/// Any fault of the database.
pub async fn count_foreign(journal: &dyn Journal, head: &Head, intact_to: u64) -> Result<u64, Fault> {
    let first = head.floor.max(intact_to + 1);
    let mut reader = JournalReader::for_refill(journal, None, first..=head.end);
    let mut own = 0;
    while let Some(entries) = reader.next_entries().await? {
        own += entries.iter().filter(|entry| !entry.id.is_empty() && !head.is_deleted(entry.sequence)).count();
    }
    let all = (first..=reader.reached()).filter(|sequence| !head.is_deleted(*sequence)).count();
    Ok(((all - own) as u64).saturating_sub(reader.unknown()))
}

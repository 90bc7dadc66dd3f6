//! Matches the events that a damaged stream still has with the entries of the *journal*, the index of published events,
//! and finds the first entry whose event is lost.

use waljet_event::Timestamp;
use waljet_fault::Fault;

use crate::id_map::IdMap;
use crate::journal::{Head, Journal, JournalEntry, JournalReader, JournaledStream, StreamState};
use crate::restore::Remains;
use crate::restore::remains::{in_steps, own_events};
use crate::restore::room::first_unexpired;
use crate::{Checkpoint, IdDigest};

/// The relay's events in a stream. Those that are known to be in their places may be left out.
pub(super) struct PresentEvents {
    /// Whether the numbers of the journal's entries are the sequences that their events had.
    pub(super) is_exact: bool,
    /// The sequences of the events that an interrupted repair has copied, and not yet deleted.
    pub(super) superseded: Vec<u64>,
    /// Whether the stream was created after the checkpoint.
    is_replaced: bool,
    /// The sequence of the last event that is in its place.
    intact_to: u64,
    /// Each [`PresentEvent`], by its key.
    events: IdMap<3>,
}

#[derive(Clone, Copy)]
struct PresentEvent {
    sequence: u64,
    /// The number of its entry, if the journal has one.
    entry: Option<u64>,
    /// Whether the checkpoint does not cover it, so that the journal need not have it.
    is_unconfirmed: bool,
}

impl PresentEvent {
    /// No entry has the number 0.
    fn to_numbers(self) -> [u64; 3] {
        [self.sequence, self.entry.unwrap_or(0), self.is_unconfirmed.into()]
    }

    fn from_numbers([sequence, entry, is_unconfirmed]: [u64; 3]) -> Self {
        Self { sequence, entry: (entry > 0).then_some(entry), is_unconfirmed: is_unconfirmed > 0 }
    }
}

impl PresentEvents {
    pub(super) async fn read(
        (journal, head): (&dyn Journal, &Head),
        (stream, state): (&dyn JournaledStream, &StreamState),
        Checkpoint { confirmed, stream: known, .. }: &Checkpoint,
    ) -> Result<Self, Fault> {
        let is_replaced = known.as_ref().is_some_and(|known| known.created != state.created);
        let Remains { is_exact, intact_to, .. } = Remains::read((journal, head), (stream, state), is_replaced).await?;
        let mut present = Self { is_exact, superseded: Vec::new(), is_replaced, intact_to, events: IdMap::default() };
        // Below the journal's floor, an event that was published again looks like one that is in its place.
        let skipped = if is_exact && intact_to >= head.floor { intact_to } else { 0 };
        for part in in_steps(state.first.max(skipped + 1)..=state.last) {
            for event in own_events(stream, part).await? {
                let JournalEntry { sequence, position, .. } = event;
                let is_unconfirmed = position.history == confirmed.history && position.commit_lsn >= confirmed.lsn;
                let original = present.sequence_of(&event).filter(|sequence| *sequence > intact_to);
                present.insert(&event, PresentEvent { sequence, entry: None, is_unconfirmed });
                present.superseded.extend(original.filter(|_| head.lost_from.is_some() && (is_exact || is_replaced)));
            }
        }
        let mut reader =
            JournalReader::for_refill(journal, head.plan.clone(), head.floor.max(skipped + 1)..=head.reach());
        while present.events.len() > 0
            && let Some(entries) = reader.next_entries().await?
        {
            for entry in entries {
                if let Some(event) = present.get(&entry) {
                    present.insert(&entry, PresentEvent { entry: Some(entry.sequence), ..event });
                }
            }
        }
        Ok(present)
    }

    /// Identifies an event. A record-only journal may have the position at which a source has sent it again.
    pub(super) fn key(&self, event: &JournalEntry) -> IdDigest {
        let id = IdDigest::of(&event.id);
        if self.is_exact { id.at(event.position.commit_lsn) } else { id }
    }

    /// Returns where the stream has the event of an entry.
    pub(super) fn sequence_of(&self, entry: &JournalEntry) -> Option<u64> {
        self.get(entry).map(|event| event.sequence)
    }

    fn get(&self, entry: &JournalEntry) -> Option<PresentEvent> {
        self.events.get(&self.key(entry)).map(PresentEvent::from_numbers)
    }

    fn insert(&mut self, entry: &JournalEntry, event: PresentEvent) {
        self.events.insert(self.key(entry), event.to_numbers());
    }

    fn all(&self) -> impl Iterator<Item = PresentEvent> {
        self.events.iter().map(|(_, numbers)| PresentEvent::from_numbers(numbers))
    }

    /// Returns the sequences of the events that were in flight during the loss, in order.
    pub(super) fn in_flight(&self) -> Vec<u64> {
        let is_new = |event: &PresentEvent| event.entry.is_none() && event.is_unconfirmed;
        let mut sequences: Vec<u64> = self.all().filter(is_new).map(|event| event.sequence).collect();
        // With a record-only journal, only a new stream shows that an event has arrived after the loss.
        sequences.retain(|sequence| *sequence > self.intact_to && (self.is_exact || self.is_replaced));
        sequences.sort_unstable();
        sequences
    }

    /// Returns the first entry whose event may be lost. `None` if the stream cannot be compared with the journal: it
    /// ends with an event that the journal should have and does not, or nothing shows which events it has removed on
    /// purpose.
    pub(super) async fn first_lost(
        &self,
        (journal, head): (&dyn Journal, &Head),
        state: &StreamState,
        now: Timestamp,
    ) -> Result<Option<u64>, Fault> {
        let first_unexpired = first_unexpired(journal, head, state, now).await?;
        let is_known = |event: &PresentEvent| event.entry.is_some() || !event.is_unconfirmed;
        let tail = self.all().filter(is_known).max_by_key(|event| event.sequence);
        if tail.is_some_and(|tail| tail.entry.is_none() && tail.sequence >= head.floor) {
            return Ok(None);
        }
        if self.is_exact {
            return Ok(Some(first_unexpired.max(self.intact_to + 1)));
        }
        let Some((sequence, tail_entry)) = tail.and_then(|tail| Some((tail.sequence, tail.entry?))) else {
            return Ok(Some(first_unexpired));
        };
        // Earlier pages were stored before the tail, but within its page, `lanes` mode may have reordered events.
        let Some(page) = journal.pages(sequence.min(tail_entry), 0).await?.pop() else { return Ok(None) };
        // Skip the events that the stream has removed by its own limits or settings. They must not be published again.
        let first_not_removed = if state.unsuitable.is_some() {
            // The stream removes messages from its middle, so only the events after the tail are known to be lost.
            tail_entry + 1
        } else if state.first > 1 {
            self.all().filter_map(|event| event.entry).min().unwrap_or(tail_entry)
        } else {
            1
        };
        Ok(Some(page.first().max(first_unexpired).max(first_not_removed)))
    }
}

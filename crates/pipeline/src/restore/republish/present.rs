//! Matches the events that a damaged stream still has with the entries of the *journal*, the index of published events,
//! and finds the first entry whose event is lost.

use std::collections::HashMap;

use waljet_event::Timestamp;
use waljet_fault::Fault;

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
    events: HashMap<IdDigest, PresentEvent>,
}

#[derive(Clone, Copy)]
struct PresentEvent {
    sequence: u64,
    /// The number of its entry, if the journal has one.
    entry: Option<u64>,
    /// Whether the checkpoint does not cover it, so that the journal need not have it.
    is_unconfirmed: bool,
}

impl PresentEvents {
    pub(super) async fn read(
        (journal, head): (&dyn Journal, &Head),
        (stream, state): (&dyn JournaledStream, &StreamState),
        Checkpoint { confirmed, stream: known, .. }: &Checkpoint,
    ) -> Result<Self, Fault> {
        let is_replaced = known.as_ref().is_some_and(|known| known.created != state.created);
        let Remains { is_exact, intact_to, .. } = Remains::read((journal, head), (stream, state), is_replaced).await?;
        let mut present = Self { is_exact, superseded: Vec::new(), is_replaced, intact_to, events: HashMap::new() };
        // Below the journal's floor, an event that was published again looks like one that is in its place.
        let skipped = if is_exact && intact_to >= head.floor { intact_to } else { 0 };
        for part in in_steps(state.first.max(skipped + 1)..=state.last) {
            for event in own_events(stream, part).await? {
                let JournalEntry { sequence, position, .. } = event;
                let is_unconfirmed = position.history == confirmed.history && position.commit_lsn >= confirmed.lsn;
                let earlier =
                    present.events.insert(present.key(&event), PresentEvent { sequence, entry: None, is_unconfirmed });
                let original = earlier.map(|earlier| earlier.sequence).filter(|sequence| *sequence > intact_to);
                present.superseded.extend(original.filter(|_| head.lost_from.is_some() && (is_exact || is_replaced)));
            }
        }
        let mut reader =
            JournalReader::for_refill(journal, head.plan.clone(), head.floor.max(skipped + 1)..=head.reach());
        while !present.events.is_empty()
            && let Some(entries) = reader.next_entries().await?
        {
            for entry in entries {
                let key = present.key(&entry);
                if let Some(event) = present.events.get_mut(&key) {
                    event.entry = Some(entry.sequence);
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
        self.events.get(&self.key(entry)).map(|event| event.sequence)
    }

    /// Returns the sequences of the events that were in flight during the loss, in order.
    pub(super) fn in_flight(&self) -> Vec<u64> {
        let is_new = |event: &&PresentEvent| event.entry.is_none() && event.is_unconfirmed;
        let mut sequences: Vec<u64> = self.events.values().filter(is_new).map(|event| event.sequence).collect();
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
        let known = self.events.values().filter(|event| event.entry.is_some() || !event.is_unconfirmed);
        let tail = known.max_by_key(|event| event.sequence);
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
            self.events.values().filter_map(|event| event.entry).min().unwrap_or(tail_entry)
        } else {
            1
        };
        Ok(Some(page.first().max(first_unexpired).max(first_not_removed)))
    }
}

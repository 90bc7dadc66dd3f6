//! Lets a refill store only the newest events, so that its time does not depend on how many are kept.

use std::ops::RangeInclusive;

use tracing::warn;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_operand};

use super::{Cache, ReaderPosition, Shortfall, stored_size};
use crate::journal::{Journal, Originals, Reader, StreamState, removals};

/// The most events that a refill stores. It stores fewer if they reach the size of one credit.
const MOST_EVENTS: u64 = 1000;
/// The journal has no sizes, so the rows are read in batches, the newest first. Each batch is larger than the one
/// before by this factor, and the first one has this many rows. So large events are hardly read in vain.
const GROWTH: u64 = 8;

impl Cache {
    /// Returns where the stream should begin before it gets the `lost` sequences, unless it can stay as it is. A spare
    /// stream has no lane, so it also drops its older messages here. All of them came from the database.
    pub(in crate::journal) async fn first_to_fill(
        &self,
        (journal, originals): (&dyn Journal, &mut impl Originals),
        lost: RangeInclusive<u64>,
        spare: Option<&StreamState>,
    ) -> Result<Option<u64>, Fault> {
        let newest = self.newest_part(journal, originals, &lost).await?;
        let first = match spare {
            _ if lost.is_empty() => return Ok(None),
            _ if newest > *lost.start() => newest,
            Some(spare) if spare.bytes > self.capacity.credit() => spare.last,
            _ => return Ok(None),
        };
        let Some(readers) = self.unless_lasting(self.readers().await)? else { return Ok(None) };
        let crates = readers.iter().filter(|reader| reader.reads_only_stream);
        Ok(Some(crates.fold(first, |first, reader| first.min(reader.done_to + 1))))
    }

    /// Looks for a crate without a dispatcher that needs evicted events, because it is new or was rewound.
    pub(in crate::journal) async fn look_for_shortfall(
        &self,
        journal: &dyn Journal,
        state: &StreamState,
    ) -> Result<(), Fault> {
        let readers = self.unless_lasting(self.readers().await)?.unwrap_or_default();
        self.warn_of_new_crates(&readers, state.first);
        let is_short = |reader: &ReaderPosition| reader.reads_only_stream && reader.done_to + 1 < state.first;
        let Some(reader) = readers.into_iter().filter(is_short).min() else { return Ok(()) };
        let Some(head) = removals::head_of(journal, state).await? else { return Ok(()) };
        // If the rows of the last evicted events are gone, a new store would be of no use to it.
        let from = state.first.saturating_sub(MOST_EVENTS).max(reader.done_to + 1).max(head.floor);
        let mut entries = Reader::new(journal, None, from..=state.first - 1).next_entries().await?.unwrap_or_default();
        entries.retain(|entry| !head.is_deleted(entry.sequence));
        if !entries.is_empty() && self.database.has_rows(&entries).await?.contains(&true) {
            self.shortfall
                .send_replace(Some(Shortfall { consumer: reader.name, sequences: reader.done_to + 1..state.first }));
        }
        Ok(())
    }

    /// A crate that does not see the journal takes the store's beginning for that of the stream. Its position does not
    /// show whether it has asked only for new events, so a person has to decide.
    fn warn_of_new_crates(&self, readers: &[ReaderPosition], first: u64) {
        let Some(Ok(mut known)) = self.known_crates.get().map(|known| known.lock()) else { return };
        for ReaderPosition { name, done_to, .. } in readers.iter().filter(|reader| reader.reads_only_stream) {
            if known.insert(name.clone()) && done_to + 1 >= first {
                let rewind = command(format!("consumers rewind --since 2020-01-01T00:00:00Z {}", shell_operand(name)));
                warn!(
                    consumer = name,
                    hint = %hint!("to give it all kept events, which repeats its effects so far: {}", rewind).printed(),
                    "a new consumer without a dispatcher may have begun after the events that the store has evicted"
                );
            }
        }
    }

    /// Returns where the last sequences of a range begin that are within the limits of a refill.
    async fn newest_part(
        &self,
        journal: &dyn Journal,
        originals: &mut impl Originals,
        range: &RangeInclusive<u64>,
    ) -> Result<u64, Fault> {
        let (mut first, mut count, mut bytes) = (range.end() + 1, GROWTH, 0);
        let least = first.saturating_sub(MOST_EVENTS).max(*range.start());
        while first > least {
            let from = first.saturating_sub(count).max(least);
            let (mut reader, mut sizes) = (Reader::new(journal, None, from..=first - 1), Vec::new());
            while let Some((entry, message)) = reader.next_message(originals, &|_| true).await? {
                sizes.extend(message.map(|message| (entry.sequence, stored_size(&message))));
            }
            for (sequence, size) in sizes.into_iter().rev() {
                bytes += size;
                if bytes >= self.capacity.credit() {
                    return Ok(sequence);
                }
            }
            (first, count) = (from, count * GROWTH);
        }
        Ok(least)
    }
}

//! Lets a refill store only the newest events, so that its time does not depend on how many are kept.

use std::ops::RangeInclusive;

use waljet_fault::Fault;

use super::{Cache, Capacity, stored_size};
use crate::journal::{Journal, Originals, Reader, StreamState};

/// The most events that a refill stores. It stores fewer if they reach the size of one credit.
pub(super) const MOST_EVENTS: u64 = 1000;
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
            _ if lost.is_empty() || self.capacity == Capacity::ALL => return Ok(None),
            _ if newest > *lost.start() => newest,
            Some(spare) if spare.bytes > self.capacity.credit() => spare.last,
            _ => return Ok(None),
        };
        let Some(readers) = self.unless_lasting(self.readers().await)? else { return Ok(None) };
        let first = self.database.lowest_ack_floor().await?.map_or(first, |floor| first.min(floor + 1));
        let crates = readers.iter().filter(|reader| reader.reads_only_stream);
        Ok(Some(crates.fold(first, |first, reader| first.min(reader.done_to + 1))))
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

//! Decides where a stream begins if it is a size-bounded cache and has to be refilled.
//!
//! A *refill* restores lost messages from the outbox and the *journal*, the index of published events. A cache needs
//! only the newest events, because most readers get older ones from the database. So the time of a refill does not
//! depend on how many events are retained. The refill stores about one *credit*, which is a fixed fraction of the
//! cache's capacity.

use std::ops::RangeInclusive;

use waljet_fault::Fault;

use super::{Cache, Capacity, stored_size};
use crate::journal::{Journal, JournalReader, Originals, StreamState};

/// The maximum number of events that a refill stores in a cache. It stores fewer if they reach the size of one credit.
pub(super) const MAX_FILL_EVENTS: u64 = 1000;
/// The size of the first batch of rows, and the factor by which batches grow. The journal has no sizes, so rows are
/// read newest first until they fill the cache. Starting small avoids reading many large events for nothing.
const GROWTH: u64 = 8;

impl Cache {
    /// Returns where the stream should begin before it is refilled with the `lost` sequences; `None` if it can stay as
    /// it is.
    ///
    /// `spare` is set on a standby, which keeps a stream filled in case it takes over. Nothing else evicts messages
    /// from that stream, so its older messages are dropped here. The database still has all of them.
    pub(crate) async fn first_to_fill(
        &self,
        (journal, originals): (&dyn Journal, &mut impl Originals),
        lost: RangeInclusive<u64>,
        spare: Option<&StreamState>,
    ) -> Result<Option<u64>, Fault> {
        let newest = self.start_of_newest_part(journal, originals, &lost).await?;
        // If only the newest part of the lost sequences fits, begin there. Otherwise only a full spare stream is cut,
        // down to its last message.
        let first = match spare {
            _ if lost.is_empty() || self.capacity == Capacity::ALL => return Ok(None),
            _ if newest > *lost.start() => newest,
            Some(spare) if spare.bytes > self.capacity.credit() => spare.last,
            _ => return Ok(None),
        };
        // Begin earlier for the readers that cannot fall back to the database: durable consumers of NATS, and services
        // that read the stream without a dispatcher.
        let Some(readers) = self.tolerate_permanent_fault(self.readers().await)? else { return Ok(None) };
        let first = self.database.lowest_ack_floor().await?.map_or(first, |floor| first.min(floor + 1));
        let embedded = readers.iter().filter(|reader| reader.reads_only_stream);
        Ok(Some(embedded.fold(first, |first, reader| first.min(reader.done_to + 1))))
    }

    /// Returns the first sequence of the longest suffix of `range` that is within the limits of a refill.
    async fn start_of_newest_part(
        &self,
        journal: &dyn Journal,
        originals: &mut impl Originals,
        range: &RangeInclusive<u64>,
    ) -> Result<u64, Fault> {
        let mut first = range.end() + 1;
        let mut batch_size = GROWTH;
        let mut bytes = 0;
        let lowest = first.saturating_sub(MAX_FILL_EVENTS).max(*range.start());
        while first > lowest {
            let from = first.saturating_sub(batch_size).max(lowest);
            let mut reader = JournalReader::new(journal, None, from..=first - 1);
            let mut sizes = Vec::new();
            while let Some((entry, message)) = reader.next_message(originals, &|_| true).await? {
                sizes.extend(message.map(|message| (entry.sequence, stored_size(&message))));
            }
            for (sequence, size) in sizes.into_iter().rev() {
                bytes += size;
                if bytes >= self.capacity.credit() {
                    return Ok(sequence);
                }
            }
            first = from;
            batch_size *= GROWTH;
        }
        Ok(lowest)
    }
}

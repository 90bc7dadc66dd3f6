//! Finds exactly which events are waiting for a consumer in its stream, by a full scan without a timeout.
//!
//! Dry runs and `waljet consumers skip` use it. The consumer has read the stream up to its position; a backfill
//! delivers events from before that position.

use std::collections::BTreeMap;
use std::ops::Range;

use waljet_dispatch::store::{ConsumerRow, ConsumerTables};
use waljet_dispatch::{EventDisposition, Recent, RelativePosition, Subscription};
use waljet_fault::Fault;
use waljet_stream::reader::Stream;
use waljet_stream::{Event, Message, StreamPosition};

use crate::streams::Streams;

/// The number of messages that are read in one batch.
const BATCH_SIZE: u64 = 4096;

/// The messages after the position of a consumer.
pub(crate) struct UnreadEvents<'a> {
    tables: &'a ConsumerTables,
    /// `None` until a dispatcher has served the consumer.
    row: Option<&'a ConsumerRow>,
    stream: &'a str,
    reader: Stream,
    subscription: &'a Subscription,
    /// Recently seen event ids, to detect duplicates.
    recent: Recent,
    /// The sequences that are still to be read.
    pub(crate) rest: Range<u64>,
}

impl<'a> UnreadEvents<'a> {
    /// Opens the consumer's stream. The `stream` argument is used only if the consumer has no row.
    pub(crate) async fn open(
        streams: &Streams,
        tables: &'a ConsumerTables,
        row: Option<&'a ConsumerRow>,
        (stream, subscription): (&'a str, &'a Subscription),
    ) -> Result<Self, Fault> {
        let (stream, position) = row.map_or((stream, 0), |row| (&row.stream, row.position));
        let reader = streams.open(stream, ">").await?;
        let rest = reader.bounds.sequences().start.max(position + 1)..reader.bounds.sequences().end;
        Ok(Self { tables, row, stream, reader, subscription, recent: Recent::default(), rest })
    }

    /// Extends the scan to the messages before the position that backfills have not searched yet.
    pub(super) fn with_backfills(mut self) -> Self {
        let first = self.subscription.backfills().map(|backfill| backfill.after + 1).fold(self.rest.start, u64::min);
        self.rest.start = first.max(self.reader.bounds.sequences().start);
        self
    }

    /// Reads all messages. Returns the unfinished events that the consumer wants and that `is_selected` selects.
    pub(super) async fn all(
        &mut self,
        mut is_selected: impl FnMut(&Event, StreamPosition) -> bool + Send,
    ) -> Result<Sequences, Fault> {
        let mut found = Sequences::default();
        while !self.rest.is_empty() {
            self.step(&mut is_selected).await?.into_iter().for_each(|sequence| found.insert(sequence));
        }
        Ok(found)
    }

    /// Like [`Self::all`], but reads only the next batch of messages.
    pub(crate) async fn step(
        &mut self,
        is_selected: &mut (dyn FnMut(&Event, StreamPosition) -> bool + Send),
    ) -> Result<Vec<u64>, Fault> {
        let end = self.rest.end.min(self.rest.start + BATCH_SIZE);
        let read_up_to = self.row.map_or(0, |row| row.position);
        // Sequences up to the position, which await a backfill, and sequences after it, which are simply unread.
        let (mut behind, mut ahead) = (Vec::new(), Vec::new());
        let mut take = |message: Message| {
            let (position, event) = (message.position, Event::new(message, self.stream));
            let location =
                if position.sequence <= read_up_to { RelativePosition::Behind } else { RelativePosition::Ahead };
            let found = match (self.subscription.disposition_of(&event, position, location), location) {
                (EventDisposition::AwaitsBackfill { .. }, RelativePosition::Behind) => &mut behind,
                (decision, RelativePosition::Ahead) if decision.is_for_handler() => &mut ahead,
                _ => return,
            };
            // `insert` returns `false` for an id that was seen recently, so that a duplicate is counted once.
            if self.recent.insert(event.original_id()) && is_selected(&event, position) {
                found.push(position.sequence);
            }
        };
        self.reader.read(self.rest.start..end, &mut take).await?;
        self.rest.start = end;
        // Events after the position may have been finished out of order, which only the database knows.
        if let Some(row) = self.row.filter(|_| !ahead.is_empty()) {
            ahead = self.tables.unfinished(row, &ahead).await?;
        }
        Ok([behind, ahead].concat())
    }
}

/// A sparse bitmap of sequences, so that millions of events need little memory. It maps `sequence / 64` to 64 bits.
#[derive(Default)]
pub(super) struct Sequences(BTreeMap<u64, u64>);

impl Sequences {
    fn insert(&mut self, sequence: u64) {
        *self.0.entry(sequence / 64).or_default() |= 1 << (sequence % 64);
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        self.0.get(&(sequence / 64)).is_some_and(|bits| bits & (1 << (sequence % 64)) != 0)
    }

    pub(super) fn count(&self) -> u64 {
        self.0.values().map(|bits| u64::from(bits.count_ones())).sum()
    }
}

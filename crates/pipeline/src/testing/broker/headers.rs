//! Lets the real read-back read the simulated stream. Other publishers use other subjects, so it sees only events.

use std::ops::RangeInclusive;

use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::{Broker, State, StoredMessage};
use crate::read_back::{HeaderReader, OnHeaders, ReadLimits, StoredHeaders, StreamExtent};

/// A reader of the stream of a [`Broker`].
pub(super) struct SimulatedReader {
    broker: Broker,
    extent: StreamExtent,
    limits: ReadLimits,
    messages: u64,
}

impl SimulatedReader {
    /// Creates a reader, after the messages that are due have arrived.
    pub(super) fn new(broker: &Broker) -> Self {
        let mut state = broker.lock();
        state.deliver();
        let first = state.stream.iter().take_while(|record| record.removed).count() as u64 + 1;
        let extent = StreamExtent { first, last: state.stream.len() as u64, has_removed_oldest: first > 1 };
        let max_reordering = if state.has_reordered { state.limits.max_reordering } else { 1 };
        Self { broker: broker.clone(), extent, limits: ReadLimits { max_reordering, ..state.limits }, messages: 0 }
    }
}

/// Returns the headers of the events at and after a sequence.
fn events_from(state: &State, sequence: u64) -> impl Iterator<Item = StoredHeaders> {
    let event = |(record, sequence): (&StoredMessage, u64)| {
        let position = record.position.filter(|_| !record.removed)?;
        Some(StoredHeaders {
            sequence,
            id: Some(record.digest),
            commit_time: Some(record.commit_time),
            position: (!record.late).then_some(position),
            late: record.late.then_some(position),
            unreadable: record.late,
            ..StoredHeaders::default()
        })
    };
    state.stream.iter().skip(sequence as usize - 1).zip(sequence..).filter_map(event)
}

impl HeaderReader for SimulatedReader {
    fn extent(&self) -> StreamExtent {
        self.extent
    }

    fn limits(&self) -> ReadLimits {
        self.limits
    }

    fn messages(&self) -> u64 {
        self.messages
    }

    async fn next(&mut self, sequence: u64) -> Result<Option<StoredHeaders>, Fault> {
        self.messages += 1;
        Ok(events_from(&self.broker.lock(), sequence).next())
    }

    async fn read_headers(&mut self, range: RangeInclusive<u64>, on_headers: &mut OnHeaders<'_>) -> Result<(), Fault> {
        for event in events_from(&self.broker.lock(), *range.start()).take_while(|event| event.sequence <= *range.end())
        {
            self.messages += 1;
            if on_headers(&event, "").is_break() {
                break;
            }
        }
        Ok(())
    }

    async fn last_deleted(&mut self) -> Result<u64, Fault> {
        let last =
            self.broker.lock().stream.iter().rposition(|record| record.removed).map_or(0, |last| last as u64 + 1);
        Ok(if last < self.extent.first { 0 } else { last })
    }

    async fn complete_since(&mut self) -> Result<Option<Timestamp>, Fault> {
        Ok(None)
    }
}

//! Finds the events that wait for a consumer in its stream: exactly, however long that takes.

use std::collections::BTreeMap;
use std::ops::Range;

use waljet_dispatch::store::{ConsumerRow, ConsumerTables, DeclaredType};
use waljet_event::filter::covers;
use waljet_event::headers::MARKER_REASON;
use waljet_event::matches_pattern;
use waljet_fault::Fault;
use waljet_stream::{Event, Message, StreamPosition};

use crate::streams::{StreamSearch, Streams};

/// How many messages are read in one step.
const STEP: u64 = 4096;

/// The messages after the position of a consumer.
pub(crate) struct Unread<'a> {
    tables: &'a ConsumerTables,
    /// `None` until a dispatcher has served it.
    row: Option<&'a ConsumerRow>,
    stream: &'a str,
    search: StreamSearch,
    replays: Vec<String>,
    /// `None` for a service with the crate, which gets all types.
    pub(super) types: Option<Vec<DeclaredType>>,
    /// The sequences that are still to be read.
    pub(crate) rest: Range<u64>,
}

impl<'a> Unread<'a> {
    /// Begins for a service with the crate. `stream` counts only if the consumer has no row.
    pub(crate) async fn open(
        streams: &Streams,
        tables: &'a ConsumerTables,
        row: Option<&'a ConsumerRow>,
        stream: &'a str,
    ) -> Result<Self, Fault> {
        let (stream, position) = row.map_or((stream, 0), |row| (&row.stream, row.position));
        let search = streams.search(stream, ">").await?;
        let rest = search.sequences().start.max(position + 1)..search.sequences().end;
        Ok(Self { tables, row, stream, search, replays: Vec::new(), types: None, rest })
    }

    /// Takes only what the workers of the consumer have declared.
    pub(crate) async fn of_workers(self, name: &str) -> Result<Self, Fault> {
        let (types, replays) = (self.tables.declared_types(name).await?, self.tables.accepted_replays(name).await?);
        Ok(Self { types: Some(types), replays, ..self })
    }

    /// Reads all messages. Returns the events that the consumer wants, that it has not finished, and that are meant.
    pub(super) async fn all(
        &mut self,
        mut is_meant: impl FnMut(&Event, StreamPosition) -> bool + Send,
    ) -> Result<Sequences, Fault> {
        let mut found = Sequences::default();
        while !self.rest.is_empty() {
            self.step(&mut is_meant).await?.into_iter().for_each(|sequence| found.insert(sequence));
        }
        Ok(found)
    }

    /// The same for the next messages.
    pub(crate) async fn step(
        &mut self,
        is_meant: &mut (dyn FnMut(&Event, StreamPosition) -> bool + Send),
    ) -> Result<Vec<u64>, Fault> {
        let (end, mut sequences) = (self.rest.end.min(self.rest.start + STEP), Vec::new());
        let mut take = |message: Message| {
            let (position, event) = (message.position, Event::new(message, self.stream));
            if self.wants(&event, position) && is_meant(&event, position) {
                sequences.push(position.sequence);
            }
        };
        self.search.read(self.rest.start..end, &mut take).await?;
        self.rest.start = end;
        match self.row.filter(|_| !sequences.is_empty()) {
            Some(row) => self.tables.unfinished(row, &sequences).await,
            None => Ok(sequences),
        }
    }

    fn wants(&self, event: &Event, position: StreamPosition) -> bool {
        self.row.is_none_or(|row| row.subjects.iter().any(|filter| covers(filter, event.subject())))
            && event.replay().is_none_or(|run| self.replays.iter().any(|accepted| *accepted == *run))
            && event.header(MARKER_REASON).is_none()
            && self.types.as_ref().is_none_or(|types| counts_for(types, event, position))
    }
}

/// Returns whether an event has one of these types, and is new enough for it.
pub(super) fn counts_for(types: &[DeclaredType], event: &Event, position: StreamPosition) -> bool {
    let full_type = event.full_type();
    types.iter().any(|one| matches_pattern(&one.pattern, &full_type) && one.applies_to(event, position.stored_at))
}

/// A set with one bit for each sequence, so that millions of events need little memory.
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

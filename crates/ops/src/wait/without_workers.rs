//! Checks, for `waljet wait`, whether the stream has any event for a consumer that currently has no workers.
//!
//! `waljet wait` normally waits until each consumer's position has reached the end of the stream. The position of a
//! consumer without workers does not advance, because its next worker may declare further event types. So this file
//! scans the rest of the stream itself, over as many polls as that takes. If no event matches the consumer's current
//! types, there is nothing to wait for.

use std::time::Duration;

use tokio::time::timeout;
use waljet_fault::Fault;
use waljet_postgres::ConnectOptions;
use waljet_postgres::error::PRIVILEGE;

use crate::consumers::ConsumerState;
use crate::consumers::reader::connect;
use crate::consumers::unread::UnreadEvents;
use crate::streams::Streams;

/// How long one poll may scan the stream. The next poll resumes where this one stopped.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The progress of the scan for one consumer, kept between polls.
#[derive(Default)]
pub(super) struct UnreadEventSearch {
    /// The consumer's position and event types when the scan began. If either changes, the scan starts over.
    position: u64,
    types: Vec<String>,
    /// The last sequence that was scanned.
    read_to: u64,
    /// Whether the scan has found an event for the consumer.
    has_found: bool,
    /// The privilege error, if the role may not read the events.
    pub(super) refusal: Option<Fault>,
}

impl UnreadEventSearch {
    /// Returns whether a consumer has no workers, and certainly no event in a stream up to its `end`.
    pub(super) async fn finds_nothing(
        &mut self,
        servers: (&ConnectOptions, &Streams),
        consumer: &ConsumerState,
        (stream, end): (&str, u64),
    ) -> bool {
        let Some(workers) = consumer.of_workers.as_ref().filter(|of| of.workers.unwrap_or(0) == 0) else {
            return false;
        };
        // A backfill can make events relevant that an earlier poll skipped.
        if consumer.has_backfill() {
            *self = Self::default();
            return false;
        }
        if self.position != consumer.position || self.types != workers.types {
            *self = Self { position: consumer.position, types: workers.types.clone(), ..Self::default() };
        }
        // Report "nothing found" only at the poll after the scan. An event may move into the database during the scan,
        // and only the next poll's counts include it.
        let is_clear = !self.has_found && self.read_to >= end;
        if !self.has_found && !is_clear {
            // If the scan fails, for example for lack of a privilege, the wait falls back on the consumer's position.
            let read = timeout(SCAN_TIMEOUT, Box::pin(self.read(servers, &consumer.name, (stream, end)))).await;
            self.refusal = read.ok().and_then(Result::err).filter(|fault| fault.code == PRIVILEGE);
        }
        is_clear
    }

    /// Continues the scan until it finds an event for the consumer, or reaches `end`.
    async fn read(
        &mut self,
        (database, streams): (&ConnectOptions, &Streams),
        name: &str,
        (stream, end): (&str, u64),
    ) -> Result<(), Fault> {
        let tables = connect(database).await?;
        let row = tables.consumers().await?.into_iter().find(|row| row.name == name);
        let subscription = tables.subscription(name, row.as_ref()).await?;
        let mut unread = UnreadEvents::open(streams, &tables, row.as_ref(), (stream, &subscription)).await?;
        // `rest` is the range of sequences that is left to scan. Skip what earlier polls have read, and stop at `end`.
        unread.rest = unread.rest.start.max(self.read_to + 1)..unread.rest.end.min(end + 1);
        loop {
            self.read_to = unread.rest.start - 1;
            if self.has_found || unread.rest.is_empty() {
                return Ok(());
            }
            self.has_found = !unread.step(&mut |_, _| true).await?.is_empty();
        }
    }
}

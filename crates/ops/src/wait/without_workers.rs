//! Whether the stream has an event for a consumer without workers.
//!
//! Its position stays where it is, because its next worker may declare further types.

use std::time::Duration;

use tokio::time::timeout;
use waljet_fault::Fault;
use waljet_postgres::ConnectOptions;
use waljet_postgres::error::PRIVILEGE;

use crate::consumers::ConsumerState;
use crate::consumers::reading::connect;
use crate::consumers::unread::Unread;
use crate::streams::Streams;

/// For how long one look reads. The next one continues there.
const READING_TIME: Duration = Duration::from_secs(5);

/// What earlier looks have found for one consumer.
#[derive(Default)]
pub(super) struct Search {
    /// The position and the types for which that holds.
    of: (u64, Vec<String>),
    read_to: u64,
    has_found: bool,
    /// Why the role may not look.
    pub(super) refusal: Option<Fault>,
}

impl Search {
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
        // A backfill makes events count that an earlier look has passed over.
        if consumer.has_backfill() {
            *self = Self::default();
            return false;
        }
        let of = (consumer.position, workers.types.clone());
        if self.of != of {
            *self = Self { of, ..Self::default() };
        }
        // An event may move into the database during the reading, so its result counts only at the next look.
        let is_clear = !self.has_found && self.read_to >= end;
        if !self.has_found && !is_clear {
            // A role or a user that may not read the events has only the position, and waits for that.
            let read = timeout(READING_TIME, Box::pin(self.read(servers, &consumer.name, (stream, end)))).await;
            self.refusal = read.ok().and_then(Result::err).filter(|fault| fault.code == PRIVILEGE);
        }
        is_clear
    }

    async fn read(
        &mut self,
        (database, streams): (&ConnectOptions, &Streams),
        name: &str,
        (stream, end): (&str, u64),
    ) -> Result<(), Fault> {
        let tables = connect(database).await?;
        let row = tables.consumers().await?.into_iter().find(|row| row.name == name);
        let subscription = tables.subscription(name, row.as_ref()).await?;
        let mut unread = Unread::open(streams, &tables, row.as_ref(), (stream, &subscription)).await?;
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

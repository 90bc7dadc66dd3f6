//! Connects `retention.stream` to the servers: it removes old events from the journal (PostgreSQL's index of published
//! events) and from the stream, except those that a durable consumer has not acknowledged.

use std::time::Duration;

use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_jetstream::StreamOfJournal;
use waljet_pipeline::journal::expire;
use waljet_pipeline::journal::purge::Holds;
use waljet_postgres::JournalTable;

use super::table;
use crate::{Call, RelayOptions};

/// One round of removing old events, for which the durable consumers were just listed.
#[derive(Debug)]
pub struct Expiry {
    journal: JournalTable,
    stream: StreamOfJournal,
    keep: Duration,
    pub(crate) holds: Holds,
}

impl Expiry {
    /// Finds out which events the durable consumers still need. `None` without `retention.stream`.
    ///
    /// # Errors
    ///
    /// The consumers cannot be listed completely, so nothing may be removed.
    pub fn prepare(config: &RelayOptions) -> Call<'_, Result<Option<Self>, Fault>> {
        Box::pin(async move {
            let Some(journal) = table(config, None).filter(|_| config.retention.stream) else { return Ok(None) };
            let stream = StreamOfJournal::connect(&config.nats, &config.stream).await?;
            let stream = if config.has_own_broker { stream.of_built_in_server() } else { stream };
            let keep = config.retention.keep;
            let oldest_kept = waljet_job::now().0.saturating_sub(keep.as_micros().try_into().unwrap_or(i64::MAX));
            let holds = Holds::read(&stream, Timestamp(oldest_kept)).await?;
            Ok(Some(Self { journal, stream, keep, holds }))
        })
    }

    /// Removes the events that are older than `retention.keep`, up to the sequence `last`. The stream must have had
    /// that sequence before [`prepare`](Self::prepare) was called.
    ///
    /// # Errors
    ///
    /// Any fault of a server.
    pub fn run(self, last: u64) -> Call<'static, Result<(), Fault>> {
        Box::pin(async move {
            expire(&self.journal, (&self.stream, &self.holds), (self.keep, waljet_job::now()), last).await
        })
    }
}

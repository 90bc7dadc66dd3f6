//! `waljet dispatch`: gives the events of streams to the workers of all declared consumers.
//!
//! Workers declare their consumers in their databases. The supervisor finds them there, and runs a dispatcher for each,
//! so that one that has to stop holds back no other. A [`Monitor`] shows them all.
//!
//! | module | what it contains |
//! | --- | --- |
//! | `supervisor` and the files beside it | which consumers this process serves |
//! | `dispatcher` | serves one consumer: it runs `waljet-engine`, and gives the events to workers |
//! | `dispatcher::rules` | which worker gets an event, and what its answer means. It has no I/O |
//! | `simulation` | runs those rules and the engine's with crashes at each step |
//! | [`backfill`] | finds the events that a consumer has passed over |
//! | [`store`] | what the commands of operators read and change in the tables of consumers |
//!
//! This crate must not see `waljet-consumer`, the library for services. `docs/contributing/dispatcher.md` follows an
//! event through it.

#![forbid(unsafe_code)]

pub mod backfill;
mod consumer;
mod database;
mod dispatcher;
pub mod error;
mod journal;
mod memory;
mod nats;
#[cfg(test)]
mod simulation;
mod status;
pub mod store;
mod streams;
mod supervisor;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
pub use waljet_engine::database::{
    Backfill, CommitTime, Failures, HandlerReport, Hindrance, Place, Report, Skip, SkippedEvents, StoredTry,
    Subscription, TypeRange, Verdict,
};
pub use waljet_engine::lifecycle::{gap_id, removed_id};
pub use waljet_engine::rules::{AttemptCounts, Recent};
use waljet_fault::Fault;
use waljet_jetstream::NatsOptions;
use waljet_job::{Job, Shutdown};
use waljet_postgres::ConnectOptions;
use waljet_stream::Archive;

pub use self::dispatcher::UNSURE_TYPE_GAP;
#[cfg(feature = "fuzzing")]
pub use self::dispatcher::properties::check as check_requests;
use self::nats::Nats;
pub use self::status::{ConsumerState, ConsumerStatus, Monitor, Problem, Status};
pub use self::streams::{not_served, not_served_hint, original_stream_hint};
use self::supervisor::Supervisor;

/// The settings of a dispatcher.
#[derive(Clone, Debug)]
pub struct Options {
    /// The databases in which workers declare their consumers.
    pub databases: Vec<ConnectOptions>,
    /// The database of the outbox, if its relay may have a journal. That knows the stream at any time of the past.
    pub journal: Option<ConnectOptions>,
    /// Whether the relay writes notes into the settings of its stream. If not, its readers ask the journal.
    pub has_notes: bool,
    /// Gives the events that the store of `stream` has evicted, if that is a cache.
    pub archive: Option<Arc<dyn Archive>>,
    /// The server with the stream and the workers.
    pub nats: NatsOptions,
    /// The stream of the consumers whose workers name none.
    pub stream: String,
    /// The other streams that workers may name. All their subjects are read.
    pub streams: Vec<String>,
    /// The subjects that are read in `stream`.
    pub subjects: Vec<String>,
    /// How many events of a consumer are moved into its database, so that other events can start.
    pub max_moved_events: usize,
    /// How many bytes of events each consumer keeps in memory, if not the usual amount.
    pub queued_bytes: Option<usize>,
    /// How long open tasks may take after the request to stop.
    pub drain_timeout: Duration,
}

/// Serves all consumers until the shutdown.
///
/// # Errors
///
/// A setting cannot be used. Faults of a database or a consumer are shown by the monitor, and tried again.
pub fn run<'a>(options: &'a Options, monitor: &'a Monitor, mut shutdown: Shutdown) -> Job<'a, (), Fault> {
    Box::pin(async move {
        let mut tasks = JoinSet::new();
        tasks.spawn(monitor.clone().show_life());
        let nats = tokio::select! {
            nats = Nats::connect(options, monitor, &mut tasks) => nats?,
            () = shutdown.draining() => return Ok(()),
        };
        let supervise = |database| Supervisor::new(options, database, &nats, monitor).run(shutdown.clone());
        join_all(options.databases.iter().map(supervise)).await;
        Ok(())
    })
}

//! `waljet dispatch`: delivers the events of streams to the workers of all declared consumers.
//!
//! Workers declare their consumers in their databases. The supervisor finds them there, and runs a separate dispatcher
//! for each, so that a consumer that has to stop does not block the others. A [`DispatchStatusTracker`] collects the
//! status of all of them.
//!
//! | module | what it contains |
//! | --- | --- |
//! | `supervisor` and the files beside it | which consumers this process serves |
//! | `dispatcher` | serves one consumer: it runs `waljet-engine`, and gives the events to workers |
//! | `dispatcher::rules` | which worker gets an event, and what its response means: scheduling, rate limits, circuit breakers, backpressure and fencing. It does no I/O |
//! | `simulation` | runs those rules and the engine's with crashes at each step |
//! | [`backfill`] | finds the events that a consumer has filtered out |
//! | [`store`] | what the commands of operators read and change in the tables of consumers |
//!
//! This crate must not depend on `waljet-consumer`, the library for services. `docs/contributing/dispatcher.md` follows
//! an event through the dispatcher.

#![forbid(unsafe_code)]

pub mod backfill;
mod consumer;
mod database;
mod dispatcher;
pub mod error;
mod journal;
mod known_types;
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
    Backfill, CommitTime, EventDisposition, Failures, HandlerReport, OwnerReport, RelativePosition, Skip, StoredTry,
    Subscription, TypeRange, WaitReason,
};
pub use waljet_engine::lifecycle::{gap_id, removed_id};
pub use waljet_engine::rules::{AttemptCounts, Recent};
use waljet_fault::Fault;
use waljet_jetstream::NatsOptions;
use waljet_job::{Job, Shutdown};
use waljet_postgres::ConnectOptions;
use waljet_stream::Archive;

#[cfg(feature = "fuzzing")]
pub use self::dispatcher::properties::check as check_requests;
pub use self::dispatcher::{PAUSED_WITHOUT_START, UNSURE_TYPE_GAP, start_hint};
use self::nats::NatsConnection;
pub use self::status::{ConsumerState, ConsumerStatus, DispatchStatusTracker, DispatcherStatus, Problem};
pub use self::streams::{not_served, not_served_hint, original_stream_hint};
use self::supervisor::Supervisor;

/// The settings of a dispatcher.
#[derive(Clone, Debug)]
pub struct DispatcherOptions {
    /// The databases in which workers declare their consumers.
    pub databases: Vec<ConnectOptions>,
    /// The database of the outbox, if its relay may have a journal. The journal records the stream's state at any past
    /// time.
    pub journal: Option<ConnectOptions>,
    /// Supplies the events that the store of `stream` has evicted, if that store is a cache.
    pub archive: Option<Arc<dyn Archive>>,
    /// The NATS server with the stream and the workers.
    pub nats: NatsOptions,
    /// The stream of the consumers whose workers name none.
    pub stream: String,
    /// The other streams that workers may name. All their subjects are read.
    pub streams: Vec<String>,
    /// The subjects that are read in `stream`.
    pub subjects: Vec<String>,
    /// The maximum number of a consumer's events that are moved into its database so that later events can start.
    pub max_moved_events: usize,
    /// How many bytes of events each consumer keeps in memory. `None` for the default.
    pub queued_bytes: Option<usize>,
    /// Whether a new consumer without a start is paused if it would run old events. `waljet dev` runs them.
    pub checks_start: bool,
    /// How long open tasks may take after the request to stop.
    pub drain_timeout: Duration,
}

/// Serves all consumers until the shutdown.
///
/// # Errors
///
/// A setting is invalid. Errors of a database or a consumer are reported through `tracker`, and retried.
pub fn run<'a>(
    options: &'a DispatcherOptions,
    tracker: &'a DispatchStatusTracker,
    mut shutdown: Shutdown,
) -> Job<'a, (), Fault> {
    Box::pin(async move {
        let mut tasks = JoinSet::new();
        tasks.spawn(tracker.clone().run_heartbeat());
        let nats = tokio::select! {
            nats = NatsConnection::connect(options, tracker, &mut tasks) => nats?,
            () = shutdown.draining() => return Ok(()),
        };
        let supervise = |database| Supervisor::new(options, database, &nats, tracker).run(shutdown.clone());
        join_all(options.databases.iter().map(supervise)).await;
        Ok(())
    })
}

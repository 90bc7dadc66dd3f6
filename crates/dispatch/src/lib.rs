//! `waljet dispatch`: gives the events of streams to the workers of all declared consumers.
//!
//! Workers declare their consumers in their databases. This crate finds them there, and runs the engine of
//! `waljet-consumer` for each, so that one that has to stop holds back no other. A [`Monitor`] shows them all.
//!
//! This crate must not have a rule about order, retries or gaps: the engine has them, where they are simulated.

#![forbid(unsafe_code)]

mod consumer;
mod database;
pub mod error;
mod memory;
mod nats;
mod status;
mod streams;
mod supervisor;

use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
pub use waljet_consumer::dispatcher::{Failures, HandlerReport, Hindrance, Report, UNSURE_TYPE_GAP};
use waljet_fault::Fault;
use waljet_jetstream::NatsOptions;
use waljet_job::{Job, Shutdown};
use waljet_postgres::ConnectOptions;

use self::nats::Nats;
pub use self::status::{ConsumerState, ConsumerStatus, Monitor, Problem, Status};
pub use self::streams::{ORIGINAL_STREAM_HINT, not_served, not_served_hint};
use self::supervisor::Supervisor;

/// The settings of a dispatcher.
#[derive(Clone, Debug)]
pub struct Options {
    /// The databases in which workers declare their consumers.
    pub databases: Vec<ConnectOptions>,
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
            nats = Nats::connect(&options.nats, monitor, &mut tasks) => nats?,
            () = shutdown.draining() => return Ok(()),
        };
        let supervise = |database| Supervisor::new(options, database, &nats, monitor).run(shutdown.clone());
        join_all(options.databases.iter().map(supervise)).await;
        Ok(())
    })
}

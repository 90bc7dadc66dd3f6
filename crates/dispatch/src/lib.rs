//! `waljet dispatch`: gives the events of a stream to the workers of all declared consumers.
//!
//! Workers declare their consumers in their databases. This crate finds them there, and runs the engine of
//! `waljet-consumer` for each, so that one that has to stop holds back no other. A [`Monitor`] shows them all.
//!
//! This crate must not have a rule about order, retries or gaps: the engine has them, where they are simulated.

#![forbid(unsafe_code)]

mod database;
pub mod error;
mod memory;
mod status;
mod supervisor;

use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::sleep;
pub use waljet_consumer::dispatcher::{Failures, HandlerReport, Hindrance, Report};
use waljet_fault::{Action, Fault};
use waljet_jetstream::NatsOptions;
use waljet_job::{Job, Shutdown};
use waljet_postgres::ConnectOptions;
use waljet_stream::Requests;

pub use self::status::{ConsumerState, ConsumerStatus, Monitor, Problem, Status};
use self::supervisor::Supervisor;

/// The pause before the NATS server is tried again at the start.
const CONNECT_AGAIN: Duration = Duration::from_secs(1);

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
        let requests = tokio::select! {
            requests = connect(&options.nats, monitor) => requests?,
            () = shutdown.draining() => return Ok(()),
        };
        let supervise = |database| Supervisor::new(options, database, &requests, monitor).run(shutdown.clone());
        join_all(options.databases.iter().map(supervise)).await;
        Ok(())
    })
}

async fn connect(nats: &NatsOptions, monitor: &Monitor) -> Result<Requests, Fault> {
    loop {
        match Box::pin(waljet_jetstream::connect(nats)).await {
            Ok(client) => {
                monitor.connected(client.clone());
                return Ok(Requests::new(client, &nats.js_prefix()));
            }
            Err(fault) if fault.action == Action::Retry => monitor.not_connected(&fault),
            Err(fault) => return Err(fault),
        }
        sleep(CONNECT_AGAIN).await;
    }
}

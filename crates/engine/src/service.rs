//! The configuration and the connections that the engine's caller supplies for one consumer. Of the processes that have
//! the same consumer, one at a time is its *owner*, and reads the stream.

use std::future::pending;

use tokio::sync::watch;
use waljet_fault::Hint;
use waljet_stream::Broker;

use crate::database::Abandoned;
use crate::db_writer::DbWriter;
use crate::hints::{Hints, Situation};
use crate::rules::{DeclarationOrigin, SchedulerLimits};

/// A consumer's settings, and its connections to the stream and the database.
#[derive(Debug)]
pub struct ConsumerService {
    /// The consumer's name.
    pub name: String,
    /// The limits of the consumer's scheduler.
    pub limits: SchedulerLimits,
    /// Where the consumer starts, if the database has no position for it.
    pub start: StartPosition,
    /// Set if workers declared the consumer before any process read the stream for it. Its events then count from that
    /// declaration.
    pub origin: Option<DeclarationOrigin>,
    /// Which open transactions of the previous owner this process terminates when it takes over.
    pub abandoned: Abandoned,
    /// Runs of `waljet replay` whose copies are processed.
    pub replays: Vec<String>,
    /// The ids of the gaps (possible losses of events) that an operator has accepted.
    pub accepted: Vec<String>,
    /// The function that supplies the hints for errors.
    pub hints: Hints,
    /// Runs the owner's database jobs, such as heartbeats, on a dedicated connection.
    pub keeper: DbWriter,
    /// The connection to the NATS stream.
    pub broker: Broker,
    /// Becomes true when the process wants to stop.
    pub stop: watch::Receiver<bool>,
}

impl ConsumerService {
    /// Returns the caller's hint for a situation.
    pub(crate) fn hint(&self, situation: Situation<'_>) -> Hint {
        (self.hints)(&self.name, situation)
    }
}

/// Where a consumer starts if the database has no position for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPosition {
    /// With the oldest message of the stream.
    First,
    /// With the messages that are stored from now on.
    New,
    /// With the messages that were stored after this time, in microseconds since 2000.
    At(i64),
}

/// Waits until the service wants to stop. If the sender is dropped instead, it waits forever.
pub async fn stopped(stop: &mut watch::Receiver<bool>) {
    if stop.wait_for(|stop| *stop).await.is_err() {
        pending::<()>().await;
    }
}

//! The configuration and the connections that the engine's caller supplies for one consumer.

use std::future::pending;

use tokio::sync::watch;
use waljet_fault::Hint;
use waljet_stream::Broker;

#[doc(hidden)]
pub use crate::compat::service::*;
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
    /// Which open transactions of the last owner a new one ends.
    pub abandoned: Abandoned,
    /// Runs of `waljet replay` whose copies are processed.
    pub replays: Vec<String>,
    /// The gaps that were accepted.
    pub accepted: Vec<String>,
    /// The function that supplies the hints for errors.
    pub hints: Hints,
    /// The connection to the database.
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

/// Waits until the service wants to stop.
pub async fn stopped(stop: &mut watch::Receiver<bool>) {
    if stop.wait_for(|stop| *stop).await.is_err() {
        pending::<()>().await;
    }
}

//! What the caller of the engine says about a consumer.

use std::future::pending;

use tokio::sync::watch;
use waljet_fault::Hint;
use waljet_stream::Broker;

use crate::database::Abandoned;
use crate::hints::{Hints, Situation};
use crate::keeper::Keeper;
use crate::rules::{Limits, Origin};

/// The settings, and the ways to stream and database.
#[derive(Debug)]
pub struct Service {
    /// The consumer's name.
    pub name: String,
    /// What limits its flow.
    pub limits: Limits,
    /// Where it begins, if the database does not know it.
    pub start: Start,
    /// Set if the consumer's events count from a time at which nobody read the stream for it.
    pub origin: Option<Origin>,
    /// Which open transactions of the last owner a new one ends.
    pub abandoned: Abandoned,
    /// Runs of `waljet replay` whose copies are processed.
    pub replays: Vec<String>,
    /// The gaps that were accepted.
    pub accepted: Vec<String>,
    /// The advice for a person who has to act.
    pub hints: Hints,
    /// The way to the database.
    pub keeper: Keeper,
    /// The way to the stream.
    pub broker: Broker,
    /// Becomes true when the process wants to stop.
    pub stop: watch::Receiver<bool>,
}

impl Service {
    /// Returns the caller's advice.
    pub(crate) fn hint(&self, situation: Situation<'_>) -> Hint {
        (self.hints)(&self.name, situation)
    }
}

/// Where a consumer begins that the database does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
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

//! What the caller of the engine says about a consumer.

use std::future::pending;

use tokio::sync::watch;
use waljet_stream::Broker;

use super::database::Abandoned;
use super::hints::{Hints, Situation};
use super::keeper::Keeper;
use super::rules::{Limits, Origin};

/// The settings, and the ways to stream and database.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) limits: Limits,
    pub(crate) start: Start,
    /// Set if the consumer's events count from a time at which nobody read the stream for it.
    pub(crate) origin: Option<Origin>,
    pub(crate) abandoned: Abandoned,
    /// Runs of `waljet replay` whose copies are processed.
    pub(crate) replays: Vec<String>,
    /// The gaps that were accepted.
    pub(crate) accepted: Vec<String>,
    pub(crate) hints: Hints,
    pub(crate) keeper: Keeper,
    pub(crate) broker: Broker,
    pub(crate) stop: watch::Receiver<bool>,
}

impl Service {
    /// Returns the caller's advice.
    pub(crate) fn hint(&self, situation: Situation<'_>) -> String {
        (self.hints)(&self.name, situation)
    }
}

/// Where a consumer begins that the database does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    First,
    New,
    /// With the messages that were stored after this time, in microseconds since 2000.
    At(i64),
}

/// Waits until the service wants to stop.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    if stop.wait_for(|stop| *stop).await.is_err() {
        pending::<()>().await;
    }
}

//! What a consumer of this process needs beside its handlers.

use std::future::pending;

use tokio::sync::{mpsc, watch};
use waljet_stream::Broker;

use crate::delivery::Delivery;
use crate::keeper::Keeper;
use crate::rules::Limits;

/// The settings, and the ways to stream, database and handlers.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: String,
    /// Names this process, for whoever looks at the table.
    pub(crate) owner: String,
    pub(crate) limits: Limits,
    pub(crate) only_new: bool,
    /// Runs of `waljet replay` whose copies are processed.
    pub(crate) replays: Vec<String>,
    /// The gaps that were accepted.
    pub(crate) accepted: Vec<String>,
    pub(crate) keeper: Keeper,
    pub(crate) broker: Broker,
    pub(crate) deliveries: mpsc::Sender<Delivery>,
    pub(crate) stop: watch::Receiver<bool>,
}

/// Waits until the service wants to stop.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    if stop.wait_for(|stop| *stop).await.is_err() {
        pending::<()>().await;
    }
}

//! Runs the dispatcher (which gives events to workers) inside a relay's process.
//!
//! A standalone dispatcher exits after a fault, and a process manager restarts it. Here the relay must keep running, so
//! this module restarts the dispatcher itself.
//!
//! A consumer stops at a *gap*: when events have left the stream before it read them. If the relay was started with
//! `--accept-gap`, this module also accepts the gaps that the consumers have at startup.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use waljet_dispatch::{DispatchStatusTracker, DispatcherOptions};
use waljet_job::Shutdown;
use waljet_ops::consumers::gaps_at_start;
use waljet_relay::service::OnGap;

/// The delay before restarting a dispatcher that could not connect.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// Serves the consumers until the shutdown.
pub(crate) async fn run(
    options: &DispatcherOptions,
    tracker: &DispatchStatusTracker,
    on_gap: OnGap,
    shutdown: Shutdown,
) {
    let accept = async {
        if on_gap == OnGap::Accept {
            join_all(options.databases.iter().map(|database| gaps_at_start::accept(database, tracker))).await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = keep_running(options, tracker, shutdown) => {}
        () = accept => {}
    }
}

async fn keep_running(options: &DispatcherOptions, tracker: &DispatchStatusTracker, mut shutdown: Shutdown) {
    while let Err(fault) = waljet_dispatch::run(options, tracker, shutdown.clone()).await {
        tracker.not_connected(&fault);
        if timeout(RESTART_DELAY, shutdown.draining()).await.is_ok() {
            return;
        }
    }
}

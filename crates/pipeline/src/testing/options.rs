//! The options of a pipeline between a simulated database and a simulated broker.

use std::sync::Arc;
use std::time::Duration;

use waljet_event::Timestamp;

use crate::{
    Columns, DEFAULT_DRAIN_TIMEOUT, DeadLetterOptions, HeaderOptions, Metrics, OutboxOptions, OutboxTable, Pause,
    PipelineOptions, ReplayWindow, RetryOptions, Route, StatusHistory, StatusTracker, StatusTrackerOptions,
    UnsafeToken, WindowOptions,
};

/// Returns the default options, for the table of a [`SimulatedDatabase`](super::SimulatedDatabase).
#[must_use]
pub fn options() -> PipelineOptions {
    let columns = Columns { headers: None, ..Columns::waljet() };
    let table = OutboxTable {
        schema: "public".into(),
        name: "outbox".into(),
        columns: columns.into(),
        json_only: false,
        id_prefix: None,
        body: None,
    };
    PipelineOptions {
        outbox: OutboxOptions { tables: vec![table], ..OutboxOptions::default() },
        route: Route::new("outbox.{aggregate_type}.{event_type}", UnsafeToken::Escape).expect("the template is valid"),
        headers: HeaderOptions::default(),
        window: WindowOptions::default(),
        checkpoint_interval: Duration::from_secs(1),
        replay_window: ReplayWindow::default(),
        retry: RetryOptions::default(),
        dead_letters: DeadLetterOptions::default(),
        drain_timeout: DEFAULT_DRAIN_TIMEOUT,
        accept_gap: false,
        endless: true,
        republish: None,
        pause: Pause::default(),
        clock: || Timestamp(0),
    }
}

/// Creates a status tracker with its own metrics, for a window of this size.
#[must_use]
pub fn status_tracker(window: WindowOptions) -> Arc<StatusTracker> {
    let metrics = Metrics::register(&prometheus::Registry::new()).expect("an empty registry takes them");
    let (source, sink, clock) = ("the database".to_owned(), "the broker".to_owned(), || Timestamp(0));
    Arc::new(StatusTracker::new(
        metrics,
        StatusTrackerOptions { window, source, sink, changes: StatusHistory::new(clock), clock },
    ))
}

//! The status report that tells operators how a consumer's handlers are doing, and why its events wait.
//!
//! One dispatcher at a time, the consumer's *owner*, reads events from the NATS stream and sends them as tasks to
//! *workers*, the application's processes. A worker has *handlers*, each for some event types. Commands such as
//! `waljet consumers` cannot see the owner's memory, so the owner stores an [`OwnerReport`] in PostgreSQL as JSON.
//!
//! The field names are the keys of that JSON, and cannot change.

use serde::{Deserialize, Serialize};

use crate::rules::Time;

/// The value of `waljet.consumer_dispatch.report`. Other versions of the binary read it, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnerReport {
    /// The epoch (a number that grows with each takeover) of the owner that wrote the report. A report
    /// from an earlier epoch than the consumer's current one is stale.
    pub epoch: i64,
    /// The handlers of the running workers.
    pub handlers: Vec<HandlerReport>,
    /// Whether some event type has no worker, but the owner took over so recently that a running worker may not have
    /// contacted it yet. The missing worker is then not reported as a problem.
    pub awaits_workers: bool,
    /// Whether the owner serves tenants round-robin (the `fair` option of the workers).
    pub fair: bool,
    /// The type patterns that the owner has stopped delivering because an operator paused them.
    pub paused_types: Vec<String>,
    /// How many runs of `waljet consumers resume` the owner has acted on.
    pub resumes: i32,
    /// The id of the last `waljet consumers skip` that the owner has applied. From then on, the owner neither starts
    /// nor stores the skipped events. `Some(0)` if nothing was skipped; `None` while the owner is not dispatching.
    pub last_skip: Option<i64>,
    /// Whether the owner is dispatching, and so runs *backfills*. A backfill delivers the events of a type that were
    /// published before the consumer declared that type.
    pub runs_backfills: bool,
    /// Whether a backfill's search of the stream keeps failing, or hangs.
    pub is_search_stalled: bool,
    /// Why the owner is running but cannot deliver events, such as "NATS does not respond".
    pub obstacle: Option<String>,
    /// While the workers keep returning their tasks unprocessed, the reason for the last returned task.
    pub returning: Option<String>,
    /// Whether `dispatch.max_moved_events` is reached. The owner moves waiting events from the stream to the database
    /// to get at the events behind them. At the limit, those later events stay in the stream although they could start.
    pub is_move_limit_reached: bool,
}

/// The limits and state of one handler. If its workers specify different limits, the strictest ones apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HandlerReport {
    /// The handler's event types and patterns.
    pub types: Vec<String>,
    /// The rate limit, such as `10/s`.
    pub rate: Option<String>,
    /// The burst size of the rate limit: how many calls may start together after an idle period. `None` means one.
    pub burst: Option<u32>,
    /// The maximum number of concurrent calls.
    pub max_running: Option<usize>,
    /// Whether the limits count for each tenant separately.
    pub per_tenant: bool,
    /// The number of tenants whose circuit breaker is open, if the handler has a breaker for each tenant.
    pub down_tenants: usize,
    /// Why the handler's events wait, if they do.
    pub hindrance: Option<WaitReason>,
    /// When the last pause that the handler requested ends, on the owner's clock, which starts at the takeover. Other
    /// processes do not have that clock, so only `paused_until` is stored.
    #[serde(skip)]
    pub pause_end: Option<Time>,
    /// `pause_end` as a date, in microseconds since 2000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_until: Option<i64>,
}

/// Why the events of a handler do not start, although a worker could take them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitReason {
    /// The handler fails whatever event it gets, so its circuit breaker is open.
    Down,
    /// The handler has requested a pause with `RetryLater`, for all tenants or for some.
    Paused,
    /// The handler's transactions conflict with each other, so fewer run at once.
    Conflicts,
    /// The handler's events wait for `rate` or `max_running`. Unknown values from a later version also map to this.
    #[serde(other)]
    Limited,
}

/// The failure counters of one event type since this process became the owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Failures {
    /// The number of failed handler calls.
    pub failed: u64,
    /// The events that have become dead letters.
    pub dead_letters: u64,
}

/// The counters of one handler since this process became the owner. They change constantly, so they are not part of an
/// [`OwnerReport`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct HandlerResults {
    /// The events that were processed successfully.
    pub finished: u64,
    /// The failed calls, counted as in [`Failures::failed`].
    pub failed: u64,
    /// A moving average of the time that a successful call takes per event.
    pub microseconds: Option<u64>,
}

//! The status report in which an owner (the dispatcher that runs a consumer) tells operators about the consumer's
//! handlers, and why events wait.

use serde::{Deserialize, Serialize};

use crate::rules::Time;

/// The value of `waljet.consumer_dispatch.report`. Other versions of the binary read it, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnerReport {
    /// The epoch of the owner that wrote the report. An owner of an older version leaves the last report unchanged.
    pub epoch: i64,
    /// The handlers of the running workers.
    pub handlers: Vec<HandlerReport>,
    /// Whether the owner has only just started, so that a type without a worker may have one that has not reported yet.
    pub awaits_workers: bool,
    /// Whether tenants are served round-robin.
    pub fair: bool,
    /// The patterns of the types that an operator has paused, as far as the owner has applied them.
    pub paused_types: Vec<String>,
    /// How many runs of `waljet consumers resume` the owner has acted on.
    pub resumes: i32,
    /// The id of the last `waljet consumers skip` that the owner has applied: it no longer starts or stores the skipped
    /// events. 0 if there is none. Older owners report `None`.
    pub last_skip: Option<i64>,
    /// Whether the owner and its tables support backfills.
    pub runs_backfills: bool,
    /// Whether the stream scan for backfills keeps failing, or hangs.
    pub is_search_stalled: bool,
    /// Why no events get from the stream to the workers, although the owner keeps its lease.
    pub obstacle: Option<String>,
    /// Set while the workers give their tasks back instead of running them: the last reason that one of them gave.
    pub returning: Option<String>,
    /// Whether events that could start stay in the stream, because the limit on stored events is reached.
    pub is_move_limit_reached: bool,
}

/// A handler, with the strictest limits that its workers have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HandlerReport {
    /// The handler's event types and patterns.
    pub types: Vec<String>,
    /// The rate limit, such as `10/s`.
    pub rate: Option<String>,
    /// How many calls may start at once after a quiet time, if that is more than one.
    pub burst: Option<u32>,
    /// The most calls that run at once.
    pub max_running: Option<usize>,
    /// Whether the limits count for each tenant separately.
    pub per_tenant: bool,
    /// For how many tenants the handler's circuit breaker is open, if there is one for each tenant.
    pub down_tenants: usize,
    /// Why the handler's events wait, if they do.
    pub hindrance: Option<WaitReason>,
    /// When the last pause that the handler requested ends, as time since the takeover.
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
    /// The handler fails for every aggregate, so its circuit breaker is open.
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

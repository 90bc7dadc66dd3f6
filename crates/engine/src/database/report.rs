//! What an owner tells operators about the handlers of a consumer, and about why its events wait.

use serde::{Deserialize, Serialize};

use crate::rules::Time;

/// The value of `waljet.consumer_dispatch.report`. Other versions of the program read it, so members are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The epoch of the owner that has written it. An owner of an older version leaves the last report as it is.
    pub epoch: i64,
    /// The handlers of the running workers.
    pub handlers: Vec<HandlerReport>,
    /// Whether the owner is so new that the types without a worker may have one that it has not heard yet.
    pub awaits_workers: bool,
    /// Whether tenants take turns.
    pub fair: bool,
    /// The operator's pauses that the owner follows.
    pub paused_types: Vec<String>,
    /// How many runs of `waljet consumers resume` the owner has acted on.
    pub resumes: i32,
    /// The id of the last skip whose events the owner neither starts nor stores any more, or 0. Older owners know none.
    pub last_skip: Option<i64>,
    /// Whether the owner and its tables know backfills.
    pub runs_backfills: bool,
    /// Whether the search of the backfills keeps failing, or hangs.
    pub is_search_stalled: bool,
    /// Why no events get from the stream to the workers, although the owner keeps its lease.
    pub obstacle: Option<String>,
    /// Set while the workers return their tasks instead of running them. It is the last reason that one has given.
    pub returning: Option<String>,
    /// Whether events that could start stay in the stream, because the database holds as many as it may.
    pub is_move_limit_reached: bool,
}

/// A handler, with the strictest limits that its workers have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HandlerReport {
    /// Its types and patterns.
    pub types: Vec<String>,
    /// Such as `10/s`.
    pub rate: Option<String>,
    /// How many calls may start at once after a quiet time, if that is more than one.
    pub burst: Option<u32>,
    /// The most calls that run at once.
    pub max_running: Option<usize>,
    /// Whether the limits count for each tenant separately.
    pub per_tenant: bool,
    /// For how many tenants it is down, if its outages are judged for each.
    pub down_tenants: usize,
    /// What holds its events back, if anything does.
    pub hindrance: Option<Hindrance>,
    /// When the last of the pauses ends that it has asked for, in the time of the rules.
    #[serde(skip)]
    pub pause_end: Option<Time>,
    /// The same in microseconds since 2000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_until: Option<i64>,
}

/// Why the events of a handler do not start, although a worker could take them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hindrance {
    /// It fails for every aggregate, so its circuit breaker is open.
    Down,
    /// It has asked for a pause with `RetryLater`, for all tenants or for some.
    Paused,
    /// Its transactions are in each other's way, so fewer run at once.
    Conflicts,
    /// Its events wait for `rate` or `max_running`. This also stands for what a later version adds.
    #[serde(other)]
    Limited,
}

/// What has gone wrong with the events of one type since this process became the owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Failures {
    /// The tries in which the handler has failed.
    pub failed: u64,
    /// The events that have become dead letters.
    pub dead_letters: u64,
}

/// What a handler has done since this process became the owner. It changes all the time, so no [`Report`] has it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct HandlerResults {
    /// The events that have had their effect.
    pub finished: u64,
    /// The tries that count as [`Failures::failed`].
    pub failed: u64,
    /// A moving average of how long its successful calls take for an event.
    pub microseconds: Option<u64>,
}

//! A handler as its worker describes it: its types, its options and its limits.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::rules::OnDead;
use waljet_event::Rate;

use super::patterns::PatternIndex;

/// Identifies a handler across all workers and dispatchers: the hash of its name.
pub(crate) type HandlerId = u64;

/// Identifies a limit and one of its counters (one per tenant, or one for all). It is part of a task's id, so that the
/// next dispatcher can count a task that is still running against `max_running`.
pub(crate) type Label = u64;

/// A handler of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HandlerSpec {
    /// The event types and patterns that the handler takes.
    pub(crate) types: Vec<String>,
    pub(crate) timeout: Duration,
    /// The maximum number of events in a task.
    pub(crate) batch: usize,
    /// Whether a task's events form a group: the handler is called once per event, and not once for all.
    pub(crate) has_groups: bool,
    /// The handler's identity. Entries with the same name are one handler, and share their admission state.
    pub(crate) handler_id: HandlerId,
    pub(crate) quota: Quota,
    /// Handlers with the same name here share their limits and pauses.
    pub(crate) limit: Option<String>,
    /// The handler's own retry policy. If `None`, the worker's policy applies.
    pub(crate) retry_policy: Option<RetryPolicy>,
    /// The handler's `backoff` option, which sets the delay before retries.
    pub(crate) backoff: Option<Duration>,
    /// Whether a dead letter blocks the later events of its aggregate.
    pub(crate) on_dead: OnDead,
}

impl HandlerSpec {
    /// Returns a handler without limits, whose id is derived from its types.
    pub(crate) fn new(types: Vec<String>, timeout: Duration, batch: usize) -> Self {
        let (handler_id, quota) = (stable_hash(&types.join(", ")), Quota::default());
        Self {
            handler_id,
            types,
            timeout,
            batch,
            has_groups: false,
            quota,
            limit: None,
            retry_policy: None,
            backoff: None,
            on_dead: OnDead::Park,
        }
    }
}

/// The handlers of a worker, in the worker's order. Every request lists them all, so they are cheap to clone and
/// compare.
///
/// The index maps each pattern to the position of its handler in the list.
#[derive(Clone, Debug)]
pub(crate) struct Handlers(Arc<(Vec<HandlerSpec>, PatternIndex<usize>)>);

impl Handlers {
    /// Returns the index of the first handler that takes a type.
    pub(super) fn position_for(&self, kind: &str) -> Option<usize> {
        self.index().matching(kind).copied().min()
    }

    /// Returns whether a handler has a pattern with exactly this text.
    pub(super) fn has_pattern(&self, pattern: &str) -> bool {
        self.index().contains(pattern)
    }

    fn index(&self) -> &PatternIndex<usize> {
        &self.0.1
    }
}

impl From<Vec<HandlerSpec>> for Handlers {
    fn from(list: Vec<HandlerSpec>) -> Self {
        let patterns = list.iter().zip(0..).flat_map(|(handler, at)| handler.types.iter().map(move |one| (one, at)));
        let index = PatternIndex::new(patterns);
        Self(Arc::new((list, index)))
    }
}

impl Deref for Handlers {
    type Target = [HandlerSpec];

    fn deref(&self) -> &[HandlerSpec] {
        &self.0.0
    }
}

impl PartialEq for Handlers {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl Eq for Handlers {}

/// For how long a worker or a handler wants failing events to be tried, and at most how often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetryPolicy {
    pub(crate) retry_for: Option<Duration>,
    pub(crate) attempts: u32,
}

/// The limits of a handler. [Admission control](super::admission) enforces them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Quota {
    pub(crate) rate: Option<Rate>,
    /// How many calls may start at once after an idle period. The default is one.
    pub(crate) burst: Option<u32>,
    pub(crate) max_running: Option<usize>,
    pub(crate) is_per_tenant: bool,
}

impl Quota {
    pub(crate) fn is_limited(self) -> bool {
        self.rate.is_some() || self.max_running.is_some()
    }

    /// Returns how long before its regular time a call may start: one rate interval for each extra call of the burst.
    pub(super) fn lead(self) -> Duration {
        self.rate.map_or(Duration::ZERO, |rate| rate.interval() * self.burst.unwrap_or(1).saturating_sub(1))
    }

    /// Returns a quota that satisfies all of the given ones.
    pub(super) fn strictest(all: &[Self]) -> Self {
        // A limit for all tenants together is stricter than the same limit for each.
        let has_common_limit = all.iter().any(|quota| quota.is_limited() && !quota.is_per_tenant);
        Self {
            rate: all.iter().filter_map(|quota| quota.rate).max_by_key(|rate| rate.interval()),
            burst: all.iter().filter(|quota| quota.rate.is_some()).map(|quota| quota.burst).min().flatten(),
            max_running: all.iter().filter_map(|quota| quota.max_running).min(),
            is_per_tenant: !has_common_limit && all.iter().any(|quota| quota.is_per_tenant),
        }
    }
}

/// Returns a hash that is the same in all processes and versions: FNV-1a.
pub(crate) fn stable_hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

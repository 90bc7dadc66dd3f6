//! Routing: finds the worker pools (sets of workers with identical options) that have a handler for an event type.
//!
//! Several pools can handle the same type, for example the old and the new version of a service during a deployment. A
//! [`Route`] lists them all, each with the settings of its own handler, so that the dispatcher can build a task for
//! whichever worker is free.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::rules::OnDead;
use waljet_event::Rate;

use super::super::handler::{HandlerId, HandlerSpec, RetryPolicy};
use super::pool::{Pool, PoolId};

/// If a worker may keep an event for longer than this, the event is stored in the database before it starts. The
/// consumer's position cannot pass an unfinished event that is only in the stream, so a long job would hold it back.
pub(crate) const LONG_JOB_THRESHOLD: Duration = Duration::from_secs(30);

/// The worker pools that handle one event type.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// The pools that have a handler for the type, busy or not. There is at least one.
    pub(crate) pools: Arc<[PoolId]>,
    /// The handler of each pool, in the order of `pools`.
    offers: Vec<HandlerOffer>,
    /// The handler whose limits apply.
    pub(crate) handler_id: HandlerId,
    /// Whether events of the type are stored in the database before they start.
    pub(crate) must_store: bool,
}

/// The handler with which a worker would process a type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HandlerOffer {
    /// The index of the handler in its worker's list.
    pub(crate) handler: usize,
    pub(crate) timeout: Duration,
    /// The maximum number of events in a task.
    pub(crate) batch: usize,
    /// Whether the handler is called once for each event of a task (a *group*), instead of once with all of them.
    pub(crate) has_groups: bool,
    /// The handler's or the worker's retry policy. If `None`, the declaration's number of attempts applies.
    pub(crate) retry_policy: Option<RetryPolicy>,
    pub(crate) backoff: Option<Duration>,
    pub(crate) on_dead: OnDead,
}

impl HandlerOffer {
    /// Returns whether the user has set `attempts` (`u32::MAX` means unset). Calls may then have costly side effects,
    /// such as payments, so every failure counts as an attempt.
    pub(crate) fn has_fixed_attempts(self) -> bool {
        self.retry_policy.is_some_and(|policy| policy.attempts < u32::MAX)
    }
}

impl Route {
    pub(crate) fn offers(&self) -> impl Iterator<Item = (PoolId, &HandlerOffer)> {
        self.pools.iter().copied().zip(&self.offers)
    }

    /// Looks for the handlers of a type.
    pub(super) fn find(all: &BTreeMap<PoolId, Pool>, kind: &str) -> Option<Self> {
        let mut pools = Vec::new();
        let mut offers = Vec::new();
        let mut handlers = Vec::new();
        let mut must_store = false;
        for (id, options) in all.iter().map(|(id, pool)| (*id, pool.options())) {
            let Some(index) = options.handlers.position_for(kind) else { continue };
            let handler = &options.handlers[index];
            pools.push(id);
            offers.push(HandlerOffer {
                handler: index,
                timeout: handler.timeout,
                batch: handler.batch,
                has_groups: handler.has_groups,
                retry_policy: handler.retry_policy.or(options.retry_policy),
                backoff: handler.backoff,
                on_dead: handler.on_dead,
            });
            must_store |= handler.timeout.max(options.max_silence) > LONG_JOB_THRESHOLD;
            handlers.push(handler);
        }
        // During a deployment, the pools may have different limits for the type. The strictest handler decides: the one
        // with the slowest rate, then the one with the lowest `max_running`. The id breaks a tie.
        let strictness = |HandlerSpec { quota, handler_id, .. }: &&HandlerSpec| {
            (quota.rate.map(Rate::interval), quota.max_running.map(Reverse), *handler_id)
        };
        Some(Self {
            pools: pools.into(),
            offers,
            handler_id: handlers.into_iter().max_by_key(strictness)?.handler_id,
            must_store,
        })
    }
}

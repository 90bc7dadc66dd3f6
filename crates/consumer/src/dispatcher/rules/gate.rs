//! When a handler may get its next task, counted over all workers.
//!
//! Each handler has a [`Gate`]. These close it, and a task starts only if none does:
//!
//! | what | until |
//! | --- | --- |
//! | `rate` | an interval has passed since the last start |
//! | `max_running` | a call ends |
//! | `RetryLater` with a pause | the time that the handler has asked for |
//! | an [`Outage`] | the next trial |
//! | conflicts between its transactions ([`Contention`]) | a call ends |
//! | a takeover, if the handler has limits | all workers have said what they still run |
//!
//! With `per`, the first three count for each tenant.

mod contention;
mod outage;

use std::cell::Cell;
use std::collections::HashMap;
use std::time::Duration;

use waljet_event::Rate;

pub(super) use self::contention::Contention;
pub(super) use self::outage::{Outage, Trial};
use super::stable_hash;
use crate::dispatcher::{HandlerReport, Hindrance};
use crate::owner::rules::{Tenant, Time};

/// A timer is late by up to this time. The next start makes up for it, so that a high rate is reached.
const TIMER_DELAY: Duration = Duration::from_millis(2);
/// A handler counts as limited for so long after a limit has held an event back.
const LIMITED_FOR: Duration = Duration::from_secs(3);

/// Names a handler in all workers and dispatchers: the hash of its name.
pub(crate) type GateId = u64;

/// Names those calls of a handler that share a counter: the hash of their tenant, or [`ALL_TENANTS`].
pub(super) type CounterId = u64;
pub(super) const ALL_TENANTS: CounterId = 0;

/// Names a gate and a counter. It is part of a task's id, so that the next dispatcher can count the task.
pub(crate) type Label = u64;

/// The limits of a handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Quota {
    pub(crate) rate: Option<Rate>,
    pub(crate) max_running: Option<usize>,
    pub(crate) is_per_tenant: bool,
}

impl Quota {
    pub(crate) fn is_limited(self) -> bool {
        self.rate.is_some() || self.max_running.is_some()
    }

    /// Returns the limits that keep those of all workers.
    pub(super) fn strictest(all: &[Self]) -> Self {
        // A limit for all tenants together is stricter than the same limit for each.
        let has_common_limit = all.iter().any(|quota| quota.is_limited() && !quota.is_per_tenant);
        Self {
            rate: all.iter().filter_map(|quota| quota.rate).max_by_key(|rate| rate.interval()),
            max_running: all.iter().filter_map(|quota| quota.max_running).min(),
            is_per_tenant: !has_common_limit && all.iter().any(|quota| quota.is_per_tenant),
        }
    }
}

/// What is counted for one tenant, or for all together.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counter {
    pub(super) running: usize,
    /// The earliest start that the rate allows.
    pub(super) next_start: Time,
    pub(super) paused_until: Time,
}

/// The state of one handler.
#[derive(Debug, Default)]
pub(super) struct Gate {
    pub(super) id: GateId,
    /// Its patterns. They are not known until one of its workers has sent a request.
    pub(super) types: Vec<String>,
    pub(super) quota: Quota,
    /// When it last had a worker, and whether it has one now.
    pub(super) last_served: Time,
    pub(super) has_workers: bool,
    pub(super) counters: HashMap<CounterId, Counter>,
    /// The end of the wait after a takeover.
    pub(super) closed_until: Time,
    pub(super) outage: Outage,
    pub(super) contention: Contention,
    /// Its tasks that have not ended, and the number of its last one.
    pub(super) running: usize,
    pub(super) last_task: u64,
    /// Whether retries have had the last turn. They alternate with first tries, so neither waits for the other's backlog.
    pub(super) has_served_retry: bool,
    /// Whether a new worker has brought this handler, and from when on that may make its failed events due.
    pub(super) is_deployed: bool,
    pub(super) next_deployment: Time,
    /// Only for the report. The questions about the gate set it, which otherwise change nothing.
    limited_until: Cell<Time>,
}

impl Gate {
    pub(super) fn new(id: GateId) -> Self {
        Self { id, ..Self::default() }
    }

    /// Takes new limits. A wait that an old rate has caused is no longer than the new rate allows.
    pub(super) fn set_quota(&mut self, quota: Quota, now: Time) {
        let latest = quota.rate.map_or(Time::ZERO, |rate| now + rate.interval());
        self.counters.values_mut().for_each(|counter| counter.next_start = counter.next_start.min(latest));
        self.quota = quota;
    }

    /// Returns which counter the calls for a tenant use.
    pub(super) fn counter_of(&self, tenant: &Tenant) -> CounterId {
        if self.quota.is_per_tenant { stable_hash(tenant.as_deref().unwrap_or_default()) } else { ALL_TENANTS }
    }

    /// Returns the label of such calls, if a successor has to count them.
    pub(super) fn label(&self, counter: CounterId) -> Option<Label> {
        self.quota.max_running.map(|_| self.id ^ counter)
    }

    /// Returns whether its tasks have to start as soon as they are sent, so that none may wait in a worker's queue.
    pub(super) fn needs_free_place(&self) -> bool {
        self.quota.is_limited() || self.outage.is_down() || self.contention.is_active()
    }

    /// Returns the earliest time of the next call with a counter. That of [`ALL_TENANTS`] holds for every call.
    pub(super) fn opens_at(&self, counter: CounterId, now: Time) -> Time {
        let of = |id| self.counters.get(&id).copied().unwrap_or_default();
        let (common, own) = (of(ALL_TENANTS), of(counter));
        let next_start = common.next_start.max(own.next_start);
        if next_start > now {
            self.limited_until.set(self.limited_until.get().max(next_start + LIMITED_FOR));
        }
        next_start.max(common.paused_until).max(own.paused_until).max(self.closed_until).max(self.outage.next_trial())
    }

    /// Returns whether one more call may run. `inherited` counts, by their labels, the calls that are no tasks of this
    /// dispatcher.
    pub(super) fn has_place(&self, counter: CounterId, inherited: &HashMap<Label, usize>, now: Time) -> bool {
        if self.outage.has_running_trial() || !self.contention.allows(self.running) {
            return false;
        }
        let Some(most) = self.quota.max_running else { return true };
        let own = match counter {
            ALL_TENANTS if self.quota.is_per_tenant => return true,
            ALL_TENANTS => self.running,
            tenant => self.counters.get(&tenant).map_or(0, |counter| counter.running),
        };
        let has_place = own + inherited.get(&(self.id ^ counter)).unwrap_or(&0) < most;
        if !has_place {
            self.limited_until.set(self.limited_until.get().max(now + LIMITED_FOR));
        }
        has_place
    }

    pub(super) fn start(&mut self, task: u64, counter: CounterId, now: Time) {
        (self.running, self.last_task) = (self.running + 1, task);
        let counter = self.counters.entry(counter).or_default();
        counter.running += 1;
        if let Some(rate) = self.quota.rate {
            counter.next_start = counter.next_start.max(now.saturating_sub(TIMER_DELAY)) + rate.interval();
        }
    }

    pub(super) fn end(&mut self, counter: CounterId) {
        self.running -= 1;
        self.counters.entry(counter).and_modify(|counter| counter.running -= 1);
    }

    pub(super) fn pause(&mut self, counter: CounterId, until: Time) {
        let counter = self.counters.entry(counter).or_default();
        counter.paused_until = counter.paused_until.max(until);
        // Another aggregate goes first then, so that one event cannot block its handler again and again.
        self.has_served_retry = true;
    }

    /// An operator says that the handler works again.
    pub(super) fn resume(&mut self) {
        self.counters.values_mut().for_each(|counter| counter.paused_until = Time::ZERO);
        self.outage.try_now();
    }

    /// Forgets the counters that hold nothing back.
    pub(super) fn tidy(&mut self, now: Time) {
        self.counters.retain(|_, counter| counter.running > 0 || counter.next_start.max(counter.paused_until) > now);
    }

    pub(super) fn hindrance(&self, now: Time) -> Option<Hindrance> {
        if self.outage.is_down() {
            Some(Hindrance::Down)
        } else if self.counters.values().any(|counter| counter.paused_until > now) {
            Some(Hindrance::Paused)
        } else if self.contention.is_active() {
            Some(Hindrance::Conflicts)
        } else {
            (self.limited_until.get() > now).then_some(Hindrance::Limited)
        }
    }

    /// Describes the handler, with those of its patterns that `is_declared` accepts.
    pub(super) fn report(&self, is_declared: impl Fn(&str) -> bool, now: Time) -> HandlerReport {
        HandlerReport {
            types: self.types.iter().filter(|pattern| is_declared(pattern)).cloned().collect(),
            rate: self.quota.rate.map(String::from),
            max_running: self.quota.max_running,
            per_tenant: self.quota.is_per_tenant,
            hindrance: self.hindrance(now),
        }
    }
}

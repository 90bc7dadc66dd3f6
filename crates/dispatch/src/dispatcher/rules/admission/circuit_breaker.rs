//! A circuit breaker for a handler that fails for every event, for example because a service that it calls is down.
//!
//! While the breaker is open, the handler is reported as *down* and gets one event at a time, as a half-open probe. The
//! other events wait and use up no attempts. The first call without an error closes the breaker.
//!
//! The cause may also be a long sequence of bad events. So the probes alternate between the newest and the oldest
//! untried event, and the first probes follow each other quickly. The cause may also be a single tenant, so the probes
//! rotate through the tenants.
//!
//! Neither strategy finds a few good jobs among many bad ones. So a handler of
//! [independent jobs](super::AdmissionController::update_retry_options) keeps getting all first attempts, and only its
//! retries wait and serve as probes.

use std::sync::Arc;
use std::time::Duration;

use waljet_engine::rules::{QueueId, QueuePosition, Tenant, Time};

/// The breaker opens when the first attempt has failed for this many aggregates in a row.
const FAILURE_THRESHOLD: usize = 10;
/// The interval between probes doubles up to the maximum. With a second to load the event, probes are then at most ten
/// seconds apart.
const INITIAL_PROBE_INTERVAL: Duration = Duration::from_millis(25);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(9);
/// After this many probes, the interval exceeds one second.
const QUICK_PROBES: u32 = 6;
/// The failures of a tenant are forgotten when it has had no call for this long.
const FAILURE_TTL: Duration = Duration::from_secs(600);

/// Which event the next probe takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HalfOpenProbe {
    Newest,
    Oldest,
    /// An event that has failed before. Some handlers fail at every first attempt, so untried events would never show
    /// that they work.
    Repeated,
}

/// The circuit breaker of one handler, for all tenants or for one.
#[derive(Debug, Default)]
pub(crate) struct CircuitBreaker {
    /// The aggregates whose first attempt has failed since the last success.
    failed_aggregates: Vec<Arc<str>>,
    /// How many probes have started. `None` while the breaker is closed.
    probes: Option<u32>,
    /// How often the probes have wrapped around to the first tenant.
    rounds: u32,
    /// The tenant of the last probe.
    last_tenant: Option<Tenant>,
    /// When the last failure was counted, or the last probe began.
    last_call: Time,
    next_probe: Time,
    has_running_probe: bool,
    /// The lane (the queue of one aggregate) that was chosen for the next probe.
    pub(crate) candidate: Option<(QueueId, QueuePosition)>,
}

impl CircuitBreaker {
    /// Returns an open breaker, for one that the previous owner had opened.
    pub(crate) fn inherited(now: Time) -> Self {
        Self { probes: Some(QUICK_PROBES), rounds: QUICK_PROBES, last_call: now, ..Self::default() }
    }

    /// Returns whether the breaker has been unused for so long that it can be forgotten.
    pub(crate) fn is_stale(&self, now: Time) -> bool {
        !self.has_running_probe && now.saturating_sub(self.last_call) > FAILURE_TTL
    }

    /// Returns whether the probes will reach this tenant before they wrap around to the first one.
    pub(crate) fn is_ahead(&self, tenant: &Tenant) -> bool {
        self.last_tenant.as_ref().is_some_and(|last| tenant > last)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.probes.is_some()
    }

    /// Returns whether the quick probes have failed, too.
    pub(crate) fn is_lasting(&self) -> bool {
        self.probes.is_some_and(|probes| probes > QUICK_PROBES)
    }

    pub(crate) fn next_probe(&self) -> Time {
        self.next_probe
    }

    pub(crate) fn has_running_probe(&self) -> bool {
        self.has_running_probe
    }

    /// Returns which event the next probe should take, or `None` if the breaker is closed.
    pub(crate) fn wanted(&self) -> Option<HalfOpenProbe> {
        // The first three probes take the newest, the oldest and a failed event. After that, newest and oldest
        // alternate with each round through the tenants.
        Some(match (self.probes?, self.rounds) {
            (2, _) => HalfOpenProbe::Repeated,
            (0, _) => HalfOpenProbe::Newest,
            (probes, rounds) if probes > 2 && rounds % 2 == 1 => HalfOpenProbe::Newest,
            _ => HalfOpenProbe::Oldest,
        })
    }

    /// Records that the first attempt of an event has failed. Returns whether that opens the breaker.
    pub(crate) fn first_attempt_failed(&mut self, key: &Arc<str>, now: Time) -> bool {
        if self.is_open() || self.failed_aggregates.contains(key) {
            return false;
        }
        self.failed_aggregates.push(key.clone());
        self.last_call = now;
        if self.failed_aggregates.len() >= FAILURE_THRESHOLD {
            self.probes = Some(0);
            self.next_probe = now + INITIAL_PROBE_INTERVAL;
        }
        self.is_open()
    }

    /// Records a failed first attempt that was not a probe. It shows that the handler is still down, so the next probe
    /// is postponed, which saves a retry from using up an attempt. The very first probe is not postponed: the handler
    /// may be one that fails at every first attempt, and only a retry would show that it works.
    pub(crate) fn postpone_probe(&mut self, now: Time) {
        self.last_call = now;
        if self.probes.is_some_and(|probes| probes > 0) {
            self.next_probe = now + MAX_PROBE_INTERVAL;
        }
    }

    /// Records that a probe for this tenant starts, and doubles the interval until the next one.
    pub(crate) fn begin_probe(&mut self, tenant: &Tenant, now: Time) {
        // A tenant that does not sort after the previous one begins a new round.
        if !self.is_ahead(tenant) {
            self.rounds = self.rounds.wrapping_add(1);
        }
        self.last_tenant = Some(tenant.clone());
        self.last_call = now;
        let probes = self.probes.unwrap_or_default().saturating_add(1);
        self.next_probe = now + INITIAL_PROBE_INTERVAL.saturating_mul(1 << probes.min(16)).min(MAX_PROBE_INTERVAL);
        self.probes = Some(probes);
        self.has_running_probe = true;
        self.candidate = None;
    }

    pub(crate) fn end_probe(&mut self) {
        self.has_running_probe = false;
    }

    /// Allows the next probe at once, because a deployment may have fixed the handler.
    pub(crate) fn try_now(&mut self) {
        self.next_probe = Time::ZERO;
    }
}

//! The builder methods of `Consumer` that limit a handler's rate, concurrency and retries.
//!
//! Most of them apply only to a *worker*: a process that gets its events from the dispatcher (`waljet dispatch`).
//! `HandlerLimits` collects the settings, and converts them to the `HandlerSpec` that the worker sends with its
//! requests. The dispatcher then enforces the limits across all workers.

use std::time::Duration;

use waljet_engine::protocol::{HandlerSpec, MAX_RUNNING_LIMIT, Per};
use waljet_engine::rules::OnDead;
use waljet_fault::Fault;

use super::Consumer;
use crate::error::SETTINGS;

/// The limits of one handler, as the service has written them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HandlerLimits {
    rate: Option<String>,
    max_running: Option<usize>,
    is_per_tenant: bool,
    /// The name under which several handlers share a limit.
    name: Option<String>,
    burst: Option<u32>,
    retry_for: Option<Duration>,
    attempts: Option<u32>,
    backoff: Option<Duration>,
    on_dead: Option<OnDead>,
}

impl HandlerLimits {
    pub(super) fn is_any_set(&self) -> bool {
        *self != Self::default()
    }

    /// Returns whether a limit is set that counts calls.
    pub(super) fn counts_calls(&self) -> bool {
        self.rate.is_some() || self.max_running.is_some()
    }

    /// Says what is wrong if the name of the limit looks like a rate, as in `.limit("10/s")`.
    fn wrong_name(&self) -> Option<String> {
        let name = self.name.as_ref()?;
        let (calls, time) = name.split_once('/').or_else(|| name.split_once(" per "))?;
        let unit = time.trim_start_matches(|c: char| c == ' ' || c.is_ascii_digit()).to_ascii_lowercase();
        (calls.trim().parse::<f64>().is_ok() && unit.starts_with(['s', 'm', 'h', 'd', 'w']))
            .then(|| format!("`limit` is {name:?}, but it is only a name and limits nothing; use `rate` instead"))
    }

    /// Converts the limits to a `HandlerSpec` whose other fields are the defaults. Fails if one of them is invalid.
    pub(super) fn read(&self) -> Result<HandlerSpec, Fault> {
        let parse = |text: &String| {
            text.parse().map_err(|expected| Fault::new(SETTINGS, format!("`rate` is {text:?}, {expected}")))
        };
        if let Some(wrong) = self.wrong_name() {
            return Err(Fault::new(SETTINGS, wrong));
        }
        if let Some(calls) = self.max_running.filter(|calls| !(1..=MAX_RUNNING_LIMIT).contains(calls)) {
            return Err(Fault::new(SETTINGS, format!("`max_running` is {calls}, expected 1 to {MAX_RUNNING_LIMIT}")));
        }
        let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let handler = HandlerSpec {
            rate: self.rate.as_ref().map(parse).transpose()?,
            max_running: self.max_running,
            per: self.is_per_tenant.then_some(Per::Tenant),
            limit: self.name.clone(),
            burst: self.burst,
            retry_for_ms: self.retry_for.map(milliseconds),
            attempts: self.attempts,
            backoff_ms: self.backoff.map(milliseconds),
            on_dead: self.on_dead,
            ..HandlerSpec::default()
        };
        handler.check_rules().map_err(|wrong| Fault::new(SETTINGS, wrong))?;
        Ok(handler)
    }
}

impl<P> Consumer<P> {
    /// Limits how often this handler starts, across all [workers](Self::worker_for) and including retries. The rate is
    /// written like `10/s`, `20/m`, `100/h` or `500/d`. The starts are spread evenly.
    pub fn rate(mut self, rate: impl Into<String>) -> Self {
        self.handler_limits.rate = Some(rate.into());
        self
    }

    /// Allows a burst of this many calls after an idle period. On average, the [`rate`](Self::rate) still holds.
    pub fn burst(mut self, calls: u32) -> Self {
        self.handler_limits.burst = Some(calls);
        self
    }

    /// Names the limit of this handler. The handlers of a consumer with the same name share [`rate`](Self::rate),
    /// [`max_running`](Self::max_running) and [pauses](crate::RetryLater::pause), and take turns.
    pub fn limit(mut self, name: impl Into<String>) -> Self {
        self.handler_limits.name = Some(name.into());
        self
    }

    /// Like [`retry_for`](Self::retry_for), but only for this handler. With this or
    /// [`handler_attempts`](Self::handler_attempts), both retry settings of the worker are ignored for this handler.
    pub fn handler_retry_for(mut self, time: Duration) -> Self {
        self.handler_limits.retry_for = Some(time);
        self
    }

    /// Like [`attempts`](Self::attempts), but only for this handler.
    pub fn handler_attempts(mut self, attempts: u32) -> Self {
        self.handler_limits.attempts = Some(attempts);
        self
    }

    /// Sets the pause before the first retry, at most 30 days. The pauses double up to an hour, or stay at the first
    /// pause if that is longer. Jitter adds up to a fifth. Only an operator can retry earlier.
    pub fn backoff(mut self, first_pause: Duration) -> Self {
        self.limits.retries.backoff = Some(first_pause);
        self
    }

    /// Like [`backoff`](Self::backoff), but only for this handler of a worker.
    pub fn handler_backoff(mut self, first_pause: Duration) -> Self {
        self.handler_limits.backoff = Some(first_pause);
        self
    }

    /// Sets whether the later events of an aggregate wait behind its dead letter. By default, they do.
    ///
    /// With [`OnDead::Pass`], a [`backoff`](Self::backoff) and several attempts, the circuit breaker of a worker's
    /// handler holds back only retries. A consumer without a dispatcher has no circuit breaker.
    pub fn on_dead(mut self, choice: OnDead) -> Self {
        self.limits.retries.on_dead = choice;
        self
    }

    /// Like [`on_dead`](Self::on_dead), but only for this handler of a worker.
    pub fn handler_on_dead(mut self, choice: OnDead) -> Self {
        self.handler_limits.on_dead = Some(choice);
        self
    }

    /// Limits how many calls of this handler run at once, across all [workers](Self::worker_for).
    pub fn max_running(mut self, calls: usize) -> Self {
        self.handler_limits.max_running = Some(calls);
        self
    }

    /// Applies [`rate`](Self::rate), [`max_running`](Self::max_running), a [pause](crate::RetryLater::pause) and the
    /// circuit breaker to each tenant separately.
    pub fn per_tenant(mut self) -> Self {
        self.handler_limits.is_per_tenant = true;
        self
    }

    /// Lets the tenants of a [worker](Self::worker_for) take turns, so that the backlog of one does not delay the
    /// events of another.
    pub fn fair(mut self) -> Self {
        self.is_fair = true;
        self
    }
}

//! The state and limits of a consumer's handlers, as reported to operators.
//!
//! A handler is a worker's function for some event types. The data comes from the report that the running dispatcher
//! writes to the consumer's database.

use serde::Serialize;
use waljet_dispatch::{HandlerReport, OwnerReport, WaitReason};
use waljet_event::headers::commit_time;
use waljet_event::{Timestamp, matches_pattern};

/// A handler with its limits. Scripts rely on the member names.
#[derive(Clone, Debug, Serialize)]
pub struct HandlerSummary {
    /// The event types and patterns that the handler processes.
    pub types: Vec<String>,
    /// The entries of `types` that an operator has paused.
    pub paused_types: Vec<String>,
    /// The rate limit, such as `10/s`.
    pub rate: Option<String>,
    /// The burst size: how many calls may start at once after an idle period.
    pub burst: Option<u32>,
    /// The maximum number of concurrent calls.
    pub max_running: Option<usize>,
    /// Whether the limits count for each tenant separately.
    pub per_tenant: bool,
    /// The number of tenants whose circuit breaker is open, if the handler is not down as a whole.
    pub down_tenants: usize,
    /// The limits as text, such as "10/s, 4 at once".
    pub limits: Option<String>,
    /// Whether the handler is receiving events.
    pub state: HandlerState,
    /// The end of the pause that the handler requested. If several tenants are paused, this is the latest end.
    pub paused_until: Option<Timestamp>,
    /// The number of waiting events, in the stream and in the database; `None` if they were not counted.
    pub waiting: Option<u64>,
}

/// Whether a handler is receiving events, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
pub enum HandlerState {
    /// Nothing delays the handler's events.
    Working,
    /// Nothing delays new events, but some events have failed and are being retried.
    Retrying,
    /// Events are waiting for the handler's rate limit or concurrency limit.
    Limited,
    /// The handler's transactions conflict with each other, so its concurrency is reduced.
    Conflicts,
    /// The handler has requested a pause.
    PausedByHandler,
    /// The handler fails for every aggregate, so its circuit breaker is open.
    Down,
    /// An operator has paused all its types.
    Paused,
}

impl HandlerSummary {
    /// Returns the handlers in the report of a dispatcher.
    pub fn all(report: &OwnerReport) -> Vec<Self> {
        report.handlers.iter().map(|handler| Self::new(handler, &report.paused_types)).collect()
    }

    fn new(report: &HandlerReport, pauses: &[String]) -> Self {
        let HandlerReport { types, rate, burst, max_running, per_tenant, down_tenants, hindrance, .. } = report.clone();
        let is_paused = |own: &&String| pauses.iter().any(|pause| matches_pattern(pause, own));
        let paused_types: Vec<String> = types.iter().filter(is_paused).cloned().collect();
        let state = match hindrance {
            _ if !types.is_empty() && paused_types == types => HandlerState::Paused,
            Some(WaitReason::Down) => HandlerState::Down,
            Some(WaitReason::Paused) => HandlerState::PausedByHandler,
            Some(WaitReason::Conflicts) => HandlerState::Conflicts,
            Some(WaitReason::Limited) => HandlerState::Limited,
            None => HandlerState::Working,
        };
        let limits: Vec<_> = rate
            .iter()
            .cloned()
            .chain(burst.map(|calls| format!("bursts of {calls}")))
            .chain(max_running.map(|limit| format!("{limit} at once")))
            .collect();
        let limits = (!limits.is_empty()).then(|| limits.join(", ") + if per_tenant { " for each tenant" } else { "" });
        let (paused_until, waiting) = (report.paused_until.map(Timestamp), None);
        Self {
            types,
            paused_types,
            rate,
            burst,
            max_running,
            per_tenant,
            down_tenants,
            limits,
            state,
            paused_until,
            waiting,
        }
    }

    /// Marks the handler as retrying if it handles one of `failing_types`, which only the database knows.
    pub(super) fn note_failures(&mut self, failing_types: &[String]) {
        let is_own = |failing: &String| self.types.iter().any(|pattern| matches_pattern(pattern, failing));
        if self.state == HandlerState::Working && failing_types.iter().any(is_own) {
            self.state = HandlerState::Retrying;
        }
    }

    /// Returns a suffix such as " until 2026-12-29T14:00:00Z", if the end of the handler's pause is known.
    #[must_use]
    pub fn until(&self) -> String {
        // Omit the fractional seconds, for readability.
        let time = self.paused_until.and_then(commit_time).filter(|_| self.state == HandlerState::PausedByHandler);
        time.and_then(|time| Some(format!(" until {}Z", time.split_once('.')?.0))).unwrap_or_default()
    }

    /// Returns the handler's types, separated by commas.
    #[must_use]
    pub fn name(&self) -> String {
        self.types.join(", ")
    }
}

impl From<HandlerState> for &'static str {
    fn from(state: HandlerState) -> Self {
        match state {
            HandlerState::Working => "working",
            HandlerState::Retrying => "retrying",
            HandlerState::Limited => "limited",
            HandlerState::Conflicts => "conflicts",
            HandlerState::PausedByHandler => "paused by handler",
            HandlerState::Down => "down",
            HandlerState::Paused => "paused",
        }
    }
}

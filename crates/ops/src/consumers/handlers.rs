//! The handlers of a consumer's workers, as operators see them.

use serde::Serialize;
use waljet_dispatch::{HandlerReport, Hindrance, Report};
use waljet_event::headers::commit_time;
use waljet_event::{Timestamp, matches_pattern};

/// A handler with its limits. Scripts rely on the member names.
#[derive(Clone, Debug, Serialize)]
pub struct Handler {
    /// Its types and patterns.
    pub types: Vec<String>,
    /// Those of them that an operator has paused.
    pub paused_types: Vec<String>,
    /// Such as `10/s`.
    pub rate: Option<String>,
    /// How many calls may start at once after a quiet time.
    pub burst: Option<u32>,
    /// The most calls that run at once.
    pub max_running: Option<usize>,
    /// Whether the limits count for each tenant separately.
    pub per_tenant: bool,
    /// For how many tenants it is down, if it is not down for all together.
    pub down_tenants: usize,
    /// The limits for a person, such as "10/s, 4 at once".
    pub limits: Option<String>,
    /// Whether its events start.
    pub state: HandlerState,
    /// When the pause ends that it has asked for. If several tenants have one, this is the last.
    pub paused_until: Option<Timestamp>,
    /// Its events that wait, in the stream and in the database; `None` if they were not counted.
    pub waiting: Option<u64>,
}

/// Whether the events of a handler start, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
pub enum HandlerState {
    /// Nothing holds them back.
    Working,
    /// The same, but some of them have failed, and are tried again.
    Retrying,
    /// They wait for its limits.
    Limited,
    /// Its transactions are in each other's way, so fewer run at once.
    Conflicts,
    /// It has asked for a pause.
    PausedByHandler,
    /// It fails for every aggregate.
    Down,
    /// An operator has paused all its types.
    Paused,
}

impl Handler {
    /// Returns the handlers in the report of a dispatcher.
    pub fn all(report: &Report) -> Vec<Self> {
        report.handlers.iter().map(|handler| Self::new(handler, &report.paused_types)).collect()
    }

    fn new(report: &HandlerReport, pauses: &[String]) -> Self {
        let HandlerReport { types, rate, burst, max_running, per_tenant, down_tenants, hindrance, .. } = report.clone();
        let is_paused = |own: &&String| pauses.iter().any(|pause| matches_pattern(pause, own));
        let paused_types: Vec<String> = types.iter().filter(is_paused).cloned().collect();
        let state = match hindrance {
            _ if !types.is_empty() && paused_types == types => HandlerState::Paused,
            Some(Hindrance::Down) => HandlerState::Down,
            Some(Hindrance::Paused) => HandlerState::PausedByHandler,
            Some(Hindrance::Conflicts) => HandlerState::Conflicts,
            Some(Hindrance::Limited) => HandlerState::Limited,
            None => HandlerState::Working,
        };
        let limits: Vec<_> = rate
            .iter()
            .cloned()
            .chain(burst.map(|calls| format!("bursts of {calls}")))
            .chain(max_running.map(|most| format!("{most} at once")))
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

    /// Takes the types of its consumer's failed events, which only the database knows.
    pub(super) fn note_failures(&mut self, failing_types: &[String]) {
        let is_own = |failing: &String| self.types.iter().any(|pattern| matches_pattern(pattern, failing));
        if self.state == HandlerState::Working && failing_types.iter().any(is_own) {
            self.state = HandlerState::Retrying;
        }
    }

    /// Returns words such as " until 2026-12-29T14:00:00Z", if the end of its pause is known.
    #[must_use]
    pub fn until(&self) -> String {
        // The fractions of a second say nothing to a person.
        let time = self.paused_until.and_then(commit_time).filter(|_| self.state == HandlerState::PausedByHandler);
        time.and_then(|time| Some(format!(" until {}Z", time.split_once('.')?.0))).unwrap_or_default()
    }

    /// Returns its types as one text.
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

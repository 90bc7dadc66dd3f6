//! What the deliverer reports for metrics, traces and readiness.

use waljet_fault::{Code, Fault};

use crate::attempts::Attempt;
use crate::store::TargetRow;

/// What the process does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It delivers.
    Delivering,
    /// Another process does.
    Standby,
    /// It waits for a server.
    Waiting {
        /// The kind of the fault.
        code: Code,
        /// Its message and causes.
        reason: String,
    },
}

impl From<&Fault> for State {
    fn from(fault: &Fault) -> Self {
        Self::Waiting { code: fault.code, reason: fault.summary() }
    }
}

impl State {
    /// Writes it to the log.
    pub fn log(&self) {
        match self {
            Self::Delivering => tracing::info!("delivering again"),
            Self::Standby => tracing::info!("standing by: another deliverer has the lease"),
            Self::Waiting { code, reason } => {
                tracing::warn!(%code, error = reason, "a server is unavailable; retrying");
            }
        }
    }
}

/// A request that has ended.
#[derive(Debug)]
pub struct Ended<'a> {
    /// Where it went.
    pub target: &'a TargetRow,
    /// Its result.
    pub attempt: &'a Attempt,
    /// The `traceparent` of the event and that of the request, if the request has its own.
    pub trace: Option<(&'a str, &'a str)>,
}

/// Its methods are called on the deliverer's thread, and must not wait.
pub trait Observer: Send + Sync {
    /// Reports the state, at least once a second while the process delivers.
    fn state(&self, state: &State);

    /// Returns the `traceparent` of a request that gets a span of its own, from that of its event.
    fn trace(&self, traceparent: &str) -> Option<String>;

    /// Reports a request.
    fn ended(&self, request: &Ended<'_>);

    /// Reports that an event has become a dead letter.
    fn dead_letter(&self);
}

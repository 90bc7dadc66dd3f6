//! What the deliverer reports for metrics, traces and readiness.

use waljet_fault::{Action, Code, Fault, Hint};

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
    /// Something has to be corrected or decided. It keeps trying, and so continues by itself after that.
    Stopped {
        /// The kind of the fault.
        code: Code,
        /// Its message and causes.
        reason: String,
        /// What helps.
        hint: Option<Hint>,
    },
}

impl From<&Fault> for State {
    fn from(fault: &Fault) -> Self {
        Self::Waiting { code: fault.code, reason: fault.summary() }
    }
}

impl State {
    /// Describes a fault that keeps the process from becoming the owner.
    #[must_use]
    pub fn hindered_by(fault: &Fault) -> Self {
        if fault.action == Action::Retry {
            return fault.into();
        }
        Self::Stopped { code: fault.code, reason: fault.summary(), hint: fault.advice.clone() }
    }

    /// Returns whether it is worth a line in the log after an earlier state. The numbers in the message of a gap may
    /// change with each try.
    #[must_use]
    pub fn is_news_after(&self, earlier: Option<&Self>) -> bool {
        match (self, earlier) {
            (Self::Stopped { code, .. }, Some(Self::Stopped { code: earlier, .. })) => code != earlier,
            _ => earlier != Some(self),
        }
    }

    /// Writes it to the log.
    pub fn log(&self) {
        match self {
            Self::Delivering => tracing::info!("delivering again"),
            Self::Standby => tracing::info!("standing by: another deliverer has the lease"),
            Self::Waiting { code, reason } => {
                tracing::warn!(%code, error = reason, "a server is unavailable; retrying");
            }
            Self::Stopped { code, reason, hint } => {
                tracing::error!(
                    %code,
                    error = reason,
                    hint = hint.as_ref().map(Hint::printed).map(display),
                    "the deliverer has stopped, until this is corrected"
                );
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

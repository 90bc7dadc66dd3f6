//! What the deliverer reports for metrics, traces and readiness.

use waljet_fault::{Action, Code, Fault, Hint};

use crate::attempt::Attempt;
use crate::store::TargetRow;

/// What the deliverer is currently doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DelivererState {
    /// This process delivers webhooks.
    Delivering,
    /// Another process has the lease, and this one stands by.
    Standby,
    /// The deliverer is waiting for a server to become available.
    Waiting {
        /// The kind of the fault.
        code: Code,
        /// The fault's message and causes.
        reason: String,
    },
    /// A person must correct or decide something. The deliverer keeps retrying, and resumes automatically afterwards.
    Stopped {
        /// The kind of the fault.
        code: Code,
        /// The fault's message and causes.
        reason: String,
        /// What to do about the fault.
        hint: Option<Hint>,
    },
}

impl From<&Fault> for DelivererState {
    fn from(fault: &Fault) -> Self {
        Self::Waiting { code: fault.code, reason: fault.summary() }
    }
}

impl DelivererState {
    /// Describes a fault that keeps the process from becoming the owner.
    #[must_use]
    pub fn hindered_by(fault: &Fault) -> Self {
        if fault.action == Action::Retry {
            return fault.into();
        }
        Self::Stopped { code: fault.code, reason: fault.summary(), hint: fault.advice.clone() }
    }

    /// Returns whether the state should be logged after an earlier state. Stopped states are compared only by code,
    /// because the numbers in a gap's message may change with each retry.
    #[must_use]
    pub fn is_news_after(&self, earlier: Option<&Self>) -> bool {
        match (self, earlier) {
            (Self::Stopped { code, .. }, Some(Self::Stopped { code: earlier, .. })) => code != earlier,
            _ => earlier != Some(self),
        }
    }

    /// Logs the state.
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
                    "the deliverer has stopped until this error is corrected"
                );
            }
        }
    }
}

/// A request that has ended.
#[derive(Debug)]
pub struct EndedRequest<'a> {
    /// The request's target.
    pub target: &'a TargetRow,
    /// The request's result.
    pub attempt: &'a Attempt,
    /// The `traceparent` of the event and that of the request, if the request has its own.
    pub trace: Option<(&'a str, &'a str)>,
}

/// Receives the deliverer's reports. The methods are called on the deliverer's thread, and must not block.
pub trait Observer: Send + Sync {
    /// Reports the state, at least once a second while the process delivers.
    fn state(&self, state: &DelivererState);

    /// Returns the `traceparent` of a request that gets a span of its own, from that of its event.
    fn trace(&self, traceparent: &str) -> Option<String>;

    /// Reports a request.
    fn ended(&self, request: &EndedRequest<'_>);

    /// Reports that an event has become a dead letter.
    fn dead_letter(&self);
}

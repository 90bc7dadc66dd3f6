//! A fault in a form that the status can keep, copy and send.

use serde::{Deserialize, Serialize};
use waljet_fault::{Fault, Hint};

/// A fault as the status shows it. Scripts rely on the member names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct FaultSummary {
    /// The error code.
    pub code: String,
    /// What is wrong.
    pub message: String,
    /// How to fix it.
    pub hint: Option<Hint>,
}

impl From<&Fault> for FaultSummary {
    fn from(fault: &Fault) -> Self {
        Self { code: fault.code.to_string(), message: fault.summary(), hint: fault.advice.clone() }
    }
}

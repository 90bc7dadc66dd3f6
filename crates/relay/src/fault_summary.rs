//! A fault in a form that the status can keep, copy and send.

use serde::{Deserialize, Serialize};
use waljet_fault::{Fault, Hint};
use waljet_postgres::ServerError;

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

impl FaultSummary {
    /// Omits the detail of a server error. It can quote a row, and the status is readable without a token.
    pub(crate) fn without_row_values(fault: &Fault) -> Self {
        let mut summary = Self::from(fault);
        if let Some(error) = ServerError::of(fault) {
            summary.message = format!("{}: {}", fault.message, error.message);
        }
        summary
    }
}

impl From<&Fault> for FaultSummary {
    fn from(fault: &Fault) -> Self {
        Self { code: fault.code.to_string(), message: fault.summary(), hint: fault.advice.clone() }
    }
}

//! The result of a standby's checks, which its readiness probe reports. A standby is a relay that waits to take over
//! from the active one. The checks themselves run in `standby.rs`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;
use waljet_fault::Fault;

use crate::fault_summary::FaultSummary;

/// The result of the latest checks. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct StandbyReadiness(Arc<Mutex<CheckResult>>);

#[derive(Clone, Debug, Default)]
pub(crate) enum CheckResult {
    #[default]
    Pending,
    /// With the time of the last check.
    Passed(Instant),
    Failed(FaultSummary),
}

impl StandbyReadiness {
    pub(crate) fn result(&self) -> CheckResult {
        self.lock().clone()
    }

    /// Records the fault that would prevent a takeover, or that there is none.
    pub(crate) fn record(&self, blocking_fault: Option<&Fault>) {
        *self.lock() = blocking_fault
            .map_or_else(|| CheckResult::Passed(Instant::now()), |fault| CheckResult::Failed(fault.into()));
    }

    fn lock(&self) -> MutexGuard<'_, CheckResult> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

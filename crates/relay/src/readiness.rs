//! The result of a standby's checks, which its readiness probe reports. A standby is a relay that waits to take over
//! from the active one. The checks themselves run in `standby.rs`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;
use waljet_fault::{Code, Fault};
use waljet_jetstream::error as nats;
use waljet_postgres::error as postgres;

use crate::assemble::FaultSummary;

/// The faults of a server that cannot be reached. They say nothing about the relay's configuration.
const OUTAGES: [Code; 8] = [
    postgres::UNREACHABLE,
    postgres::UNAVAILABLE,
    postgres::CONNECTION_LOST,
    postgres::SILENT,
    nats::UNREACHABLE,
    nats::DISCONNECTED,
    nats::TIMEOUT,
    nats::JETSTREAM_UNAVAILABLE,
];

/// Returns whether an error code means that a server cannot be reached.
#[must_use]
pub fn is_outage(code: &str) -> bool {
    OUTAGES.iter().any(|outage| outage.name() == code)
}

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

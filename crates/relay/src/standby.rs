//! Decides whether a relay that waits for another one could take over.
//!
//! A rolling deployment stops the old relay as soon as the new one is ready. But a standby opens neither its stream nor
//! a replication connection, so only separate checks can show that it would work.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::sleep;
use tracing::info;
use waljet_fault::{Action, Fault, Finding};
use waljet_pipeline::{aligned_interval, log_fault};
use waljet_postgres::{SharedControlConnection, error as postgres};

use crate::preflight::Preflight;
use crate::readiness::{CheckResult, StandbyReadiness};
use crate::service::RelayHandle;
use crate::{RelayOptions, process_state};

/// How often a standby that has passed the checks repeats them.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl StandbyReadiness {
    /// Records the result of the preflight checks, and returns the fault that would prevent a takeover.
    pub(crate) fn record_preflight<'a>(&self, preflight: &'a Preflight) -> Option<&'a Fault> {
        let blocking_fault = blocking_faults(preflight).next();
        self.record(blocking_fault);
        blocking_fault
    }

    /// While the relay stands by, repeats the checks: often while they fail, and less often once they pass.
    pub(crate) async fn keep_checking(&self, config: &RelayOptions, relay: &RelayHandle) -> Infallible {
        let (mut ticks, mut backoff) =
            (aligned_interval(process_state::SAMPLE_INTERVAL), process_state::SAMPLE_INTERVAL);
        loop {
            ticks.tick().await;
            if !relay.views().has_other_reader() {
                continue;
            }
            match self.result() {
                CheckResult::Passed(at) if at.elapsed() >= CHECK_INTERVAL => {
                    // An outage affects the active relay too, so only a rejection counts from now on.
                    let preflight = Preflight::make(config, &SharedControlConnection::default()).await;
                    let rejection = blocking_faults(&preflight).find(|fault| fault.is_rejection());
                    self.record(rejection);
                    rejection.into_iter().for_each(log_blocking_fault);
                }
                CheckResult::Failed(previous_fault) => {
                    let preflight = Preflight::make(config, &SharedControlConnection::default()).await;
                    match self.record_preflight(&preflight) {
                        // The same fault again: back off, since each round logs in several times and the servers log
                        // each rejection.
                        Some(fault) if fault.code.name() == previous_fault.code => {
                            sleep(backoff).await;
                            backoff = CHECK_INTERVAL.min(backoff * 2);
                        }
                        Some(fault) => log_blocking_fault(fault),
                        None => {
                            info!("this standby is ready to take over");
                            backoff = process_state::SAMPLE_INTERVAL;
                        }
                    }
                }
                CheckResult::Pending | CheckResult::Passed(_) => {}
            }
        }
    }
}

/// Returns the faults that would prevent a takeover. A standby expects the slot to be in use, and only the active relay
/// can close a gap (a possible loss of events).
fn blocking_faults(preflight: &Preflight) -> impl Iterator<Item = &Fault> {
    preflight.checks().filter_map(|(_, check)| match &check.finding {
        Finding::Fault(fault) if fault.code != postgres::SLOT_ACTIVE && fault.action != Action::Gap => Some(fault),
        _ => None,
    })
}

fn log_blocking_fault(fault: &Fault) {
    log_fault!(warn, fault, "this standby could not take over");
}

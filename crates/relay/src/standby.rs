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

/// How often a standby that has passed the checks repeats its logins.
const LOGIN_INTERVAL: Duration = Duration::from_secs(10);

impl StandbyReadiness {
    /// Records the result of the preflight checks, and returns the fault that would prevent a takeover.
    pub(crate) fn record_preflight<'a>(&self, preflight: &'a Preflight) -> Option<&'a Fault> {
        // A standby expects the slot to be in use, and only the active relay can close a gap (a possible loss of
        // events).
        let blocking_fault = preflight.checks().find_map(|(_, check)| match &check.finding {
            Finding::Fault(fault) if fault.code != postgres::SLOT_ACTIVE && fault.action != Action::Gap => Some(fault),
            _ => None,
        });
        self.record(blocking_fault);
        blocking_fault
    }

    /// While the relay stands by, repeats all checks until they pass, and from then on only the logins.
    pub(crate) async fn keep_checking(&self, config: &RelayOptions, relay: &RelayHandle) -> Infallible {
        let (mut ticks, mut backoff) =
            (aligned_interval(process_state::SAMPLE_INTERVAL), process_state::SAMPLE_INTERVAL);
        loop {
            ticks.tick().await;
            if !relay.views().has_other_reader() {
                continue;
            }
            match self.result() {
                CheckResult::Passed(at) if at.elapsed() >= LOGIN_INTERVAL => {
                    let rejection = rejected_login(config).await;
                    self.record(rejection.as_ref());
                    rejection.iter().for_each(log_blocking_fault);
                }
                CheckResult::Failed(previous_fault) => {
                    let preflight = Preflight::make(config, &SharedControlConnection::default()).await;
                    match self.record_preflight(&preflight) {
                        // The same fault again: back off, since each round logs in several times and the servers log
                        // each rejection.
                        Some(fault) if fault.code.name() == previous_fault.code => {
                            sleep(backoff).await;
                            backoff = LOGIN_INTERVAL.min(backoff * 2);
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

/// Logs in for SQL, for replication (unless the relay polls) and to NATS. Returns the first rejection.
async fn rejected_login(config: &RelayOptions) -> Option<Fault> {
    let (database, broker) =
        tokio::join!(waljet_postgres::identify(&config.source.connect), waljet_jetstream::connect(&config.nats));
    database.err().into_iter().chain(broker.err()).find(Fault::is_rejection)
}

fn log_blocking_fault(fault: &Fault) {
    log_fault!(warn, fault, "this standby could not take over");
}

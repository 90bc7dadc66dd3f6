//! The checks with which a standby `waljet serve` verifies that it could take over as the leader.
//!
//! A standby repeats them while it waits, so that a wrong configuration shows before a failover. It ignores gaps
//! (events that may be missing from the stream).

use std::time::{Duration, Instant};

use waljet_config::Config;
use waljet_deliver::PreparedSettings;
use waljet_fault::{Action, Check, Fault, Finding};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_pipeline::error::DEAD_LETTERS_MISSING;
use waljet_postgres::error::SLOT_ACTIVE;
use waljet_postgres::installation::catalog_version;
use waljet_postgres::{Duty, SharedControlConnection};
use waljet_relay::Call;
use waljet_relay::preflight::Preflight;

use super::dispatcher;

/// How long passed checks are cached while the system catalog is unchanged. Repeating them takes several logins.
const PASSED_CHECKS_TTL: Duration = Duration::from_secs(3600);

/// The checks of one standby.
#[derive(Debug, Default)]
pub struct StandbyChecks {
    /// The catalog version read before the checks last passed, and the time at which they passed.
    last_success: Option<(String, Instant)>,
}

impl StandbyChecks {
    /// Returns the first fault that an operator would have to fix. Ignores gaps, which only the leader can try to
    /// repair, and transient faults, such as the leader holding the slot.
    pub fn could_lead<'a>(&'a mut self, config: &'a Config) -> Call<'a, Result<(), Fault>> {
        Box::pin(async move {
            if config.deliver.is_used() {
                PreparedSettings::new(config.deliver.options.clone())?;
            }
            // The catalog version shows changes in one PostgreSQL server only, so results are cached only if no other
            // server is involved. If it cannot be read, the checks run and report why.
            let has_one_server = config.relay.has_own_broker && !config.dispatch.names_databases;
            let version = if has_one_server { catalog_version(&config.relay.source).await.ok() } else { None };
            // Forget the last success if the catalog has changed since, or if the success is too old.
            self.last_success.take_if(|(checked_version, passed_at)| {
                version.as_ref() != Some(checked_version) || passed_at.elapsed() >= PASSED_CHECKS_TTL
            });
            if self.last_success.is_none() {
                let is_complete = check_servers(config).await?;
                self.last_success = version.filter(|_| is_complete).map(|version| (version, Instant::now()));
            }
            Ok(())
        })
    }
}

/// Runs the server checks. Returns `false` if a transient fault may have hidden a permanent one.
fn check_servers(config: &Config) -> Call<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let Preflight { postgres, nats, .. } =
            Preflight::make(&config.relay, &SharedControlConnection::default()).await;
        let is_complete = postgres.iter().chain(&nats).all(is_conclusive);
        if let Some(fault) = postgres.into_iter().chain(nats).find_map(lasting_fault) {
            return Err(fault);
        }
        let checks = dispatcher::check(config, Duty::Certain).await;
        let is_complete = is_complete && !checks.is_empty() && checks.iter().all(is_conclusive);
        let mut faults: Vec<Fault> = checks.into_iter().filter_map(lasting_fault).collect();
        // The leader also starts if only some of the dispatcher's databases fail. So fail only if all of them do.
        let serves_none = faults.len() == config.dispatch.options.databases.len();
        match faults.pop() {
            Some(fault) if serves_none => Err(fault),
            _ => Ok(is_complete),
        }
    })
}

/// Returns whether a check was conclusive, and not cut short by a transient fault. A slot in use is expected here.
fn is_conclusive(check: &Check) -> bool {
    !matches!(&check.finding, Finding::Fault(fault) if fault.action == Action::Retry && fault.code != SLOT_ACTIVE)
}

/// Returns the fault of a check, if it will not go away without an operator.
fn lasting_fault(check: Check) -> Option<Fault> {
    let Finding::Fault(fault) = check.finding else { return None };
    // A process that takes over creates a missing stream or store itself.
    (fault.is_rejection() && ![STREAM_MISSING, DEAD_LETTERS_MISSING].contains(&fault.code)).then_some(fault)
}

//! The checks with which a `waljet serve` that stands by finds out whether its parts would start.

use waljet_config::Config;
use waljet_deliver::Prepared;
use waljet_fault::{Action, Check, Fault, Finding};
use waljet_postgres::{Duty, SharedControl};
use waljet_relay::Call;
use waljet_relay::preflight::Preflight;

use super::dispatcher;

/// Returns the first fault that a person would have to fix. A gap is none: only the leader can try to close it. Neither
/// is a temporary fault, such as that the leader has the slot.
pub fn could_lead(config: &Config) -> Call<'_, Result<(), Fault>> {
    Box::pin(async move {
        if config.deliver.is_used() {
            Prepared::new(config.deliver.options.clone())?;
        }
        let Preflight { postgres, nats, .. } = Preflight::make(&config.relay, &SharedControl::default()).await;
        if let Some(fault) = postgres.into_iter().chain(nats).find_map(lasting_fault) {
            return Err(fault);
        }
        let checks = dispatcher::check(config, Duty::Certain).await;
        let mut faults: Vec<Fault> = checks.into_iter().filter_map(lasting_fault).collect();
        // As with the leader, one database of several must not prevent a deployment.
        let serves_none = faults.len() == config.dispatch.options.databases.len();
        faults.pop().filter(|_| serves_none).map_or(Ok(()), Err)
    })
}

fn lasting_fault(check: Check) -> Option<Fault> {
    let Finding::Fault(fault) = check.finding else { return None };
    (fault.action == Action::Halt).then_some(fault)
}

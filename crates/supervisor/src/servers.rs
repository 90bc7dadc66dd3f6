//! Waits until it is known which servers have the installation.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};
use waljet_config::Config;
use waljet_fault::{Action, Fault};
use waljet_job::{Failure, Job, Reporter};
use waljet_ops::servers::{Access, Choice, Load};
use waljet_relay::assemble::Idle;
use waljet_relay::service::{OnGap, Service};

use crate::process::{CompanionHandles, Host, MainPart};

/// The pause before a process asks the servers again.
const AGAIN: Duration = Duration::from_secs(1);

/// Makes the final choice, and waits for a server that does not answer. With a `host`, its probes say so.
pub fn settle<'a>(
    choice: &'a mut Choice,
    load: Load<'a>,
    reporter: &'a dyn Reporter,
    host: Option<&'a dyn Host>,
) -> Job<'a, ()> {
    Box::pin(async move {
        if let Some(fault) = may_heal(choice.settle(Access::Writes, load, reporter).await)? {
            warn!(code = %fault.code, error = fault.summary(), hint = fault.hint, "waiting until this is fixed");
            let config = Arc::new(choice.config.clone());
            let relay = Service::new(&config.relay, OnGap::AsConfigured)?;
            let waiting = relay.idle(async |views| {
                views.show_idle(Idle::from(&fault));
                // An address that is taken is reported when the work begins.
                let _admin = host.map(|host| {
                    host.start_admin(&config, MainPart::Relay(relay.handle()), CompanionHandles::default())
                });
                while let Some(fault) = may_heal(choice.settle(Access::Writes, load, reporter).await)? {
                    views.show_idle(Idle::from(&fault));
                    sleep(AGAIN).await;
                }
                Ok::<_, Failure>(())
            });
            Box::pin(waiting).await??;
        }
        let Config { relay, servers, .. } = &choice.config;
        info!(database = relay.source.connect.describe(), from = servers.database_origin, "using the database");
        Ok(())
    })
}

/// Separates a fault for which a process waits from those that end it.
fn may_heal(result: Result<(), Failure>) -> Result<Option<Fault>, Failure> {
    match result {
        Err(mut failure) if failure.faults.iter().all(|fault| fault.action == Action::Retry) => {
            Ok(failure.faults.pop())
        }
        other => other.map(|()| None),
    }
}

//! Waits until it is known which servers have the installation, and that the process may use them.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tracing::{info, warn};
use waljet_config::Config;
use waljet_dispatch::Monitor;
use waljet_fault::{Action, Fault};
use waljet_job::{Exit, Failure, Job};
use waljet_ops::admission::{self, Applicant};
use waljet_ops::error::MAY_BE_COPY;
use waljet_ops::servers::{Access, Choice, Load};
use waljet_postgres::error::UNREACHABLE;

use crate::deliverer;
use crate::plan::Role;
use crate::probes::Probes;
use crate::process::{Host, MainPart};

/// For how long the probes stay closed while the database is silent.
const FIRST_ANSWER: Duration = Duration::from_secs(2);

/// Makes the final choice. While a server does not answer, the probes of the process say so.
pub fn settle<'a>(choice: &'a mut Choice, load: Load<'a>, role: Role, host: &'a dyn Host) -> Job<'a, ()> {
    Box::pin(async move {
        let probes = Probes::new(host, None);
        Box::pin(wait_for(choice, role, &probes, async |choice| choice.settle(Access::Writes, load, host).await))
            .await?;
        let Config { relay, servers, .. } = &choice.config;
        info!(database = relay.source.connect.describe(), from = servers.database_origin, "using the database");
        Ok(())
    })
}

/// Refuses a possible copy. It waits for the database, since a copy often starts together with its processes.
pub(crate) async fn admit(mut choice: Choice, role: Role, host: &dyn Host) -> Result<(), Failure> {
    // Such a dispatcher works without the database of the outbox.
    if matches!(role, Role::Dispatcher) && choice.config.dispatch.names_databases {
        return Ok(());
    }
    let limit = Cell::new(FIRST_ANSWER);
    let step = async |Choice { config, .. }: &mut Choice| {
        let admitted = async {
            match role {
                Role::Relay(_) => admission::admit_run(config).await,
                Role::Dispatcher | Role::Deliverer => admission::admit(config, Applicant::Other).await,
            }
        };
        match timeout(limit.replace(Duration::MAX), Box::pin(admitted)).await {
            Err(_) => {
                Err(Fault::new(UNREACHABLE, format!("{} has not answered yet", config.relay.source.connect)).into())
            }
            Ok(Err(fault)) if fault.code == MAY_BE_COPY => Err(Failure { exit: Exit::CheckFault, faults: vec![fault] }),
            Ok(Err(fault)) if fault.action == Action::Retry => Err(fault.into()),
            // The checks of the parts report any other fault, together with those of NATS.
            Ok(Err(_)) => Ok(()),
            Ok(Ok(standing)) => {
                if let Some((what, hint)) = admission::warning(&standing) {
                    warn!(hint, "{what}");
                }
                Ok(())
            }
        }
    };
    Box::pin(wait_for(&mut choice, role, &Probes::new(host, None).needing_address(), step)).await
}

/// Repeats a step for as long as its faults may be temporary.
async fn wait_for(
    choice: &mut Choice,
    role: Role,
    probes: &Probes<'_>,
    step: impl AsyncFn(&mut Choice) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let may_heal = |fault: &Fault| fault.action == Action::Retry;
    let mut first = match step(choice).await {
        Err(failure) if failure.faults.iter().all(may_heal) => Some(failure),
        ended => return ended,
    };
    let (config, inputs) = (Arc::new(choice.config.clone()), choice.inputs.clone());
    let step = async || if let Some(failure) = first.take() { Err(failure) } else { step(choice).await };
    let main = match role {
        Role::Relay(_) => return probes.repeat_as_relay(&config, step, may_heal).await,
        Role::Dispatcher => MainPart::Dispatcher(Monitor::default()),
        Role::Deliverer => {
            let deliverer = deliverer::Service::new(Arc::clone(&config), inputs, waljet_deliver::OnGap::Stop, None)?;
            MainPart::Deliverer(Box::new(deliverer.handle()))
        }
    };
    probes.repeat_as((&config, main), step, may_heal).await
}

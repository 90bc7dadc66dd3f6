//! Waits until it is known which servers have the installation.

use std::sync::Arc;

use tracing::info;
use waljet_config::Config;
use waljet_dispatch::Monitor;
use waljet_fault::{Action, Fault};
use waljet_job::{Failure, Job};
use waljet_ops::servers::{Access, Choice, Load};

use crate::deliverer;
use crate::plan::Role;
use crate::probes::Probes;
use crate::process::{Host, MainPart};

/// Makes the final choice. While a server does not answer, the probes of the process say so.
pub fn settle<'a>(choice: &'a mut Choice, load: Load<'a>, role: Role, host: &'a dyn Host) -> Job<'a, ()> {
    Box::pin(async move {
        Box::pin(wait_for(choice, role, host, async |choice| choice.settle(Access::Writes, load, host).await)).await?;
        let Config { relay, servers, .. } = &choice.config;
        info!(database = relay.source.connect.describe(), from = servers.database_origin, "using the database");
        Ok(())
    })
}

/// Repeats a step for as long as its faults may be temporary.
async fn wait_for(
    choice: &mut Choice,
    role: Role,
    host: &dyn Host,
    step: impl AsyncFn(&mut Choice) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let may_heal = |fault: &Fault| fault.action == Action::Retry;
    let mut first = match step(choice).await {
        Err(failure) if failure.faults.iter().all(may_heal) => Some(failure),
        ended => return ended,
    };
    let (config, inputs, probes) = (Arc::new(choice.config.clone()), choice.inputs.clone(), Probes::new(host, None));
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

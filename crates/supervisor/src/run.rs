//! `waljet run`, `waljet dispatch` and `waljet deliver`: parts whose servers an operator has set up.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tracing::warn;
use waljet_config::{Config, Inputs};
use waljet_fault::{Action, Fault, Invocation};
use waljet_job::{Exit, Failure, Job, Shutdown};
use waljet_ops::admission::{self, Applicant};
use waljet_ops::error::MAY_BE_COPY;
use waljet_ops::servers::{Choice, with_source_of_serve};
use waljet_postgres::error::UNREACHABLE;
use waljet_relay::service::{OnGap, unreached};
use waljet_relay::spans::Traces;

use crate::nats::Nats;
use crate::plan::{AtGap, Installation, Plan, Prepared, Turn};
use crate::probes::Probes;
use crate::process::Host;
use crate::role::{AtFailure, Role};
use crate::supervisor::supervise;

/// For how long the probes stay closed while the database is silent.
const FIRST_ANSWER: Duration = Duration::from_secs(2);

/// What the command line and the configuration ask for.
pub struct Run {
    /// The configuration.
    pub config: Arc<Config>,
    /// Where it is read again.
    pub inputs: Inputs,
    /// The parts.
    pub role: Role,
    /// What they do at a gap.
    pub at_gap: AtGap,
}

impl Run {
    /// Runs until it is stopped, or until a person has to act.
    pub fn run<'a>(&'a self, signals: Shutdown, traces: Option<&'a Traces>, host: &'a dyn Host) -> Job<'a, ()> {
        Box::pin(async move {
            let set_up = SetUp { run: self, host, limit: Cell::new(FIRST_ANSWER), admitted: OnceCell::new() };
            let plan = Plan {
                config: &self.config,
                role: self.role,
                nats: Nats::Shared,
                at_gap: self.at_gap,
                at_failure: AtFailure::Exit,
                command: None,
                installation: &set_up,
                probes: Probes::new(host, None),
                traces,
            };
            supervise(plan, signals).await.map_err(|failure| set_up.with_slot(failure))?;
            if self.has_relay() && set_up.admitted.get().is_none() { Err(unreached()) } else { Ok(()) }
        })
    }

    fn has_relay(&self) -> bool {
        matches!(self.role, Role::Relay(_))
    }
}

/// The setup only admits the process. It waits for the database, since a copy often starts together with its processes.
struct SetUp<'a> {
    run: &'a Run,
    host: &'a dyn Host,
    /// How long the next try may take.
    limit: Cell<Duration>,
    /// The flags of the installation, once the process is admitted.
    admitted: OnceCell<Invocation>,
}

impl Installation for SetUp<'_> {
    fn set_up(&self) -> Job<'_, Box<dyn Turn + '_>> {
        Box::pin(async move {
            let mut choice = Choice { config: Config::clone(&self.run.config), inputs: self.run.inputs.clone() };
            self.admit(&mut choice).await?;
            let Choice { config, inputs } = &choice;
            let polling = if self.run.has_relay() { with_source_of_serve(config, inputs).await } else { None };
            let Choice { config, inputs } = polling.unwrap_or(choice);
            self.admitted.get_or_init(|| inputs.invocation.clone());
            Ok(Box::new(OnlyTurn(Prepared::new(Arc::new(config), inputs, OnGap::AsConfigured))) as Box<dyn Turn>)
        })
    }
}

impl SetUp<'_> {
    /// Lets the hints name a slot that the relay has found by itself, since `waljet repair` does not look for it.
    fn with_slot(&self, mut failure: Failure) -> Failure {
        if let Some(Invocation { slot: Some(slot), publication, .. }) = self.admitted.get() {
            for fault in &mut failure.faults {
                fault.set_advice(fault.advice.clone().map(|advice| advice.with_slot(slot, publication.as_deref())));
            }
        }
        failure
    }

    async fn admit(&self, choice: &mut Choice) -> Result<(), Failure> {
        let Run { config, role, .. } = self.run;
        // Such a dispatcher works without the database of the outbox.
        if matches!(role, Role::Dispatcher) && config.dispatch.names_databases {
            return Ok(());
        }
        let admitted = async {
            match role {
                Role::Relay(_) => admission::admit_run(choice, self.host).await,
                Role::Dispatcher | Role::Deliverer => admission::admit(config, Applicant::Other).await,
            }
        };
        match timeout(self.limit.replace(Duration::MAX), Box::pin(admitted)).await {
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
    }
}

/// Each part has a lease of its own, and watches its servers by itself.
struct OnlyTurn(Prepared);

impl Turn for OnlyTurn {
    fn prepared(&self) -> &Prepared {
        &self.0
    }
}

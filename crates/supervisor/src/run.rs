//! `waljet run`, `waljet dispatch` and `waljet deliver`: runs parts (relay, dispatcher, webhook sender) against servers
//! that an operator has already set up.
//!
//! The only setup is admission: a check that the database is not an unprepared copy, or otherwise off limits.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tracing::warn;
use waljet_config::{Config, Inputs};
use waljet_fault::{Action, Fault, Invocation};
use waljet_job::{Exit, Failure, Job, Shutdown};
use waljet_ops::admission;
use waljet_ops::error::MAY_BE_COPY;
use waljet_ops::servers::{Choice, with_source_of_serve};
use waljet_pipeline::error::OTHER_CLUSTER;
use waljet_postgres::error::UNREACHABLE;
use waljet_relay::service::{OnGap, stopped_before_connecting};
use waljet_relay::spans::Traces;

use crate::nats::NatsMode;
use crate::plan::{AtGap, Cycle, CycleConfig, Installation, SupervisorPlan};
use crate::probes::Probes;
use crate::process::Host;
use crate::role::{AtFailure, Role};
use crate::supervisor::supervise;

/// How long the first admission attempt may take before the probes start and report an unresponsive database.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the command line and the configuration ask for.
pub struct RunCommand {
    /// The configuration.
    pub config: Arc<Config>,
    /// The sources from which the configuration is reloaded.
    pub inputs: Inputs,
    /// The parts.
    pub role: Role,
    /// What the parts do at a gap (events that may be missing).
    pub at_gap: AtGap,
}

impl RunCommand {
    /// Runs until shutdown, or until a fault needs an operator.
    pub fn run<'a>(&'a self, signals: Shutdown, traces: Option<&'a Traces>, host: &'a dyn Host) -> Job<'a, ()> {
        Box::pin(async move {
            let set_up = SetUp {
                run: self,
                host,
                attempt_timeout: Cell::new(FIRST_RESPONSE_TIMEOUT),
                admitted: OnceCell::new(),
            };
            let plan = SupervisorPlan {
                config: &self.config,
                role: self.role,
                nats: NatsMode::Shared,
                at_gap: self.at_gap,
                at_failure: AtFailure::Exit,
                command: None,
                installation: &set_up,
                probes: Probes::new(host, None),
                traces,
            };
            supervise(plan, signals).await.map_err(|failure| set_up.with_slot(failure))?;
            // A relay that was stopped before it reached the database has confirmed nothing, so it cannot report
            // success.
            if self.has_relay() && set_up.admitted.get().is_none() { Err(stopped_before_connecting()) } else { Ok(()) }
        })
    }

    fn has_relay(&self) -> bool {
        matches!(self.role, Role::Relay(_))
    }
}

/// The setup for these commands only checks that the process may use the database. It waits for the database, since a
/// copied database often starts together with its processes.
struct SetUp<'a> {
    run: &'a RunCommand,
    host: &'a dyn Host,
    /// The timeout for the next attempt. Only the first attempt has one.
    attempt_timeout: Cell<Duration>,
    /// How this installation's commands are written in hints, with its slot. Set once the process is admitted.
    admitted: OnceCell<Invocation>,
}

impl Installation for SetUp<'_> {
    fn set_up(&self) -> Job<'_, Box<dyn Cycle + '_>> {
        Box::pin(async move {
            let mut server_choice = Choice { config: Config::clone(&self.run.config), inputs: self.run.inputs.clone() };
            self.admit(&mut server_choice).await?;
            let Choice { config, inputs } = &server_choice;
            // If `waljet serve` has chosen polling for this installation, the relay polls too.
            let polling = if self.run.has_relay() { with_source_of_serve(config, inputs).await } else { None };
            let Choice { config, inputs } = polling.unwrap_or(server_choice);
            self.admitted.get_or_init(|| inputs.invocation.clone());
            Ok(Box::new(SingleCycle(CycleConfig::new(Arc::new(config), inputs, OnGap::AsConfigured))) as Box<dyn Cycle>)
        })
    }
}

impl SetUp<'_> {
    /// Adds `--slot` to the commands in a failure's hints, if no slot was configured and the relay has discovered it.
    /// Commands such as `waljet repair` do not discover the slot.
    fn with_slot(&self, mut failure: Failure) -> Failure {
        if let Some(Invocation { slot: Some(slot), publication, .. }) = self.admitted.get() {
            for fault in &mut failure.faults {
                fault.set_advice(fault.advice.clone().map(|advice| advice.with_slot(slot, publication.as_deref())));
            }
        }
        failure
    }

    /// Makes one admission attempt. The supervisor retries it after a temporary fault.
    async fn admit(&self, server_choice: &mut Choice) -> Result<(), Failure> {
        let RunCommand { config, role, .. } = self.run;
        // A dispatcher with its own list of databases does not need the outbox's database.
        if matches!(role, Role::Dispatcher) && config.dispatch.names_databases {
            return Ok(());
        }
        let admitted = async {
            match role {
                Role::Relay(parts) => {
                    let stops_in_dump = parts.dispatch || parts.deliver || self.run.at_gap != AtGap::AsConfigured;
                    admission::admit_run(server_choice, stops_in_dump, self.host).await
                }
                Role::Dispatcher | Role::Deliverer => admission::admit_reader(config).await,
            }
        };
        match timeout(self.attempt_timeout.replace(Duration::MAX), Box::pin(admitted)).await {
            Err(_) => {
                Err(Fault::new(UNREACHABLE, format!("{} has not responded yet", config.relay.source.connect)).into())
            }
            Ok(Err(fault)) if fault.code == MAY_BE_COPY => Err(Failure { exit: Exit::CheckFault, faults: vec![fault] }),
            Ok(Err(fault)) if fault.action == Action::Retry || fault.code == OTHER_CLUSTER => Err(fault.into()),
            // Go on after any other fault: the parts' own checks report it, together with the faults of NATS.
            Ok(Err(_)) => Ok(()),
            Ok(Ok(status)) => {
                if let Some((what, hint)) = admission::warning(&status) {
                    warn!(hint, "{what}");
                }
                Ok(())
            }
        }
    }
}

/// The single cycle of these commands. Each part has its own lease and monitors its own servers.
struct SingleCycle(CycleConfig);

impl Cycle for SingleCycle {
    fn prepared(&self) -> &CycleConfig {
        &self.0
    }
}

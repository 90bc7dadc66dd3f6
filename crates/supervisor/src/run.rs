//! `waljet run`, `waljet dispatch` and `waljet deliver`: parts whose servers an operator has set up.

use std::sync::Arc;

use waljet_config::{Config, Inputs};
use waljet_job::{Failure, Job, Shutdown};
use waljet_ops::servers::{Choice, with_source_of_serve};
use waljet_relay::service::{OnGap, unreached};
use waljet_relay::spans::Traces;

use crate::nats::Nats;
use crate::plan::{AtFailure, AtGap, Installation, Plan, Prepared, Role, Turn};
use crate::probes::Probes;
use crate::process::Host;
use crate::servers::admit;
use crate::supervisor::supervise;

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
    pub fn run<'a>(&'a self, mut signals: Shutdown, traces: Option<&'a Traces>, host: &'a dyn Host) -> Job<'a, ()> {
        Box::pin(async move {
            let Choice { config, inputs } = tokio::select! {
                admitted = Box::pin(self.admit(host)) => admitted?,
                () = signals.draining() => return if self.has_relay() { Err(unreached()) } else { Ok(()) },
            };
            let turn = OnlyTurn(Prepared::new(Arc::new(config), inputs, OnGap::AsConfigured));
            let plan = Plan {
                config: &turn.0.config,
                role: self.role,
                nats: Nats::Shared,
                at_gap: self.at_gap,
                at_failure: AtFailure::Exit,
                command: None,
                installation: &turn,
                probes: Probes::new(host, None),
                traces,
            };
            supervise(plan, signals).await.map(drop)
        })
    }

    /// Waits for the database, and returns the configuration for it.
    async fn admit(&self, host: &dyn Host) -> Result<Choice, Failure> {
        let given = || Choice { inputs: self.inputs.clone(), config: Config::clone(&self.config) };
        Box::pin(admit(given(), self.role, host)).await?;
        let polling = if self.has_relay() { with_source_of_serve(&self.config, &self.inputs).await } else { None };
        Ok(polling.unwrap_or_else(given))
    }

    fn has_relay(&self) -> bool {
        matches!(self.role, Role::Relay(_))
    }
}

/// Each part has a lease of its own, and watches its servers by itself.
#[derive(Clone)]
struct OnlyTurn(Prepared);

impl Installation for OnlyTurn {
    fn set_up(&self) -> Job<'_, Box<dyn Turn + '_>> {
        Box::pin(async move { Ok(Box::new(self.clone()) as Box<dyn Turn>) })
    }
}

impl Turn for OnlyTurn {
    fn prepared(&self) -> &Prepared {
        &self.0
    }
}

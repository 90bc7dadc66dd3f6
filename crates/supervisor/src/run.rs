//! `waljet run`, `waljet dispatch` and `waljet deliver`: parts whose servers an operator has set up.

use std::sync::Arc;

use waljet_config::{Config, Inputs};
use waljet_job::{Job, Shutdown};
use waljet_ops::servers::{Choice, with_source_of_serve};
use waljet_relay::service::OnGap;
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
        let plan = Plan {
            config: &self.config,
            role: self.role,
            nats: Nats::Shared,
            at_gap: self.at_gap,
            at_failure: AtFailure::Exit,
            command: None,
            installation: self,
            probes: Probes::new(host, None),
            traces,
        };
        Box::pin(async move {
            let choice = Choice { inputs: self.inputs.clone(), config: Config::clone(&self.config) };
            tokio::select! {
                admitted = Box::pin(admit(choice, self.role, host)) => admitted?,
                () = signals.draining() => return Ok(()),
            }
            supervise(plan, signals).await.map(drop)
        })
    }
}

impl Installation for Run {
    fn set_up(&self) -> Job<'_, Box<dyn Turn + '_>> {
        Box::pin(async move {
            let mut prepared = Prepared::new(Arc::clone(&self.config), self.inputs.clone(), OnGap::AsConfigured);
            if matches!(self.role, Role::Relay(_))
                && let Some(Choice { config, inputs }) = with_source_of_serve(&self.config, &self.inputs).await
            {
                (prepared.config, prepared.inputs) = (Arc::new(config), inputs);
            }
            Ok(Box::new(OnlyTurn(prepared)) as Box<dyn Turn>)
        })
    }
}

/// Each part has a lease of its own, and watches its servers by itself.
struct OnlyTurn(Prepared);

impl Turn for OnlyTurn {
    fn prepared(&self) -> &Prepared {
        &self.0
    }
}

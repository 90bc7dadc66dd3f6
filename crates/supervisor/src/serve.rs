//! `waljet serve`: runs all parts (relay, dispatcher and webhook sender) in production, with PostgreSQL as the only
//! durable state. By default, each process starts its own NATS server, whose temporary data is called its store.
//!
//! A process sets up the database and starts the user's command. Leader election uses a lease in PostgreSQL: the
//! process stands by until no other NATS store is in use, and then leads by running the parts. If it loses the lease,
//! its store breaks, or the database may have lost commits, it starts over with an empty store.

mod after_dev;
mod cycle;
mod own_store;
mod set_up;
mod settings;
mod state;

use std::ffi::OsString;
use std::sync::Arc;

use waljet_config::{Config, Inputs, ProcessCommand};
use waljet_job::{Failure, Job, Shutdown};
use waljet_ops::init::{Parts, StepReporter};
use waljet_ops::served::APPLICATION_NAME;
use waljet_postgres::installation::served::Served;
use waljet_relay::spans::Traces;

use self::cycle::ServeCycle;
use self::set_up::SetUp;
use self::settings::BaseSettings;
use crate::machine::command::UserCommand;
use crate::nats::NatsMode;
use crate::plan::{AtGap, Cycle, Installation, SupervisorPlan};
use crate::probes::Probes;
use crate::process::Host;
use crate::role::{AtFailure, Role};
use crate::supervisor::supervise;

/// What the command line asks for.
#[derive(Debug, Default)]
pub struct ServeRequest {
    /// The program that runs alongside the parts, with its arguments. It is empty if there is none.
    pub command: Vec<OsString>,
    /// Whether the parts start despite a gap (events that may be missing).
    pub accepts_gap: bool,
}

/// The settings of a process. Nothing is connected yet.
pub struct Serve {
    base: BaseSettings,
    /// The installation's record and lease in PostgreSQL.
    database: Served,
}

/// What all steps of a process share.
struct Context<'a> {
    base: &'a BaseSettings,
    database: &'a Served,
    host: &'a dyn StepReporter,
}

impl Serve {
    /// Completes the configuration.
    ///
    /// # Errors
    ///
    /// The configuration is wrong, or needs a NATS server with a disk.
    pub fn open(inputs: Inputs) -> Result<Self, Failure> {
        let base = BaseSettings::read(inputs)?;
        let source = &base.config.relay.source;
        let database = Served::new(source.connect.named(APPLICATION_NAME), &source.slot, &base.process);
        Ok(Self { base, database })
    }

    /// Like [`open`](Self::open), for a command that acts on behalf of the service. It adopts the stored location (the
    /// name or address that tells the original database from a copy), because it may reach the database through a
    /// tunnel, or lack `serve.name`.
    pub(crate) async fn on_behalf_of_service(inputs: Inputs) -> Result<Self, Failure> {
        let mut serve = Self::open(inputs)?;
        serve.database.inherit_record().await?;
        if let Some(location) = serve.database.record().await?.and_then(|record| record.place) {
            Arc::make_mut(&mut serve.base.config).serve_name = Some(location);
        }
        Ok(serve)
    }

    /// Returns the configuration, without the settings that depend on the database.
    pub fn config(&self) -> &Arc<Config> {
        &self.base.config
    }

    /// Returns whether it starts a NATS server of its own.
    pub fn starts_nats(&self) -> bool {
        self.base.own_nats.is_some()
    }

    /// Stores that the database is the original, at its present address. Returns what to tell the operator.
    pub fn confirm_original(&self) -> Job<'_, String> {
        Box::pin(set_up::confirm_original(&self.base, &self.database))
    }

    /// Runs until it is stopped, or until the command has ended. Returns the exit code of the command.
    pub fn run<'a>(
        &'a self,
        request: &'a ServeRequest,
        signals: Shutdown,
        traces: Option<&'a Traces>,
        host: &'a dyn Host,
    ) -> Job<'a, u8> {
        Box::pin(async move {
            let (base, database) = (&self.base, &self.database);
            let plan = SupervisorPlan {
                config: &base.while_waiting()?,
                role: Role::Relay(Parts { dispatch: true, deliver: base.config.deliver.is_used() }),
                nats: base.own_nats.as_ref().map_or(NatsMode::Shared, NatsMode::Temporary),
                at_gap: if request.accepts_gap { AtGap::AcceptOnce } else { AtGap::AsConfigured },
                at_failure: AtFailure::Wait,
                command: Some(UserCommand {
                    line: &request.command,
                    nats_url: base.nats_url(),
                    beside: ProcessCommand::Serve,
                }),
                installation: &Context { base, database, host },
                probes: Probes::new(host, base.admin_port.take()),
                traces,
            };
            supervise(plan, signals).await
        })
    }
}

impl Installation for Context<'_> {
    fn set_up(&self) -> Job<'_, Box<dyn Cycle + '_>> {
        Box::pin(async move {
            let prepared = Box::pin(SetUp { context: self }.attempt()).await?;
            Ok(Box::new(ServeCycle::new(self, prepared)) as Box<dyn Cycle>)
        })
    }
}

//! The [`SupervisorPlan`] that the supervisor executes. One supervisor serves `waljet run`, `dispatch`, `deliver`,
//! `dev` and `serve`, and the plan captures everything that differs between those commands.
//!
//! The *parts* are the relay, the dispatcher (which gives events to workers) and the deliverer (which sends webhooks).
//! They run in *cycles*: set up the database, stand by until the process gets the lease, lead (run the parts), and
//! stop. Each command supplies its own steps by implementing [`Installation`] and [`Cycle`].
//!
//! A *gap* means that events may be missing from the stream. A part can stop at a gap, accept it, or *catch up* by
//! publishing the missing events from the outbox table.

use std::cell::OnceCell;
use std::future::{pending, ready};
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use waljet_config::{Config, Inputs};
use waljet_deliver::ColocatedComponents;
use waljet_job::{Failure, Job};
use waljet_relay::service::{OnGap, RelayService};
use waljet_relay::spans::Traces;

use crate::machine::command::UserCommand;
use crate::nats::NatsMode;
use crate::probes::Probes;
use crate::process::CompanionHandles;
use crate::role::{AtFailure, Role};

/// What a process runs, and how.
pub(crate) struct SupervisorPlan<'a> {
    /// The configuration, as far as it is known before the setup.
    pub(crate) config: &'a Arc<Config>,
    pub(crate) role: Role,
    pub(crate) nats: NatsMode<'a>,
    pub(crate) at_gap: AtGap,
    pub(crate) at_failure: AtFailure,
    /// `None` if the process starts no other processes.
    pub(crate) command: Option<UserCommand<'a>>,
    pub(crate) installation: &'a dyn Installation,
    pub(crate) probes: Probes<'a>,
    pub(crate) traces: Option<&'a Traces>,
}

/// What the command line says about gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtGap {
    /// No flag was given, so the configuration and the setup decide.
    AsConfigured,
    /// The relay publishes the missing events from the table.
    CatchUp,
    /// The parts accept the gaps that they find when they first start.
    AcceptOnce,
    /// Webhooks never wait at a gap. For the other parts, the setup decides.
    AcceptForWebhooks,
}

/// The database of a process, across all cycles.
pub(crate) trait Installation {
    /// Checks that the process may use the database, and creates any missing objects on the servers. It is called once
    /// per cycle, and may be cancelled.
    fn set_up(&self) -> Job<'_, Box<dyn Cycle + '_>>;

    /// Handles the result of a cycle, and waits until the next one can begin. An error ends the process.
    fn recover(&self, ended: Result<(), Failure>) -> Job<'_, ()> {
        Box::pin(ready(ended))
    }
}

/// One cycle of the supervisor on a database that is set up: standing by, leading, and releasing the lease. The value
/// is dropped when no part uses the database any more.
pub(crate) trait Cycle {
    /// Returns the configuration that the setup has produced for the parts.
    fn prepared(&self) -> &CycleConfig;

    /// Waits until this process may lead. It may be cancelled.
    fn stand_by<'a>(&'a self, _relay: &'a RelayService<'a>, _probes: &'a Probes<'a>) -> Job<'a, Waited> {
        Box::pin(ready(Ok(Waited::MayLead)))
    }

    /// Completes when the user's command may start, although [`stand_by`](Self::stand_by) is still running.
    fn admits_command(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Runs while the process is the leader, and renews its lease. Completes when the parts must stop using the
    /// database.
    fn watch<'a>(
        &'a self,
        _relay: &'a RelayService<'a>,
        _companions: &'a OnceCell<CompanionHandles>,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(pending())
    }

    /// Runs while the parts stop, so that [`release`](Self::release) is quick. It may be cancelled.
    fn prepare_release(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Releases the lease so that another process can lead. Called after all parts have stopped accepting events.
    fn release(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(ready(()))
    }
}

/// Why a process no longer stands by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waited {
    MayLead,
    /// The data of the built-in NATS server may no longer match the sequences that the database has recorded, or the
    /// database was replaced.
    Outdated,
}

/// What the parts are started with.
#[derive(Clone)]
pub(crate) struct CycleConfig {
    pub(crate) config: Arc<Config>,
    /// The sources from which the configuration is reloaded.
    pub(crate) inputs: Inputs,
    /// What the relay does at a gap, unless the command line says otherwise.
    pub(crate) on_gap: OnGap,
}

impl CycleConfig {
    pub(crate) fn new(config: Arc<Config>, inputs: Inputs, on_gap: OnGap) -> Self {
        Self { config, inputs, on_gap }
    }
}

/// What each part does at a gap, in one cycle.
#[derive(Clone, Copy)]
pub(crate) struct Gaps {
    /// The policy of the relay, and of the consumers of a co-located dispatcher.
    pub(crate) relay: OnGap,
    pub(crate) deliverer: waljet_deliver::OnGap,
    /// What a co-located deliverer can expect the relay to do at a gap.
    pub(crate) company: ColocatedComponents,
}

impl AtGap {
    /// Combines the command line's choice with that of the setup.
    pub(crate) fn for_parts(self, prepared: &CycleConfig) -> Gaps {
        let (relay, deliverer) = match self {
            Self::AsConfigured => (prepared.on_gap, waljet_deliver::OnGap::Stop),
            Self::CatchUp => (OnGap::CatchUp, waljet_deliver::OnGap::Stop),
            Self::AcceptOnce => (OnGap::Accept, waljet_deliver::OnGap::Accept),
            Self::AcceptForWebhooks => (prepared.on_gap, waljet_deliver::OnGap::Accept),
        };
        let catches_up = relay == OnGap::CatchUp || prepared.config.relay.catches_up;
        Gaps {
            relay,
            deliverer,
            company: if catches_up { ColocatedComponents::RelayThatCatchesUp } else { ColocatedComponents::Relay },
        }
    }

    /// Returns the policy for later cycles: a gap is accepted only once.
    pub(crate) fn afterwards(self) -> Self {
        if self == Self::AcceptOnce { Self::AsConfigured } else { self }
    }
}

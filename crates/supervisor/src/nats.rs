//! Starts, watches and stops the NATS server that a process uses, behind one interface for three cases.
//!
//! `waljet run` uses an external server. Unless one is configured, `waljet dev` starts a server whose *store* (its
//! JetStream data directory) is kept, and `waljet serve` starts one with a temporary store. The supervisor calls
//! `start` at the beginning of each *cycle*: one pass from the setup of the database until the relay and the other
//! parts stop.

mod failure_detector;
mod temporary;

use std::future::pending;

use rustix::process::Signal;
use waljet_fault::Fault;

use self::failure_detector::FailureDetector;
pub(crate) use self::temporary::Login;
use self::temporary::TemporaryServer;
use crate::machine::nats_server::{NatsServer, NatsServerOptions};
use crate::probes::Probes;

/// Which server a process uses.
pub(crate) enum NatsMode<'a> {
    /// An external server.
    Shared,
    /// The process starts it, and keeps its store. If the server ends, so does the process.
    Kept(NatsServerOptions),
    /// The process starts the server with an empty store for each cycle.
    Temporary(&'a Login),
}

/// The runtime state of the server described by [`NatsMode`], for the lifetime of the process.
pub(crate) enum ManagedNats<'a> {
    Shared,
    Kept(&'a NatsServerOptions, Option<NatsServer>),
    Temporary(&'a Login, Option<TemporaryServer<'a>>, FailureDetector),
}

impl<'a> ManagedNats<'a> {
    /// Starts nothing yet.
    pub(crate) fn new(nats: &'a NatsMode<'a>) -> Self {
        match nats {
            NatsMode::Shared => Self::Shared,
            NatsMode::Kept(options) => Self::Kept(options, None),
            NatsMode::Temporary(login) => Self::Temporary(login, None, FailureDetector::default()),
        }
    }

    /// Starts or replaces the server, as needed for a new cycle.
    pub(crate) async fn start(&mut self) -> Result<(), Fault> {
        match self {
            Self::Shared | Self::Kept(_, Some(_)) => {}
            Self::Kept(options, server) => *server = Some(NatsServer::start(options, |_| {}).await?),
            Self::Temporary(login, server, _) => {
                if let Some(old) = server.take() {
                    old.remove().await;
                }
                *server = Some(TemporaryServer::start(login).await?);
            }
        }
        Ok(())
    }

    /// Completes when the server needs another [`start`](Self::start), or fails if a restart would not help.
    pub(crate) async fn until_broken(&mut self, probes: &Probes<'_>) -> Result<(), Fault> {
        match self {
            Self::Kept(_, Some(server)) => Err(server.ended().await),
            Self::Temporary(_, Some(server), failure_detector) => {
                server.until_broken(failure_detector, probes).await;
                Ok(())
            }
            _ => pending().await,
        }
    }

    pub(crate) async fn stop(self) {
        match self {
            Self::Kept(_, Some(server)) => server.stop(Signal::INT).await,
            Self::Temporary(_, Some(server), _) => server.remove().await,
            _ => {}
        }
    }
}

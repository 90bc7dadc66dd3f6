//! The NATS server of a process.

mod symptoms;
mod temporary;

use std::future::pending;

use rustix::process::Signal;
use waljet_fault::Fault;

use self::symptoms::Symptoms;
pub(crate) use self::temporary::Login;
use self::temporary::Temporary;
use crate::machine::nats_server::{NatsServer, Place};
use crate::probes::Probes;

/// Which server a process uses.
pub(crate) enum Nats<'a> {
    /// Somebody else runs it.
    Shared,
    /// The process starts it, and keeps its store. If the server ends, so does the process.
    Kept(Place),
    /// The process starts it with an empty store for each turn.
    Temporary(&'a Login),
}

/// That server, for the life of the process.
pub(crate) enum Server<'a> {
    Shared,
    Kept(&'a Place, Option<NatsServer>),
    Temporary(&'a Login, Option<Temporary<'a>>, Symptoms),
}

impl<'a> Server<'a> {
    /// Starts nothing yet.
    pub(crate) fn new(nats: &'a Nats<'a>) -> Self {
        match nats {
            Nats::Shared => Self::Shared,
            Nats::Kept(place) => Self::Kept(place, None),
            Nats::Temporary(login) => Self::Temporary(login, None, Symptoms::default()),
        }
    }

    /// Makes it ready for a turn.
    pub(crate) async fn start(&mut self) -> Result<(), Fault> {
        match self {
            Self::Shared | Self::Kept(_, Some(_)) => {}
            Self::Kept(place, server) => *server = Some(NatsServer::start(place, |_| {}).await?),
            Self::Temporary(login, server, _) => {
                if let Some(old) = server.take() {
                    old.remove().await;
                }
                *server = Some(Temporary::start(login).await?);
            }
        }
        Ok(())
    }

    /// Ends when it needs another [`start`](Self::start), or with a fault if that would not help.
    pub(crate) async fn until_broken(&mut self, probes: &Probes<'_>) -> Result<(), Fault> {
        match self {
            Self::Kept(_, Some(server)) => Err(server.ended().await),
            Self::Temporary(_, Some(server), symptoms) => {
                server.until_broken(symptoms, probes).await;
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

//! Catch-up: the rules of [`waljet_pipeline::recovery`] on real servers.
//!
//! The steps use the relay's own parts: a snapshot of the tables becomes a source, and each pass is a separate relay
//! that ends when its source ends.

mod owner;
mod passes;
mod rows;
mod site;

use std::sync::Arc;

use tokio::sync::watch;
use tracing::info;
use waljet_fault::Fault;
use waljet_job::{Job, Progress, Shutdown, halt};
use waljet_pipeline::ReplayWindow;
use waljet_pipeline::poll::Compare;
pub use waljet_pipeline::recovery::Policy;
use waljet_pipeline::recovery::{Recovered, Recovery};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::{Failover, SourceState};

use self::owner::Owner;
use self::passes::{Publisher, TableRelay};
use self::site::Servers;
use crate::assemble::{CatchingUp, Gap, RelayParts, Run, Views, assemble_with};
use crate::drive::Ended;
use crate::process_state::ProcessState;
use crate::{CheckpointStore, RelayOptions};

/// A catch-up whose snapshot of the tables is taken, and which is ready to run.
pub struct Prepared {
    recovery: Recovery,
    servers: Servers,
    tables: TableRelay,
}

/// Finds out what is missing, stores the plan, and begins to read the tables. `None` if the relay can continue without
/// a catch-up.
///
/// # Errors
///
/// The tables cannot be read as needed, the checkpoint store does not answer, or the stream no longer has all messages
/// that it received. [`SLOT_ACTIVE`](waljet_postgres::error::SLOT_ACTIVE) if another relay is catching up.
pub fn prepare<'a>(
    config: &'a RelayOptions,
    failover: Failover,
    (policy, compare): (Policy, Compare),
    process: &'a ProcessState,
) -> Job<'a, Option<Prepared>, Fault> {
    Box::pin(async move {
        if config.checkpoint.store == CheckpointStore::None {
            let what = "a catch-up needs a stored checkpoint, and checkpoint.store is \"none\"";
            return Err(halt(CATCH_UP, what).hint("set checkpoint.store = \"postgres\" or \"nats\""));
        }
        if config.outbox.tables.is_empty() {
            let what =
                "logical messages exist only in the WAL: those that a lost slot had not sent cannot be recovered";
            return Err(halt(CATCH_UP, what).hint("to continue without them: waljet run --accept-gap"));
        }
        let config = config.fitted().await?;
        // Everything is checked again: another relay may have published what was missing.
        let owner = Arc::new(Box::pin(Owner::take(&config, compare)).await?);
        let polls = config.polls();
        let mut servers = Servers::new(config, failover, Arc::clone(&owner));
        let recovery = tokio::select! {
            biased;
            fault = owner.lost(), if polls => return Err(fault),
            recovery = Box::pin(Recovery::prepare(&mut servers, policy)) => recovery,
        };
        let Ok(Some(recovery)) = recovery else {
            owner.release().await;
            return recovery.map(|_| None);
        };
        let tables = servers.tables(&recovery, process)?;
        Ok(Some(Prepared { recovery, servers, tables }))
    })
}

impl Servers {
    /// Makes a relay of the snapshot that was taken.
    fn tables(&mut self, recovery: &Recovery, process: &ProcessState) -> Result<TableRelay, Fault> {
        let source = self.take_source()?;
        let (done, store) = (source.done(), recovery.pass_store());
        let watch = watch::channel(SourceState::default()).1;
        let parts = RelayParts { source, watch, store, run: Run::UpToEnd, process: process.clone() };
        let mut relay = assemble_with(&without_window(&self.config), parts, Gap::Refuse)?;
        relay.pipeline = relay.pipeline.with_dead_letters_ahead(recovery.dead_letters_ahead());
        let (stored, at) = recovery.since();
        let bytes = recovery.snapshot().at.lsn.bytes_since(stored);
        relay.views.catches_up(CatchingUp { first: None, bytes: Some(bytes), since: Some(at) });
        Ok(TableRelay { relay, done, rows: recovery.snapshot().rows })
    }
}

impl Prepared {
    /// Returns its state, for the admin endpoint.
    pub fn views(&self) -> &Arc<Views> {
        &self.tables.relay.views
    }

    /// Publishes what is missing.
    ///
    /// # Errors
    ///
    /// A fault that only a person can repair, or [`CATCH_UP`] if it has to start again.
    pub fn run(self, shutdown: &mut Shutdown, progress: Box<dyn Progress>) -> Job<'_, Ended> {
        Box::pin(async move {
            let Self { recovery, servers, tables } = self;
            let snapshot = recovery.snapshot().clone();
            info!(rows = snapshot.rows, up_to = %snapshot.at.lsn, "catching up from the table");
            let views = Arc::clone(&tables.relay.views);
            let store = recovery.pass_store();
            let mut publisher = Publisher { servers: &servers, tables: Some(tables), store, shutdown, progress, views };
            let recovered = tokio::select! {
                biased;
                // What another relay publishes in the meantime is found by its ids when this starts again.
                fault = servers.owner.lost() => return Err(fault.into()),
                recovered = Box::pin(recovery.run(&servers, &mut publisher)) => recovered,
            };
            servers.owner.release().await;
            if recovered? == Recovered::Stopped {
                return Ok(Ended::Stopped);
            }
            publisher.finish(snapshot.rows);
            Ok(Ended::Done)
        })
    }
}

/// Returns the configuration without a replay window, so that the source ends as soon as all events are stored.
fn without_window(config: &RelayOptions) -> RelayOptions {
    RelayOptions { replay_window: ReplayWindow::default(), ..config.clone() }
}

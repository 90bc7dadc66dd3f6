//! Catch-up: the rules of [`waljet_pipeline::recovery`] on real servers.
//!
//! The steps use the relay's own parts: a snapshot of the tables becomes a source, and each pass is a separate relay
//! that ends when its source ends.

mod forecast;
pub(crate) mod owner;
mod passes;
mod rows;
mod site;

use std::sync::Arc;

use tracing::info;
use waljet_fault::Remedy::AcceptGap;
use waljet_fault::{Fault, hint};
use waljet_job::{Job, Progress, Shutdown, halt};
pub use waljet_pipeline::recovery::Policy;
use waljet_pipeline::recovery::{Compare, Recovered, Recovery, Terms};
use waljet_postgres::SharedControl;
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::installation::backfill;

pub use self::forecast::{StreamFound, check_order, check_record, forecast};
use self::owner::Owner;
use self::passes::{OnPass, Publisher};
pub use self::site::NewSlot;
use self::site::Servers;
use crate::assemble::{CatchingUp, Relay, Run, Views, assemble_finite};
use crate::checkpoint::Store;
use crate::drive::{Ended, OnConfigurationError};
use crate::process_state::ProcessState;
use crate::source::FiniteSource;
use crate::{CheckpointStore, RelayOptions};

/// A catch-up whose snapshot of the tables is taken, and which is ready to run.
pub struct Prepared {
    recovery: Recovery,
    servers: Servers,
    /// The relay that reads the tables.
    tables: Relay<FiniteSource>,
    on_slot_pass: Option<OnPass>,
    on_error: OnConfigurationError,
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
    new_slot: NewSlot,
    terms: Terms,
    process: &'a ProcessState,
) -> Job<'a, Option<Prepared>, Fault> {
    Box::pin(async move {
        if config.checkpoint.store == CheckpointStore::None {
            let what = "a catch-up needs a stored checkpoint, and checkpoint.store is \"none\"";
            let hint = hint!("set checkpoint.store = \"postgres\" or \"nats\"; or give up the events: {}", AcceptGap);
            return Err(halt(CATCH_UP, what).hint(hint).asking_for(AcceptGap));
        }
        if config.outbox.tables.is_empty() {
            let what =
                "logical messages exist only in the WAL: those that a lost slot had not sent cannot be recovered";
            return Err(halt(CATCH_UP, what)
                .hint(hint!("to continue without them: {}", AcceptGap))
                .asking_for(AcceptGap));
        }
        if !matches!(terms.compare, Compare::Chosen | Compare::ChosenAfterExpiry) {
            backfill::obstacle(&config.source, &SharedControl::default(), None).await?.map_or(Ok(()), Err)?;
        }
        let servers = Box::pin(Servers::read(config, terms.compare)).await?;
        // Everything is checked again: another relay may have published what was missing.
        let owner = Arc::new(Box::pin(Owner::take(&servers.config)).await?);
        let terms = Terms { compare: owner.compare(terms.compare).await?, ..terms };
        let mut servers = servers.owned_by(Arc::clone(&owner), new_slot);
        let recovery = tokio::select! {
            biased;
            fault = owner.lost() => return Err(fault),
            recovery = Box::pin(Recovery::prepare(&mut servers, terms)) => recovery,
        };
        let Ok(Some(mut recovery)) = recovery else {
            owner.release().await;
            return recovery.map(|_| None);
        };
        let tables = servers.tables(&mut recovery, process)?;
        Ok(Some(Prepared { recovery, servers, tables, on_slot_pass: None, on_error: OnConfigurationError::Wait }))
    })
}

impl Servers {
    /// Makes a relay of the snapshot that was taken.
    fn tables(&mut self, recovery: &mut Recovery, process: &ProcessState) -> Result<Relay<FiniteSource>, Fault> {
        let (source, store) = (FiniteSource::Table(Box::new(self.take_source()?)), Store::Pass(recovery.pass_store()));
        let mut relay = assemble_finite(&self.config, source, store, Run::UpToEnd, process)?;
        relay.pipeline = relay.pipeline.knowing(recovery.take_rows());
        let (stored, at) = recovery.since();
        let bytes = recovery.snapshot().at.lsn.bytes_since(stored);
        relay.views.catches_up(CatchingUp { first: None, bytes: Some(bytes), since: Some(at) });
        Ok(relay)
    }
}

impl Prepared {
    /// Says that it publishes some events in an uncertain order, if it does.
    pub fn uncertainty(&self) -> Option<&str> {
        self.recovery.uncertainty()
    }

    /// Returns its state, for the admin endpoint.
    pub fn views(&self) -> &Arc<Views> {
        &self.tables.views
    }

    /// Reports the state of each further relay that the catch-up starts to read the old slot.
    pub(crate) fn on_slot_pass(&mut self, report: impl Fn(&Arc<Views>) + Send + Sync + 'static) {
        self.on_slot_pass = Some(Box::new(report));
    }

    /// Makes it fail if the configuration of waljet or NATS prevents publishing. By default, it waits for a fix.
    #[must_use]
    pub fn stopping_at_configuration_errors(self) -> Self {
        Self { on_error: OnConfigurationError::Stop, ..self }
    }

    /// Publishes what is missing.
    ///
    /// # Errors
    ///
    /// A fault that only a person can repair, or [`CATCH_UP`] if it has to start again.
    pub fn run(self, shutdown: &mut Shutdown, progress: Box<dyn Progress>) -> Job<'_, Ended> {
        Box::pin(async move {
            let Self { recovery, servers, tables, on_slot_pass, on_error } = self;
            let snapshot = recovery.snapshot().clone();
            info!(rows = snapshot.rows, up_to = %snapshot.at.lsn, "catching up from the table");
            let views = Arc::clone(&tables.views);
            let (store, tables) = (recovery.pass_store(), Some((tables, snapshot.rows)));
            let mut publisher =
                Publisher { servers: &servers, tables, store, shutdown, progress, views, on_slot_pass, on_error };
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

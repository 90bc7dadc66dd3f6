//! Catch-up: after a lost slot, publishes the events that are missing from the stream by reading the outbox tables.
//! The decisions are made in [`waljet_pipeline::restore::catch_up`]; this module runs them against the real servers.
//!
//! A catch-up reuses the relay's own components: a snapshot of the tables becomes a source, and each pass is a separate
//! relay that ends when its source is exhausted.
//!
//! `prepare` takes the recovery lock, which makes this relay the owner of the catch-up, plans the work and takes the
//! snapshot. `PreparedCatchUp::run` publishes, and releases the lock.

mod backend;
mod forecast;
pub(crate) mod owner;
mod passes;
pub(crate) mod row_filters;
mod rows;

use std::sync::Arc;

use tracing::info;
use waljet_fault::Remedy::AcceptGap;
use waljet_fault::{Fault, hint};
use waljet_job::{Job, Progress, Shutdown, halt};
pub use waljet_pipeline::restore::catch_up::Policy;
use waljet_pipeline::restore::catch_up::{Compare, Recovered, Recovery, RecoveryOptions};
use waljet_postgres::SharedControlConnection;
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::installation::backfill;

pub use self::backend::NewSlot;
use self::backend::RecoveryServers;
pub use self::forecast::{StreamFound, check_order, check_record, forecast};
use self::owner::RecoveryLock;
use self::passes::{OnPass, PassPublisher};
use crate::assemble::{AssembledRelay, CatchingUp, RunMode, StatusViews, assemble_finite};
use crate::checkpoint::RelayCheckpointStore;
use crate::drive::{OnConfigurationError, RunOutcome};
use crate::process_state::ProcessState;
use crate::source::FiniteSource;
use crate::{CheckpointStore, RelayOptions};

/// A catch-up whose snapshot of the tables is taken, and which is ready to run.
pub struct PreparedCatchUp {
    /// The plan, and the logic that runs its passes.
    recovery: Recovery,
    servers: RecoveryServers,
    /// The relay that reads the tables.
    tables: AssembledRelay<FiniteSource>,
    /// Receives the status of each pass that reads the old slot.
    on_slot_pass: Option<OnPass>,
    on_error: OnConfigurationError,
}

/// Finds out what is missing, stores the plan, and begins to read the tables. `None` if the relay can continue without
/// a catch-up.
///
/// # Errors
///
/// The tables cannot be read, the checkpoint store does not respond, or the stream no longer has all the messages it
/// received. [`SLOT_ACTIVE`](waljet_postgres::error::SLOT_ACTIVE) if another relay is catching up.
pub fn prepare<'a>(
    config: &'a RelayOptions,
    new_slot: NewSlot,
    options: RecoveryOptions,
    process: &'a ProcessState,
) -> Job<'a, Option<PreparedCatchUp>, Fault> {
    Box::pin(async move {
        if config.checkpoint.store == CheckpointStore::None {
            let what =
                "a catch-up needs a stored checkpoint to find the missing events, but checkpoint.store is \"none\"";
            let hint = hint!(
                "set checkpoint.store = \"postgres\" or \"nats\"; or, to continue without the missing events: {}",
                AcceptGap
            );
            return Err(halt(CATCH_UP, what).hint(hint).asking_for(AcceptGap));
        }
        if config.outbox.tables.is_empty() && (config.outbox.message_prefix.is_some() || !config.outbox.has_patterns())
        {
            let what =
                "logical messages exist only in the WAL: those that a lost slot had not sent cannot be recovered";
            return Err(halt(CATCH_UP, what)
                .hint(hint!("to continue without them: {}", AcceptGap))
                .asking_for(AcceptGap));
        }
        // An unfinished backfill with a condition blocks every catch-up except the one that completes that backfill.
        let completes_backfill = matches!(options.compare, Compare::Chosen | Compare::ChosenAfterExpiry);
        if !completes_backfill
            && let Some(fault) =
                backfill::block_reason(&config.source, &SharedControlConnection::default(), None).await?
        {
            return Err(fault);
        }
        let servers = Box::pin(RecoveryServers::read(config, options.compare)).await?;
        // Another relay may have published the missing events while this one had no lock, so `Recovery::prepare` looks
        // for them again under the lock, and may find nothing to do.
        let owner = Arc::new(Box::pin(RecoveryLock::acquire(&servers.config)).await?);
        let options = RecoveryOptions { compare: owner.compare(servers.compare(options.compare)).await?, ..options };
        let mut servers = servers.owned_by(Arc::clone(&owner), new_slot);
        servers.changed = Box::pin(owner.changed_tables(&servers.config.source.changes)).await?;
        let recovery = tokio::select! {
            biased;
            fault = owner.lost() => return Err(fault),
            recovery = Box::pin(Recovery::prepare(&mut servers, options)) => recovery,
        };
        // Release the lock if the preparation has failed, or has found nothing to publish.
        let Ok(Some(mut recovery)) = recovery else {
            owner.release().await;
            return recovery.map(|_| None);
        };
        process.restored().without_row += recovery.without_row;
        // The table lacks the events whose rows were deleted meanwhile, so a strict replay must know this period.
        if let (stored, since) = recovery.since()
            && stored > waljet_event::Lsn::ZERO
            && let Some(journal) = crate::journal::table(config, None).filter(|_| !config.polls())
            && let Err(fault) = journal.note_unread(since).await
        {
            waljet_pipeline::log_fault!(warn, fault, "the period without a slot is not recorded");
        }
        process.restored().dropped_tables.append(&mut servers.dropped);
        let tables = servers.tables(&mut recovery, process)?;
        Ok(Some(PreparedCatchUp {
            recovery,
            servers,
            tables,
            on_slot_pass: None,
            on_error: OnConfigurationError::Wait,
        }))
    })
}

impl RecoveryServers {
    /// Builds the relay that publishes the rows of the table snapshot.
    fn tables(
        &mut self,
        recovery: &mut Recovery,
        process: &ProcessState,
    ) -> Result<AssembledRelay<FiniteSource>, Fault> {
        let source = FiniteSource::Table(Box::new(self.take_source()?));
        let store = RelayCheckpointStore::Pass(recovery.pass_store());
        let mut relay = assemble_finite(&self.config, source, store, RunMode::CatchUp, process)?;
        relay.pipeline = relay.pipeline.with_known_rows(recovery.take_rows());
        // The reported lag runs from the last event that is known to be stored to the snapshot.
        let (stored, at) = recovery.since();
        let bytes = recovery.snapshot().at.lsn.bytes_since(stored);
        relay.views.set_catching_up(CatchingUp { first: None, bytes: Some(bytes), since: Some(at) });
        Ok(relay)
    }
}

impl PreparedCatchUp {
    /// Returns a warning if some events will be published in an uncertain order.
    pub fn uncertainty(&self) -> Option<&str> {
        self.recovery.uncertainty()
    }

    /// Returns the catch-up's status, for the admin endpoint.
    pub fn views(&self) -> &Arc<StatusViews> {
        &self.tables.views
    }

    /// Registers a callback that receives the status of each additional relay started to read the old slot.
    pub(crate) fn on_slot_pass(&mut self, report: impl Fn(&Arc<StatusViews>) + Send + Sync + 'static) {
        self.on_slot_pass = Some(Box::new(report));
    }

    /// Makes the catch-up fail if the waljet or NATS configuration prevents publishing. By default, it waits for a fix.
    #[must_use]
    pub fn stopping_at_configuration_errors(self) -> Self {
        Self { on_error: OnConfigurationError::Stop, ..self }
    }

    /// Publishes what is missing.
    ///
    /// # Errors
    ///
    /// A fault that needs an operator, or [`CATCH_UP`] if the catch-up must be restarted.
    pub fn run(self, shutdown: &mut Shutdown, progress: Box<dyn Progress>) -> Job<'_, RunOutcome> {
        Box::pin(async move {
            let Self { recovery, servers, tables, on_slot_pass, on_error } = self;
            let snapshot = recovery.snapshot().clone();
            info!(rows = snapshot.rows, up_to = %snapshot.at.lsn, "catching up from the table");
            let views = Arc::clone(&tables.views);
            let (store, tables) = (recovery.pass_store(), Some((tables, snapshot.rows)));
            let mut publisher =
                PassPublisher { servers: &servers, tables, store, shutdown, progress, views, on_slot_pass, on_error };
            let recovered = tokio::select! {
                biased;
                // The lock is lost, so stop at once. If another relay publishes events now, the next attempt recognizes
                // them by id.
                fault = servers.owner.lost() => return Err(fault.into()),
                recovered = Box::pin(recovery.run(&servers, &mut publisher)) => recovered,
            };
            servers.owner.release().await;
            if recovered? == Recovered::Stopped {
                return Ok(RunOutcome::Stopped);
            }
            publisher.finish(snapshot.rows);
            Ok(RunOutcome::Done)
        })
    }
}

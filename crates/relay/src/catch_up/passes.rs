//! Runs the passes of a catch-up, which publishes the events that the stream lacks. Each pass is a relay with a finite
//! source: the snapshot of the outbox tables, or a range of WAL. `waljet_pipeline::restore::catch_up` chooses the passes.

use std::sync::Arc;

use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_job::{Failure, Progress, Shutdown};
use waljet_pipeline::error::PUBLICATION_MISSING;
use waljet_pipeline::restore::catch_up::{KeptSlot, Pass, PassStore, Passed, Passes};
use waljet_postgres::ReplaySource;
use waljet_postgres::error::CATCH_UP;

use super::backend::RecoveryServers;
use super::owner::RecoveryLock;
use crate::assemble::{AssembledRelay, RunMode, StatusViews, assemble_finite};
use crate::checkpoint::RelayCheckpointStore;
use crate::drive::{OnConfigurationError, RunOutcome, drive};
use crate::source::FiniteSource;

/// Callback that receives a pass's status views when the pass starts.
pub(super) type OnPass = Box<dyn Fn(&Arc<StatusViews>) + Send + Sync>;

/// Publishes what the passes find missing.
pub(super) struct PassPublisher<'a> {
    pub(super) servers: &'a RecoveryServers,
    /// The relay that reads the tables, and the number of rows to read. `None` once that pass has begun.
    pub(super) tables: Option<(AssembledRelay<FiniteSource>, u64)>,
    /// Holds the checkpoint of the passes in memory.
    pub(super) store: PassStore,
    pub(super) shutdown: &'a mut Shutdown,
    pub(super) progress: Box<dyn Progress>,
    /// The status of the relay that reads the tables. The admin endpoint shows this one.
    pub(super) views: Arc<StatusViews>,
    /// Receives the status of each pass that reads the slot.
    pub(super) on_slot_pass: Option<OnPass>,
    pub(super) on_error: OnConfigurationError,
}

impl PassPublisher<'_> {
    /// Reports that the catch-up is finished.
    pub(super) fn finish(self, rows: u64) {
        self.progress.finish(self.views.settled(), rows);
    }

    /// Publishes the missing rows of the table snapshot. This can run only once.
    async fn tables(&mut self) -> Result<Passed, Failure> {
        let (relay, rows) = self.tables.take().ok_or_else(|| Fault::new(CATCH_UP, "the tables were read already"))?;
        let progress = &mut self.progress;
        let mut show = |views: &StatusViews| {
            progress.show(views.settled(), rows);
            progress.waits_for(views.reason());
        };
        let (ended, _) = Box::pin(drive(relay, self.on_error, self.shutdown, &mut show)).await?;
        Ok(if ended == RunOutcome::Stopped { Passed::Stopped } else { Passed::All })
    }

    /// Publishes the missing events in a range of the slot's WAL.
    async fn slot(&mut self, slot: KeptSlot, source: ReplaySource) -> Result<Passed, Failure> {
        let (source, store) = (FiniteSource::Wal(Box::new(source)), RelayCheckpointStore::Pass(self.store.clone()));
        let relay = assemble_finite(&self.servers.config, source, store, RunMode::CatchUp, &self.views.process)?;
        self.on_slot_pass.iter().for_each(|report| report(&relay.views));
        let views = &self.views;
        match Box::pin(drive(relay, self.on_error, self.shutdown, &mut |_| views.mark_alive())).await {
            Ok((RunOutcome::Done, _)) => Ok(Passed::All),
            Ok((RunOutcome::Stopped, _)) => Ok(Passed::Stopped),
            // The publication did not exist in this range, so the slot cannot decode it. If the plan allows moving the
            // slot past the range, this is no failure.
            Err(failure) if slot.goes_past && failure.faults.iter().all(|fault| fault.code == PUBLICATION_MISSING) => {
                Ok(Passed::Blocked)
            }
            Err(failure) => Err(failure),
        }
    }
}

impl Passes for PassPublisher<'_> {
    type Error = Failure;

    async fn publish(&mut self, pass: Pass) -> Result<Passed, Failure> {
        match pass {
            Pass::Tables => self.tables().await,
            Pass::Slot(slot, to) => self.slot(slot, self.servers.slot_source(&slot, to)).await,
            // Tables that have left the publication are not in the snapshot, so their events come from the WAL.
            Pass::FormerTables(slot, to) => {
                let source = self.servers.slot_source(&slot, to);
                let source = match &self.servers.owner.server().publication {
                    Some(current_fingerprint) => source.skipping_tables_of(current_fingerprint),
                    None => source,
                };
                self.slot(slot, source).await
            }
        }
    }

    async fn advance(&mut self, to: Lsn) -> Result<(), Fault> {
        let RecoveryLock::Slot(lock, _) = &*self.servers.owner else { return Ok(()) };
        lock.advance_slot(&self.servers.config.source.slot, to).await
    }
}

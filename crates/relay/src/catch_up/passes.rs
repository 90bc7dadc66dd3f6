//! The passes of a recovery: each is a relay whose source comes to an end.

use std::sync::Arc;

use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_job::{Failure, Progress, Shutdown};
use waljet_pipeline::error::PUBLICATION_MISSING;
use waljet_pipeline::recovery::{KeptSlot, Pass, PassStore, Passed, Passes};
use waljet_postgres::ReplaySource;
use waljet_postgres::error::CATCH_UP;

use super::owner::Owner;
use super::site::Servers;
use crate::assemble::{Relay, Run, Views, assemble_finite};
use crate::checkpoint::Store;
use crate::drive::{Ended, OnConfigurationError, drive};
use crate::source::FiniteSource;

/// Receives the state of a pass when it starts.
pub(super) type OnPass = Box<dyn Fn(&Arc<Views>) + Send + Sync>;

/// Publishes what the passes find missing.
pub(super) struct Publisher<'a> {
    pub(super) servers: &'a Servers,
    /// The relay that reads the tables, and the number of rows to read.
    pub(super) tables: Option<(Relay<FiniteSource>, u64)>,
    pub(super) store: PassStore,
    pub(super) shutdown: &'a mut Shutdown,
    pub(super) progress: Box<dyn Progress>,
    /// The state of the relay of the tables, which the admin endpoint shows.
    pub(super) views: Arc<Views>,
    pub(super) on_slot_pass: Option<OnPass>,
    pub(super) on_error: OnConfigurationError,
}

impl Publisher<'_> {
    /// Reports that the catch-up is finished.
    pub(super) fn finish(self, rows: u64) {
        self.progress.finish(self.views.settled(), rows);
    }

    async fn tables(&mut self) -> Result<Passed, Failure> {
        let (relay, rows) = self.tables.take().ok_or_else(|| Fault::new(CATCH_UP, "the tables were read already"))?;
        let progress = &mut self.progress;
        let mut show = |views: &Views| {
            progress.show(views.settled(), rows);
            progress.waits_for(views.reason());
        };
        let (ended, _) = Box::pin(drive(relay, self.on_error, self.shutdown, &mut show)).await?;
        Ok(if ended == Ended::Stopped { Passed::Stopped } else { Passed::All })
    }

    async fn slot(&mut self, slot: KeptSlot, source: ReplaySource) -> Result<Passed, Failure> {
        let (source, store) = (FiniteSource::Wal(Box::new(source)), Store::Pass(self.store.clone()));
        let relay = assemble_finite(&self.servers.config, source, store, Run::UpToEnd, &self.views.process)?;
        self.on_slot_pass.iter().for_each(|report| report(&relay.views));
        let views = &self.views;
        match Box::pin(drive(relay, self.on_error, self.shutdown, &mut |_| views.mark_alive())).await {
            Ok((Ended::Done, _)) => Ok(Passed::All),
            Ok((Ended::Stopped, _)) => Ok(Passed::Stopped),
            Err(failure) if slot.goes_past && failure.faults.iter().all(|fault| fault.code == PUBLICATION_MISSING) => {
                Ok(Passed::Blocked)
            }
            Err(failure) => Err(failure),
        }
    }
}

impl Passes for Publisher<'_> {
    type Error = Failure;

    async fn publish(&mut self, pass: Pass) -> Result<Passed, Failure> {
        match pass {
            Pass::Tables => self.tables().await,
            Pass::Slot(slot, to) => self.slot(slot, self.servers.slot_source(&slot, to)).await,
            Pass::FormerTables(slot, to) => {
                let source = self.servers.slot_source(&slot, to);
                let source = match &self.servers.owner.server().publication {
                    Some(now) => source.skipping_tables_of(now),
                    None => source,
                };
                self.slot(slot, source).await
            }
        }
    }

    async fn advance(&mut self, to: Lsn) -> Result<(), Fault> {
        let Owner::Slot(lock, _) = &*self.servers.owner else { return Ok(()) };
        lock.advance_slot(&self.servers.config.source.slot, to).await
    }
}

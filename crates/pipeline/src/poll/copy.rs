//! Publishes the [first rows](crate::tables) of new tables between the rounds of the other tables.
//!
//! The rows that one round's snapshot shows are read in the background. Each later round is then preceded by a page of
//! them. The last page is followed by the rows that were committed since, and the checkpoint covers the tables from that
//! round on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::debug;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;

use super::servers::Round;
use crate::tables::{FirstRows, Pages, SnapshotRange, TableCopy};

/// How long new tables may be unreadable before they stop holding up further changes.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The copy of the tables that were new when a connection began.
pub(super) struct PolledCopy {
    pub(super) tables: Vec<Oid>,
    pub(super) database: Arc<dyn FirstRows>,
    created: Instant,
    /// Whether a read has failed, as it does after one of the tables was dropped.
    has_failed: Arc<AtomicBool>,
    /// The snapshot of the first rows; `None` before the first round.
    up_to: Option<String>,
    reading: JoinSet<TableCopy>,
    pages: Option<Pages>,
}

impl PolledCopy {
    pub(super) fn new(tables: Vec<Oid>, database: Arc<dyn FirstRows>) -> Self {
        let (created, has_failed) = (Instant::now(), Arc::default());
        Self { tables, database, created, has_failed, up_to: None, reading: JoinSet::new(), pages: None }
    }

    /// Returns whether the next round has to be recorded even if it is empty.
    pub(super) fn needs_round(&mut self) -> bool {
        if let Some(Ok(copy)) = self.reading.try_join_next() {
            self.pages = Some(Pages::new(copy.rows));
        }
        self.up_to.is_none() || self.pages.is_some()
    }

    /// Returns whether the rows are still not read, after a failure or long after they should be.
    pub(super) fn is_stuck(&self) -> bool {
        self.pages.is_none() && (self.has_failed.load(Ordering::Relaxed) || self.created.elapsed() > PATIENCE)
    }

    /// Returns the pages once they are read. The first call begins to read the rows up to this round.
    pub(super) fn pages(&mut self, round: &Round) -> Option<&mut Pages> {
        if self.up_to.is_none() {
            let up_to = self.up_to.insert(round.snapshot.clone()).clone();
            let (database, has_failed) = (Arc::clone(&self.database), Arc::clone(&self.has_failed));
            self.reading.spawn(read_first(database, self.tables.clone(), up_to, has_failed));
        }
        self.pages.as_mut()
    }

    /// Reads the rows that were committed after the first ones, up to this round.
    pub(super) async fn read_rest(&mut self, round: &Round) -> Result<Pages, Fault> {
        let range = SnapshotRange { after: self.up_to.as_deref(), up_to: &round.snapshot };
        Ok(Pages::new(self.database.read(&self.tables, Some(range)).await?.rows))
    }
}

async fn read_first(
    database: Arc<dyn FirstRows>,
    tables: Vec<Oid>,
    up_to: String,
    has_failed: Arc<AtomicBool>,
) -> TableCopy {
    loop {
        match database.read(&tables, Some(SnapshotRange { after: None, up_to: &up_to })).await {
            Ok(copy) => return copy,
            Err(fault) => debug!(error = fault.summary(), "could not read the first rows of a new table"),
        }
        has_failed.store(true, Ordering::Relaxed);
        sleep(RETRY_DELAY).await;
    }
}

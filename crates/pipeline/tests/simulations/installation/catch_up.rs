//! Implements the recovery traits for the database model. The model never reuses ids or changes its publication.

use std::collections::HashSet;

use tokio::time::sleep;
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Fault;
use waljet_pipeline::journal::{Recorder, TableLimits};
use waljet_pipeline::poll::LeaseStore;
use waljet_pipeline::restore::catch_up::{
    KeptSlot, KnownId, Missing, Pass, PassStore, Passed, Passes, Policy, Recovery, RecoveryBackend, RecoveryOptions,
    RetainedRange, RowAge, RowId, Rows, ServerState, SlotPosition, TableSnapshot,
};
use waljet_pipeline::testing::ListSource;
use waljet_pipeline::{BrokerView, Confirmed, IdDigest, IdSet, KnownRows, Visible};

use super::slot::{REQUEST_LATENCY, identity, transaction, visible, wal};
use super::{Installation, Mistake};
use crate::polling::PollingWorld;
use crate::polling::server::{self, OutboxRow};

pub(super) const TABLE: &str = "public.outbox";

impl Installation {
    pub(super) async fn catch_up(&self) -> Result<(), Fault> {
        let mut servers = ModelBackend { of: self, snapshot: Vec::new() };
        let options = RecoveryOptions { accepts_move: true, has_own_broker: self.has_own_broker, ..Policy::Any.into() };
        let Some(mut recovery) = Recovery::prepare(&mut servers, options).await? else { return Ok(()) };
        let (known, store, end) = (recovery.take_rows(), recovery.pass_store(), recovery.snapshot().at.lsn);
        recovery.run(&servers, &mut PassPublisher { servers: &servers, known, store, end }).await.map(drop)
    }
}

struct ModelBackend<'a> {
    of: &'a Installation,
    snapshot: Vec<OutboxRow>,
}

impl ModelBackend<'_> {
    /// Returns the rows that are not certainly stored, by their sequence.
    fn rows(&self, stored: Option<&Visible>) -> Vec<OutboxRow> {
        let stored = stored.map(|stored| server::PgSnapshot::parse(&stored.snapshot)).unwrap_or_default();
        let mut rows = self.of.world.server.lock().unwrap().committed.clone();
        rows.retain(|row| !row.deleted && !stored.shows(row.xid) && row.xmin >= stored.xmin());
        rows.sort_by_key(|row| row.seq);
        rows
    }
}

impl RecoveryBackend for ModelBackend<'_> {
    type Store = PollingWorld;

    fn store(&self) -> &PollingWorld {
        &self.of.world
    }

    async fn recorder(&self) -> Result<Option<Recorder>, Fault> {
        Ok((self.of.mistake != Some(Mistake::CatchUpAsksOnlyTheStream)).then(|| self.of.recorder()))
    }

    fn now(&self) -> Timestamp {
        self.of.world.server.lock().unwrap().now()
    }

    fn same_tables(&self, _: Option<&str>, _: Option<&str>) -> bool {
        true
    }

    async fn read_server(&mut self) -> Result<ServerState, Fault> {
        let claimed = if self.of.polls { Some(self.of.client().claim().await?.identity()) } else { None };
        let server = self.of.world.server.lock().unwrap();
        let slot = server.slot.map(|lsn| SlotPosition { confirmed: Lsn(lsn), usable: true });
        Ok(ServerState {
            server: claimed.unwrap_or_else(|| identity(&server)),
            slot,
            standby: false,
            rows_have_xid: true,
        })
    }

    async fn check_alone(&self) -> Result<(), Fault> {
        Ok(())
    }

    async fn drop_slot(&mut self) -> Result<(), Fault> {
        sleep(REQUEST_LATENCY).await;
        self.of.world.server.lock().unwrap().slot = None;
        Ok(())
    }

    async fn snapshot(&mut self, kept: bool, stored: Option<&Visible>) -> Result<TableSnapshot, Fault> {
        sleep(REQUEST_LATENCY).await;
        self.snapshot = self.rows(stored);
        let mut server = self.of.world.server.lock().unwrap();
        server.write();
        if !kept && !self.of.polls {
            server.slot = Some(server.wal);
        }
        let at = Confirmed { history: server.history(), lsn: Lsn(server.wal) };
        Ok(TableSnapshot { at, visible: visible(&server), rows: self.snapshot.len() as u64 })
    }
}

impl Rows for ModelBackend<'_> {
    fn stream_name(&self) -> &str {
        "SIM"
    }

    fn table_names(&self) -> String {
        TABLE.to_owned()
    }

    fn has_order(&self) -> bool {
        true
    }

    async fn count_missing(&self, _: Option<&Visible>, _: impl Fn(IdDigest) -> bool) -> Result<Missing, Fault> {
        unreachable!("the simulated rows are numbered")
    }

    fn broker(&self) -> impl BrokerView {
        self.of.world.clone()
    }

    async fn remains(&self) -> Result<RetainedRange, Fault> {
        unreachable!("a refill brings back all that the stream loses")
    }

    async fn transactions_of_rows(&self, _: impl FnMut(IdDigest, u64)) -> Result<(), Fault> {
        unreachable!("a refill brings back all that the stream loses")
    }

    fn leave_out(&mut self, _: &TableLimits) {}

    async fn ages(
        &self,
        stored: Option<&Visible>,
        _: Option<&Visible>,
        mut each: impl FnMut(&str, IdDigest, RowAge),
    ) -> Result<(), Fault> {
        for OutboxRow { id, seq, created_at, xid, .. } in self.rows(stored) {
            let (sequence, created_at, xid) = (Some(seq), Some(created_at), Some(xid));
            let age = RowAge { sequence, created_at, inserted_at: created_at, xid, ..RowAge::default() };
            each(TABLE, IdDigest::of(&id), age);
        }
        Ok(())
    }

    async fn open_dead_letters(&self, _: Option<&Visible>) -> Result<HashSet<IdDigest>, Fault> {
        Ok(HashSet::new())
    }

    async fn may_reuse_xids(&self, snapshot: &Visible, at: Timestamp) -> Result<bool, Fault> {
        Ok(self.rows(None).iter().any(|row| snapshot.shows(row.xid) && row.created_at > at.unix_micros()))
    }

    async fn has_copied_rows(&self, snapshot: &Visible) -> Result<bool, Fault> {
        Ok(self.rows(None).iter().any(|row| snapshot.shows(row.xid) && !snapshot.shows(row.xmin)))
    }

    async fn ids_in_tables(&self, _: &Visible) -> Result<IdSet, Fault> {
        unreachable!("the publication never changes")
    }

    async fn ids_stored(&self, _: &Position) -> Result<IdSet, Fault> {
        Ok(self.of.world.broker.by_sequence().iter().flatten().map(|id| IdDigest::of(id)).collect())
    }

    async fn ids_in_slot(&self, _: &KeptSlot, _: impl FnMut(IdDigest)) -> Result<(), Fault> {
        unreachable!("the publication never changes")
    }

    async fn repeated_id(&self, _: Option<&Visible>) -> Result<Option<RowId>, Fault> {
        Ok(None)
    }

    async fn rows_with_ids_in_stream(&self, _: Option<&Visible>, _: impl FnMut(KnownId)) -> Result<(), Fault> {
        Ok(())
    }
}

struct PassPublisher<'a> {
    servers: &'a ModelBackend<'a>,
    known: KnownRows,
    store: PassStore,
    end: Lsn,
}

impl Passes for PassPublisher<'_> {
    type Error = Fault;

    async fn publish(&mut self, pass: Pass) -> Result<Passed, Fault> {
        let ModelBackend { of, snapshot } = self.servers;
        let source = {
            let server = of.world.server.lock().unwrap();
            let frames = match pass {
                Pass::Tables => transaction(snapshot, Lsn(self.end.0 - 1), self.end).collect(),
                Pass::Slot(slot, to) | Pass::FormerTables(slot, to) => wal(&server, slot.from.0, to.0),
            };
            ListSource::new(identity(&server), frames, self.end)
        };
        let (stores, known) = ((self.store.clone(), of.world.dead_letters.clone()), std::mem::take(&mut self.known));
        Box::pin(source.publish(of.world.broker.sink_by_id(), stores, (known, Some(of.recorder())), 0)).await
    }

    async fn advance(&mut self, to: Lsn) -> Result<(), Fault> {
        self.servers.of.world.server.lock().unwrap().slot = Some(to.0);
        Ok(())
    }
}

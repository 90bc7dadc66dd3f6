//! Runs the real recovery logic, which publishes missing events from the outbox, against simulated servers: a slot, the
//! rows of a table, and a stream. Simulation tests interrupt it at random steps, and then check the stream.
//!
//! [`Repair`] implements the I/O traits of a recovery: [`RecoveryBackend`] for the slot and the checkpoint (the relay's
//! saved position), [`Rows`] and [`BrokerView`] for the table and the stream, and [`Surveyor`] for the table's high
//! watermark. `PassPublisher` runs each *pass*: a pipeline that publishes either the table's rows or a range of the
//! slot's WAL. The *journal* is the index of published events.

use std::cell::Cell;
use std::collections::HashSet;
use std::time::Duration;

use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Fault;

use super::database::{OUTBOX, frame, frames, layout, snapshot};
use super::{
    Broker, ListSource, MemoryCheckpoints, MemoryDeadLetters, MemoryJournal, SimulatedDatabase, SimulatedTransaction,
};
use crate::dead_letter::LossChecked;
use crate::journal::{Limit, Recorder, Survey, Surveyor, TableLimits};
use crate::restore::catch_up::{
    KeptSlot, KnownId, Missing, Pass, PassStore, Passed, Passes, Policy, Recovered, Recovery, RecoveryBackend,
    RetainedRange, RowAge, RowId, Rows, ServerState, SlotPosition, TableSnapshot,
};
use crate::{
    BrokerView, Checkpoint, Confirmed, DeadLetterState, DeadLetters, IdDigest, IdSet, KnownRows, SourceChange,
    StreamMark, Visible,
};

/// How long a step on a server takes, so that a crash can come between any two steps.
const REQUEST_LATENCY: Duration = Duration::from_millis(20);

/// A bug that is injected into a recovery, to show that the simulation finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The last row of the snapshot is not published.
    OmitsRow,
    /// Rows are not looked up in the whole stream, only after the position where the slot continues.
    ForgetsStream,
    /// A renamed table is taken for the same one.
    IgnoresRename,
}

/// Closes a gap (events may be missing from the stream), as the relay does on real servers.
#[derive(Debug)]
pub struct Repair {
    /// The database.
    pub database: SimulatedDatabase,
    /// The stream.
    pub broker: Broker,
    /// The stored checkpoint.
    pub checkpoints: MemoryCheckpoints,
    /// The dead letters.
    pub dead_letters: MemoryDeadLetters,
    /// The copy of their write counter, which reveals a loss of dead letters.
    pub count_copy: MemoryCheckpoints,
    /// The journal, if the relay has one.
    pub journal: Option<MemoryJournal>,
    /// The seed for the pauses of its pipelines.
    pub seed: u64,
    /// The injected bug, if any.
    pub flaw: Option<Flaw>,
    /// How many of the next reads of the stream's state come from a new leader that has not applied its last message
    /// yet.
    pub stale_readings: Cell<u32>,
    /// The event ids of the rows in the snapshot, in the form of `SimulatedTransaction::changes`.
    rows: Vec<Option<String>>,
}

impl Repair {
    /// Creates a recovery on these servers.
    #[must_use]
    pub fn new(database: &SimulatedDatabase, broker: &Broker, checkpoints: &MemoryCheckpoints, seed: u64) -> Self {
        let (database, broker) = (database.clone(), broker.clone());
        let checkpoints = checkpoints.of_another_process();
        let (dead_letters, count_copy) =
            (MemoryDeadLetters::new(0.0, Duration::ZERO, 0), MemoryCheckpoints::new(0.0, 0));
        Self {
            database,
            broker,
            checkpoints,
            dead_letters,
            count_copy,
            seed,
            journal: None,
            flaw: None,
            stale_readings: Cell::new(0),
            rows: Vec::new(),
        }
    }

    /// Returns the dead letters as a relay uses them.
    #[must_use]
    pub fn checked_dead_letters(&self) -> LossChecked<MemoryDeadLetters, MemoryCheckpoints> {
        LossChecked::new(self.dead_letters.clone(), self.count_copy.of_another_process(), "OUTBOX", || Timestamp(0))
    }

    /// Publishes the missing events. May be dropped at any time, like in a crash.
    pub async fn run(&mut self, policy: Policy) -> Result<(), Fault> {
        let Some(mut recovery) = Box::pin(Recovery::prepare(self, policy.into())).await? else { return Ok(()) };
        let mut passes = PassPublisher {
            database: self.database.clone(),
            broker: self.broker.clone(),
            store: recovery.pass_store(),
            dead_letters: self.dead_letters.clone(),
            count_copy: self.count_copy.clone(),
            journal: self.journal.clone(),
            known: recovery.take_rows(),
            rows: std::mem::take(&mut self.rows),
            at: recovery.snapshot().at.lsn,
            seed: self.seed,
            flaw: self.flaw,
        };
        match Box::pin(recovery.run(self, &mut passes)).await? {
            Recovered::Done => Ok(()),
            Recovered::Stopped => unreachable!("nobody stops it"),
        }
    }

    /// Returns the ids of the table's rows that are not visible in a snapshot.
    fn rows_not_in(&self, stored: Option<&Visible>) -> Vec<String> {
        let state = self.database.lock();
        let not_stored = state.rows().filter(|(_, writer)| stored.is_none_or(|stored| !stored.shows(*writer)));
        not_stored.map(|(id, _)| id.clone()).collect()
    }
}

impl RecoveryBackend for Repair {
    type Store = MemoryCheckpoints;

    fn store(&self) -> &MemoryCheckpoints {
        &self.checkpoints
    }

    async fn recorder(&self) -> Result<Option<Recorder>, Fault> {
        Ok(self.journal.clone().map(|journal| Recorder::new(journal, self.broker.clone())))
    }

    fn now(&self) -> Timestamp {
        Timestamp(0)
    }

    fn same_tables(&self, before: Option<&str>, now: Option<&str>) -> bool {
        // In a simulated publication, the text before the first comma stands for the tables.
        let [before, now] = [before, now].map(|publication| publication?.split(',').next());
        before == now || self.flaw == Some(Flaw::IgnoresRename)
    }

    async fn read_server(&mut self) -> Result<ServerState, Fault> {
        let state = self.database.lock();
        let slot = SlotPosition { confirmed: state.slot_confirmed, usable: true };
        Ok(ServerState {
            server: state.identity(),
            slot: (!state.slot_dropped).then_some(slot),
            standby: false,
            rows_have_xid: true,
        })
    }

    async fn check_alone(&self) -> Result<(), Fault> {
        tokio::time::sleep(REQUEST_LATENCY).await;
        Ok(())
    }

    async fn drop_slot(&mut self) -> Result<(), Fault> {
        tokio::time::sleep(REQUEST_LATENCY).await;
        self.database.drop_slot();
        Ok(())
    }

    async fn snapshot(&mut self, kept: bool, stored: Option<&Visible>) -> Result<TableSnapshot, Fault> {
        tokio::time::sleep(REQUEST_LATENCY).await;
        self.rows = self.rows_not_in(stored).into_iter().map(Some).collect();
        if self.flaw == Some(Flaw::OmitsRow) {
            self.rows.pop();
        }
        let mut state = self.database.lock();
        let end = state.wal_end();
        if !kept {
            assert!(state.slot_dropped, "a slot of this name exists");
            (state.slot_dropped, state.slot_confirmed) = (false, end);
        }
        let history = state.identity().history;
        let visible = snapshot(end);
        Ok(TableSnapshot { at: Confirmed { history, lsn: end }, visible, rows: self.rows.len() as u64 })
    }
}

impl BrokerView for &Repair {
    async fn stream(&self) -> Result<StreamMark, Fault> {
        let is_stale = self.stale_readings.replace(self.stale_readings.get().saturating_sub(1)) > 0;
        let mark = self.broker.mark();
        Ok(StreamMark { last_sequence: mark.last_sequence.saturating_sub(is_stale.into()), ..mark })
    }

    async fn event_at(&self, sequence: u64) -> Result<Option<Option<Position>>, Fault> {
        Ok(self.broker.event_at(sequence))
    }

    async fn is_whole(&self) -> Result<bool, Fault> {
        Ok(self.broker.is_whole())
    }

    fn dead_letters(&self) -> impl DeadLetters {
        self.checked_dead_letters()
    }
}

/// The simulated table has uuids and no copied rows.
impl Rows for Repair {
    fn stream_name(&self) -> &str {
        "OUTBOX"
    }

    fn table_names(&self) -> String {
        "public.outbox".to_owned()
    }

    fn has_order(&self) -> bool {
        true
    }

    async fn count_missing(&self, _: Option<&Visible>, _: impl Fn(IdDigest) -> bool) -> Result<Missing, Fault> {
        unreachable!("the simulated rows are numbered")
    }

    fn broker(&self) -> impl BrokerView {
        self
    }

    async fn remains(&self) -> Result<RetainedRange, Fault> {
        Ok(self.broker.remains(&self.dead_letters.sequences()))
    }

    async fn transactions_of_rows(&self, mut each: impl FnMut(IdDigest, u64)) -> Result<(), Fault> {
        self.database.lock().rows().for_each(|(id, writer)| each(IdDigest::of(id), writer));
        Ok(())
    }

    fn leave_out(&mut self, _: &TableLimits) {}

    async fn ages(
        &self,
        stored: Option<&Visible>,
        _: Option<&Visible>,
        mut each: impl FnMut(&str, IdDigest, RowAge),
    ) -> Result<(), Fault> {
        for (id, xid) in self.database.lock().rows().filter(|(_, xid)| stored.is_none_or(|stored| !stored.shows(*xid)))
        {
            let age = RowAge { sequence: Some(xid as i64), xid: Some(xid), ..RowAge::default() };
            each(&self.table_names(), IdDigest::of(id), age);
        }
        Ok(())
    }

    async fn open_dead_letters(&self, stored: Option<&Visible>) -> Result<HashSet<IdDigest>, Fault> {
        let open =
            self.dead_letters.in_state(&[DeadLetterState::Dead, DeadLetterState::Parked, DeadLetterState::Retry]);
        let rows = self.rows_not_in(stored);
        Ok(open.iter().filter(|(_, id)| rows.contains(id)).map(|(_, id)| IdDigest::of(id)).collect())
    }

    async fn may_reuse_xids(&self, _: &Visible, _: Timestamp) -> Result<bool, Fault> {
        Ok(self.database.lock().has_gone_back())
    }

    async fn has_copied_rows(&self, _: &Visible) -> Result<bool, Fault> {
        Ok(false)
    }

    async fn ids_in_tables(&self, stored: &Visible) -> Result<IdSet, Fault> {
        tokio::time::sleep(REQUEST_LATENCY).await;
        Ok(self.rows_not_in(Some(stored)).iter().map(|id| IdDigest::of(id)).collect())
    }

    async fn ids_stored(&self, from: &Position) -> Result<IdSet, Fault> {
        Ok(self.broker.ids().into_iter().chain(self.dead_letters.load(from, true).await?.ids).collect())
    }

    async fn ids_in_slot(&self, slot: &KeptSlot, each: impl FnMut(IdDigest)) -> Result<(), Fault> {
        let state = self.database.lock();
        let committed = state.transactions[..state.visible()].iter();
        let sent = committed.filter(|tx| tx.commit_lsn >= slot.from && !state.frames(tx).is_empty());
        sent.flat_map(|tx| tx.changes.iter().flatten()).map(|id| IdDigest::of(id)).for_each(each);
        Ok(())
    }

    async fn repeated_id(&self, _: Option<&Visible>) -> Result<Option<RowId>, Fault> {
        Ok(None)
    }

    async fn rows_with_ids_in_stream(&self, _: Option<&Visible>, _: impl FnMut(KnownId)) -> Result<(), Fault> {
        Ok(())
    }
}

/// In the simulation, a row's sequence value is the id of its transaction.
impl Surveyor for Repair {
    async fn checkpoint(&self) -> Result<Option<Checkpoint>, Fault> {
        Ok(self.checkpoints.stored())
    }

    async fn checkpoint_changed(&self) {
        tokio::time::sleep(10 * REQUEST_LATENCY).await;
    }

    async fn survey(&self) -> Result<Survey, Fault> {
        let witness = self.database.wal_end().0;
        let limit = Limit::Sequence { last: witness as i64, created_at: None };
        Ok(Survey { limits: TableLimits::from([(self.table_names(), limit)]), witness: Some(witness) })
    }

    async fn dead_letters_in_broker(&self, checkpoint: &Checkpoint) -> Result<Vec<String>, Fault> {
        let open =
            self.dead_letters.in_state(&[DeadLetterState::Dead, DeadLetterState::Parked, DeadLetterState::Retry]);
        crate::clean_up::check_broker(&self, "SIM", checkpoint).await?;
        Ok(open.into_iter().map(|(_, id)| id).collect())
    }
}

/// Publishes the events of the passes.
struct PassPublisher {
    database: SimulatedDatabase,
    broker: Broker,
    store: PassStore,
    dead_letters: MemoryDeadLetters,
    count_copy: MemoryCheckpoints,
    journal: Option<MemoryJournal>,
    known: KnownRows,
    rows: Vec<Option<String>>,
    at: Lsn,
    seed: u64,
    flaw: Option<Flaw>,
}

impl Passes for PassPublisher {
    type Error = Fault;

    async fn publish(&mut self, pass: Pass) -> Result<Passed, Fault> {
        let (transactions, to) = match pass {
            // All rows are sent as one transaction, which commits just before the snapshot's position.
            Pass::Tables => {
                let changes = std::mem::take(&mut self.rows);
                let commit_lsn = Lsn(self.at.0 - 1);
                (vec![SimulatedTransaction { at: Duration::ZERO, commit_lsn, end_lsn: self.at, changes }], self.at)
            }
            Pass::Slot(slot, to) | Pass::FormerTables(slot, to) => {
                let state = self.database.lock();
                let in_range = state.transactions.iter().filter(|tx| tx.commit_lsn >= slot.from && tx.end_lsn <= to);
                let of_pass = in_range.filter(|tx| matches!(pass, Pass::Slot(..)) || !state.is_in_table(tx));
                // The slot has no frames for a transaction that the publication did not cover.
                (of_pass.filter(|tx| !state.frames(tx).is_empty()).cloned().collect(), to)
            }
        };
        // Rows have no commit time. They get the time of their catch-up.
        let at = if pass == Pass::Tables { self.database.now() } else { Timestamp(0) };
        let layout = frame(to, SourceChange::Layout(Box::new(layout(OUTBOX))));
        let changes = transactions.iter().flat_map(|tx| frames(tx, at, &HashSet::new()));
        let mut source =
            ListSource::new(self.database.lock().identity(), [layout].into_iter().chain(changes).collect(), to);
        let mut sink = self.broker.sink_by_id();
        if self.flaw == Some(Flaw::ForgetsStream) && pass == Pass::Tables {
            (sink, source.identity.slot_confirmed) = (self.broker.sink(), Lsn(to.0 - 1));
        }
        let dead_letters =
            LossChecked::new(self.dead_letters.clone(), self.count_copy.of_another_process(), "OUTBOX", || {
                Timestamp(0)
            });
        let known = if pass == Pass::Tables { std::mem::take(&mut self.known) } else { KnownRows::default() };
        let recorder = self.journal.clone().map(|journal| Recorder::new(journal, self.broker.clone()));
        source.publish(sink, (self.store.clone(), dead_letters), (known, recorder), self.seed).await
    }

    async fn advance(&mut self, to: Lsn) -> Result<(), Fault> {
        tokio::time::sleep(REQUEST_LATENCY).await;
        let mut state = self.database.lock();
        state.slot_confirmed = state.slot_confirmed.max(to);
        Ok(())
    }
}

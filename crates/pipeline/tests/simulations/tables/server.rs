//! A model of PostgreSQL with two outbox tables. One of them is published late, while a transaction writes to it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::sleep;
use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::{Action, Fault};
use waljet_pgoutput::{ColumnValue, Oid, Tuple, Xid};
use waljet_pipeline::error::CATCH_UP;
use waljet_pipeline::journal::Call;
use waljet_pipeline::tables::{
    CopiedRows, CopyPermit, FirstRows, PublishedTable, SnapshotRange, TableCopy, TableSet, TableState, WITHHELD,
};
use waljet_pipeline::testing::options;
use waljet_pipeline::{
    ChangeSource, ColumnLayout, Confirmed, Frame, Identity, Moves, OutboxOptions, OutboxTable, Resume, SourceChange,
    TableLayout,
};

pub(super) const OLD: Oid = Oid(1);
pub(super) const NEW: Oid = Oid(2);
const HISTORY: History = History { system_id: 1, timeline: 1 };
/// The fingerprint of a checkpoint that covers both tables.
pub(super) const BOTH: &str = "1:a 2:a";
/// How long each request takes, so that crashes fall between any two of them.
const LATENCY: Duration = Duration::from_millis(7);

#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) table: Oid,
    pub(super) id: String,
    /// Whether the table was published when the row was inserted.
    pub(super) is_sent: bool,
    /// Whether its transaction has deleted it again.
    pub(super) is_deleted: bool,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The committed transactions, each with its commit LSN.
    pub(super) wal: Vec<(Lsn, Vec<Row>)>,
    end: u64,
    pub(super) slot: Lsn,
    /// Whether the new table may be read. Until then, it waits for access or for a decision.
    pub(super) is_admitted: bool,
    pub(super) has_writer: bool,
    pub(super) has_copy_begun: bool,
    /// Each increase ends the current connection.
    pub(super) connections: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Server(Arc<Mutex<State>>);

impl Server {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(super) fn commit(&self, rows: Vec<Row>) {
        let mut state = self.state();
        let commit_lsn = Lsn(state.end + 64);
        state.end += 80;
        state.wal.push((commit_lsn, rows));
    }

    pub(super) fn source(&self) -> SlotSource {
        let queue = VecDeque::new();
        SlotSource { server: self.clone(), stored: None, connection: 0, reads_new: false, read: Lsn::ZERO, queue }
    }
}

pub(super) fn outbox() -> OutboxOptions {
    let mut outbox = options().outbox;
    outbox.tables.push(OutboxTable { schema: "new".into(), ..outbox.tables[0].clone() });
    outbox
}

fn name(table: Oid) -> String {
    if table == OLD { "public.outbox" } else { "new.outbox" }.to_owned()
}

fn layout(table: Oid, is_read: bool) -> SourceChange {
    let column = |name: &str| ColumnLayout { name: name.into(), now: None, type_oid: Oid(25) };
    let columns = ["id", "aggregate_type", "aggregate_id", "event_type", "payload"].map(column).into();
    let outbox = is_read.then(|| name(table));
    SourceChange::Layout(Box::new(TableLayout { table, outbox, moves: Moves::Never, columns, unclear: Vec::new() }))
}

fn insert(Row { table, id, .. }: &Row) -> SourceChange {
    let values = [id, "order", &table.to_string(), "created", "{}"].map(str::to_owned);
    SourceChange::Insert {
        table: *table,
        row: values.iter().map(|text| ColumnValue::Text(text.as_bytes())).collect::<Tuple>(),
    }
}

/// The slot of a [`Server`].
#[derive(Debug)]
pub(super) struct SlotSource {
    server: Server,
    stored: Option<String>,
    connection: u64,
    reads_new: bool,
    /// The transactions before this position are queued.
    read: Lsn,
    queue: VecDeque<Frame>,
}

impl SlotSource {
    fn push(&mut self, change: SourceChange) {
        self.queue.push_back(Frame::Change { wal_end: self.read, size: 1, change });
    }

    fn name_tables(&mut self, new: Option<TableState>) {
        let table = |(oid, state): (Oid, TableState)| PublishedTable {
            oid,
            name: name(oid),
            id: "id".into(),
            entry: format!("{oid}:a"),
            state,
            withheld_from: None,
        };
        let tables = [(OLD, TableState::COVERED)].into_iter().chain(new.map(|state| (NEW, state)));
        let tables = TableSet { outbox: Arc::new(outbox()), published: Some(tables.map(table).collect()) };
        self.reads_new = new.is_some();
        self.queue.push_back(Frame::Tables(Arc::new(tables)));
        self.push(layout(OLD, true));
        self.push(layout(NEW, new.is_some()));
    }
}

impl ChangeSource for SlotSource {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        sleep(LATENCY).await;
        let server = self.server.clone();
        let state = server.state();
        let withheld = self.stored.as_ref().and_then(|stored| stored.split_once(WITHHELD)?.1.parse().ok());
        let since = withheld.or(resume.map(|resume| resume.confirmed.lsn)).unwrap_or_default();
        let permit = CopyPermit { since, may_be_published: state.has_copy_begun };
        let is_covered = (self.stored.as_deref() == Some(BOTH)).then_some(true);
        let new = state.is_admitted.then(|| TableState::of(is_covered, Some(permit)));
        let from = resume.map(|resume| resume.start().min(since));
        (self.connection, self.read) = (state.connections, state.slot.max(from.unwrap_or_default()));
        self.queue.clear();
        self.name_tables(new);
        let is_gap = new == Some(TableState::NeedsCatchUp);
        let publication = if is_gap { Some(BOTH.into()) } else { self.stored.clone().or(Some("1:a".into())) };
        Ok(Identity { slot_confirmed: state.slot, publication, ..Identity::new(HISTORY, Lsn(state.end)) })
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        loop {
            if let Some(frame) = self.queue.pop_front() {
                return Ok(frame);
            }
            sleep(LATENCY).await;
            let server = self.server.clone();
            let state = server.state();
            if state.connections != self.connection {
                return Err(Fault::acting(CATCH_UP, Action::Retry, "the connection was lost"));
            }
            if state.is_admitted && !self.reads_new {
                self.name_tables(Some(TableState::of(None, Some(CopyPermit::default()))));
            }
            let read = self.read;
            for (commit_lsn, rows) in state.wal.iter().filter(|(commit_lsn, _)| *commit_lsn >= read).take(4) {
                let (commit_lsn, commit_time) = (*commit_lsn, Timestamp(commit_lsn.0 as i64));
                self.read = Lsn(commit_lsn.0 + 16);
                self.push(SourceChange::Begin { commit_lsn, commit_time, xid: Xid(1) });
                rows.iter().filter(|row| row.is_sent).for_each(|row| self.push(insert(row)));
                self.push(SourceChange::Commit { commit_lsn, end_lsn: self.read });
            }
            if self.read == read {
                self.read = Lsn(state.end);
                self.queue.push_back(Frame::Keepalive { wal_end: self.read });
            }
        }
    }

    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        self.queue.pop_front().map(Ok)
    }

    fn expect_publication(&mut self, stored: Option<&str>) {
        self.stored = stored.map(str::to_owned);
    }

    fn report(&mut self, flushed: Lsn) {
        let mut state = self.server.state();
        state.slot = state.slot.max(flushed);
    }

    async fn close(&mut self, flushed: Option<Confirmed>) -> Result<(), Fault> {
        self.report(flushed.map_or(Lsn::ZERO, |flushed| flushed.lsn));
        Ok(())
    }
}

struct Snapshot(VecDeque<SourceChange>);

impl CopiedRows for Snapshot {
    fn next(&mut self) -> Call<'_, Option<SourceChange>> {
        Box::pin(async { Ok(self.0.pop_front()) })
    }
}

impl FirstRows for Server {
    fn writers<'a>(&'a self, _: &'a [Oid]) -> Call<'a, Vec<(Oid, String)>> {
        Box::pin(async {
            sleep(LATENCY).await;
            Ok(Vec::from_iter(self.state().has_writer.then(|| (NEW, "writer".to_owned()))))
        })
    }

    fn read<'a>(&'a self, tables: &'a [Oid], _: Option<SnapshotRange<'a>>) -> Call<'a, TableCopy> {
        Box::pin(async {
            assert_eq!(BTreeSet::from_iter(tables.iter()), BTreeSet::from([&NEW]));
            let copy = {
                let state = self.state();
                let rows =
                    state.wal.iter().flat_map(|(_, rows)| rows).filter(|row| row.table == NEW && !row.is_deleted);
                let rows = [layout(NEW, true)].into_iter().chain(rows.map(insert)).collect();
                TableCopy { at: Timestamp(state.end as i64), rows: Box::new(Snapshot(rows)) }
            };
            sleep(LATENCY).await;
            Ok(copy)
        })
    }

    fn note_begun<'a>(&'a self, _: &'a [Oid]) -> Call<'a, ()> {
        Box::pin(async {
            sleep(LATENCY).await;
            self.state().has_copy_begun = true;
            Ok(())
        })
    }

    fn advance_wal(&self) -> Call<'_, Lsn> {
        Box::pin(async {
            sleep(LATENCY).await;
            let mut state = self.state();
            state.end += 16;
            Ok(Lsn(state.end))
        })
    }
}

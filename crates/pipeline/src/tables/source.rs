//! Inserts the first rows of new tables between the transactions that a slot sends.
//!
//! ```text
//!  slot:      A1   N2   A2   N3 │ A3   N4         A: another table, N: the new one
//!  snapshot:  N1 N2 ─── end ────┤                 the slot never sends N1, and N3 is deleted already
//!  result:    A1        A2      [N1 N2 N3]  A3  N4
//! ```
//!
//! The rows of a new table are [withheld](super::withheld) until the slot has passed the end of the table's snapshot.
//! Then the snapshot's other rows and the withheld ones become a transaction of their own, one byte before a position
//! between two real transactions. A large copy becomes several such transactions, and takes turns with the slot.
//!
//! The checkpoint keeps advancing meanwhile, and does not cover the table. The slot stays before the first withheld row,
//! so that the next connection finds it again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::info;
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pgoutput::{Oid, Xid};

use super::copier::{Copier, Request, Step};
use super::withheld::{Layout, Release, Withheld};
use super::{FirstRows, Page, PublishedTable, TableSet, TableState};
use crate::{ChangeSource, Confirmed, Frame, Identity, Resume, SourceChange, TableLayout};

/// A slot's source, with the first rows of the tables that it reports as [`TableState::Copying`].
///
/// If the source has such a table when it connects, it must start no later than that table's `since`, and its first
/// frame must be [ready](ChangeSource::ready) and name the tables.
#[derive(Debug)]
pub struct CopyingSource<S> {
    source: S,
    /// `None` if the source has no tables that come and go.
    database: Option<Arc<dyn FirstRows>>,
    connection: Connection,
}

/// The state of one connection. The next one begins each unconfirmed copy anew, unless a catch-up has to finish it.
#[derive(Debug, Default)]
struct Connection {
    /// The tables, as the source has named them last.
    tables: Option<Arc<TableSet>>,
    /// The tables whose rows are withheld.
    new: BTreeMap<Oid, NewTable>,
    /// The tables whose copy has begun.
    copying: Vec<Oid>,
    /// The end of each finished copy, and the position before its withheld rows.
    copied: BTreeMap<Oid, (Lsn, Option<Lsn>)>,
    /// For each finished copy that is not confirmed: its end, and where the slot has to stay until then.
    holds: Vec<(Lsn, Lsn)>,
    withheld: Withheld,
    copier: Option<CopierHandle>,
    /// Frames that are returned before any other.
    queue: VecDeque<Frame>,
    /// The last transaction of a copy, while its withheld rows are returned.
    releasing: Option<Box<Releasing>>,
    /// The commit LSN of the source's open transaction.
    open: Option<Lsn>,
    /// All transactions before this position have come from the source.
    passed: Lsn,
    /// The end of the WAL at the start. An earlier connection may have sent or confirmed anything before it.
    used: Lsn,
    /// The transactions before this position are read only for the rows of the new tables.
    wanted_from: Lsn,
    /// The position of the checkpoint at the start.
    resumed_at: Lsn,
    last_commit_time: Timestamp,
}

#[derive(Debug)]
struct NewTable {
    table: PublishedTable,
    since: Lsn,
    /// A position before its first withheld row.
    hold: Option<Lsn>,
    /// Whether the source no longer names it, so that only the withheld rows are left.
    is_gone: bool,
}

#[derive(Debug)]
struct CopierHandle {
    wanted: watch::Sender<BTreeSet<Oid>>,
    requests: mpsc::Receiver<Request>,
    /// The request that waits for its position.
    waiting: Option<Request>,
    _task: JoinSet<()>,
}

#[derive(Debug)]
struct Releasing {
    end: Lsn,
    rows: Release,
    /// The frame of the source that follows the copy.
    next: Frame,
}

impl<S: ChangeSource> CopyingSource<S> {
    /// Wraps a source that is not connected.
    pub fn new(source: S, database: Option<Arc<dyn FirstRows>>) -> Self {
        Self { source, database, connection: Connection::default() }
    }

    /// Returns the slot's source.
    pub fn slot(&self) -> &S {
        &self.source
    }

    /// Returns the frame to pass on for one of the source, unless there is none or it has to follow a copy.
    #[inline]
    fn handle(&mut self, frame: Frame) -> Result<Option<Frame>, Fault> {
        let connection = &mut self.connection;
        match frame {
            Frame::Tables(tables) => Ok(connection.follow(tables, self.database.as_ref())),
            frame if connection.new.is_empty() => {
                connection.note_position(&frame);
                Ok(Some(frame))
            }
            frame => connection.take_turns(frame),
        }
    }
}

impl Connection {
    /// Adopts the tables that the source reads from here on, and returns the frame that tells the pipeline.
    #[cold]
    fn follow(&mut self, tables: Arc<TableSet>, database: Option<&Arc<dyn FirstRows>>) -> Option<Frame> {
        self.new.values_mut().for_each(|new| new.is_gone = true);
        for table in tables.published.iter().flatten().filter(|table| !self.copied.contains_key(&table.oid)) {
            if let TableState::Copying { since } = table.state {
                // After an accepted gap, the position may be one of another cluster.
                let since = since.min(self.resumed_at.max(self.passed));
                // An earlier connection may have withheld rows that the checkpoint has passed.
                let earlier = (since < self.resumed_at).then_some(since.max(self.passed));
                let hold = self.new.get(&table.oid).map_or(earlier, |known| known.hold);
                self.new.insert(table.oid, NewTable { table: table.clone(), since, hold, is_gone: false });
            }
        }
        let named: BTreeSet<Oid> = tables.published.iter().flatten().map(|table| table.oid).collect();
        self.copied.retain(|table, _| named.contains(table));
        self.tables = Some(tables);
        if let Some(database) = database.filter(|_| self.copier.is_none() && !self.new.is_empty()) {
            let ((wanted, receiver), (sender, requests)) = (watch::channel(BTreeSet::new()), mpsc::channel(1));
            let mut task = JoinSet::new();
            task.spawn(Copier { database: Arc::clone(database), wanted: receiver, requests: sender }.run());
            self.copier = Some(CopierHandle { wanted, requests, waiting: None, _task: task });
        }
        self.announce_tables()
    }

    /// Tells the copier which tables wait. Returns the source's tables, in which those with a finished copy stream.
    fn announce_tables(&self) -> Option<Frame> {
        if let Some(copier) = &self.copier {
            copier.wanted.send_replace(self.new.iter().filter(|(_, new)| !new.is_gone).map(|(oid, _)| *oid).collect());
        }
        let mut tables = TableSet::clone(self.tables.as_ref()?);
        for table in tables.published.iter_mut().flatten() {
            table.withheld_from = self.new.get(&table.oid).and_then(|new| new.hold);
            if let Some(&(from, hold)) = self.copied.get(&table.oid) {
                (table.state, table.withheld_from) = (TableState::Streaming { from }, hold);
            }
        }
        Some(Frame::Tables(Arc::new(tables)))
    }

    #[inline]
    fn note_position(&mut self, frame: &Frame) {
        match *frame {
            Frame::Change { change: SourceChange::Begin { commit_lsn, commit_time, .. }, .. } => {
                (self.open, self.last_commit_time) = (Some(commit_lsn), commit_time);
            }
            Frame::Change { change: SourceChange::Commit { end_lsn, .. }, .. } => {
                (self.open, self.passed) = (None, self.passed.max(end_lsn));
            }
            Frame::Keepalive { wal_end } if self.open.is_none() => self.passed = self.passed.max(wal_end),
            _ => {}
        }
    }

    /// Publishes a page of a copy before this frame, if one is due. Otherwise passes the frame on.
    #[cold]
    fn take_turns(&mut self, frame: Frame) -> Result<Option<Frame>, Fault> {
        let Some(end) = self.free_position(&frame) else { return self.withhold(frame) };
        let (page, at) = match self.copier.as_mut().and_then(|copier| copier.step_at(end)) {
            Some(Step::Publish(page, at)) => (page, at),
            Some(Step::Fail(fault)) => return Err(fault),
            Some(Step::Begin(tables)) => {
                self.copying = tables;
                return self.withhold(frame);
            }
            None if self.copying.is_empty() && self.new.values().any(|new| new.is_gone) => {
                self.copying = self.new.iter().filter(|(_, new)| new.is_gone).map(|(oid, _)| *oid).collect();
                (Page { changes: Vec::new(), is_last: true }, self.last_commit_time)
            }
            None => return self.withhold(frame),
        };
        // Readers of the stream rely on an event not having been committed later than its header says.
        let commit_time = at.max(self.last_commit_time);
        self.push(end, SourceChange::Begin { commit_lsn: Lsn(end.0 - 1), commit_time, xid: Xid(0) });
        self.push_rows(end, page.changes);
        if page.is_last {
            let rows = self.withheld.release(self.copying.clone())?;
            self.releasing = Some(Box::new(Releasing { end, rows, next: frame }));
            return Ok(None);
        }
        self.commit(end, frame).map(|()| None)
    }

    /// Returns the position directly before this frame, if a transaction of a copy may end there.
    fn free_position(&self, frame: &Frame) -> Option<Lsn> {
        let position = match *frame {
            Frame::Change { change: SourceChange::Begin { commit_lsn, .. }, .. } => commit_lsn,
            Frame::Keepalive { wal_end } if self.open.is_none() => wal_end,
            _ => return None,
        };
        (position > self.passed.max(self.used) && position.0.is_multiple_of(8)).then_some(position)
    }

    /// Takes the rows of the new tables out of the source's transactions.
    fn withhold(&mut self, frame: Frame) -> Result<Option<Frame>, Fault> {
        self.note_position(&frame);
        let (wal_end, size, change) = match frame {
            Frame::Change { wal_end, size, change } => (wal_end, size, change),
            // A catch-up that finishes this copy searches the stream from the checkpoint's snapshot on.
            Frame::Horizon(_) if !self.copying.is_empty() => return Ok(None),
            frame => return Ok(Some(frame)),
        };
        let (commit_lsn, is_late) = (self.open.unwrap_or(Lsn::ZERO), matches!(change, SourceChange::LateUpdate { .. }));
        // A change that is left out still counts for the positions of later events.
        let left_out = SourceChange::Unrelated { count: 1 };
        let change = match change {
            SourceChange::Insert { table, row } | SourceChange::LateUpdate { table, row }
                if self.new.contains_key(&table) =>
            {
                if let Some(new) = self.new.get_mut(&table).filter(|new| commit_lsn >= new.since) {
                    if new.hold.is_none() {
                        new.hold = Some(self.passed);
                        self.queue.extend(self.announce_tables());
                    }
                    self.withheld.push(table, row, is_late)?;
                }
                left_out
            }
            SourceChange::Insert { .. }
            | SourceChange::LateUpdate { .. }
            | SourceChange::Message { transactional: true, .. }
                if commit_lsn < self.wanted_from =>
            {
                left_out
            }
            SourceChange::Layout(layout) => {
                if let Some(new) = self.new.get(&layout.table) {
                    self.withheld.describe(Layout::new(TableLayout::clone(&layout), &new.table.id));
                }
                SourceChange::Layout(layout)
            }
            SourceChange::Delete { table, key } => {
                self.withheld.note_delete(table, &key);
                SourceChange::Delete { table, key }
            }
            change @ SourceChange::Commit { .. } => {
                self.withheld.end_transaction();
                change
            }
            change => change,
        };
        Ok(Some(Frame::Change { wal_end, size, change }))
    }

    /// Queues the rows of a snapshot that are not withheld.
    fn push_rows(&mut self, end: Lsn, changes: Vec<SourceChange>) {
        let mut current = None;
        for change in changes {
            match change {
                SourceChange::Layout(layout) => {
                    let id = self.new.get(&layout.table).map_or("", |new| &new.table.id);
                    current = Some(Layout::new(TableLayout::clone(&layout), id));
                    self.push_layout(end, *layout);
                }
                // A table that was dropped after the snapshot may have had its withheld rows published already.
                SourceChange::Insert { table, .. } if !self.new.contains_key(&table) => {}
                SourceChange::Insert { ref row, .. }
                    if current.as_ref().is_some_and(|layout| self.withheld.contains(layout, row)) => {}
                change => self.push(end, change),
            }
        }
    }

    /// Queues the next withheld row of the copy's tables. After the last one, these tables stream.
    #[cold]
    fn release_next(&mut self, mut releasing: Box<Releasing>) -> Result<(), Fault> {
        let end = releasing.end;
        if let Some((layout, row)) = self.withheld.next(&mut releasing.rows)? {
            if let Some(layout) = layout {
                self.push_layout(end, layout);
            }
            self.push(end, row);
            self.releasing = Some(releasing);
            return Ok(());
        }
        for table in std::mem::take(&mut self.copying) {
            if let Some(layout) = self.withheld.layout_of(table) {
                self.push_layout(end, layout.clone());
            }
            let Some(new) = self.new.remove(&table) else { continue };
            self.holds.extend(new.hold.map(|hold| (end, hold)));
            if !new.is_gone {
                self.copied.insert(table, (end, new.hold));
                info!(table = new.table.name, "publishing the events of a new table");
            }
        }
        if self.new.is_empty() {
            self.withheld = Withheld::default();
        }
        self.queue.extend(self.announce_tables());
        self.commit(end, releasing.next)
    }

    /// Ends a transaction of a copy, and continues with the frame before which it began.
    fn commit(&mut self, end: Lsn, next: Frame) -> Result<(), Fault> {
        self.push(end, SourceChange::Commit { commit_lsn: Lsn(end.0 - 1), end_lsn: end });
        // The commit confirms nothing if the tables had no rows.
        self.queue.push_back(Frame::Keepalive { wal_end: end });
        self.passed = end;
        let next = self.withhold(next)?;
        self.queue.extend(next);
        Ok(())
    }

    fn push(&mut self, wal_end: Lsn, change: SourceChange) {
        let size = if let SourceChange::Insert { row, .. } = &change { row.data().len() } else { 0 };
        self.queue.push_back(Frame::Change { wal_end, size, change });
    }

    /// Queues a layout under the present name of its table, which may have been renamed since.
    fn push_layout(&mut self, wal_end: Lsn, layout: TableLayout) {
        let outbox = self.new.get(&layout.table).map(|new| new.table.name.clone()).or(layout.outbox);
        self.push(wal_end, SourceChange::Layout(Box::new(TableLayout { outbox, ..layout })));
    }

    /// Returns how far the slot may advance if the pipeline has stored everything before `flushed`.
    fn limit(&self, flushed: Lsn) -> Lsn {
        let withheld = self.new.values().map(|new| new.hold.unwrap_or(self.passed));
        let unconfirmed = self.holds.iter().filter(|(end, _)| *end > flushed).map(|(_, hold)| *hold);
        withheld.chain(unconfirmed).fold(flushed, Lsn::min)
    }
}

impl CopierHandle {
    /// Returns the step that is due at this position.
    fn step_at(&mut self, position: Lsn) -> Option<Step> {
        self.waiting = self.waiting.take().or_else(|| self.requests.try_recv().ok());
        Some(self.waiting.take_if(|request| request.after <= position)?.step)
    }
}

impl<S: ChangeSource> ChangeSource for CopyingSource<S> {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        // The holds of the last connection stay in force until there is a new one.
        self.connection.copier = None;
        let identity = self.source.connect(resume).await?;
        let (passed, used) = (identity.slot_confirmed, identity.wal_end);
        let (wanted_from, resumed_at) = resume.map(|resume| (resume.start(), resume.confirmed.lsn)).unwrap_or_default();
        self.connection = Connection { passed, used, wanted_from, resumed_at, ..Connection::default() };
        if let Some(first) = self.source.ready() {
            let first = self.handle(first?)?;
            self.connection.queue.extend(first);
        }
        Ok(identity)
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        loop {
            if let Some(frame) = self.ready() {
                return frame;
            }
            let frame = self.source.next().await?;
            if let Some(frame) = self.handle(frame)? {
                return Ok(frame);
            }
        }
    }

    #[inline]
    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        loop {
            if let Some(frame) = self.connection.queue.pop_front() {
                return Some(Ok(frame));
            }
            let frame = match self.connection.releasing.take() {
                Some(releasing) => self.connection.release_next(releasing).map(|()| None),
                None => self.source.ready()?.and_then(|frame| self.handle(frame)),
            };
            if let Some(frame) = frame.transpose() {
                return Some(frame);
            }
        }
    }

    fn wal_ends(&self) -> Option<watch::Receiver<Lsn>> {
        self.source.wal_ends()
    }

    fn skips(&self) -> bool {
        self.source.skips()
    }

    fn expect_publication(&mut self, stored: Option<&str>) {
        self.source.expect_publication(stored);
    }

    fn is_copying(&self) -> bool {
        let Connection { copying, queue, .. } = &self.connection;
        !copying.is_empty() || !matches!(queue.back(), None | Some(Frame::Tables(_)))
    }

    fn has_met_relay(&self) -> bool {
        self.source.has_met_relay()
    }

    fn report(&mut self, flushed: Lsn) {
        self.connection.holds.retain(|(end, _)| *end > flushed);
        self.source.report(self.connection.limit(flushed));
    }

    async fn close(&mut self, flushed: Option<Confirmed>) -> Result<(), Fault> {
        let flushed = flushed.map(|flushed| Confirmed { lsn: self.connection.limit(flushed.lsn), ..flushed });
        self.connection = Connection::default();
        self.source.close(flushed).await
    }
}

//! A simulated database that commits according to a schedule, and a source that loses its connection according to a
//! seed. The deterministic simulation tests run the real pipeline between these and a simulated broker.
//!
//! All transactions are given in advance, and each counts as committed (*visible*) once the test's clock has reached
//! its time. The methods inject incidents, such as a restore, a promotion or a dropped slot. Whenever the relay
//! confirms an LSN, the database checks that every earlier event is stored, and otherwise records a *violation*.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::{Action, Code, Fault};
use waljet_pgoutput::{ColumnValue, Oid, Tuple, Xid};

use super::{Broker, MemoryDeadLetters, SimulatedSink};
use crate::error::{SLOT_MISSING, SLOT_MOVED, WAL_BEHIND};
use crate::{
    ChangeSource, ColumnLayout, Confirmed, Frame, Identity, Moves, PipelineParts, Resume, SnapshotAtLsn, SourceChange,
    TableLayout, Visible,
};

/// The system identifier of every simulated database.
const SYSTEM_ID: u64 = 7_431_000_000_000_000_001;

pub(super) const OUTBOX: Oid = Oid(16_384);
const OTHER_TABLE: Oid = Oid(16_385);

/// A committed transaction.
#[derive(Clone, Debug)]
pub struct SimulatedTransaction {
    /// When it is committed, from the start of the run.
    pub at: Duration,
    /// Where its commit record starts.
    pub commit_lsn: Lsn,
    /// Where it ends.
    pub end_lsn: Lsn,
    /// The transaction's changes in order: the event's id, or `None` for a row of another table.
    pub changes: Vec<Option<String>>,
}

/// The probabilities of the source's faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct SourceFaults {
    /// The probability that a connection is lost at a frame.
    pub lost: f64,
    /// The probability that connecting fails.
    pub refused: f64,
    /// The probability that a frame cannot be decoded, if it was received together with others.
    pub garbled: f64,
}

/// A database with one slot.
#[derive(Clone, Debug)]
pub struct SimulatedDatabase(Arc<Mutex<State>>);

#[derive(Debug)]
pub(super) struct State {
    pub(super) transactions: Vec<SimulatedTransaction>,
    pub(super) slot_confirmed: Lsn,
    /// Where earlier timelines ended.
    switch_points: Vec<(u32, Lsn)>,
    started: Instant,
    faults: SourceFaults,
    random: fastrand::Rng,
    broker: Broker,
    violations: Vec<String>,
    /// How often all connections were ended. A source that connected at a lower count has lost its connection.
    disconnects: u64,
    /// Stands in for the settings of the publication. Any change of the text counts as a change of the settings.
    publication: String,
    dead_letters: Option<MemoryDeadLetters>,
    /// The events whose rows cannot be published.
    malformed: HashSet<String>,
    /// Whether the slot was dropped.
    pub(super) slot_dropped: bool,
    /// How often the database was restored to an earlier time. The ids of the events that replace lost ones contain it.
    went_back: i64,
    /// The value of `went_back` for each transaction that replaced a lost one. It serves as the commit time.
    rewritten: HashMap<Lsn, i64>,
    /// The transactions that were committed while the publication did not contain the table.
    unpublished: HashSet<Lsn>,
    /// The rows up to this position are in a table that was renamed, and is not the outbox any more.
    renamed_at: Lsn,
    /// Whether sources return snapshots of the visible rows.
    sends_snapshots: bool,
    /// The events whose rows were deleted.
    deleted: HashSet<String>,
}

impl SimulatedDatabase {
    /// Creates a database that commits these transactions. For each confirmed position, it checks that the broker has
    /// stored all earlier events.
    #[must_use]
    pub fn new(transactions: Vec<SimulatedTransaction>, broker: Broker, faults: SourceFaults, seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            transactions,
            slot_confirmed: Lsn(1),
            switch_points: Vec::new(),
            started: Instant::now(),
            faults,
            random: fastrand::Rng::with_seed(seed),
            broker,
            violations: Vec::new(),
            publication: "as it was made".to_owned(),
            disconnects: 0,
            dead_letters: None,
            malformed: HashSet::new(),
            slot_dropped: false,
            went_back: 0,
            rewritten: HashMap::new(),
            unpublished: HashSet::new(),
            renamed_at: Lsn::ZERO,
            sends_snapshots: false,
            deleted: HashSet::new(),
        })))
    }

    /// Sets the dead-letter store, which may have events instead of the stream, and the rows that cannot be
    /// published.
    pub fn set_dead_letters(&self, to: MemoryDeadLetters, malformed: impl IntoIterator<Item = String>) {
        let mut state = self.lock();
        state.dead_letters = Some(to);
        state.malformed = malformed.into_iter().collect();
    }

    /// Connects a new source to the slot.
    #[must_use]
    pub fn source(&self) -> ScriptedSource {
        ScriptedSource {
            database: self.clone(),
            connected: false,
            first_at: Instant::now(),
            disconnects: 0,
            next: 0,
            queue: VecDeque::new(),
            reported: Lsn::ZERO,
        }
    }

    /// Connects a new source and a new sink, for a pipeline with these stores.
    pub fn parts<C, D>(&self, checkpoints: C, dead_letters: D) -> PipelineParts<ScriptedSource, SimulatedSink, C, D> {
        let sink = self.lock().broker.sink();
        PipelineParts { source: self.source(), sink, checkpoints, dead_letters }
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.lock().faults = SourceFaults::default();
    }

    /// Simulates a crash of the server: the slot loses confirmations, back to at most this position.
    pub fn forget(&self, lsn: Lsn) {
        let mut state = self.lock();
        state.slot_confirmed = state.slot_confirmed.min(lsn);
    }

    /// Moves the slot forward, as another user would.
    pub fn advance(&self, lsn: Lsn) {
        let mut state = self.lock();
        state.slot_confirmed = state.slot_confirmed.max(lsn);
    }

    /// Promotes a standby that has all the WAL and the slot. It has a new timeline.
    pub fn promote(&self) {
        let mut state = self.lock();
        let left = (state.timeline(), state.wal_end());
        state.switch_points.push(left);
        state.disconnects += 1;
    }

    /// Changes the settings of the publication.
    pub fn change_publication(&self) {
        self.lock().publication.push_str(", and changed");
    }

    /// Makes sources return snapshots of the visible rows, as a server does.
    pub fn show_visible(&self) {
        self.lock().sends_snapshots = true;
    }

    /// Drops the slot.
    pub fn drop_slot(&self) {
        let mut state = self.lock();
        state.slot_dropped = true;
        state.disconnects += 1;
    }

    /// Restores the database and its slot to the last commit at or before `about`, and returns that position. The lost
    /// transactions are replaced by others at once, so that the WAL is as long as before.
    pub fn go_back(&self, about: Lsn) -> Lsn {
        let mut state = self.lock();
        let visible = state.visible();
        let kept = state.transactions.partition_point(|tx| tx.end_lsn <= about).min(visible);
        let keep = kept.checked_sub(1).map_or(Lsn(1), |last| state.transactions[last].end_lsn);
        state.went_back += 1;
        let (age, mut before) = (state.went_back, keep);
        for index in kept..visible {
            let transaction = &mut state.transactions[index];
            let (old, end) = (transaction.commit_lsn, transaction.end_lsn);
            // Give the new transaction another commit LSN, within the WAL range of the one that it replaces.
            transaction.commit_lsn = Lsn(before.0 + 1 + (old.0 - before.0 - 1) / 2);
            transaction.changes = vec![Some(format!("written-{age}-{index}"))];
            let commit_lsn = transaction.commit_lsn;
            state.rewritten.insert(commit_lsn, age);
            state.unpublished.remove(&old);
            before = end;
        }
        state.slot_confirmed = state.slot_confirmed.min(keep);
        state.disconnects += 1;
        keep
    }

    /// Moves the commit times of the transactions that replaced lost ones, as if each restore had taken this long.
    pub fn delay_rewritten_commits(&self, micros: i64) {
        self.lock().rewritten.values_mut().for_each(|at| *at += micros);
    }

    /// Removes the table from the publication, commits an event, and adds the table again. Does nothing if the WAL has
    /// no space before the next scheduled transaction.
    pub fn commit_unpublished(&self, id: &str) {
        let mut state = self.lock();
        let (visible, end) = (state.visible(), state.wal_end());
        let has_space = state.transactions.get(visible).is_none_or(|next| next.commit_lsn.0 > end.0 + 2);
        if !has_space {
            return;
        }
        let (commit_lsn, end_lsn) = (Lsn(end.0 + 1), Lsn(end.0 + 2));
        let changes = vec![Some(id.to_owned())];
        let at = state.started.elapsed();
        state.transactions.insert(visible, SimulatedTransaction { at, commit_lsn, end_lsn, changes });
        state.unpublished.insert(commit_lsn);
        state.publication.push_str(", and changed");
        state.disconnects += 1;
    }

    /// Renames the outbox table, and publishes a new table under its name. The rows of the old one are only in the slot
    /// then.
    pub fn rename_table(&self) {
        let mut state = self.lock();
        state.renamed_at = state.wal_end();
        state.publication.insert_str(0, "another table ");
        state.disconnects += 1;
    }

    /// Deletes the rows that are visible in a snapshot and older than `keep`, except those of some events.
    pub fn delete_rows(&self, visible: &Visible, keep: Duration, except: &HashSet<String>) {
        let mut state = self.lock();
        let now = state.started.elapsed();
        let old = state.transactions.iter().filter(|tx| visible.shows(tx.end_lsn.0) && tx.at + keep <= now);
        let ids: Vec<_> =
            old.flat_map(|tx| tx.changes.iter().flatten()).filter(|id| !except.contains(*id)).cloned().collect();
        state.deleted.extend(ids);
    }

    /// Returns the events whose rows were deleted.
    #[must_use]
    pub fn deleted_rows(&self) -> HashSet<String> {
        self.lock().deleted.clone()
    }

    /// Sets which rows are deleted, as a restore does.
    pub fn set_deleted_rows(&self, ids: HashSet<String>) {
        self.lock().deleted = ids;
    }

    /// Returns the end of the WAL.
    #[must_use]
    pub fn wal_end(&self) -> Lsn {
        self.lock().wal_end()
    }

    /// Reads its clock.
    pub(super) fn now(&self) -> Timestamp {
        Timestamp(self.lock().started.elapsed().as_micros().try_into().unwrap_or(i64::MAX))
    }

    /// Ends the current connection.
    pub fn disconnect(&self) {
        self.lock().disconnects += 1;
    }

    /// Returns the slot's confirmed position.
    #[must_use]
    pub fn slot_confirmed(&self) -> Lsn {
        self.lock().slot_confirmed
    }

    /// Returns the ids of all events, in commit order.
    #[must_use]
    pub fn ledger(&self) -> Vec<String> {
        self.lock().transactions.iter().flat_map(|tx| tx.changes.iter().flatten().cloned()).collect()
    }

    /// Returns the positions that were confirmed before everything was stored.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        self.lock().violations.clone()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn timeline(&self) -> u32 {
        self.switch_points.last().map_or(1, |(timeline, _)| timeline + 1)
    }

    /// Returns the identity of the server.
    pub(super) fn identity(&self) -> Identity {
        Identity {
            history: History { system_id: SYSTEM_ID, timeline: self.timeline() },
            wal_end: self.wal_end(),
            switch_points: self.switch_points.clone(),
            slot_confirmed: self.slot_confirmed,
            handed_over: false,
            publication: Some(self.publication.clone()),
            skipped: false,
        }
    }

    /// Returns the frames of a transaction, as the slot sends them.
    pub(super) fn frames(&self, transaction: &SimulatedTransaction) -> Vec<Frame> {
        if self.unpublished.contains(&transaction.commit_lsn) {
            return Vec::new();
        }
        let at = self.rewritten.get(&transaction.commit_lsn).copied().unwrap_or_default();
        frames(transaction, Timestamp(at), &self.malformed)
    }

    /// Returns whether the rows of a transaction are in today's outbox table.
    pub(super) fn is_in_table(&self, transaction: &SimulatedTransaction) -> bool {
        transaction.end_lsn > self.renamed_at
    }

    /// Returns the rows of today's outbox table: the id, and the transaction that wrote it.
    pub(super) fn rows(&self) -> impl Iterator<Item = (&String, u64)> {
        let in_table = self.transactions[..self.visible()].iter().filter(|tx| self.is_in_table(tx));
        let rows = in_table.flat_map(|tx| tx.changes.iter().flatten().map(|id| (id, tx.end_lsn.0)));
        rows.filter(|(id, _)| !self.deleted.contains(*id))
    }

    /// Returns whether the database ever went back to an earlier time.
    pub(super) fn has_gone_back(&self) -> bool {
        self.went_back > 0
    }

    /// Returns how many transactions have committed by now.
    pub(super) fn visible(&self) -> usize {
        let elapsed = self.started.elapsed();
        self.transactions.partition_point(|tx| tx.at <= elapsed)
    }

    pub(super) fn wal_end(&self) -> Lsn {
        let last = self.visible().checked_sub(1).and_then(|index| self.transactions.get(index));
        last.map_or(Lsn(1), |tx| tx.end_lsn)
    }

    /// Records a confirmed position, and checks the invariant that all earlier events are stored.
    fn confirm(&mut self, lsn: Lsn) {
        if lsn > self.wal_end() {
            self.violations.push(format!("confirmed {lsn}, past the end of the WAL"));
        }
        let from = self.slot_confirmed;
        for tx in self.transactions.iter().filter(|tx| tx.commit_lsn >= from && tx.end_lsn <= lsn) {
            let is_dead_letter =
                |id: &str| self.dead_letters.as_ref().is_some_and(|dead_letters| dead_letters.contains(id));
            for id in tx.changes.iter().flatten().filter(|id| !self.broker.has_held(id) && !is_dead_letter(id)) {
                self.violations.push(format!("confirmed {lsn} with event {id} not stored"));
            }
        }
        self.slot_confirmed = self.slot_confirmed.max(lsn);
    }
}

/// A source of a [`SimulatedDatabase`].
#[derive(Debug)]
pub struct ScriptedSource {
    database: SimulatedDatabase,
    connected: bool,
    /// When the first frame of the connection is sent.
    first_at: Instant,
    /// The number of disconnects before the connection was made.
    disconnects: u64,
    /// The index of the next transaction to send.
    next: usize,
    queue: VecDeque<Frame>,
    /// The position of the last keepalive.
    reported: Lsn,
}

fn fault(message: &str) -> Fault {
    Fault::acting(Code::retry("simulated"), Action::Retry, message)
}

impl ChangeSource for ScriptedSource {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        self.connected = false;
        self.queue.clear();
        tokio::time::sleep(Duration::from_millis(20)).await;
        let mut state = self.database.lock();
        let refused = state.faults.refused;
        if state.random.f64() < refused {
            return Err(fault("connection refused"));
        }
        let identity = state.identity();
        if state.slot_dropped {
            return Err(Fault::acting(SLOT_MISSING, Action::Gap, "the slot is gone"));
        }
        if let Some(resume) = resume {
            let Identity { slot_confirmed, .. } = identity;
            let moved = slot_confirmed.bytes_since(resume.confirmed.lsn) > resume.own_wal;
            if moved || !identity.includes(resume.confirmed) {
                let message = format!("the slot is at {slot_confirmed}, and {:?} was confirmed", resume.confirmed);
                return Err(Fault::new(if moved { SLOT_MOVED } else { WAL_BEHIND }, message));
            }
        }
        let reported = resume.map_or(Lsn::ZERO, |resume| resume.start());
        let start = state.slot_confirmed.max(reported);
        self.next = state.transactions.partition_point(|tx| tx.commit_lsn < start);
        self.first_at = Instant::now() + Duration::from_millis(state.random.u64(0..50));
        self.connected = true;
        // Like PostgreSQL, it tells each connection where its WAL ends.
        self.reported = Lsn::ZERO;
        self.disconnects = state.disconnects;
        for table in [OUTBOX, OTHER_TABLE] {
            self.queue.push_back(frame(start, SourceChange::Layout(Box::new(layout(table)))));
        }
        Ok(identity)
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        loop {
            if !self.connected {
                return Err(fault("not connected"));
            }
            tokio::time::sleep_until(self.first_at).await;
            let wait = {
                let mut state = self.database.lock();
                let lost = state.faults.lost;
                if state.random.f64() < lost || state.disconnects > self.disconnects {
                    self.connected = false;
                    return Err(fault("connection lost"));
                }
                if let Some(frame) = self.queue.pop_front() {
                    return Ok(frame);
                }
                if self.next < state.visible() {
                    let tx = state.transactions[self.next].clone();
                    self.next += 1;
                    self.queue.extend(state.frames(&tx));
                    continue;
                }
                // Everything was sent: send a keepalive now and then, until the next commit.
                let wal_end = state.wal_end();
                let at = state.transactions.get(self.next).map(|tx| state.started + tx.at);
                if wal_end > self.reported {
                    self.reported = wal_end;
                    if state.sends_snapshots {
                        let visible = snapshot(wal_end);
                        self.queue.push_back(Frame::Horizon(SnapshotAtLsn { lsn: wal_end, visible }));
                    }
                    return Ok(Frame::Keepalive { wal_end });
                }
                at.unwrap_or_else(|| Instant::now() + Duration::from_secs(1))
            };
            tokio::time::sleep_until(wait).await;
        }
    }

    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        let mut state = self.database.lock();
        let garbled = state.faults.garbled;
        if !self.connected || state.random.bool() {
            return None;
        }
        let frame = self.queue.pop_front()?;
        if state.random.f64() < garbled {
            return Some(Err(fault("a message could not be decoded")));
        }
        Some(Ok(frame))
    }

    fn report(&mut self, flushed: Lsn) {
        let mut state = self.database.lock();
        if self.connected && state.disconnects == self.disconnects {
            state.confirm(flushed);
        }
    }

    async fn close(&mut self, flushed: Option<Confirmed>) -> Result<(), Fault> {
        let mut state = self.database.lock();
        // A connected source notices a restart, and reports nothing. A disconnected one reports what it is given, so
        // the simulation checks that the pipeline passes no unsafe position.
        let restarted = self.connected && state.disconnects != self.disconnects;
        if let Some(Confirmed { lsn, .. }) = flushed.filter(|_| !restarted) {
            state.confirm(lsn);
        }
        drop(state);
        self.connected = false;
        Ok(())
    }
}

/// Returns the snapshot at a position. The id of a simulated transaction is the position of its end.
pub(super) fn snapshot(at: Lsn) -> Visible {
    Visible { snapshot: format!("{next}:{next}:", next = at.0 + 1), after: Lsn::ZERO }
}

/// The number of ordering keys.
const KEYS: u64 = 7;

/// The columns of the simulated outbox.
const COLUMNS: [&str; 5] = ["id", "aggregate_type", "aggregate_id", "event_type", "payload"];

pub(super) fn layout(table: Oid) -> TableLayout {
    let column = |name: &str| ColumnLayout { name: name.into(), now: None, type_oid: Oid(25) };
    TableLayout {
        table,
        outbox: (table == OUTBOX).then(|| "public.outbox".into()),
        moves: Moves::Never,
        columns: COLUMNS.map(column).into(),
        unclear: Vec::new(),
    }
}

pub(super) fn frames(tx: &SimulatedTransaction, commit_time: Timestamp, malformed: &HashSet<String>) -> Vec<Frame> {
    let insert = |id: &Option<String>| {
        let (table, id) = id.as_ref().map_or((OTHER_TABLE, "x"), |id| (OUTBOX, id.as_str()));
        let what = if malformed.contains(id) { "cre\nated" } else { "created" };
        SourceChange::Insert { table, row: row(id, what) }
    };
    let mut changes = vec![SourceChange::Begin { commit_lsn: tx.commit_lsn, commit_time, xid: Xid(1) }];
    changes.extend(tx.changes.iter().map(insert));
    changes.push(SourceChange::Commit { commit_lsn: tx.commit_lsn, end_lsn: tx.end_lsn });
    changes.into_iter().map(|change| frame(tx.end_lsn, change)).collect()
}

/// Returns the row of an event.
pub(super) fn row(id: &str, event_type: &str) -> Tuple {
    Tuple::from_iter([id, "order", &key(id), event_type, "{}"].map(|text| ColumnValue::Text(text.as_bytes())))
}

/// Returns the ordering key of an event: the number at the end of its id, modulo the number of keys.
#[must_use]
pub fn key(id: &str) -> String {
    let number = id.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(0);
    (number % KEYS).to_string()
}

pub(super) fn frame(wal_end: Lsn, change: SourceChange) -> Frame {
    let size = if let SourceChange::Insert { row, .. } = &change { row.data().len() } else { 0 };
    Frame::Change { wal_end, size, change }
}

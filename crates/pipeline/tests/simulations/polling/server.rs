//! A model of PostgreSQL: transaction ids, snapshots, locks, a sequence, and a WAL whose end a crash loses.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};

use waljet_event::{History, Lsn, Timestamp};

/// The WAL that the end of a transaction writes.
pub(crate) const COMMIT_RECORD: u64 = 40;

pub(crate) type SharedServer = Arc<Mutex<PostgresModel>>;

/// As `pg_snapshot`.
#[derive(Clone, Debug, Default)]
pub(crate) struct PgSnapshot {
    xmax: u64,
    running: Vec<u64>,
}

impl PgSnapshot {
    pub(crate) fn parse(text: &str) -> Self {
        let mut numbers = text.split([':', ',']).skip(1).filter_map(|number| number.parse().ok());
        Self { xmax: numbers.next().unwrap(), running: numbers.collect() }
    }

    pub(crate) fn xmin(&self) -> u64 {
        self.running.first().copied().unwrap_or(self.xmax)
    }

    pub(crate) fn shows(&self, xid: u64) -> bool {
        xid < self.xmax && !self.running.contains(&xid)
    }
}

impl fmt::Display for PgSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let running: Vec<String> = self.running.iter().map(u64::to_string).collect();
        write!(f, "{}:{}:{}", self.xmin(), self.xmax, running.join(","))
    }
}

/// A row of the outbox.
#[derive(Clone, Debug)]
pub(crate) struct OutboxRow {
    pub(crate) id: String,
    pub(crate) key: u8,
    pub(crate) xid: u64,
    /// The transaction that wrote it in this cluster.
    pub(crate) xmin: u64,
    pub(crate) seq: i64,
    pub(crate) created_at: i64,
    /// Where its commit ends in the WAL of this cluster.
    pub(crate) commit_end: u64,
    /// Whether the cleanup has deleted it.
    pub(crate) deleted: bool,
}

/// What is on disk.
#[derive(Clone, Copy, Debug, Default)]
struct Flushed {
    wal: u64,
    next_xid: u64,
    committed: usize,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PostgresModel {
    system_id: u64,
    /// Where its earlier timelines ended.
    pub(crate) switch_points: Vec<(u32, Lsn)>,
    /// The position of the slot, if there is one.
    pub(crate) slot: Option<u64>,
    /// A logical clock that ticks with each insert. Restoring the database does not rewind it.
    pub(crate) clock: i64,
    /// How often it has crashed.
    pub(crate) life: u64,
    pub(crate) wal: u64,
    /// The committed rows, in the order of their commits. This is the right order for each key.
    pub(crate) committed: Vec<OutboxRow>,
    next_xid: u64,
    xmax: u64,
    sequence: i64,
    pub(crate) running: BTreeSet<u64>,
    /// Running transactions that survive a crash.
    prepared: BTreeSet<u64>,
    locks: BTreeMap<u8, u64>,
    flushed: Flushed,
}

impl PostgresModel {
    pub(crate) fn history(&self) -> History {
        History { system_id: self.system_id, timeline: self.switch_points.len() as u32 + 1 }
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp::from_unix_micros(self.clock)
    }

    pub(crate) fn snapshot(&self) -> PgSnapshot {
        PgSnapshot { xmax: self.xmax, running: self.running.range(..self.xmax).copied().collect() }
    }

    /// Returns the rows that are visible in the second snapshot and not in the first, by their sequence.
    pub(crate) fn between(&self, after: &PgSnapshot, up_to: &PgSnapshot) -> Vec<&OutboxRow> {
        let mut rows: Vec<&OutboxRow> =
            self.committed.iter().filter(|row| !after.shows(row.xid) && up_to.shows(row.xid)).collect();
        rows.sort_by_key(|row| row.seq);
        rows
    }

    pub(crate) fn begin(&mut self) -> u64 {
        let xid = self.savepoint();
        self.running.insert(xid);
        xid
    }

    /// Uses a transaction id that no snapshot lists.
    pub(crate) fn savepoint(&mut self) -> u64 {
        self.next_xid += 1;
        self.next_xid - 1
    }

    pub(crate) fn try_lock(&mut self, key: u8, xid: u64) -> bool {
        *self.locks.entry(key).or_insert(xid) == xid
    }

    pub(crate) fn insert(&mut self, key: u8, xid: u64) -> OutboxRow {
        self.sequence += 1;
        self.wal += 64;
        self.clock += 1;
        let id = format!("event-{}", self.clock);
        OutboxRow { id, key, xid, xmin: xid, seq: self.sequence, created_at: self.clock, commit_end: 0, deleted: false }
    }

    /// Makes a transaction durable before it is visible: PREPARE TRANSACTION, or a commit that waits for a standby.
    pub(crate) fn prepare(&mut self, xid: u64) {
        self.prepared.insert(xid);
        self.flush();
    }

    /// Ends a transaction or a savepoint, and makes these rows visible. Nothing is flushed.
    pub(crate) fn end(&mut self, xid: u64, rows: Vec<OutboxRow>) {
        self.wal += COMMIT_RECORD;
        self.xmax = self.xmax.max(xid + 1);
        self.committed.extend(rows.into_iter().map(|row| OutboxRow { commit_end: self.wal, ..row }));
        self.running.remove(&xid);
        self.prepared.remove(&xid);
        self.locks.retain(|_, holder| *holder != xid);
    }

    pub(crate) fn flush(&mut self) {
        self.flushed = Flushed { wal: self.wal, next_xid: self.next_xid, committed: self.committed.len() };
    }

    /// Commits a write to another table, synchronously.
    pub(crate) fn write(&mut self) {
        let xid = self.begin();
        self.end(xid, Vec::new());
        self.flush();
    }

    /// Rolls back all open transactions.
    pub(crate) fn end_sessions(&mut self) {
        self.running.clone().into_iter().for_each(|xid| self.end(xid, Vec::new()));
    }

    pub(crate) fn promote(&mut self) {
        self.switch_points.push((self.history().timeline, Lsn(self.wal)));
    }

    /// Becomes another cluster with the same transaction ids, as after `pg_upgrade`.
    pub(crate) fn upgrade(&mut self, system_id: u64) {
        (self.system_id, self.switch_points) = (system_id, Vec::new());
    }

    /// Becomes another cluster, in which the transaction `xid` loads all rows.
    pub(crate) fn load_as_dump(&mut self, system_id: u64, xid: u64) {
        self.upgrade(system_id);
        (self.wal, self.next_xid, self.xmax) = (xid * COMMIT_RECORD, xid + 1, xid + 1);
        self.committed.iter_mut().for_each(|row| (row.xmin, row.commit_end) = (xid, 0));
    }

    /// Loses what is not on disk. Its transaction ids and positions are used again.
    pub(crate) fn crash(&mut self) {
        let Flushed { wal, next_xid, committed } = self.flushed;
        (self.life, self.wal, self.next_xid, self.xmax) = (self.life + 1, wal, next_xid, next_xid);
        self.committed.truncate(committed);
        self.running.clone_from(&self.prepared);
        self.locks.retain(|_, holder| self.prepared.contains(holder));
    }
}

//! Gives each inserted outbox row the values that its transaction has committed. An ORM may insert a row to get its id,
//! and write the payload with an `UPDATE`.
//!
//! An inserted row and all changes after it are *held* until the Commit message, which usually arrives in the same
//! read. An update of a held row replaces its values. Every change keeps its place, so that the positions of events do
//! not depend on this module. Nothing is hashed or copied until an update arrives.
//!
//! An update that moves a row to another partition arrives as a second insert. That is applied to a held row, too, if
//! the table has a column from a sequence.
//!
//! A transaction that exceeds [`WHOLE`] is released while it is read, except for its [`TAIL`]. An update of a row that
//! was already released becomes a [`SourceChange::LateUpdate`] if it changes a column that the message uses.
//!
//! The outcome must depend only on the WAL. If a relay held more after a restart, it would skip an event as stored
//! whose earlier values the stream has, and nobody would learn of them. So the limits are constants, and count neither
//! Relation messages nor changes of other tables, which depend on the connection.

mod released;
mod row_key;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use waljet_event::Lsn;
use waljet_pgoutput::{ColumnValue, Oid, OldTuple, Tuple, Update, Xid};
use waljet_pipeline::{Frame, SourceChange};

use self::released::ReleasedRows;
pub(crate) use self::row_key::RowKey;

/// How much of a transaction is held. The newest row does not count towards `bytes`, so it may have any size.
#[derive(Clone, Copy)]
struct Limits {
    rows: usize,
    bytes: usize,
}

/// The size of the default window.
const WHOLE: Limits = Limits { rows: 4096, bytes: 8 * 1024 * 1024 };
/// Enough for a program that updates each row right after its insert.
const TAIL: Limits = Limits { rows: 256, bytes: 512 * 1024 };
/// What a change without a row counts towards [`Limits::bytes`], besides its data.
const CHANGE_WEIGHT: usize = 256;
/// A [`Frame::Held`] is returned whenever the held bytes have grown by this much.
const REPORT_STEP: usize = 512 * 1024;
/// A held value keeps its whole receive buffer alive. Once the buffers of a transaction contain this many bytes that
/// are of no further use, values are copied out of them.
const MAX_UNUSED_BYTES: usize = 1024 * 1024;

/// Holds the changes of a transaction, and applies updates to its inserted rows.
///
/// Changes are numbered in the order in which they are queued. The caller takes all [released](Self::pop) changes
/// before it adds the next one.
#[derive(Debug, Default)]
pub(crate) struct FinalRows {
    /// The key of each table; `None` for one that is not an outbox table.
    tables: BTreeMap<Oid, Option<Arc<RowKey>>>,
    /// For each partitioned table, the last transaction that has inserted rows, and its highest [`RowKey::serial`].
    highest: BTreeMap<Oid, (u32, i64)>,
    queue: VecDeque<Queued>,
    /// The number of the first change in the queue.
    front: usize,
    /// How many changes at the front of the queue are released.
    ready: usize,
    open: OpenTransaction,
}

#[derive(Debug)]
struct Queued {
    wal_end: Lsn,
    size: usize,
    /// What the change counts towards [`Limits::bytes`].
    weight: usize,
    change: SourceChange,
}

#[derive(Debug, Default)]
struct OpenTransaction {
    xid: u32,
    /// The number of held rows, and the weight of all held changes.
    rows: usize,
    bytes: usize,
    /// The number of the last row that was queued.
    newest: usize,
    /// The bytes in the last [`Frame::Held`].
    reported: usize,
    /// See [`MAX_UNUSED_BYTES`].
    unused: usize,
    /// Whether the transaction has exceeded [`WHOLE`].
    is_large: bool,
    /// The hash of the key, and the number, of each held row before the number `indexed`.
    index: BTreeSet<(u64, usize)>,
    indexed: usize,
    released: ReleasedRows,
}

impl FinalRows {
    /// Returns the next released change.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Frame> {
        self.ready = self.ready.checked_sub(1)?;
        self.front += 1;
        self.queue.pop_front().map(|Queued { wal_end, size, change, .. }| Frame::Change { wal_end, size, change })
    }

    /// Records the key of a table, whose layout is [pushed](Self::push) next. If the table was altered, its held rows
    /// are released, because later updates have other columns.
    pub(crate) fn describe(&mut self, table: Oid, key: Option<RowKey>) {
        let key = key.map(Arc::new);
        let is_of_table = |queued: &Queued| match &queued.change {
            SourceChange::Delete { table: of, .. } => *of == table,
            change => row_of(change).is_some_and(|(of, _)| of == table),
        };
        if self.tables.get(&table) != Some(&key) && self.queue.iter().any(is_of_table) {
            while self.ready < self.queue.len() {
                self.release_oldest();
            }
        }
        self.tables.insert(table, key);
    }

    /// Adds a change other than an update. Returns a frame if there is one that need not wait.
    #[inline]
    pub(crate) fn push(&mut self, wal_end: Lsn, size: usize, change: SourceChange) -> Option<Frame> {
        let weight = match &change {
            &SourceChange::Insert { table, ref row } if matches!(self.tables.get(&table), Some(Some(_))) => {
                if self.repeats_serial(table, row) && self.apply_move(table, row) {
                    return self.push(wal_end, size, SourceChange::Update { table });
                }
                row.data().len()
            }
            SourceChange::Begin { xid: Xid(xid), .. } => {
                self.open = OpenTransaction { xid: *xid, ..OpenTransaction::default() };
                return Some(Frame::Change { wal_end, size, change });
            }
            SourceChange::LateUpdate { row, .. } => row.data().len(),
            _ if self.queue.is_empty() => return Some(Frame::Change { wal_end, size, change }),
            // No held change depends on the earlier layout: `describe` would have released it.
            SourceChange::Layout(_) if self.ready == 0 => return Some(Frame::Change { wal_end, size, change }),
            SourceChange::Layout(_) | SourceChange::Commit { .. } => {
                self.queue.push_back(Queued { wal_end, size, weight: 0, change });
                self.ready = self.queue.len();
                return None;
            }
            &SourceChange::Unrelated { count } => return self.count_unrelated(wal_end, size, count),
            change if self.is_unrelated(change) => return self.count_unrelated(wal_end, size, 1),
            SourceChange::Update { .. } => CHANGE_WEIGHT,
            _ => CHANGE_WEIGHT + size,
        };
        self.hold(Queued { wal_end, size, weight, change })
    }

    /// Adds an update, like [`push`](Self::push).
    pub(crate) fn push_update(&mut self, wal_end: Lsn, size: usize, update: &Update) -> Option<Frame> {
        let table = update.relation;
        let mut change = SourceChange::Update { table };
        // A poller's transaction, which only marks rows, stops at this condition.
        if (self.open.rows > 0 || !self.open.released.is_empty())
            && let Some(Some(key)) = self.tables.get(&table).cloned()
        {
            self.open.unused += size;
            self.index_rows();
            let before = key.before(update);
            if let Some(number) = self.take_from_index(table, &key, before) {
                self.apply(number, &key, &update.new);
            } else if !self.open.released.is_empty() && self.open.released.is_changed_by(&key, update, self.open.xid) {
                let whole = if let Some(OldTuple::Full(old)) = &update.old { old } else { &update.new };
                change = SourceChange::LateUpdate { table, row: completed(&update.new, whole) };
            } else if !key.is_same(before, &update.new) {
                // An older row has taken this key, so a held row that had it was deleted.
                while self.take_from_index(table, &key, &update.new).is_some() {}
            }
        }
        self.push(wal_end, size, change)
    }

    /// Returns whether the transaction may have inserted this row of a partitioned table before.
    #[inline]
    fn repeats_serial(&mut self, table: Oid, row: &Tuple) -> bool {
        let Some(serial) = self.tables.get(&table).and_then(|key| key.as_ref()?.serial(row)) else { return false };
        let (xid, highest) = self.highest.entry(table).or_default();
        let is_repeated = *xid == self.open.xid && serial <= *highest;
        if !is_repeated {
            (*xid, *highest) = (self.open.xid, serial);
        }
        is_repeated
    }

    /// Applies an insert to the held row that has moved. Returns `false` if there is none.
    #[cold]
    fn apply_move(&mut self, table: Oid, new: &Tuple) -> bool {
        let Some(Some(key)) = self.tables.get(&table).cloned() else { return false };
        let moved = self.queue.iter().enumerate().rev().find_map(|(index, queued)| {
            let (_, row) = row_of(&queued.change).filter(|(of, row)| *of == table && key.has_moved(row, new))?;
            Some((key.hash(row), self.front + index))
        });
        let Some((hash, number)) = moved else { return false };
        self.open.unused += new.data().len();
        self.index_rows();
        self.open.index.remove(&(hash, number));
        self.apply(number, &key, new);
        true
    }

    fn is_unrelated(&self, change: &SourceChange) -> bool {
        let is_unrelated = |table: &Oid| matches!(self.tables.get(table), Some(None));
        match change {
            SourceChange::Insert { table, .. }
            | SourceChange::Update { table }
            | SourceChange::Delete { table, .. } => is_unrelated(table),
            SourceChange::Truncate { tables } => tables.iter().all(is_unrelated),
            _ => false,
        }
    }

    /// Queues only the number of changes of other tables, which counts towards the positions of later events.
    fn count_unrelated(&mut self, wal_end: Lsn, size: usize, count: u64) -> Option<Frame> {
        self.open.unused += size;
        match self.queue.back_mut() {
            Some(Queued { size: sum, change: SourceChange::Unrelated { count: total }, .. }) => {
                (*sum, *total) = (*sum + size, *total + count);
            }
            _ => self.queue.push_back(Queued { wal_end, size, weight: 0, change: SourceChange::Unrelated { count } }),
        }
        None
    }

    #[inline]
    fn hold(&mut self, mut queued: Queued) -> Option<Frame> {
        if self.open.unused > MAX_UNUSED_BYTES {
            copy_values(&mut queued.change);
        }
        if row_of(&queued.change).is_some() {
            (self.open.rows, self.open.newest) = (self.open.rows + 1, self.front + self.queue.len());
        }
        self.open.bytes += queued.weight;
        self.queue.push_back(queued);
        self.open.is_large = self.open.is_large || self.exceeds(WHOLE);
        if self.open.is_large {
            // Only a row is a reason to hold the changes after it.
            let is_no_row = |queued: &Queued| row_of(&queued.change).is_none();
            while self.exceeds(TAIL) || self.queue.get(self.ready).is_some_and(is_no_row) {
                self.release_oldest();
            }
        } else if self.open.bytes >= self.open.reported + REPORT_STEP {
            self.open.reported = self.open.bytes;
            return Some(Frame::Held { bytes: self.open.bytes });
        }
        None
    }

    #[inline]
    fn exceeds(&self, limits: Limits) -> bool {
        let OpenTransaction { rows, bytes, newest, .. } = self.open;
        let of_newest = || if rows == 0 { 0 } else { self.queue[newest - self.front].weight };
        rows > limits.rows || (bytes > limits.bytes && bytes - of_newest() > limits.bytes)
    }

    /// Releases the oldest held change before the commit.
    fn release_oldest(&mut self) {
        let (queued, number, open) = (&self.queue[self.ready], self.front + self.ready, &mut self.open);
        self.ready += 1;
        open.bytes -= queued.weight;
        let Some((table, row)) = row_of(&queued.change) else { return };
        open.rows -= 1;
        if let Some(Some(key)) = self.tables.get(&table) {
            if number < open.indexed {
                open.index.remove(&(key.hash(row), number));
            }
            open.released.add(key, row, open.xid);
        }
    }

    /// Adds the rows to the index that were queued since the last update.
    fn index_rows(&mut self) {
        let end = self.front + self.queue.len();
        for number in self.open.indexed.max(self.front)..end {
            if let Some((table, row)) = row_of(&self.queue[number - self.front].change)
                && let Some(Some(key)) = self.tables.get(&table)
            {
                self.open.index.insert((key.hash(row), number));
            }
        }
        self.open.indexed = end;
    }

    /// Removes the newest held row with the key of `wanted` from the index, and returns its number. An older one with
    /// that key was deleted, or is an exact duplicate in a table without a primary key.
    fn take_from_index(&mut self, table: Oid, key: &RowKey, wanted: &Tuple) -> Option<usize> {
        let hash = key.hash(wanted);
        let has_key = |number: &usize| {
            row_of(&self.queue[number - self.front].change)
                .is_some_and(|(of, row)| of == table && key.is_same(row, wanted))
        };
        let number = self.open.index.range((hash, 0)..=(hash, usize::MAX)).map(|(_, number)| *number).rfind(has_key)?;
        self.open.index.remove(&(hash, number));
        Some(number)
    }

    /// Gives a held row its new values, and puts it back into the index.
    fn apply(&mut self, number: usize, key: &RowKey, new: &Tuple) {
        let queued = &mut self.queue[number - self.front];
        if let SourceChange::Insert { row, .. } | SourceChange::LateUpdate { row, .. } = &mut queued.change {
            *row = completed(new, row);
            let weight = row.data().len();
            self.open.bytes = self.open.bytes - queued.weight + weight;
            self.open.index.insert((key.hash(row), number));
            (queued.size, queued.weight) = (weight, weight);
        }
    }
}

#[inline]
fn row_of(change: &SourceChange) -> Option<(Oid, &Tuple)> {
    match change {
        SourceChange::Insert { table, row } | SourceChange::LateUpdate { table, row } => Some((*table, row)),
        _ => None,
    }
}

/// Returns a copy of `new`. An update omits unchanged values that are stored out of line; those come from `old`.
fn completed(new: &Tuple, old: &Tuple) -> Tuple {
    let value = |(index, value)| match value {
        ColumnValue::UnchangedToast => old.get(index).unwrap_or(value),
        _ => value,
    };
    new.iter().enumerate().map(value).collect()
}

#[cold]
fn copy_values(change: &mut SourceChange) {
    match change {
        SourceChange::Insert { row, .. } | SourceChange::Delete { key: row, .. } => *row = row.iter().collect(),
        SourceChange::Message { prefix, content, .. } => {
            (*prefix, *content) = (Bytes::copy_from_slice(prefix), Bytes::copy_from_slice(content));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;

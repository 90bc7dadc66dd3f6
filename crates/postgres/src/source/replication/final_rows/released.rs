//! Remembers in bounded memory which rows of a large transaction were released before its commit, and with which values.
//!
//! Each of the first [`MAX_COMPARED`] rows leaves hashes of the values that its message uses. An update omits unchanged
//! values that are stored out of line, so each value that may be stored there has a hash of its own. All others share
//! one. A typical row thus takes 24 bytes.
//!
//! Every update of a further row counts as a change. Such a row needs no memory if it names its transaction in an `xid8`
//! column. The keys of other rows go into a Bloom filter. That never misses a row, but may take an older row for a
//! released one: one in 10,000 after 100,000 rows, and one in 30 after a million.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use waljet_pgoutput::{ColumnValue, Tuple, Update};

use super::{RowKey, completed};

/// How many released rows are compared with their updates.
pub(super) const MAX_COMPARED: usize = 1 << 20;
/// The bits of the shared hash that say how many single ones follow. A table has at most 1,600 columns.
const COUNT: u64 = (1 << 11) - 1;
/// The size of the filter: 1 MiB.
const WORDS: usize = 1 << 17;

#[derive(Debug, Default)]
pub(super) struct ReleasedRows {
    /// For each compared row: the hash of its key, the shared hash, and the single ones.
    hashes: Vec<u64>,
    compared: usize,
    /// The hash of the key, and the place in `hashes`, of each row before the place `indexed`. Most large transactions
    /// update nothing, and need no index.
    index: BTreeSet<(u64, usize)>,
    indexed: usize,
    /// Whether a row was released that names its transaction.
    has_named: bool,
    /// Empty until a row is released that is not compared, and does not name its transaction.
    filter: Vec<u64>,
}

impl ReleasedRows {
    pub(super) fn is_empty(&self) -> bool {
        self.compared == 0
    }

    pub(super) fn add(&mut self, key: &RowKey, row: &Tuple, xid: u32) {
        // This also finds a compared row whose table has since got another replica identity.
        let is_named = key.is_written_by(row, xid);
        self.has_named |= is_named;
        if self.compared == 0 {
            // Pages that are never written take no memory, while growing would need the old and the new ones at once.
            self.hashes.reserve_exact(4 * MAX_COMPARED);
        }
        if self.compared < MAX_COMPARED {
            self.compared += 1;
            self.hashes.extend([key.hash(row), 0]);
            let at = self.hashes.len() - 1;
            let shared = hash_values(key, row, |single| self.hashes.push(single.unwrap_or_default()));
            self.hashes[at] = shared;
        } else if !is_named {
            self.filter.resize(WORDS, 0);
            let (word, bits) = place(key.hash(row));
            self.filter[word] |= bits;
        }
    }

    /// Follows an update of a row that is not held. Returns whether it may have changed the message of a released row,
    /// in which case the caller has to add the row again.
    pub(super) fn is_changed_by(&mut self, key: &RowKey, update: &Update, xid: u32) -> bool {
        let before = key.before(update);
        let old_key = key.hash(before);
        // Only an old tuple can have another key, or a key whose value the new one omits.
        let new_key = if update.old.is_some() { key.hash(&completed(&update.new, before)) } else { old_key };
        let Some(at) = self.take(old_key) else {
            // If an older row has taken this key, a released row that had it was deleted.
            while new_key != old_key && self.take(new_key).is_some() {}
            let (word, bits) = place(old_key);
            return (self.has_named && key.is_written_by(&update.new, xid))
                || self.filter.get(word).is_some_and(|set| set & bits == bits);
        };
        let (mut singles, mut is_same) = (self.hashes[at + 2..].iter(), true);
        let shared = hash_values(key, &update.new, |single| {
            let stored = singles.next();
            is_same &= single.is_none_or(|single| stored == Some(&single));
        });
        is_same &= shared == self.hashes[at + 1];
        if is_same {
            self.index.insert((new_key, at));
        }
        !is_same
    }

    #[cfg(test)]
    pub(super) fn skip_to(&mut self, compared: usize) {
        self.compared = compared;
    }

    /// Removes the newest row with this key from the index, and returns its place.
    fn take(&mut self, key: u64) -> Option<usize> {
        while let Some(&[key, shared]) = self.hashes.get(self.indexed..self.indexed + 2) {
            self.index.insert((key, self.indexed));
            self.indexed += 2 + usize::try_from(shared & COUNT).unwrap_or_default();
        }
        let found = *self.index.range((key, 0)..=(key, usize::MAX)).next_back()?;
        self.index.remove(&found);
        Some(found.1)
    }
}

/// Returns the shared hash of a row, and passes each single one to `single`: `None` for an omitted value.
///
/// A value is known by its column's name, and NULL is left out, so that the transaction may add or drop other columns.
fn hash_values(key: &RowKey, row: &Tuple, mut single: impl FnMut(Option<u64>)) -> u64 {
    let (mut shared, mut count) = (DefaultHasher::new(), 0);
    for (column, value) in key.used_values(row).filter(|(_, value)| *value != ColumnValue::Null) {
        let inline = value.as_bytes().filter(|bytes| column.is_always_inline(bytes));
        (&column.name, inline).hash(&mut shared);
        if inline.is_none() {
            count += 1;
            single(value.as_bytes().map(|bytes| {
                let mut hasher = DefaultHasher::new();
                bytes.hash(&mut hasher);
                hasher.finish()
            }));
        }
    }
    shared.finish() & !COUNT | count
}

/// Returns a word of the filter, and up to four bits in it.
fn place(hash: u64) -> (usize, u64) {
    let bits = (0..4).fold(0, |bits, index| bits | 1 << (hash >> (6 * index) & 63));
    ((hash >> 32) as usize % WORDS, bits)
}

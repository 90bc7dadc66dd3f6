//! Remembers in bounded memory which rows of a large transaction were released before its commit.
//!
//! A row that names its transaction in an `xid8` column needs no memory. The keys of other rows go into a Bloom filter.
//! That never misses a row, but may take an older row for a released one: one in 10,000 after 100,000 rows, and one in
//! 30 after a million. If the transaction updates such a row, the result is a needless dead letter.

use waljet_pgoutput::Tuple;

use super::RowKey;

/// The size of the filter: 1 MiB.
const WORDS: usize = 1 << 17;

#[derive(Debug, Default)]
pub(super) struct ReleasedRows {
    /// Whether a row was released that names its transaction.
    has_named: bool,
    /// Empty until another row is released.
    filter: Vec<u64>,
}

impl ReleasedRows {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_named && self.filter.is_empty()
    }

    pub(super) fn add(&mut self, key: &RowKey, row: &Tuple, xid: u32) {
        if key.is_written_by(row, xid) {
            self.has_named = true;
            return;
        }
        self.filter.resize(WORDS, 0);
        let (word, bits) = place(key.hash(row));
        self.filter[word] |= bits;
    }

    /// Returns whether the row that had the key of `before`, and now has the values of `new`, may have been released.
    pub(super) fn may_contain(&self, key: &RowKey, [before, new]: [&Tuple; 2], xid: u32) -> bool {
        let (word, bits) = place(key.hash(before));
        (self.has_named && key.is_written_by(new, xid)) || self.filter.get(word).is_some_and(|set| set & bits == bits)
    }
}

/// Returns a word of the filter, and up to four bits in it.
fn place(hash: u64) -> (usize, u64) {
    let bits = (0..4).fold(0, |bits, index| bits | 1 << (hash >> (6 * index) & 63));
    ((hash >> 32) as usize % WORDS, bits)
}

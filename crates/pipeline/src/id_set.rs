//! A set of event ids whose memory does not grow with the outbox table or the stream.
//!
//! The newest ids are in a hash set. When that is full, they move to a sorted temporary file, which is merged with the
//! files that are not much larger. So there are only a few files, and a lookup reads one block of each.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::{IdDigest, temporary_file};

/// As many ids as fit in a hash set of 9 MB. That is more than a relay reads back at its start.
const IN_MEMORY: usize = 7 << 16;
/// How many ids are read from a file at once.
const BLOCK: usize = 128;
/// A file is merged with the next newer ids unless it has this many times as many.
const GROWTH: usize = 4;

/// The digests of any number of event ids.
///
/// If no temporary file can be written, the ids stay in memory. If one cannot be read again, the process ends as in a
/// crash: either guess about an id could lose or repeat its event.
#[derive(Clone, Debug, Default)]
pub struct IdSet {
    recent: HashSet<IdDigest>,
    /// The largest file comes first.
    files: Vec<Arc<SortedIds>>,
    /// The ids that were removed from the set, but are still in a file.
    removed: HashSet<IdDigest>,
    has_failed_to_write: bool,
}

impl IdSet {
    /// Adds an id.
    pub fn insert(&mut self, id: IdDigest) {
        if !self.removed.is_empty() {
            self.removed.remove(&id);
        }
        self.recent.insert(id);
        if self.recent.len() >= IN_MEMORY
            && !self.has_failed_to_write
            && let Err(error) = self.move_to_file()
        {
            self.has_failed_to_write = true;
            tracing::warn!(%error, "could not write event ids to a temporary file, so they stay in memory; set TMPDIR");
        }
    }

    /// Returns whether the set has an id.
    #[must_use]
    pub fn contains(&self, id: &IdDigest) -> bool {
        self.recent.contains(id) || self.is_in_file(id)
    }

    /// Removes an id, and returns whether the set had it. An id that is removed from a file takes memory.
    pub(crate) fn remove(&mut self, id: &IdDigest) -> bool {
        self.recent.remove(id) | (self.is_in_file(id) && self.removed.insert(*id))
    }

    /// Returns the number of ids. One that is added again after it has moved to a file may count twice.
    #[must_use]
    pub fn len(&self) -> usize {
        self.recent.len() + self.files.iter().map(|file| file.len).sum::<usize>() - self.removed.len()
    }

    /// Returns whether the set has no id.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns each id at least once.
    pub fn iter(&self) -> impl Iterator<Item = IdDigest> {
        let in_files = self.files.iter().flat_map(|file| file.iter()).filter(|id| !self.removed.contains(id));
        self.recent.iter().copied().chain(in_files)
    }

    fn is_in_file(&self, id: &IdDigest) -> bool {
        self.files.iter().any(|file| file.contains(*id)) && !self.removed.contains(id)
    }

    fn move_to_file(&mut self) -> io::Result<()> {
        let mut recent = Vec::from_iter(self.recent.iter().copied());
        recent.sort_unstable();
        let (mut len, mut kept) = (recent.len(), self.files.len());
        let mut ids: Box<dyn Iterator<Item = IdDigest> + '_> = Box::new(recent.into_iter());
        for file in self.files.iter().rev() {
            if file.len >= GROWTH * len {
                break;
            }
            (ids, len, kept) = (Box::new(merged(ids, file.iter())), len + file.len, kept - 1);
        }
        let file = SortedIds::write(ids)?;
        self.files.truncate(kept);
        self.files.push(Arc::new(file));
        self.recent.clear();
        Ok(())
    }
}

impl Extend<IdDigest> for IdSet {
    fn extend<I: IntoIterator<Item = IdDigest>>(&mut self, ids: I) {
        ids.into_iter().for_each(|id| self.insert(id));
    }
}

impl FromIterator<IdDigest> for IdSet {
    fn from_iter<I: IntoIterator<Item = IdDigest>>(ids: I) -> Self {
        let mut set = Self::default();
        set.extend(ids);
        set
    }
}

impl PartialEq for IdSet {
    fn eq(&self, other: &Self) -> bool {
        self.iter().all(|id| other.contains(&id)) && other.iter().all(|id| self.contains(&id))
    }
}

impl Eq for IdSet {}

/// What a catch-up (publishing missing events from the tables) knows about its rows, by the ids of their events.
#[derive(Debug, Default)]
pub struct KnownRows {
    /// The rows to skip, even if the stream lacks their events.
    pub(crate) settled: IdSet,
    /// The rows that are open dead letters. Events before these rows are published, and not parked behind them.
    pub(crate) dead_letters: HashSet<IdDigest>,
}

/// Merges two sorted sequences, and returns an id that both have only once.
fn merged(
    one: impl Iterator<Item = IdDigest>,
    other: impl Iterator<Item = IdDigest>,
) -> impl Iterator<Item = IdDigest> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    std::iter::from_fn(move || {
        let least = *one.peek().into_iter().chain(other.peek()).min()?;
        one.next_if_eq(&least);
        other.next_if_eq(&least);
        Some(least)
    })
}

/// A temporary file with ids in ascending order.
#[derive(Debug)]
struct SortedIds {
    file: File,
    len: usize,
    /// The first id of each block.
    firsts: Vec<IdDigest>,
}

impl SortedIds {
    fn write(ids: impl Iterator<Item = IdDigest>) -> io::Result<Self> {
        let file = temporary_file::create(&temporary_file::directories())?.0;
        let (mut writer, mut len, mut firsts) = (BufWriter::with_capacity(1 << 16, file), 0_usize, Vec::new());
        for id in ids {
            if len.is_multiple_of(BLOCK) {
                firsts.push(id);
            }
            writer.write_all(&id.to_bytes())?;
            len += 1;
        }
        Ok(Self { file: writer.into_inner()?, len, firsts })
    }

    fn contains(&self, id: IdDigest) -> bool {
        let Some(number) = self.firsts.partition_point(|first| *first <= id).checked_sub(1) else { return false };
        let (block, len) = self.block(number);
        block[..len].binary_search(&id.to_bytes()).is_ok()
    }

    fn iter(&self) -> impl Iterator<Item = IdDigest> {
        let blocks = (0..self.firsts.len()).map(|number| self.block(number));
        blocks.flat_map(|(block, len)| block.into_iter().take(len)).map(IdDigest::from_bytes)
    }

    /// Reads a block, and returns it with the number of its ids.
    fn block(&self, number: usize) -> ([[u8; 16]; BLOCK], usize) {
        let (mut block, len) = ([[0; 16]; BLOCK], BLOCK.min(self.len - number * BLOCK));
        let offset = (number * size_of_val(&block)) as u64;
        self.file.read_exact_at(block[..len].as_flattened_mut(), offset).expect("a temporary file can be read again");
        (block, len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_in_files_behave_like_those_in_memory() {
        let id = |number: u32| IdDigest::of(&number.to_string());
        let (mut random, mut set, mut model) = (fastrand::Rng::with_seed(1), IdSet::default(), HashSet::new());
        for step in 1..=20_000_u32 {
            let chosen = id(random.u32(..12_000));
            if random.u8(..10) == 0 {
                assert_eq!(set.remove(&chosen), model.remove(&chosen));
            } else {
                set.insert(chosen);
                model.insert(chosen);
            }
            if step.is_multiple_of(150) {
                set.move_to_file().unwrap();
                assert!(set.recent.is_empty() && set.files.len() <= 4 && set.len() >= model.len());
            }
        }
        assert!((0..13_000).map(id).all(|id| set.contains(&id) == model.contains(&id)));
        assert!(set.iter().collect::<HashSet<_>>() == model);
    }

    #[test]
    fn a_full_set_moves_to_a_file() {
        let id = |number: usize| IdDigest::from_bytes((number as u128).to_be_bytes());
        let set: IdSet = (0..=IN_MEMORY).map(id).collect();
        assert_eq!((set.recent.len(), set.len()), (1, IN_MEMORY + 1));
        assert_eq!([0, IN_MEMORY - 1, IN_MEMORY + 1].map(|number| set.contains(&id(number))), [true, true, false]);
    }
}

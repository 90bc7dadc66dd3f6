//! A map from event ids to numbers, whose memory does not grow with the outbox table or the stream.
//!
//! The newest items are in a hash map. When that is full, they move to a sorted temporary file, which is merged with
//! the files that are not much larger. So there are only a few files, and a lookup reads one block of each.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::{IdDigest, temporary_file};

/// How many items are read from a file at once.
const BLOCK: usize = 128;
/// A file is merged with the next newer items unless it has this many times as many.
const GROWTH: usize = 4;

type Item<const N: usize> = (IdDigest, [u64; N]);
type Items<'a, const N: usize> = Box<dyn Iterator<Item = Item<N>> + Send + 'a>;

/// Has `N` numbers for each of any number of event ids.
///
/// If no temporary file can be written, the items stay in memory. If one cannot be read again, the process ends as in a
/// crash: any guess about an id could lose or repeat its event.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdMap<const N: usize> {
    recent: HashMap<IdDigest, [u64; N]>,
    /// The oldest and largest file comes first.
    files: Vec<Arc<SortedFile<N>>>,
    has_failed_to_write: bool,
}

impl<const N: usize> IdMap<N> {
    /// As many items as fit in a hash map of at most 9 MB. Without numbers, that is more than a relay reads back at its
    /// start.
    const IN_MEMORY: usize = (7 << 16) / (N + 1).next_power_of_two();

    /// Adds an id, or replaces its numbers.
    pub(crate) fn insert(&mut self, id: IdDigest, numbers: [u64; N]) {
        self.recent.insert(id, numbers);
        if self.recent.len() >= Self::IN_MEMORY
            && !self.has_failed_to_write
            && let Err(error) = self.move_to_file()
        {
            self.has_failed_to_write = true;
            tracing::warn!(%error, "could not write event ids to a temporary file, so they stay in memory; set TMPDIR");
        }
    }

    pub(crate) fn get(&self, id: &IdDigest) -> Option<[u64; N]> {
        self.recent.get(id).copied().or_else(|| self.files.iter().rev().find_map(|file| file.get(*id)))
    }

    /// Removes an id from memory, and returns whether it was there. A file may still have it.
    pub(crate) fn remove_recent(&mut self, id: &IdDigest) -> bool {
        self.recent.remove(id).is_some()
    }

    /// Returns the number of ids. One that is inserted again after it has moved to a file may count twice.
    pub(crate) fn len(&self) -> usize {
        self.recent.len() + self.files.iter().map(|file| file.len).sum::<usize>()
    }

    /// Returns each id once, in ascending order, with its current numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Item<N>> {
        self.merged_from(0)
    }

    /// Merges the items in memory with those of the file at index `first` and all newer ones.
    fn merged_from(&self, first: usize) -> Items<'_, N> {
        let mut recent: Vec<_> = self.recent.iter().map(|(id, numbers)| (*id, *numbers)).collect();
        recent.sort_unstable();
        let mut items: Items<'_, N> = Box::new(recent.into_iter());
        for file in self.files[first..].iter().rev() {
            items = Box::new(merged(items, file.iter()));
        }
        items
    }

    pub(crate) fn move_to_file(&mut self) -> io::Result<()> {
        let (mut len, mut kept) = (self.recent.len(), self.files.len());
        for file in self.files.iter().rev() {
            if file.len >= GROWTH * len {
                break;
            }
            (len, kept) = (len + file.len, kept - 1);
        }
        let file = SortedFile::write(self.merged_from(kept))?;
        self.files.truncate(kept);
        self.files.push(Arc::new(file));
        self.recent.clear();
        Ok(())
    }
}

/// Merges two sorted sequences. If both have an id, only the newer item is returned.
fn merged<const N: usize>(
    newer: impl Iterator<Item = Item<N>>,
    older: impl Iterator<Item = Item<N>>,
) -> impl Iterator<Item = Item<N>> {
    let (mut newer, mut older) = (newer.peekable(), older.peekable());
    std::iter::from_fn(move || {
        let least = newer.peek().into_iter().chain(older.peek()).map(|(id, _)| *id).min()?;
        let replaced = older.next_if(|(id, _)| *id == least);
        newer.next_if(|(id, _)| *id == least).or(replaced)
    })
}

/// A temporary file with items in the order of their ids.
#[derive(Debug)]
struct SortedFile<const N: usize> {
    file: File,
    len: usize,
    /// The first id of each block.
    firsts: Vec<IdDigest>,
}

impl<const N: usize> SortedFile<N> {
    /// The bytes of an id and its numbers.
    const ITEM: usize = 16 + 8 * N;

    fn write(items: impl Iterator<Item = Item<N>>) -> io::Result<Self> {
        let file = temporary_file::create(&temporary_file::directories())?.0;
        let (mut writer, mut len, mut firsts) = (BufWriter::with_capacity(1 << 16, file), 0_usize, Vec::new());
        for (id, numbers) in items {
            if len.is_multiple_of(BLOCK) {
                firsts.push(id);
            }
            writer.write_all(&id.to_bytes())?;
            writer.write_all(numbers.map(u64::to_ne_bytes).as_flattened())?;
            len += 1;
        }
        Ok(Self { file: writer.into_inner()?, len, firsts })
    }

    fn get(&self, id: IdDigest) -> Option<[u64; N]> {
        let block = self.block(self.firsts.partition_point(|first| *first <= id).checked_sub(1)?);
        block.binary_search_by_key(&id, |(id, _)| *id).ok().map(|index| block[index].1)
    }

    fn iter(&self) -> impl Iterator<Item = Item<N>> {
        (0..self.firsts.len()).flat_map(|number| self.block(number))
    }

    fn block(&self, number: usize) -> Vec<Item<N>> {
        let mut bytes = vec![0; BLOCK.min(self.len - number * BLOCK) * Self::ITEM];
        let offset = (number * BLOCK * Self::ITEM) as u64;
        self.file.read_exact_at(&mut bytes, offset).expect("a temporary file can be read again");
        let item = |bytes: &[u8]| {
            let (id, numbers) = (bytes.as_chunks().0[0], bytes[16..].as_chunks().0);
            (IdDigest::from_bytes(id), std::array::from_fn(|index| u64::from_ne_bytes(numbers[index])))
        };
        bytes.chunks(Self::ITEM).map(item).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn items_in_files_behave_like_those_in_memory() {
        let id = |number: u32| IdDigest::of(&number.to_string());
        let (mut random, mut map, mut model) = (fastrand::Rng::with_seed(1), IdMap::default(), BTreeMap::new());
        for step in 1..=20_075_u64 {
            let (chosen, numbers) = (id(random.u32(..12_000)), [step, u64::MAX - step]);
            map.insert(chosen, numbers);
            model.insert(chosen, numbers);
            if step.is_multiple_of(150) {
                map.move_to_file().unwrap();
                assert!(map.recent.is_empty() && map.files.len() <= 4 && map.len() >= model.len());
            }
        }
        assert!(map.files.len() > 1 && !map.recent.is_empty());
        assert!((0..13_000).map(id).all(|id| map.get(&id) == model.get(&id).copied()));
        assert!(map.iter().eq(model));
    }

    #[test]
    fn a_full_map_moves_to_a_file() {
        let id = |number: usize| IdDigest::from_bytes((number as u128).to_be_bytes());
        let (mut map, limit) = (IdMap::default(), IdMap::<0>::IN_MEMORY);
        (0..=limit).for_each(|number| map.insert(id(number), []));
        assert_eq!((map.recent.len(), map.len()), (1, limit + 1));
        assert_eq!([0, limit - 1, limit + 1].map(|number| map.get(&id(number))), [Some([]), Some([]), None]);
    }
}

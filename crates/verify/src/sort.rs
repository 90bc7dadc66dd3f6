//! An external merge sort, for more records than fit in memory: sorted runs are written to one temporary file, and then
//! merged with a heap.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use prost::Message;
use waljet_fault::Fault;
use waljet_job::{Progress, halt};
use waljet_pipeline::temporary_file::{self, directories};

use super::entry::SortEntry;
use super::pace;
use crate::error::VERIFY;

/// The memory for one run, and for the read buffers of all runs together.
const MEMORY_BYTES: usize = 8 * 1024 * 1024;
/// The largest buffer for the file.
const MAX_BUFFER_BYTES: usize = 64 * 1024;

/// Takes records in any order, and returns them in the order of their keys.
#[derive(Debug)]
pub(super) struct Sorter {
    /// The size in bytes at which the current run is written to the file.
    memory: usize,
    /// The encoded records of the current run, back to back.
    records: Vec<u8>,
    /// The key of each of these records, and its byte range in `records`.
    index: Vec<(u128, Range<usize>)>,
    /// Created with the first full run, so that a small comparison needs no disk.
    file: Option<File>,
    /// The byte range of each run in the file.
    runs: Vec<Range<u64>>,
    /// The number of records in all runs together.
    count: u64,
}

impl Default for Sorter {
    fn default() -> Self {
        Self { memory: MEMORY_BYTES, records: Vec::new(), index: Vec::new(), file: None, runs: Vec::new(), count: 0 }
    }
}

impl Sorter {
    /// Adds a record.
    pub(super) fn push(&mut self, key: u128, record: &SortEntry) -> Result<(), Fault> {
        pace::step();
        let start = self.records.len();
        record.encode(&mut self.records).map_err(failed)?;
        self.index.push((key, start..self.records.len()));
        self.count += 1;
        if self.records.len() + size_of_val(self.index.as_slice()) >= self.memory {
            self.write_run().map_err(failed)?;
        }
        Ok(())
    }

    /// Passes all records to `take`, in the order of their keys.
    pub(super) fn drain(
        mut self,
        progress: &mut dyn Progress,
        mut take: impl FnMut(u128, SortEntry) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let (mut done, total) = (0_u64, self.count);
        let mut take = |key, record: &[u8]| {
            pace::step();
            done += 1;
            if done.is_multiple_of(4096) {
                progress.show(done, total);
            }
            take(key, SortEntry::decode(record).map_err(failed)?)
        };
        if self.file.is_some() {
            self.write_run().map_err(failed)?;
        }
        // Without a file, everything fits in memory, and no merge is needed.
        let Some(file) = &self.file else {
            self.index.sort_unstable_by_key(|(key, _)| *key);
            return self.index.into_iter().try_for_each(|(key, range)| take(key, &self.records[range]));
        };
        drop((self.records, self.index));
        let buffer = (self.memory / self.runs.len()).clamp(512, MAX_BUFFER_BYTES);
        let mut runs: Vec<_> = self
            .runs
            .into_iter()
            .map(|remaining| BufReader::with_capacity(buffer, RunReader { file, remaining }))
            .collect();
        // A min-heap with the next key of each run, and that run's index.
        let mut heads = BinaryHeap::new();
        for (number, run) in runs.iter_mut().enumerate() {
            heads.extend(read_key(run).map_err(failed)?.map(|key| Reverse((key, number))));
        }
        let mut record = Vec::new();
        while let Some(mut head) = heads.peek_mut() {
            let Reverse((key, number)) = *head;
            read_record(&mut runs[number], &mut record).map_err(failed)?;
            take(key, &record)?;
            match read_key(&mut runs[number]).map_err(failed)? {
                Some(key) => *head = Reverse((key, number)),
                None => drop(PeekMut::pop(head)),
            }
        }
        Ok(())
    }

    /// Appends the current run to the file: the key, the length and the bytes of each record.
    fn write_run(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(temporary_file::create(&directories())?.0),
        };
        self.index.sort_unstable_by_key(|(key, _)| *key);
        let start = file.stream_position()?;
        let mut writer = BufWriter::with_capacity(MAX_BUFFER_BYTES, file);
        for (key, range) in self.index.drain(..) {
            pace::step();
            writer.write_all(&key.to_le_bytes())?;
            writer.write_all(&(range.len() as u32).to_le_bytes())?;
            writer.write_all(&self.records[range])?;
        }
        writer.flush()?;
        self.runs.push(start..writer.stream_position()?);
        self.records.clear();
        Ok(())
    }
}

/// The part of a run that was not read yet.
struct RunReader<'a> {
    file: &'a File,
    remaining: Range<u64>,
}

impl Read for RunReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.remaining.end - self.remaining.start).min(buffer.len() as u64) as usize;
        let read = self.file.read_at(&mut buffer[..length], self.remaining.start)?;
        self.remaining.start += read as u64;
        Ok(read)
    }
}

fn read_key(run: &mut impl BufRead) -> io::Result<Option<u128>> {
    if run.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut key = [0; 16];
    run.read_exact(&mut key)?;
    Ok(Some(u128::from_le_bytes(key)))
}

fn read_record(run: &mut impl Read, record: &mut Vec<u8>) -> io::Result<()> {
    let mut length = [0; 4];
    run.read_exact(&mut length)?;
    record.resize(u32::from_le_bytes(length) as usize, 0);
    run.read_exact(record)
}

/// Describes a failure of the temporary file. It creates another one, only to find out which directory is in use.
fn failed(error: impl Into<io::Error>) -> Fault {
    let directories = directories();
    let what = match temporary_file::create(&directories) {
        Ok((_, directory)) => format!("could not use a temporary file in {directory:?}"),
        Err(_) => format!("could not create a temporary file in any of the directories {directories:?}"),
    };
    halt(VERIFY, what).cause(error.into()).hint(
        "set TMPDIR to a writable directory with 400 bytes of space for each event, or compare fewer events with \
         --since; in a read-only container, mount an empty volume at /tmp",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_records_come_back_in_order_with_and_without_a_file() {
        for (memory, count) in [(MEMORY_BYTES, 0), (MEMORY_BYTES, 3000), (2000, 3000), (1, 50)] {
            let mut random = fastrand::Rng::with_seed(count);
            let keys = (0..count).map(|_| random.u128(..700));
            let mut all: Vec<(u128, String)> = keys.map(|key| (key, "x".repeat(key as usize))).collect();
            let mut sorter = Sorter { memory, ..Sorter::default() };
            for (key, record) in &all {
                sorter.push(*key, &SortEntry { id: record.clone(), ..SortEntry::default() }).unwrap();
                assert!(sorter.records.len() < memory);
            }
            assert_eq!(sorter.file.is_some(), memory < MEMORY_BYTES);
            let mut sorted = Vec::new();
            let take = |key, record: SortEntry| {
                sorted.push((key, record.id));
                Ok(())
            };
            sorter.drain(&mut waljet_job::Silent, take).unwrap();
            all.sort();
            assert!(sorted == all);
        }
    }
}

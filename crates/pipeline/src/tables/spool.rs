//! A queue of byte strings that moves to a temporary file once it outgrows its buffer.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read, Seek, Write};

use bytes::Bytes;

use crate::temporary_file;

/// How many bytes stay in memory.
const BUFFER_BYTES: usize = 1024 * 1024;

/// The end at which records are added.
#[derive(Debug, Default)]
pub(super) struct Spool {
    /// The older records.
    file: Option<File>,
    buffer: Vec<u8>,
    records: u64,
}

/// The records of a finished [`Spool`], oldest first.
#[derive(Debug)]
pub(super) struct SpoolReader {
    file: Option<BufReader<File>>,
    buffer: Cursor<Vec<u8>>,
    remaining: u64,
}

impl Spool {
    pub(super) fn push(&mut self, record: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(&record.len().to_ne_bytes());
        self.buffer.extend_from_slice(record);
        self.records += 1;
        if self.buffer.len() < BUFFER_BYTES {
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(temporary_file::create(&temporary_file::directories())?.0),
        };
        file.write_all(&std::mem::take(&mut self.buffer))
    }

    pub(super) fn into_reader(mut self) -> io::Result<SpoolReader> {
        self.file.as_mut().map(File::rewind).transpose()?;
        Ok(SpoolReader {
            file: self.file.map(BufReader::new),
            buffer: Cursor::new(self.buffer),
            remaining: self.records,
        })
    }
}

impl SpoolReader {
    pub(super) fn pop(&mut self) -> io::Result<Option<Bytes>> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        let mut length = [0; size_of::<usize>()];
        self.read(&mut length)?;
        let mut record = vec![0; usize::from_ne_bytes(length)];
        self.read(&mut record)?;
        Ok(Some(record.into()))
    }

    fn read(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        match &mut self.file {
            Some(file) => file.chain(&mut self.buffer).read_exact(bytes),
            None => self.buffer.read_exact(bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_their_order_across_the_file_and_the_buffer() -> io::Result<()> {
        let records: Vec<Vec<u8>> = (0..7).rev().map(|byte| vec![byte; usize::from(byte) * BUFFER_BYTES / 9]).collect();
        let mut spool = Spool::default();
        records.iter().try_for_each(|record| spool.push(record))?;
        assert!(spool.file.is_some() && !spool.buffer.is_empty());
        let mut reader = spool.into_reader()?;
        for record in &records {
            assert_eq!(reader.pop()?.as_deref(), Some(&**record));
        }
        assert_eq!(reader.pop()?, None);
        Ok(())
    }
}

//! The write buffer of a raw connection, which supports vectored writes.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

/// Payloads of at least this size are written from their own buffers, without a copy. Copying a smaller payload is
/// cheaper than adding a slice to the vectored write.
const ZERO_COPY_THRESHOLD: usize = 4096;

/// The space that is reserved for lines at once.
const BLOCK: usize = 64 * 1024;

/// Bytes that wait to be written, in order. Protocol lines and small payloads share blocks; large payloads keep their
/// own buffers.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    /// The sealed blocks and the large payloads, which are ready to be written.
    parts: VecDeque<Bytes>,
    /// The open block, which follows the sealed `parts`.
    last: BytesMut,
    /// The number of bytes in `parts`.
    len: usize,
}

impl WriteBuffer {
    /// Adds a text.
    pub(crate) fn text(&mut self, text: &str) {
        self.copy(text.as_bytes());
    }

    /// Adds a number.
    pub(crate) fn number(&mut self, number: usize) {
        self.text(itoa::Buffer::new().format(number));
    }

    /// Adds a payload.
    pub(crate) fn payload(&mut self, payload: &Bytes) {
        if payload.len() < ZERO_COPY_THRESHOLD {
            self.copy(payload);
        } else {
            self.seal();
            self.len += payload.len();
            self.parts.push_back(payload.clone());
        }
    }

    /// Seals the open block, so that all data can be written. Returns the total size.
    pub(crate) fn seal(&mut self) -> usize {
        if !self.last.is_empty() {
            self.len += self.last.len();
            self.parts.push_back(self.last.split().freeze());
        }
        self.len
    }

    /// Returns the size of the waiting data.
    pub(crate) fn waiting(&self) -> usize {
        self.len + self.last.len()
    }

    fn copy(&mut self, bytes: &[u8]) {
        if self.last.capacity() - self.last.len() < bytes.len() {
            // Start a new block instead of growing this one, which would copy its contents.
            self.seal();
            self.last.reserve(bytes.len().max(BLOCK));
        }
        self.last.extend_from_slice(bytes);
    }
}

/// Exposes only the sealed parts.
impl Buf for WriteBuffer {
    fn remaining(&self) -> usize {
        self.len
    }

    fn chunk(&self) -> &[u8] {
        self.parts.front().map_or(&[], |part| part)
    }

    fn chunks_vectored<'a>(&'a self, into: &mut [IoSlice<'a>]) -> usize {
        let pairs = into.iter_mut().zip(&self.parts);
        pairs.map(|(slice, part)| *slice = IoSlice::new(part)).count()
    }

    fn advance(&mut self, mut count: usize) {
        self.len -= count;
        while let Some(part) = self.parts.front_mut() {
            if count < part.len() {
                part.advance(count);
                return;
            }
            count -= part.len();
            self.parts.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_written_unchanged_in_pieces_of_any_size() {
        for step in [1, 7, 5000, 100_000] {
            let (mut output, mut expected) = (WriteBuffer::default(), Vec::new());
            for size in [0, 3, ZERO_COPY_THRESHOLD - 1, ZERO_COPY_THRESHOLD, 3 * ZERO_COPY_THRESHOLD, 1] {
                let payload = Bytes::from(vec![size as u8; size]);
                output.text("PUB ");
                output.number(size);
                output.payload(&payload);
                expected.extend_from_slice(format!("PUB {size}").as_bytes());
                expected.extend_from_slice(&payload);
            }
            assert_eq!((output.waiting(), output.seal()), (expected.len(), expected.len()));
            let mut written = Vec::new();
            while output.has_remaining() {
                let mut slices = [IoSlice::new(&[]); 4];
                let count = output.chunks_vectored(&mut slices);
                let bytes = slices[..count].iter().flat_map(|slice| slice.iter().copied()).take(step);
                let before = written.len();
                written.extend(bytes);
                output.advance(written.len() - before);
            }
            assert!(written == expected, "{step}");
        }
    }
}

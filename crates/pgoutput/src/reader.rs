//! A bounds-checked reader for protocol fields. All decoding goes through it.
//!
//! | manual | here | bytes |
//! | --- | --- | --- |
//! | `Int`*n* | `u8`, `u16`, `u64`, … | big-endian |
//! | `String` | [`FieldReader::string`] | the bytes, then a zero byte |
//! | `Byte`*n* | [`FieldReader::sized`] | `Int32` with the length, then that many bytes |
//!
//! Each method gets the name of the field, so that an error can say which field was read. No method can panic: it
//! compares the length before it reads.

use std::ops::Range;

use bytes::{Buf, Bytes};
use waljet_event::{Lsn, Timestamp};

use crate::error::{DecodeError, DecodeFault};
use crate::{Oid, Xid};

/// Reads the fields of one message, one after the other.
pub(crate) struct FieldReader {
    /// The message's name, for errors.
    message: &'static str,
    buffer: Bytes,
    /// Where the next field starts.
    at: usize,
}

impl FieldReader {
    /// Starts at the first byte of `buffer`.
    pub(crate) fn new(message: &'static str, buffer: Bytes) -> Self {
        Self { message, buffer, at: 0 }
    }

    /// Sets the message's name, once its first byte is known.
    pub(crate) const fn name(&mut self, message: &'static str) {
        self.message = message;
    }

    /// Reads a byte.
    #[inline]
    pub(crate) fn u8(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        self.array(field).map(u8::from_be_bytes)
    }

    /// Reads an unsigned `Int16`.
    #[inline]
    pub(crate) fn u16(&mut self, field: &'static str) -> Result<u16, DecodeError> {
        self.array(field).map(u16::from_be_bytes)
    }

    /// Reads a signed `Int32`.
    #[inline]
    pub(crate) fn i32(&mut self, field: &'static str) -> Result<i32, DecodeError> {
        self.array(field).map(i32::from_be_bytes)
    }

    /// Reads a position.
    #[inline]
    pub(crate) fn lsn(&mut self, field: &'static str) -> Result<Lsn, DecodeError> {
        self.array(field).map(u64::from_be_bytes).map(Lsn)
    }

    /// Reads a time.
    #[inline]
    pub(crate) fn timestamp(&mut self, field: &'static str) -> Result<Timestamp, DecodeError> {
        self.array(field).map(i64::from_be_bytes).map(Timestamp)
    }

    /// Reads a transaction id.
    #[inline]
    pub(crate) fn xid(&mut self, field: &'static str) -> Result<Xid, DecodeError> {
        self.array(field).map(u32::from_be_bytes).map(Xid)
    }

    /// Reads the identifier of a relation or a type.
    #[inline]
    pub(crate) fn oid(&mut self, field: &'static str) -> Result<Oid, DecodeError> {
        self.array(field).map(u32::from_be_bytes).map(Oid)
    }

    /// Reads a byte that must be 0 or 1.
    #[inline]
    pub(crate) fn bool(&mut self, field: &'static str) -> Result<bool, DecodeError> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            found => Err(self.unknown(field, "0 or 1", found)),
        }
    }

    /// Reads a string. The zero byte at its end is not part of the result.
    pub(crate) fn string(&mut self, field: &'static str) -> Result<Bytes, DecodeError> {
        match self.left().iter().position(|byte| *byte == 0) {
            Some(length) => {
                let from = self.at;
                self.at += length + 1;
                Ok(self.buffer.slice(from..from + length))
            }
            None => Err(self.error(field, 0, DecodeFault::Unterminated { found: self.left().len() })),
        }
    }

    /// Reads a length, then that many bytes.
    pub(crate) fn sized(&mut self, field: &'static str) -> Result<Bytes, DecodeError> {
        self.skip(field).map(|location| self.buffer.slice(location))
    }

    /// Reads a length and skips that many bytes. Returns their range in [`data`](Self::data).
    #[inline]
    pub(crate) fn skip(&mut self, field: &'static str) -> Result<Range<usize>, DecodeError> {
        let length = self.size(field)?;
        if length > self.left().len() {
            return Err(self.too_short(field, length));
        }
        let from = self.at;
        self.at += length;
        Ok(from..self.at)
    }

    /// The whole message.
    pub(crate) const fn data(&self) -> &Bytes {
        &self.buffer
    }

    /// Reads a length or a count. A negative one is an error.
    #[inline]
    pub(crate) fn size(&mut self, field: &'static str) -> Result<usize, DecodeError> {
        let size = self.i32(field)?;
        usize::try_from(size).map_err(|_| self.error(field, size_of::<i32>(), DecodeFault::Negative { found: size }))
    }

    /// Makes a vector for `count` items that take at least `min_size` bytes each.
    ///
    /// The count may be wrong. So no memory is allocated for more items than the received bytes can contain.
    #[inline]
    pub(crate) fn vec<T>(&self, field: &'static str, count: usize, min_size: usize) -> Result<Vec<T>, DecodeError> {
        let bytes = count.saturating_mul(min_size);
        if bytes > self.left().len() {
            return Err(self.too_short(field, bytes));
        }
        Ok(Vec::with_capacity(count))
    }

    /// Returns the remaining bytes.
    pub(crate) fn rest(mut self) -> Bytes {
        self.buffer.advance(self.at);
        self.buffer
    }

    /// Checks that the message has no more bytes.
    #[inline]
    pub(crate) fn finish(&self) -> Result<(), DecodeError> {
        match self.left().len() {
            0 => Ok(()),
            found => Err(self.error("end", 0, DecodeFault::Trailing { found })),
        }
    }

    /// Makes the error for the byte that was just read and is none of the `expected` ones.
    pub(crate) fn unknown(&self, field: &'static str, expected: &'static str, found: u8) -> DecodeError {
        self.error(field, 1, DecodeFault::Unknown { expected, found })
    }

    /// Reads the next `N` bytes.
    #[inline]
    fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], DecodeError> {
        let Some(array) = self.left().first_chunk::<N>().copied() else {
            return Err(self.too_short(field, N));
        };
        self.at += N;
        Ok(array)
    }

    /// The remaining bytes.
    #[inline]
    fn left(&self) -> &[u8] {
        // `at` is never past the end.
        self.buffer.get(self.at..).unwrap_or_default()
    }

    #[cold]
    fn too_short(&self, field: &'static str, expected: usize) -> DecodeError {
        self.error(field, 0, DecodeFault::TooShort { expected, found: self.left().len() })
    }

    /// Makes an error for the field that starts `back` bytes before the next one.
    #[cold]
    fn error(&self, field: &'static str, back: usize, fault: DecodeFault) -> DecodeError {
        let offset = self.at - back;
        DecodeError { message: self.message, field, offset, fault }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that gets an error where it wants a value should stop")]
mod tests {
    use super::*;

    fn reader(bytes: &'static [u8]) -> FieldReader {
        FieldReader::new("Test", Bytes::from_static(bytes))
    }

    fn error(field: &'static str, offset: usize, fault: DecodeFault) -> DecodeError {
        DecodeError { message: "Test", field, offset, fault }
    }

    #[test]
    fn an_error_reports_where_its_field_starts() {
        let mut reader = reader(b"\x01\xff\xff\xff\xffab");
        assert_eq!(reader.bool("first"), Ok(true));
        assert_eq!(reader.size("size"), Err(error("size", 1, DecodeFault::Negative { found: -1 })));
        assert_eq!(reader.i32("third"), Err(error("third", 5, DecodeFault::TooShort { expected: 4, found: 2 })));
        assert_eq!(reader.finish(), Err(error("end", 5, DecodeFault::Trailing { found: 2 })));
        let fault = DecodeFault::Unknown { expected: "0 or 1", found: b'a' };
        assert_eq!(reader.bool("fourth"), Err(error("fourth", 5, fault)));
    }

    #[test]
    fn an_error_reads_as_one_sentence() {
        let error = reader(b"abc").string("name").unwrap_err();
        assert_eq!(
            error.to_string(),
            "Test message: name at byte 0: expected a string with a zero byte at its end, \
             found no zero byte in 3 bytes"
        );
    }

    #[test]
    fn strings_may_be_empty_and_hold_any_other_byte() {
        let mut reader = reader(b"\0\xff\xfe\0");
        assert_eq!(reader.string("empty").unwrap(), "");
        assert_eq!(reader.string("bytes").unwrap(), &b"\xff\xfe"[..]);
        assert_eq!(reader.finish(), Ok(()));
    }

    #[test]
    fn no_memory_is_allocated_for_more_items_than_the_bytes_can_contain() {
        let reader = reader(b"1234567");
        assert_eq!(reader.vec::<u64>("items", 1, 4).unwrap().capacity(), 1);
        let fault = DecodeFault::TooShort { expected: 8, found: 7 };
        assert_eq!(reader.vec::<u64>("items", 2, 4), Err(error("items", 0, fault)));
        assert!(reader.vec::<u64>("items", usize::MAX, 4).is_err());
    }
}

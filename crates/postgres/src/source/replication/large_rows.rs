//! Takes the messages of the replication stream from the socket, without loading values that are too large to publish.
//!
//! PostgreSQL sends a row of up to 1 GB as one message. A message that may have such a value is parsed while it
//! arrives, and the value is replaced by a [placeholder](waljet_pipeline::omitted).

use std::io;

use bytes::{Buf, BufMut, BytesMut};
use postgres_protocol::message::backend::COPY_DATA_TAG;
use tokio::io::AsyncRead;
use waljet_fault::Fault;
use waljet_pipeline::omitted::{MAX_VALUE_BYTES, PREFIX, SUFFIX};

use crate::connect::frames::{Frame, Frames};
use crate::error;

/// The size of the header of `XLogData`. The kind of the `pgoutput` message follows it.
const WAL_HEADER: usize = 25;

/// Like [`Frames`], for a replication stream.
#[derive(Debug)]
pub(crate) struct StreamFrames {
    frames: Frames,
    /// Whether a block of a streamed transaction is open. Each change then begins with a transaction id.
    in_block: bool,
    large: Option<LargeMessage>,
}

impl StreamFrames {
    pub(crate) fn new(frames: Frames) -> Self {
        Self { frames, in_block: false, large: None }
    }

    /// See [`Frames::fill`]. Call [`next`](Self::next) first, until it returns nothing.
    pub(crate) async fn fill<R: AsyncRead + Unpin>(&mut self, stream: &mut R) -> io::Result<usize> {
        // Reserve no space for a whole message before its kind is known.
        if self.large.is_some() || self.frames.unread().len() <= 5 + WAL_HEADER {
            self.frames.fill_for(0, stream).await
        } else {
            self.frames.fill(stream).await
        }
    }

    /// Takes the next message, if all of it was received.
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<Frame>, Fault> {
        if self.large.is_none() {
            if let Some(frame) = self.frames.next()? {
                if frame.tag == COPY_DATA_TAG
                    && frame.payload.first() == Some(&b'w')
                    && let Some(kind @ (b'S' | b'E')) = frame.payload.get(WAL_HEADER)
                {
                    self.in_block = *kind == b'S';
                }
                return Ok(Some(frame));
            }
            self.large = LargeMessage::begin(self.frames.unread(), self.in_block);
        }
        let Some(large) = &mut self.large else { return Ok(None) };
        if !large.take_from(self.frames.unread())? {
            return Ok(None);
        }
        Ok(self.large.take().map(|large| Frame { tag: COPY_DATA_TAG, payload: large.kept.into() }))
    }
}

/// An Insert, Update or Delete that has arrived in part.
#[derive(Debug)]
struct LargeMessage {
    kept: Vec<u8>,
    /// The bytes of the message that follow the current piece.
    remaining: usize,
    /// The bytes of the current piece that have not arrived, and whether they are kept.
    piece: (usize, bool),
    /// How many values of the current tuple follow the current piece.
    values: u16,
}

impl LargeMessage {
    /// Takes the header of the next message, if that is a change of a row which may have a value that is too large.
    fn begin(unread: &mut BytesMut, in_block: bool) -> Option<Self> {
        let [COPY_DATA_TAG, a, b, c, d, b'w', ..] = unread[..] else { return None };
        let size = u32::from_be_bytes([a, b, c, d]) as usize;
        if size <= MAX_VALUE_BYTES || !matches!(unread.get(5 + WAL_HEADER), Some(b'I' | b'U' | b'D')) {
            return None;
        }
        unread.advance(5);
        // The kind, the transaction and the table precede the first tuple.
        let head = WAL_HEADER + 1 + if in_block { 8 } else { 4 };
        Some(Self { kept: Vec::new(), remaining: size - 4 - head, piece: (head, true), values: 0 })
    }

    /// Takes what has arrived of the message. Returns whether it is complete.
    fn take_from(&mut self, unread: &mut BytesMut) -> Result<bool, Fault> {
        loop {
            let (missing, is_kept) = &mut self.piece;
            let taken = unread.len().min(*missing);
            if *is_kept {
                self.kept.reserve(*missing);
                self.kept.extend_from_slice(&unread[..taken]);
            }
            unread.advance(taken);
            *missing -= taken;
            if *missing > 0 || self.remaining == 0 {
                return Ok(*missing == 0);
            }
            let Some(piece) = self.next_piece(unread) else { return Ok(false) };
            let remaining = self.remaining.checked_sub(piece.0);
            self.remaining = remaining.ok_or_else(|| error::protocol("it sent a value that is longer than its row"))?;
            self.piece = piece;
        }
    }

    /// Returns the size of the next tuple header or value, and whether it is kept. `None` if that is not known yet.
    fn next_piece(&mut self, unread: &[u8]) -> Option<(usize, bool)> {
        if self.values == 0 {
            let [_, a, b, ..] = *unread else { return None };
            self.values = u16::from_be_bytes([a, b]);
            return Some((3, true));
        }
        let piece = match *unread {
            [b'n' | b'u', ..] => (1, true),
            [kind, a, b, c, d, ref value @ ..] => {
                let length = u32::from_be_bytes([a, b, c, d]) as usize;
                // The text of a `bytea` value has two digits for each byte.
                let is_hex = length > MAX_VALUE_BYTES && kind == b't' && value.get(..2)? == b"\\x";
                let size = if is_hex { length / 2 - 1 } else { length };
                if size > MAX_VALUE_BYTES {
                    let placeholder = format!("{PREFIX}{size}{SUFFIX}");
                    self.kept.put_u8(b't');
                    self.kept.put_u32(u32::try_from(placeholder.len()).unwrap_or_default());
                    self.kept.put_slice(placeholder.as_bytes());
                }
                (5 + length, size <= MAX_VALUE_BYTES)
            }
            _ => return None,
        };
        self.values -= 1;
        Some(piece)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing value fails the test")]
mod tests {
    use waljet_pgoutput::{ColumnValue, Oid, OldTuple, PgOutputMessage, Tuple, Update};

    use super::*;

    fn copy_data(message: &[u8]) -> Vec<u8> {
        let size = u32::try_from(4 + WAL_HEADER + message.len()).unwrap().to_be_bytes();
        [&[COPY_DATA_TAG][..], &size, b"w", &[0; WAL_HEADER - 1], message].concat()
    }

    fn update(old: &[u8], new: &[u8], in_block: bool) -> Vec<u8> {
        let row = |value| Tuple::from_iter([ColumnValue::Text(b""), ColumnValue::Text(value), ColumnValue::Null]);
        let update = Update { relation: Oid(1), old: Some(OldTuple::Full(row(old))), new: row(new) };
        let data = PgOutputMessage::Update(update).to_bytes().unwrap();
        [&data[..1], if in_block { &[0, 0, 0, 7] } else { &[] }, &data[1..]].concat()
    }

    #[test]
    fn only_values_that_are_too_large_are_replaced_however_the_message_arrives() {
        let (large, hex) = (vec![b'x'; MAX_VALUE_BYTES + 1], [b"\\x", &vec![b'0'; MAX_VALUE_BYTES][..]].concat());
        let placeholder = format!("{PREFIX}{}{SUFFIX}", large.len());
        for first in [b"S", b"E"] {
            let sent = [first.to_vec(), update(&large, &hex, first == b"S"), b"next".to_vec()];
            let bytes = sent.each_ref().map(|message| copy_data(message)).concat();
            let (mut frames, mut at, mut received) = (StreamFrames::new(Frames::default()), 0, Vec::new());
            while at < bytes.len() {
                // Byte by byte, except within the large values.
                let is_in_value = bytes.get(at..at + 4096).is_some_and(|next| next[0] == next[4095] && next[0] != 0);
                let step = if is_in_value { 4096 } else { 1 };
                frames.frames.unread().extend_from_slice(&bytes[at..at + step]);
                at += step;
                while let Some(frame) = frames.next().unwrap() {
                    received.push(frame.payload[WAL_HEADER..].to_vec());
                }
                assert!(frames.frames.unread().len() < 100);
            }
            assert!(
                received == [first.to_vec(), update(placeholder.as_bytes(), &hex, first == b"S"), b"next".to_vec()]
            );
        }
    }
}

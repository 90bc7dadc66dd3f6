//! The messages that protocol version 2 adds for transactions in progress (`streaming`).
//!
//! ```text
//! Stream Start   S  xid:4 first:1
//! Stream Stop    E
//! Stream Commit  c  xid:4 then the fields of Commit
//! Stream Abort   A  xid:4 subxid:4
//! ```
//!
//! A block lasts from Stream Start to Stream Stop. It contains messages of version 1, which have `xid:4` after their
//! kind, except for Origin. Between blocks, committed transactions arrive as in version 1.

use bytes::Bytes;

use crate::decode::{decode_body, decode_commit, decode_origin};
use crate::error::DecodeError;
use crate::reader::FieldReader;
use crate::{Commit, MessageKind, PgOutputMessage, ReplicationOrigin, Xid};

/// A message about a streamed transaction, between blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamMessage {
    /// A block begins.
    Start {
        /// The top-level transaction.
        xid: Xid,
        /// Whether this is its first block.
        is_first: bool,
    },
    /// The top-level transaction was committed.
    Commit(Xid, Commit),
    /// A transaction or one of its subtransactions was rolled back.
    Abort {
        /// The top-level transaction.
        xid: Xid,
        /// What was rolled back: `xid`, or a subtransaction.
        subxid: Xid,
    },
}

/// A message inside a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockMessage {
    /// A message that is **not committed**, with its subtransaction. A logical message always names the top-level
    /// transaction instead.
    Change(Xid, PgOutputMessage),
    /// The server that the transaction first came from.
    Origin(ReplicationOrigin),
    /// The block ends.
    Stop,
}

impl StreamMessage {
    /// Returns whether `data` begins like one of these messages.
    #[must_use]
    #[inline]
    pub fn is_kind_of(data: &[u8]) -> bool {
        matches!(data.first(), Some(b'S' | b'c' | b'A'))
    }

    /// Decodes one whole message.
    ///
    /// # Errors
    ///
    /// The bytes are not exactly one of these messages.
    pub fn decode(data: Bytes) -> Result<Self, DecodeError> {
        let mut reader = FieldReader::new("Stream", data);
        let message = match reader.u8("kind")? {
            b'S' => Self::Start { xid: reader.xid("xid")?, is_first: reader.bool("first block")? },
            b'c' => Self::Commit(reader.xid("xid")?, decode_commit(&mut reader)?),
            b'A' => Self::Abort { xid: reader.xid("xid")?, subxid: reader.xid("subtransaction")? },
            found => return Err(reader.unknown("kind", "S, c or A", found)),
        };
        reader.finish().map(|()| message)
    }
}

impl BlockMessage {
    /// Decodes one whole message. Names, rows and content are slices of `data`.
    ///
    /// # Errors
    ///
    /// The bytes are not exactly one message that a block may contain.
    pub fn decode(data: Bytes) -> Result<Self, DecodeError> {
        let mut reader = FieldReader::new("streamed", data);
        let byte = reader.u8("kind")?;
        let message = match MessageKind::from_byte(byte) {
            None if byte == b'E' => Self::Stop,
            None | Some(MessageKind::Begin | MessageKind::Commit) => {
                return Err(reader.unknown("kind", "a change or E", byte));
            }
            Some(MessageKind::Origin) => Self::Origin(decode_origin(&mut reader)?),
            Some(kind) => Self::Change(reader.xid("xid")?, decode_body(kind, &mut reader)?),
        };
        reader.finish().map(|()| message)
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::{Lsn, Timestamp};

    use super::*;
    use crate::{ColumnValue, Insert, Oid, Tuple};

    /// Checks that exactly these bytes are the message: no byte less, and none more.
    fn assert_layout<M: PartialEq + std::fmt::Debug>(
        decode: fn(Bytes) -> Result<M, DecodeError>,
        data: &[u8],
        message: M,
    ) {
        assert_eq!(decode(Bytes::copy_from_slice(data)), Ok(message));
        assert!((0..data.len()).all(|end| decode(Bytes::copy_from_slice(&data[..end])).is_err()));
        assert!(decode([data, b"\0"].concat().into()).is_err());
    }

    #[test]
    fn messages_between_blocks_have_the_layouts_of_the_manual() {
        let (decode, xid) = (StreamMessage::decode, Xid(7));
        assert_layout(decode, b"S\0\0\0\x07\x01", StreamMessage::Start { xid, is_first: true });
        assert_layout(decode, b"A\0\0\0\x07\0\0\0\x08", StreamMessage::Abort { xid, subxid: Xid(8) });
        let commit = Commit { flags: 0, commit_lsn: Lsn(1), end_lsn: Lsn(2), commit_time: Timestamp(3) };
        let data = b"c\0\0\0\x07\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03";
        assert_layout(decode, data, StreamMessage::Commit(xid, commit));
    }

    #[test]
    fn in_a_block_all_but_origin_and_stop_name_their_transaction() {
        let decode = BlockMessage::decode;
        let insert = PgOutputMessage::Insert(Insert { relation: Oid(9), new: Tuple::from_iter([ColumnValue::Null]) });
        assert_layout(decode, b"I\0\0\0\x07\0\0\0\x09N\0\x01n", BlockMessage::Change(Xid(7), insert));
        let origin = ReplicationOrigin { commit_lsn: Lsn::ZERO, name: "a".into() };
        assert_layout(decode, b"O\0\0\0\0\0\0\0\0a\0", BlockMessage::Origin(origin));
        assert_layout(decode, b"E", BlockMessage::Stop);
        for kind in *b"BCScA" {
            assert!(decode(vec![kind; 25].into()).is_err_and(|error| error.field == "kind"));
        }
    }

    #[test]
    fn only_start_commit_and_abort_are_taken_between_blocks() {
        assert_eq!(Vec::from_iter((0..=u8::MAX).filter(|kind| StreamMessage::is_kind_of(&[*kind]))), b"ASc");
    }
}

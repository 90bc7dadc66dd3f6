//! The message that goes to the stream.

use bytes::Bytes;
use bytestring::ByteString;
use waljet_event::{OrderingKey, Position, Subject, Timestamp};

use crate::{Headers, PackedRow};

/// One event as it goes to the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboundMessage {
    /// The event's position in the database's history.
    pub position: Position,
    /// When its transaction was committed.
    pub commit_time: Timestamp,
    /// The event id, sent as `Nats-Msg-Id`.
    pub id: ByteString,
    /// The event's ordering key.
    pub key: OrderingKey,
    /// The subject to publish to.
    pub subject: Subject,
    /// All headers except those that a sink adds for its mode.
    pub headers: Headers,
    /// The bytes of the payload column, or the CloudEvent that contains them.
    pub payload: Bytes,
    /// The columns of its row: if it becomes a dead letter, they are stored.
    pub row: PackedRow,
    /// The size of the buffers that the row keeps in memory: its own data, and data that was received between the
    /// previous event and this one.
    pub received: usize,
}

impl OutboundMessage {
    /// Returns whether its id is a UUID, perhaps after a prefix. Another publisher does not use such an id by chance.
    #[must_use]
    pub fn has_uuid(&self) -> bool {
        let is_valid_at = |(at, byte): (usize, &u8)| match at {
            8 | 13 | 18 | 23 => *byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        };
        self.id.as_bytes().last_chunk::<36>().is_some_and(|text| text.iter().enumerate().all(is_valid_at))
    }

    /// Returns all memory that the message holds, which counts for the limit of unacknowledged bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        // A payload that is a slice of the row is already counted in `received`.
        let extra_payload_bytes = if self.row.payload().is_some_and(|row| row.as_ptr() == self.payload.as_ptr()) {
            0
        } else {
            self.payload.len()
        };
        self.subject.as_str().len() + self.headers.as_str().len() + extra_payload_bytes + self.received
    }
}

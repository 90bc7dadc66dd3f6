//! A stored message, and its position in the stream.
//!
//! A position must stay valid across a *refill*, in which the relay restores lost events at their original sequences.
//! A refill changes the storage time, so a position also has a fingerprint of its event.

use bytes::Bytes;
use waljet_event::Timestamp;
use waljet_event::headers::{FILLER, FIRST_STORED, MSG_ID, POSITION, parse_commit_time};

use crate::PackedHeaders;

/// A position in the stream: everything up to this message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StreamPosition {
    /// The message's sequence; 0 is before the first one.
    pub sequence: u64,
    /// When the stream first stored it, in microseconds since 2000. Another message with the same sequence has another
    /// time. After a refill, the time is only about the same as before. 0 if unknown.
    pub stored_at: i64,
    /// Identifies the event together with its sequence, also after a refill. 0 if it is unknown, or if no relay has
    /// published the message.
    pub fingerprint: i64,
}

impl StreamPosition {
    /// Returns a position whose message was not read.
    #[must_use]
    pub const fn new(sequence: u64, stored_at: i64) -> Self {
        Self { sequence, stored_at, fingerprint: 0 }
    }

    /// Adds the original storage time and the fingerprint from the message's headers. `header` looks up a value by
    /// name.
    #[must_use]
    pub(crate) fn with_headers<'a>(self, header: impl Fn(&str) -> Option<&'a str>) -> Self {
        let first_stored = header(FIRST_STORED).and_then(parse_commit_time);
        let event = header(MSG_ID).zip(header(POSITION));
        Self {
            sequence: self.sequence,
            stored_at: first_stored.map_or(self.stored_at, |time| time.0),
            fingerprint: event.map_or(0, |(id, position)| fingerprint(self.sequence, id, position)),
        }
    }

    /// Returns whether both name the same message, or the same event before and after a refill.
    #[must_use]
    pub fn is_same_message(self, other: Self) -> bool {
        let is_same_event = self.fingerprint != 0 && self.fingerprint == other.fingerprint;
        self.sequence == other.sequence && (self.stored_at == other.stored_at || is_same_event)
    }
}

/// Hashes an event's sequence, id and WAL position with FNV-1a. Databases store the result, so it must never change. It
/// is positive, because 0 means "no fingerprint".
///
/// A catch-up (publishing from the outbox table) gives an event another WAL position, so it has another fingerprint
/// even if it gets its old sequence by chance. The timeline is left out: after a failover, a slot sends the same event
/// with the new one.
fn fingerprint(sequence: u64, id: &str, position: &str) -> i64 {
    let lsn_and_ordinal = position.splitn(3, ':').last().unwrap_or_default();
    let bytes = sequence.to_le_bytes().into_iter().chain(id.bytes()).chain(lsn_and_ordinal.bytes());
    let hash =
        bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    (hash >> 1).cast_signed().max(1)
}

/// A message as the stream holds it.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// The message's position in the stream.
    pub position: StreamPosition,
    /// The subject under which it is stored.
    pub subject: String,
    /// The headers, as they were sent.
    pub headers: PackedHeaders,
    /// The payload. It may be empty if only the headers were requested.
    pub payload: Bytes,
}

impl Message {
    /// Creates a message from the sequence and time that the server `reported`.
    #[must_use]
    pub fn new(reported: StreamPosition, subject: String, headers: PackedHeaders, payload: Bytes) -> Self {
        Self { position: reported.with_headers(|name| headers.get(name)), subject, headers, payload }
    }

    pub(crate) fn without_payload(self) -> Self {
        Self { payload: Bytes::new(), ..self }
    }

    /// Returns the bytes of its headers and its payload.
    pub(crate) fn size(&self) -> usize {
        self.headers.bytes() + self.payload.len()
    }

    /// Returns whether the message is a filler: a placeholder for an event that a refill cannot restore.
    #[must_use]
    pub fn is_filler(&self) -> bool {
        self.position.fingerprint == 0 && self.headers.get(FILLER).is_some()
    }
}

/// The delivery metadata that JetStream encodes in the reply subject of a consumed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryMetadata {
    /// The message's position in the stream.
    pub position: StreamPosition,
    /// The consumer sequence: how many messages the consumer has delivered, including this one.
    pub number: u64,
    /// How many more messages are pending on the consumer's replica.
    pub pending: u64,
}

impl DeliveryMetadata {
    /// Parses `$JS.ACK.<stream>.<consumer>.<deliveries>.<sequence>.<number>.<time>.<pending>`. Domain and account may
    /// come before the stream, and then one more token at the end.
    #[must_use]
    pub fn parse(reply: &[u8]) -> Option<Self> {
        let tokens = reply.split(|byte| *byte == b'.');
        // The short form has 9 tokens, and the long form has two more before the sequence.
        let before = if tokens.clone().count() == 9 { 5 } else { 7 };
        let mut tokens = tokens.skip(before);
        let mut next = || std::str::from_utf8(tokens.next()?).ok()?.parse::<u64>().ok();
        let (sequence, number, nanos, pending) = (next()?, next()?, next()?, next()?);
        let stored_at = Timestamp::from_unix_micros(i64::try_from(nanos / 1000).ok()?).0;
        Some(Self { position: StreamPosition::new(sequence, stored_at), number, pending })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::micros;

    #[test]
    fn each_form_of_the_reply_subject_has_the_position_of_the_stored_message() {
        let position = StreamPosition::new(7, micros("2026-11-18T11:06:40.123456789Z"));
        for (before, after) in [("", ""), ("_.hash.", ""), ("_.hash.", ".token")] {
            let reply = format!("$JS.ACK.{before}S.c.1.7.9.1795000000123456789.3{after}");
            assert_eq!(
                DeliveryMetadata::parse(reply.as_bytes()),
                Some(DeliveryMetadata { position, number: 9, pending: 3 })
            );
        }
        assert_eq!(DeliveryMetadata::parse(b"$JS.ACK.S"), None);
    }
}

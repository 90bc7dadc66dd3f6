//! A stored message, and its place in the stream.

use bytes::Bytes;
use waljet_event::Timestamp;

use crate::PackedHeaders;

/// A position in the stream: everything up to this message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StreamPosition {
    /// The message's sequence; 0 is before the first one.
    pub sequence: u64,
    /// When the stream stored it, in microseconds since 2000. Another message with the same sequence has another time.
    /// 0 if unknown.
    pub stored_at: i64,
}

/// A message as the stream holds it.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// Where it is.
    pub position: StreamPosition,
    /// The subject under which it is stored.
    pub subject: String,
    /// Its headers, as they were sent.
    pub headers: PackedHeaders,
    /// Its payload. It may be empty if only the headers were asked for.
    pub payload: Bytes,
}

/// What the reply subject of a delivered message says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Where the message is.
    pub position: StreamPosition,
    /// How many messages the consumer has delivered, with this one.
    pub number: u64,
    /// How many more its replica has.
    pub pending: u64,
}

impl Receipt {
    /// Parses `$JS.ACK.<stream>.<consumer>.<deliveries>.<sequence>.<number>.<time>.<pending>`. Domain and account may
    /// come before the stream, and then one more token at the end.
    #[must_use]
    pub fn parse(reply: &[u8]) -> Option<Self> {
        let tokens = reply.split(|byte| *byte == b'.');
        let before = if tokens.clone().count() == 9 { 5 } else { 7 };
        let mut tokens = tokens.skip(before);
        let mut next = || std::str::from_utf8(tokens.next()?).ok()?.parse::<u64>().ok();
        let (sequence, number, nanos, pending) = (next()?, next()?, next()?, next()?);
        let stored_at = Timestamp::from_unix_micros(i64::try_from(nanos / 1000).ok()?).0;
        Some(Self { position: StreamPosition { sequence, stored_at }, number, pending })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::micros;

    #[test]
    fn each_form_of_the_reply_subject_has_the_position_of_the_stored_message() {
        let position = StreamPosition { sequence: 7, stored_at: micros("2026-11-18T11:06:40.123456789Z") };
        for (before, after) in [("", ""), ("_.hash.", ""), ("_.hash.", ".token")] {
            let reply = format!("$JS.ACK.{before}S.c.1.7.9.1795000000123456789.3{after}");
            assert_eq!(Receipt::parse(reply.as_bytes()), Some(Receipt { position, number: 9, pending: 3 }));
        }
        assert_eq!(Receipt::parse(b"$JS.ACK.S"), None);
    }
}

//! Converts the forms in which NATS returns a stored message without its payload.

use memchr::memmem;
use waljet_event::{Timestamp, headers};
pub(crate) use waljet_pipeline::read_back::StoredHeaders;
use waljet_stream::headers::value as header;
use waljet_stream::response::{self, EncodedMessage, ResponseError};

/// Parses a response to `STREAM.MSG.GET` into the information that a publisher needs.
pub(crate) fn stored(response: &[u8]) -> Result<Option<StoredHeaders>, ResponseError> {
    Ok(response::message(response)?.map(|found| MessageHead::from(found).stored_headers()))
}

/// Returns whether these are the headers of a marker, which the server writes for a removed message
/// (`subject_delete_marker_ttl`, and operations of buckets).
pub(crate) fn is_marker(block: &[u8]) -> bool {
    let has = |name: &[u8]| memmem::find(block, name).is_some();
    has(b"\r\nNats-Marker-Reason:") || has(b"\r\nKV-Operation:")
}

/// A stored message without its body. It comes from the stream's leader, or from a consumer.
#[derive(Debug)]
pub(crate) struct MessageHead {
    pub(crate) seq: u64,
    pub(crate) subject: String,
    /// When the message was first stored, in RFC 3339 format. If the relay has restored a lost message, this is still
    /// the original time.
    pub(crate) time: String,
    /// The raw header block, in wire format.
    pub(crate) headers: Vec<u8>,
}

impl MessageHead {
    /// Returns the information that a publisher needs.
    pub(crate) fn stored_headers(&self) -> StoredHeaders {
        StoredHeaders::new(self.seq, |name| header(&self.headers, name))
    }
}

impl From<EncodedMessage> for MessageHead {
    fn from(found: EncodedMessage) -> Self {
        let block = found.headers().unwrap_or_default();
        let time = header(&block, headers::FIRST_STORED).map_or(found.time, str::to_owned);
        Self { headers: block, seq: found.seq, subject: found.subject, time }
    }
}

impl From<waljet_stream::Message> for MessageHead {
    fn from(message: waljet_stream::Message) -> Self {
        Self {
            seq: message.position.sequence,
            subject: message.subject,
            time: headers::commit_time(Timestamp(message.position.stored_at)).unwrap_or_default(),
            headers: message.headers.block().into_bytes(),
        }
    }
}

impl From<MessageHead> for waljet_stream::Message {
    fn from(head: MessageHead) -> Self {
        let stored_at = headers::parse_commit_time(&head.time).map_or(0, |time| time.0);
        let headers = waljet_stream::PackedHeaders::new(&waljet_stream::headers::parse(&head.headers));
        Self::new(waljet_stream::StreamPosition::new(head.seq, stored_at), head.subject, headers, bytes::Bytes::new())
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn a_header_is_found_by_its_exact_name() {
        let block = b"NATS/1.0\r\nNats-Msg-Id: 7\r\nWaljet-Position: 1:1:0/5:2\r\n\r\n";
        assert_eq!(header(block, headers::POSITION), Some("1:1:0/5:2"));
        assert_eq!(header(block, "waljet-position"), None);
        assert_eq!(header(&[0xff, 0xfe], headers::POSITION), None);
        assert_eq!(header(b"", headers::POSITION), None);
    }

    #[test]
    fn markers_of_the_server_are_distinguished_from_published_messages() {
        let is_marker = |text: &[u8]| {
            response::message(text).ok().flatten().is_some_and(|found| is_marker(&MessageHead::from(found).headers))
        };
        let of = |headers: &str| {
            let text = STANDARD.encode(format!("NATS/1.0\r\n{headers}\r\n\r\n"));
            is_marker(format!("{{\"message\":{{\"subject\":\"a\",\"seq\":7,\"hdrs\":\"{text}\"}}}}").as_bytes())
        };
        assert!(of("Nats-Marker-Reason: MaxAge\r\nNats-TTL: 1s") && of("Nats-TTL: 1s\r\nKV-Operation: PURGE"));
        assert!(!of("Nats-Msg-Id: KV-Operation:") && !is_marker(br#"{"message":{"seq":7}}"#) && !is_marker(b"{}"));
    }
}

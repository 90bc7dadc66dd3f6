//! Parses what the relay needs from a message in the stream: its sequence, and the headers that identify its event.
//! After a restart or a failure, the relay reads these back to find out which events it must not publish again.
//!
//! A stream can hold four kinds of messages, and each sets different fields of [`StoredHeaders`]:
//!
//! | message | identified by |
//! | --- | --- |
//! | an ordinary event | `position` (its place in the WAL) and `id` |
//! | a retried dead letter, which was published out of order | `late` and `id` |
//! | a *copy*: an old event that `waljet replay` has published again | `copy` |
//! | a message of another publisher | `id`, if it has one |
//!
//! Ids are kept as digests (hashes), to save memory.

use memchr::memmem;
use waljet_event::{Position, Timestamp, headers, kept_copy_key};
use waljet_pipeline::IdDigest;
use waljet_stream::headers::value as header;
use waljet_stream::response::{self, EncodedMessage, ResponseError};

use super::foreign_id::ForeignId;

/// The information about a stored message that a publisher needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredHeaders {
    /// The message's stream sequence.
    pub(crate) sequence: u64,
    /// The event's WAL position, if waljet published the message.
    pub(crate) position: Option<Position>,
    /// Whether the message has a position that does not give its order in the stream: the position cannot be parsed,
    /// for example because another relay version wrote it, or the message is a retried dead letter.
    pub(crate) unreadable: bool,
    /// The event's commit time, if the message has that header.
    pub(crate) commit_time: Option<Timestamp>,
    /// The digest of the event id, in whichever header its publisher sent it.
    pub(crate) id: Option<IdDigest>,
    /// Whether `id` is a number that is not the `Nats-Msg-Id`. Such ids are not globally unique: the tables of other
    /// services use the same numbers.
    pub(crate) is_id_local: bool,
    /// For a copy that a replay published: the digest that identifies the copy within that replay. A copy never counts
    /// as the original event, even if it has the same id.
    pub(crate) copy: Option<IdDigest>,
    /// The WAL position of a retried dead letter. It was published late, so the position says nothing about its order
    /// in the stream.
    pub(crate) late: Option<Position>,
}

impl StoredHeaders {
    /// Parses a header block.
    pub(crate) fn read(sequence: u64, block: &[u8]) -> Self {
        Self::new(sequence, |name| header(block, name))
    }

    /// Reads the headers; `header` returns a value by its name.
    pub(crate) fn new<'a>(sequence: u64, header: impl Fn(&str) -> Option<&'a str>) -> Self {
        let own_id = || header(headers::MSG_ID).map(|sent| IdDigest::of(&headers::decoded(sent)));
        if let Some(run) = header(headers::REPLAY) {
            // A copy that keeps the id of its original is identified by that id together with the name of the replay.
            let kept_id = header(headers::MSG_ID).filter(|id| header(headers::REPLAY_ID) == Some(*id));
            let copy = kept_id.map(|id| IdDigest::of(&kept_copy_key(&headers::decoded(id), run))).or_else(own_id);
            return Self { sequence, copy, ..Self::default() };
        }
        let position = header(headers::POSITION);
        // A message without a position is from another publisher, which may have put the id into another header.
        let (id, is_id_local) = match position {
            Some(_) => (own_id(), false),
            None => match ForeignId::find(&header) {
                Some(found) if !found.is_ambiguous => {
                    let is_id_local = found.is_number() && header(headers::MSG_ID) != Some(&found.id);
                    (Some(IdDigest::of(&found.id)), is_id_local)
                }
                _ => (None, false),
            },
        };
        let parsed: Option<Position> = position.and_then(|text| text.parse().ok());
        let commit_time = header(headers::COMMIT_TIME).and_then(headers::parse_commit_time);
        if header(headers::DEAD_LETTER).is_some() {
            return Self { sequence, unreadable: true, commit_time, id, late: parsed, ..Self::default() };
        }
        let unreadable = position.is_some() && parsed.is_none();
        Self { sequence, position: parsed, unreadable, commit_time, id, is_id_local, ..Self::default() }
    }

    /// Returns the digest by which a message without a position is matched to an event. With `compares_subjects`, or
    /// for a local id, the digest includes the subject.
    pub(crate) fn foreign_digest(&self, subject: &str, compares_subjects: bool) -> Option<IdDigest> {
        self.id.map(|id| if compares_subjects || self.is_id_local { id.under(subject) } else { id })
    }
}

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
        StoredHeaders::read(self.seq, &self.headers)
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
    fn an_encoded_id_is_the_id_of_its_event() {
        let id = |sent: &'static str| StoredHeaders::new(7, |name| (name == headers::MSG_ID).then_some(sent)).id;
        // A stream may also have ids that an earlier release sent as plain UTF-8.
        for sent in ["=?UTF-8?Q?Zo=C3=AB?=", "Zo\u{eb}"] {
            assert_eq!(id(sent), Some(IdDigest::of("Zo\u{eb}")));
        }
        assert_eq!(id("=?UTF-8?Q?a_?="), Some(IdDigest::of("a ")));
        assert_ne!(id("a"), id("=?UTF-8?Q?a_?="));
    }

    #[test]
    fn quotes_are_part_of_an_id_only_in_a_message_of_waljet() {
        let id = |block: &str| StoredHeaders::read(7, format!("NATS/1.0\r\n{block}\r\n\r\n").as_bytes()).id;
        assert_eq!(id("Nats-Msg-Id: \"a\""), Some(IdDigest::of("a")));
        assert_eq!(id("Nats-Msg-Id: \"a\"\r\nWaljet-Position: 1:1:0/5:2"), Some(IdDigest::of("\"a\"")));
    }

    #[test]
    fn a_copy_has_neither_id_nor_position_of_an_event() {
        let of = |headers: &[(&str, &'static str)]| {
            StoredHeaders::new(7, |name| headers.iter().find(|(found, _)| *found == name).map(|(_, value)| *value))
        };
        let id = Some(IdDigest::of("a"));
        let event = [(headers::MSG_ID, "a"), (headers::POSITION, "1:1:0/5:2")];
        assert_eq!((of(&event).id, of(&event).copy, of(&event).position.is_some()), (id, None, true));
        let copy = [event[0], event[1], (headers::REPLAY, "r")];
        assert_eq!(of(&copy), StoredHeaders { sequence: 7, copy: id, ..StoredHeaders::default() });
        assert!(of(&[(headers::POSITION, "odd")]).unreadable);
    }

    #[test]
    fn the_position_of_a_dead_letter_does_not_show_its_place_in_the_stream() {
        let of = [(headers::MSG_ID, "a"), (headers::POSITION, "1:1:0/5:2"), (headers::DEAD_LETTER, "retry")];
        let found = StoredHeaders::new(7, |name| of.iter().find(|(found, _)| *found == name).map(|(_, value)| *value));
        assert_eq!((found.position, found.id), (None, Some(IdDigest::of("a"))));
        assert!(found.late.is_some() && found.unreadable);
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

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

use waljet_event::{Position, Timestamp, headers, kept_copy_key};

use super::foreign_id::ForeignId;
use crate::IdDigest;

/// The information about a stored message that a publisher needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredHeaders {
    /// The message's stream sequence.
    pub sequence: u64,
    /// The event's WAL position, if waljet published the message.
    pub position: Option<Position>,
    /// Whether the message has a position that does not give its order in the stream: the position cannot be parsed,
    /// for example because another relay version wrote it, or the message is a retried dead letter.
    pub unreadable: bool,
    /// The event's commit time, if the message has that header.
    pub commit_time: Option<Timestamp>,
    /// The digest of the event id, in whichever header its publisher sent it.
    pub id: Option<IdDigest>,
    /// Whether `id` is a number that is not the `Nats-Msg-Id`. Such ids are not globally unique: the tables of other
    /// services use the same numbers.
    pub is_id_local: bool,
    /// For a copy that a replay published: the digest that identifies the copy within that replay. A copy never counts
    /// as the original event, even if it has the same id.
    pub copy: Option<IdDigest>,
    /// The WAL position of a retried dead letter. It was published late, so the position says nothing about its order
    /// in the stream.
    pub late: Option<Position>,
}

impl StoredHeaders {
    /// Reads the headers; `header` returns a value by its name.
    pub fn new<'a>(sequence: u64, header: impl Fn(&str) -> Option<&'a str>) -> Self {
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
    #[must_use]
    pub fn foreign_digest(&self, subject: &str, compares_subjects: bool) -> Option<IdDigest> {
        self.id.map(|id| if compares_subjects || self.is_id_local { id.under(subject) } else { id })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let id = |position: Option<&'static str>| {
            let header = |name: &str| {
                if name == headers::MSG_ID { Some("\"a\"") } else { position.filter(|_| name == headers::POSITION) }
            };
            StoredHeaders::new(7, header).id
        };
        assert_eq!(id(None), Some(IdDigest::of("a")));
        assert_eq!(id(Some("1:1:0/5:2")), Some(IdDigest::of("\"a\"")));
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
}

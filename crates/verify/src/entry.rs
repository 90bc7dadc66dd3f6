//! The compact record that represents a row or a message while `waljet verify` compares the outbox with the stream. It
//! holds digests instead of payloads. Its protobuf encoding is used only for the temporary sort file.

use prost::{Enumeration, Message};

/// One fact about an event id.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SortEntry {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(enumeration = "EntryKind")]
    pub(super) kind: i32,
    /// The value of a row's sequence column, the sequence of a message, or the number of a line.
    #[prost(int64, optional)]
    pub(super) sequence: Option<i64>,
    /// When the row was written, the message was stored, or the waiting event was committed.
    #[prost(int64, optional)]
    pub(super) time: Option<i64>,
    #[prost(message, optional)]
    pub(super) content: Option<Content>,
    /// The digest of a row's ordering key, which identifies its aggregate.
    #[prost(fixed64)]
    pub(super) key: u64,
    /// The index of a row's table in the configuration.
    #[prost(uint32)]
    pub(super) table: u32,
    /// The position in a message that waljet published.
    #[prost(message, optional)]
    pub(super) position: Option<WalPosition>,
    /// How the payload violates its schema: empty if it is valid, `None` if it has no schema.
    #[prost(string, optional)]
    pub(super) violation: Option<String>,
    /// The digest of a row's subject, if the stream has a limit for each subject.
    #[prost(fixed64)]
    pub(super) subject: u64,
    /// The subject and headers. Set only if another relay's stream is compared.
    #[prost(message, optional)]
    pub(super) metadata: Option<Metadata>,
}

/// The subject and headers of a message.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Metadata {
    /// `None` if the stream has transformed it.
    #[prost(string, optional, tag = "1")]
    pub(super) subject: Option<String>,
    #[prost(message, repeated)]
    pub(super) headers: Vec<Header>,
}

/// A header with the digest of its value.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Header {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(fixed64)]
    pub(super) value: u64,
}

/// Where an entry comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(super) enum EntryKind {
    /// A row that should have a message.
    Row = 0,
    /// A row that a rule of the route drops.
    DroppedRow = 1,
    /// A row that cannot be published as it is.
    RefusedRow = 2,
    /// A row outside the time span or the publication's row filter.
    OtherRow = 3,
    /// A message.
    Message = 4,
    /// The message of a dead letter that was retried. It may come after later events of its aggregate.
    Retried = 5,
    /// A copy that a replay published.
    Copy = 6,
    /// An event that the relay has yet to publish from its slot.
    InSlot = 7,
    /// An open dead letter, or an event that waits behind one.
    DeadLetter = 8,
    /// A dead letter whose content an operator has changed.
    Edited = 9,
    /// A dead letter that an operator has discarded, or has published with another id.
    Discarded = 10,
}

/// The digests of the parts of a message.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Content {
    #[prost(fixed64, tag = "1")]
    pub(super) payload: u64,
    /// `None` if subjects cannot be compared.
    #[prost(fixed32, optional)]
    pub(super) subject: Option<u32>,
    /// `None` if headers cannot be compared.
    #[prost(fixed32, optional)]
    pub(super) headers: Option<u32>,
    /// 16 bits for each header that the configuration can turn on and off; 0 if it is absent.
    #[prost(fixed64)]
    pub(super) optional_headers: u64,
}

impl Content {
    /// Describes the first part that differs, or returns `None`. A subject or a header that only one side has is not
    /// compared.
    pub(super) fn difference(&self, other: &Self) -> Option<&'static str> {
        let differ = |one: Option<u32>, other| one.zip(other).is_some_and(|(one, other)| one != other);
        // Extracts the 16-bit digest of one optional header, or `None` if that header is absent.
        let optional = |content: &Self, shift: u32| {
            Some((content.optional_headers >> shift) as u32 & 0xffff).filter(|bits| *bits != 0)
        };
        let optional_headers_differ =
            [0, 16, 32, 48].into_iter().any(|shift| differ(optional(self, shift), optional(other, shift)));
        if self.payload != other.payload {
            Some("another payload")
        } else if differ(self.subject, other.subject) {
            Some("another subject")
        } else {
            (differ(self.headers, other.headers) || optional_headers_differ).then_some("other headers")
        }
    }
}

/// A [`Position`](waljet_event::Position), with a digest in place of its history (cluster and timeline).
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct WalPosition {
    #[prost(fixed32, tag = "1")]
    pub(super) history: u32,
    #[prost(uint64)]
    pub(super) commit_lsn: u64,
    #[prost(uint64)]
    pub(super) ordinal: u64,
    /// Whether a catch-up published the event from the table. Then the position is the catch-up's, and not the
    /// commit's.
    #[prost(bool)]
    pub(super) from_table: bool,
}

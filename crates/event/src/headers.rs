//! The headers that waljet sets, and the form of their values.
//!
//! A value that is not ASCII is sent as an encoded word: see [`encoded`].

mod word;

pub use self::word::{decoded, decoded_start, encoded, is_plain, is_word};
pub use crate::timestamp::{commit_time, parse_commit_time};

/// The event id, by which JetStream detects duplicates.
pub const MSG_ID: &str = "Nats-Msg-Id";
/// The event's [`Position`](crate::Position).
pub const POSITION: &str = "Waljet-Position";
/// When the transaction was committed: RFC 3339, UTC, microseconds.
pub const COMMIT_TIME: &str = "Waljet-Commit-Time";
/// `null` if the payload was SQL NULL, which is why the body is empty.
pub const PAYLOAD: &str = "Waljet-Payload";
/// `split` if the event's transaction should have been stored as a whole, but exceeded a limit.
pub const ATOMIC: &str = "Waljet-Atomic";
/// `retry` or `parked` if the event was a dead letter, or waited behind one. Then it is later in the stream than its
/// position shows.
pub const DEAD_LETTER: &str = "Waljet-Dead-Letter";
/// Set by NATS on a delete marker, which it writes when the last message of a subject is removed. A delete marker is
/// not an event.
pub const MARKER_REASON: &str = "Nats-Marker-Reason";
/// The run that published this copy of an event. A message without this header is the event itself.
pub const REPLAY: &str = "Waljet-Replay";
/// The id of the original event.
pub const REPLAY_ID: &str = "Waljet-Replay-Id";
/// The position of the original event, if it is known.
pub const REPLAY_POSITION: &str = "Waljet-Replay-Position";
/// The second half of the ordering key.
pub const AGGREGATE_ID: &str = "Aggregate-Id";
/// The first half of the ordering key.
pub const AGGREGATE_TYPE: &str = "Aggregate-Type";
/// The type of the event.
pub const EVENT_TYPE: &str = "Event-Type";
/// The whole type of an event whose table has no aggregate type. Such a message has no [`AGGREGATE_TYPE`].
pub const WHOLE_TYPE: &str = "Waljet-Type";
/// The version of the payload's schema.
pub const SCHEMA_VERSION: &str = "Schema-Version";
/// The tenant column, or a row's own header of this name. It applies only to a message without [`OWN_TENANT_ID`].
pub const TENANT_ID: &str = "Tenant-Id";
/// The tenant column, if the table has one; empty for NULL. Unlike [`TENANT_ID`], no header of a row can set it.
pub const OWN_TENANT_ID: &str = "Waljet-Tenant-Id";
/// When the row was written, if the event was read from the table: RFC 3339, UTC, microseconds.
pub const ROW_TIME: &str = "Waljet-Row-Time";
/// The transaction that wrote this row.
pub const ROW_XID: &str = "Waljet-Row-Xid";
/// When the event of a repeating timer was due: RFC 3339, UTC, microseconds.
pub const DUE_TIME: &str = "Waljet-Due-Time";
/// The media type of the payload.
pub const CONTENT_TYPE: &str = "Content-Type";
/// When the event was first stored, if a refill has stored it again: RFC 3339, UTC, microseconds.
pub const FIRST_STORED: &str = "Waljet-First-Stored";
/// Marks a message that only uses up a sequence during a refill, and is deleted at once. A filler is not an event.
pub const FILLER: &str = "Waljet-Filler";

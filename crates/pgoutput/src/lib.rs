//! The wire formats of PostgreSQL logical replication: bytes to messages and back, without I/O.
//!
//! This crate must not depend on sockets, clocks or a runtime. So it can be fuzzed and measured alone. The modules, in
//! the order in which the bytes of one change pass through them:
//!
//! 1. `replication`: the payload of one `CopyData` message is an [`XLogData`] or a [`PrimaryKeepalive`]. The client
//!    replies with a [`StandbyStatusUpdate`].
//! 2. `decode`: the data of an `XLogData` is one [`PgOutputMessage`] of protocol version 1. Its first byte is its
//!    [`MessageKind`]. Version 2 adds the messages of `streamed`.
//! 3. `message` and `tuple`: the content of such a message. A row is a slice of the received buffer,
//!    with the range of each value.
//! 4. `encode`: the inverse of decoding.
//! 5. `error`: which field of which message is wrong, and at which byte.
//!
//! Positions are [`Lsn`](waljet_event::Lsn)s and times are [`Timestamp`](waljet_event::Timestamp)s everywhere.

#![forbid(unsafe_code)]

mod decode;
mod encode;
mod error;
mod kind;
mod message;
mod reader;
mod replication;
mod streamed;
mod tuple;

pub use error::{DecodeError, DecodeFault};
pub use kind::MessageKind;
pub use message::{
    Begin, Column, Commit, Delete, Insert, LogicalMessage, Oid, OldTuple, PgOutputMessage, Relation, ReplicaIdentity,
    ReplicationOrigin, Truncate, Type, Update, Xid,
};
pub use replication::{PrimaryKeepalive, ReplicationMessage, StandbyStatusUpdate, XLogData};
pub use streamed::{BlockMessage, StreamMessage};
pub use tuple::{ColumnValue, Tuple};

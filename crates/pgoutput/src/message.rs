//! The messages of `pgoutput` (PostgreSQL manual, section 54.9, "Logical Replication Message Formats").
//!
//! Names are bytes, because a database with the encoding `SQL_ASCII` may contain any bytes. Every `Bytes` in a decoded
//! message is a slice of the received buffer.

use std::fmt;

use bytes::Bytes;
use waljet_event::{Lsn, Timestamp};

use crate::{MessageKind, Tuple};

/// Bit 0 of a column's flags.
pub(crate) const COLUMN_KEY: u8 = 1;
/// Bit 0 of the flags of [`LogicalMessage`].
pub(crate) const MESSAGE_TRANSACTIONAL: u8 = 1;
/// Bit 0 of the options of [`Truncate`].
pub(crate) const TRUNCATE_CASCADE: u8 = 1;
/// Bit 1 of the options of [`Truncate`].
pub(crate) const TRUNCATE_RESTART_IDENTITY: u8 = 2;

/// The object identifier of a relation or a type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Oid(pub u32);

impl fmt::Display for Oid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A transaction id as PostgreSQL sends it: 32 bits, without the epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Xid(pub u32);

impl fmt::Display for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One `pgoutput` message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PgOutputMessage {
    /// A committed transaction begins.
    Begin(Begin),
    /// The current transaction is complete.
    Commit(Commit),
    /// The server that a transaction first came from, if it was replicated to this one.
    Origin(ReplicationOrigin),
    /// The columns of a table. Sent before its first row, and again after the table was altered.
    Relation(Relation),
    /// A type that is not built in. Sent before the relation that uses it.
    Type(Type),
    /// A row was inserted.
    Insert(Insert),
    /// A row was updated.
    Update(Update),
    /// A row was deleted.
    Delete(Delete),
    /// Tables were truncated.
    Truncate(Truncate),
    /// `pg_logical_emit_message` wrote a message.
    Message(LogicalMessage),
}

impl PgOutputMessage {
    /// Returns which kind of message it is.
    #[must_use]
    pub const fn kind(&self) -> MessageKind {
        match self {
            Self::Begin(_) => MessageKind::Begin,
            Self::Commit(_) => MessageKind::Commit,
            Self::Origin(_) => MessageKind::Origin,
            Self::Relation(_) => MessageKind::Relation,
            Self::Type(_) => MessageKind::Type,
            Self::Insert(_) => MessageKind::Insert,
            Self::Update(_) => MessageKind::Update,
            Self::Delete(_) => MessageKind::Delete,
            Self::Truncate(_) => MessageKind::Truncate,
            Self::Message(_) => MessageKind::Message,
        }
    }
}

/// The start of a transaction that is committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Begin {
    /// Where the transaction's commit record starts: the `commit_lsn` of its [`Commit`].
    pub final_lsn: Lsn,
    /// When it was committed.
    pub commit_time: Timestamp,
    /// The transaction's id.
    pub xid: Xid,
}

/// The end of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// Reserved by the protocol, 0 today.
    pub flags: u8,
    /// Where the commit record starts.
    pub commit_lsn: Lsn,
    /// Where the commit record ends. This is the position to confirm.
    pub end_lsn: Lsn,
    /// When it was committed.
    pub commit_time: Timestamp,
}

/// The replication origin of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationOrigin {
    /// The commit's position on the origin server.
    pub commit_lsn: Lsn,
    /// The origin's name.
    pub name: Bytes,
}

/// A table's name and columns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    /// The table's identifier, which later messages refer to.
    pub oid: Oid,
    /// The schema as it was sent, which is empty for `pg_catalog`. See [`schema_name`](Self::schema_name).
    pub schema: Bytes,
    /// The table's name.
    pub name: Bytes,
    /// Which columns identify a row in updates and deletes.
    pub replica_identity: ReplicaIdentity,
    /// The published columns, in the order of the values in a row.
    pub columns: Vec<Column>,
}

impl Relation {
    /// Returns the name of the schema; an empty one stands for `pg_catalog`.
    #[must_use]
    pub fn schema_name(&self) -> &[u8] {
        schema_name(&self.schema)
    }
}

/// `pg_class.relreplident`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaIdentity {
    /// `d`: the primary key.
    Default,
    /// `n`: no column.
    Nothing,
    /// `f`: all columns.
    Full,
    /// `i`: the columns of an index.
    Index,
}

/// One column of a [`Relation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// Whether the column is part of the replica identity. Bit 0 of the flags.
    pub key: bool,
    /// The column's name.
    pub name: Bytes,
    /// The column's type.
    pub type_oid: Oid,
    /// The type modifier (`atttypmod`), -1 for none.
    pub type_modifier: i32,
}

/// A type that is not built in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Type {
    /// The type's identifier.
    pub oid: Oid,
    /// The schema as it was sent, which is empty for `pg_catalog`. See [`schema_name`](Self::schema_name).
    pub schema: Bytes,
    /// The type's name.
    pub name: Bytes,
}

impl Type {
    /// Returns the name of the schema; an empty one stands for `pg_catalog`.
    #[must_use]
    pub fn schema_name(&self) -> &[u8] {
        schema_name(&self.schema)
    }
}

/// PostgreSQL omits `pg_catalog` to save bytes, since most types are in that schema.
fn schema_name(sent: &Bytes) -> &[u8] {
    if sent.is_empty() { b"pg_catalog" } else { sent }
}

/// A new row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Insert {
    /// The table.
    pub relation: Oid,
    /// The row.
    pub new: Tuple,
}

/// What PostgreSQL sends of a row as it was before the change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OldTuple {
    /// `K`: the columns of the replica identity. All others are null.
    Key(Tuple),
    /// `O`: the whole row.
    Full(Tuple),
}

/// An updated row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// The table.
    pub relation: Oid,
    /// The row before the change, if the replica identity requires it.
    pub old: Option<OldTuple>,
    /// The row after the change.
    pub new: Tuple,
}

/// A deleted row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delete {
    /// The table.
    pub relation: Oid,
    /// The deleted row.
    pub old: OldTuple,
}

/// Truncated tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Truncate {
    /// Whether `CASCADE` was given. Bit 0 of the options.
    pub cascade: bool,
    /// Whether `RESTART IDENTITY` was given. Bit 1 of the options.
    pub restart_identity: bool,
    /// The tables.
    pub relations: Vec<Oid>,
}

/// A message that `pg_logical_emit_message` wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalMessage {
    /// Whether it is part of a transaction. Otherwise it was sent at once, even if the transaction that wrote it was
    /// rolled back.
    pub transactional: bool,
    /// The position in the WAL.
    pub lsn: Lsn,
    /// The prefix, which says who the message is for.
    pub prefix: Bytes,
    /// The content.
    pub content: Bytes,
}

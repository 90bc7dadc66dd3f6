//! Decodes the data of an [`XLogData`](crate::XLogData) into a [`PgOutputMessage`], for `pgoutput` protocol version 1.
//! Decoding is zero-copy, and never panics on malformed input.
//!
//! Each message starts with one byte for its kind, followed by these fields (sizes in bytes):
//!
//! ```text
//! Begin     B  final_lsn:8 commit_time:8 xid:4
//! Message   M  flags:1 lsn:8 prefix:string length:4 content
//! Commit    C  flags:1 commit_lsn:8 end_lsn:8 commit_time:8
//! Origin    O  commit_lsn:8 name:string
//! Relation  R  oid:4 schema:string name:string replica_identity:1 columns:2
//!              then each column: flags:1 name:string type_oid:4 type_modifier:4
//! Type      Y  oid:4 schema:string name:string
//! Insert    I  relation:4 'N' tuple
//! Update    U  relation:4 [ 'K' tuple | 'O' tuple ] 'N' tuple
//! Delete    D  relation:4 ( 'K' tuple | 'O' tuple )
//! Truncate  T  relations:4 options:1 then each relation: oid:4
//!
//! tuple        columns:2 then each column: 'n' | 'u' | 't' length:4 text | 'b' length:4 binary
//! ```
//!
//! A later server may use bits that have no meaning today. Where the manual gives meaning to no bit of a byte (`flags`
//! of Commit), the byte is kept. Where it gives meaning to some bits (`flags` of a column and of Message, `options` of
//! Truncate), the other bits are ignored, as in PostgreSQL's own subscriber. Everything else that the manual does not
//! list is an error: a guess at the layout could invent rows.

use bytes::Bytes;

use crate::error::DecodeError;
use crate::message::{COLUMN_KEY, MESSAGE_TRANSACTIONAL, TRUNCATE_CASCADE, TRUNCATE_RESTART_IDENTITY};
use crate::reader::FieldReader;
use crate::tuple::ValueRange;
use crate::{
    Begin, Column, Commit, Delete, Insert, LogicalMessage, MessageKind, Oid, OldTuple, PgOutputMessage, Relation,
    ReplicaIdentity, ReplicationOrigin, Truncate, Tuple, Type, Update,
};

impl PgOutputMessage {
    /// Decodes one whole message.
    ///
    /// Names, rows and content are slices of `data` and keep it alive.
    ///
    /// # Errors
    ///
    /// The bytes are not exactly one message of protocol version 1. Messages of later versions are errors too: see
    /// `streamed`.
    ///
    /// # Examples
    ///
    /// ```
    /// use bytes::Bytes;
    /// use waljet_event::Lsn;
    /// use waljet_pgoutput::{PgOutputMessage, Xid};
    ///
    /// let data = Bytes::from_static(b"B\0\0\0\x16\xb3\x74\xd8\x48\0\x02\xa3\0\0\0\0\0\0\0\x02\xf1");
    /// let PgOutputMessage::Begin(begin) = PgOutputMessage::decode(data)? else { unreachable!() };
    /// assert_eq!(begin.final_lsn, "16/B374D848".parse::<Lsn>()?);
    /// assert_eq!(begin.xid, Xid(753));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn decode(data: Bytes) -> Result<Self, DecodeError> {
        let mut reader = FieldReader::new("pgoutput", data);
        let byte = reader.u8("kind")?;
        let Some(kind) = MessageKind::from_byte(byte) else {
            return Err(reader.unknown("kind", "a message kind of protocol version 1", byte));
        };
        reader.name(kind.name());
        let message = decode_body(kind, &mut reader)?;
        reader.finish()?;
        Ok(message)
    }
}

/// Reads the fields after the kind.
#[inline(always)]
pub(crate) fn decode_body(kind: MessageKind, reader: &mut FieldReader) -> Result<PgOutputMessage, DecodeError> {
    Ok(match kind {
        MessageKind::Insert => PgOutputMessage::Insert(decode_insert(reader)?),
        MessageKind::Begin => PgOutputMessage::Begin(decode_begin(reader)?),
        MessageKind::Commit => PgOutputMessage::Commit(decode_commit(reader)?),
        MessageKind::Origin => PgOutputMessage::Origin(decode_origin(reader)?),
        MessageKind::Relation => PgOutputMessage::Relation(decode_relation(reader)?),
        MessageKind::Type => PgOutputMessage::Type(decode_type(reader)?),
        MessageKind::Update => PgOutputMessage::Update(decode_update(reader)?),
        MessageKind::Delete => PgOutputMessage::Delete(decode_delete(reader)?),
        MessageKind::Truncate => PgOutputMessage::Truncate(decode_truncate(reader)?),
        MessageKind::Message => PgOutputMessage::Message(decode_logical_message(reader)?),
    })
}

fn decode_begin(reader: &mut FieldReader) -> Result<Begin, DecodeError> {
    Ok(Begin {
        final_lsn: reader.lsn("final lsn")?,
        commit_time: reader.timestamp("commit time")?,
        xid: reader.xid("xid")?,
    })
}

pub(crate) fn decode_commit(reader: &mut FieldReader) -> Result<Commit, DecodeError> {
    Ok(Commit {
        flags: reader.u8("flags")?,
        commit_lsn: reader.lsn("commit lsn")?,
        end_lsn: reader.lsn("end lsn")?,
        commit_time: reader.timestamp("commit time")?,
    })
}

pub(crate) fn decode_origin(reader: &mut FieldReader) -> Result<ReplicationOrigin, DecodeError> {
    Ok(ReplicationOrigin { commit_lsn: reader.lsn("commit lsn")?, name: reader.string("name")? })
}

fn decode_relation(reader: &mut FieldReader) -> Result<Relation, DecodeError> {
    Ok(Relation {
        oid: reader.oid("oid")?,
        schema: reader.string("schema")?,
        name: reader.string("name")?,
        replica_identity: decode_replica_identity(reader)?,
        columns: decode_columns(reader)?,
    })
}

fn decode_replica_identity(reader: &mut FieldReader) -> Result<ReplicaIdentity, DecodeError> {
    match reader.u8("replica identity")? {
        b'd' => Ok(ReplicaIdentity::Default),
        b'n' => Ok(ReplicaIdentity::Nothing),
        b'f' => Ok(ReplicaIdentity::Full),
        b'i' => Ok(ReplicaIdentity::Index),
        found => Err(reader.unknown("replica identity", "d, n, f or i", found)),
    }
}

fn decode_columns(reader: &mut FieldReader) -> Result<Vec<Column>, DecodeError> {
    /// The minimum size of a column: flags, the name's terminator, type and modifier.
    const MIN_SIZE: usize = 1 + 1 + 4 + 4;

    let count = reader.u16("column count")?;
    let mut columns = reader.vec("columns", usize::from(count), MIN_SIZE)?;
    for _ in 0..count {
        columns.push(Column {
            key: reader.u8("column flags")? & COLUMN_KEY != 0,
            name: reader.string("column name")?,
            type_oid: reader.oid("column type")?,
            type_modifier: reader.i32("column type modifier")?,
        });
    }
    Ok(columns)
}

fn decode_type(reader: &mut FieldReader) -> Result<Type, DecodeError> {
    Ok(Type { oid: reader.oid("oid")?, schema: reader.string("schema")?, name: reader.string("name")? })
}

#[inline(always)]
fn decode_insert(reader: &mut FieldReader) -> Result<Insert, DecodeError> {
    let relation = reader.oid("relation")?;
    match reader.u8("tuple kind")? {
        b'N' => Ok(Insert { relation, new: decode_tuple(reader)? }),
        found => Err(reader.unknown("tuple kind", "N", found)),
    }
}

fn decode_update(reader: &mut FieldReader) -> Result<Update, DecodeError> {
    let relation = reader.oid("relation")?;
    let old = match reader.u8("first tuple kind")? {
        b'K' => Some(OldTuple::Key(decode_tuple(reader)?)),
        b'O' => Some(OldTuple::Full(decode_tuple(reader)?)),
        b'N' => return Ok(Update { relation, old: None, new: decode_tuple(reader)? }),
        found => return Err(reader.unknown("first tuple kind", "K, O or N", found)),
    };
    match reader.u8("second tuple kind")? {
        b'N' => Ok(Update { relation, old, new: decode_tuple(reader)? }),
        found => Err(reader.unknown("second tuple kind", "N", found)),
    }
}

fn decode_delete(reader: &mut FieldReader) -> Result<Delete, DecodeError> {
    let relation = reader.oid("relation")?;
    let old = match reader.u8("tuple kind")? {
        b'K' => OldTuple::Key(decode_tuple(reader)?),
        b'O' => OldTuple::Full(decode_tuple(reader)?),
        found => return Err(reader.unknown("tuple kind", "K or O", found)),
    };
    Ok(Delete { relation, old })
}

/// Reads a row. Decoding spends most of its time here.
#[inline]
fn decode_tuple(reader: &mut FieldReader) -> Result<Tuple, DecodeError> {
    /// The minimum size of a value: a null has only its kind byte.
    const MIN_SIZE: usize = 1;

    let count = reader.u16("value count")?;
    let mut ranges = reader.vec("values", usize::from(count), MIN_SIZE)?;
    for _ in 0..count {
        ranges.push(match reader.u8("value kind")? {
            b't' => ValueRange::Text(reader.skip("text value")?),
            b'n' => ValueRange::Null,
            b'b' => ValueRange::Binary(reader.skip("binary value")?),
            b'u' => ValueRange::UnchangedToast,
            found => return Err(reader.unknown("value kind", "n, u, t or b", found)),
        });
    }
    Ok(Tuple::new(reader.data().clone(), ranges))
}

fn decode_truncate(reader: &mut FieldReader) -> Result<Truncate, DecodeError> {
    let count = reader.size("relation count")?;
    let options = reader.u8("options")?;
    let mut relations = reader.vec("relations", count, size_of::<Oid>())?;
    for _ in 0..count {
        relations.push(reader.oid("relation")?);
    }
    Ok(Truncate {
        cascade: options & TRUNCATE_CASCADE != 0,
        restart_identity: options & TRUNCATE_RESTART_IDENTITY != 0,
        relations,
    })
}

fn decode_logical_message(reader: &mut FieldReader) -> Result<LogicalMessage, DecodeError> {
    Ok(LogicalMessage {
        transactional: reader.u8("flags")? & MESSAGE_TRANSACTIONAL != 0,
        lsn: reader.lsn("lsn")?,
        prefix: reader.string("prefix")?,
        content: reader.sized("content")?,
    })
}

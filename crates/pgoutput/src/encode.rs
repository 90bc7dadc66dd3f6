//! Encodes a [`PgOutputMessage`] into bytes. This is the inverse of [`decode`](crate::decode), which lists the layouts.

use bytes::{BufMut, Bytes, BytesMut};
use waljet_event::Timestamp;

use crate::error::{EncodeError, EncodeFault};
use crate::message::{COLUMN_KEY, MESSAGE_TRANSACTIONAL, TRUNCATE_CASCADE, TRUNCATE_RESTART_IDENTITY};
use crate::{
    Begin, ColumnValue, Commit, Delete, Insert, LogicalMessage, OldTuple, PgOutputMessage, Relation, ReplicaIdentity,
    ReplicationOrigin, Truncate, Tuple, Type, Update,
};

impl PgOutputMessage {
    /// Appends the message's bytes to `out`.
    ///
    /// # Errors
    ///
    /// A name contains a zero byte, or a count or length is too large for its field. `out` is then unchanged.
    pub fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        let start = out.len();
        let mut writer = Writer { message: self.kind().name(), out };
        let result = writer.message(self);
        if result.is_err() {
            out.truncate(start);
        }
        result
    }

    /// Returns the message's bytes.
    pub fn to_bytes(&self) -> Result<Bytes, EncodeError> {
        let mut out = BytesMut::new();
        self.encode(&mut out)?;
        Ok(out.freeze())
    }
}

/// Appends the fields of one message.
struct Writer<'a> {
    /// The message's name, for errors.
    message: &'static str,
    out: &'a mut BytesMut,
}

impl Writer<'_> {
    fn message(&mut self, message: &PgOutputMessage) -> Result<(), EncodeError> {
        self.out.put_u8(message.kind().byte());
        match message {
            PgOutputMessage::Begin(begin) => self.begin(begin),
            PgOutputMessage::Commit(commit) => self.commit(commit),
            PgOutputMessage::Origin(origin) => return self.origin(origin),
            PgOutputMessage::Relation(relation) => return self.relation(relation),
            PgOutputMessage::Type(typ) => return self.typ(typ),
            PgOutputMessage::Insert(insert) => return self.insert(insert),
            PgOutputMessage::Update(update) => return self.update(update),
            PgOutputMessage::Delete(delete) => return self.delete(delete),
            PgOutputMessage::Truncate(truncate) => return self.truncate(truncate),
            PgOutputMessage::Message(message) => return self.logical_message(message),
        }
        Ok(())
    }

    fn begin(&mut self, begin: &Begin) {
        self.out.put_u64(begin.final_lsn.0);
        self.timestamp(begin.commit_time);
        self.out.put_u32(begin.xid.0);
    }

    fn commit(&mut self, commit: &Commit) {
        self.out.put_u8(commit.flags);
        self.out.put_u64(commit.commit_lsn.0);
        self.out.put_u64(commit.end_lsn.0);
        self.timestamp(commit.commit_time);
    }

    fn origin(&mut self, origin: &ReplicationOrigin) -> Result<(), EncodeError> {
        self.out.put_u64(origin.commit_lsn.0);
        self.string("name", &origin.name)
    }

    fn relation(&mut self, relation: &Relation) -> Result<(), EncodeError> {
        self.out.put_u32(relation.oid.0);
        self.string("schema", &relation.schema)?;
        self.string("name", &relation.name)?;
        self.out.put_u8(match relation.replica_identity {
            ReplicaIdentity::Default => b'd',
            ReplicaIdentity::Nothing => b'n',
            ReplicaIdentity::Full => b'f',
            ReplicaIdentity::Index => b'i',
        });
        self.count("column count", relation.columns.len())?;
        for column in &relation.columns {
            self.out.put_u8(if column.key { COLUMN_KEY } else { 0 });
            self.string("column name", &column.name)?;
            self.out.put_u32(column.type_oid.0);
            self.out.put_i32(column.type_modifier);
        }
        Ok(())
    }

    fn typ(&mut self, typ: &Type) -> Result<(), EncodeError> {
        self.out.put_u32(typ.oid.0);
        self.string("schema", &typ.schema)?;
        self.string("name", &typ.name)
    }

    fn insert(&mut self, insert: &Insert) -> Result<(), EncodeError> {
        self.out.put_u32(insert.relation.0);
        self.tuple(b'N', &insert.new)
    }

    fn update(&mut self, update: &Update) -> Result<(), EncodeError> {
        self.out.put_u32(update.relation.0);
        if let Some(old) = &update.old {
            self.old_tuple(old)?;
        }
        self.tuple(b'N', &update.new)
    }

    fn delete(&mut self, delete: &Delete) -> Result<(), EncodeError> {
        self.out.put_u32(delete.relation.0);
        self.old_tuple(&delete.old)
    }

    fn old_tuple(&mut self, old: &OldTuple) -> Result<(), EncodeError> {
        match old {
            OldTuple::Key(tuple) => self.tuple(b'K', tuple),
            OldTuple::Full(tuple) => self.tuple(b'O', tuple),
        }
    }

    fn tuple(&mut self, kind: u8, tuple: &Tuple) -> Result<(), EncodeError> {
        self.out.put_u8(kind);
        self.count("value count", tuple.len())?;
        for value in tuple.iter() {
            match value {
                ColumnValue::Null => self.out.put_u8(b'n'),
                ColumnValue::UnchangedToast => self.out.put_u8(b'u'),
                ColumnValue::Text(text) => {
                    self.out.put_u8(b't');
                    self.sized("text value", text)?;
                }
                ColumnValue::Binary(binary) => {
                    self.out.put_u8(b'b');
                    self.sized("binary value", binary)?;
                }
            }
        }
        Ok(())
    }

    fn truncate(&mut self, truncate: &Truncate) -> Result<(), EncodeError> {
        self.size("relation count", truncate.relations.len())?;
        let cascade = if truncate.cascade { TRUNCATE_CASCADE } else { 0 };
        let restart_identity = if truncate.restart_identity { TRUNCATE_RESTART_IDENTITY } else { 0 };
        self.out.put_u8(cascade | restart_identity);
        for relation in &truncate.relations {
            self.out.put_u32(relation.0);
        }
        Ok(())
    }

    fn logical_message(&mut self, message: &LogicalMessage) -> Result<(), EncodeError> {
        self.out.put_u8(if message.transactional { MESSAGE_TRANSACTIONAL } else { 0 });
        self.out.put_u64(message.lsn.0);
        self.string("prefix", &message.prefix)?;
        self.sized("content", &message.content)
    }

    fn timestamp(&mut self, time: Timestamp) {
        self.out.put_i64(time.0);
    }

    /// Appends a string and its terminating zero byte.
    fn string(&mut self, field: &'static str, string: &Bytes) -> Result<(), EncodeError> {
        if let Some(found) = string.iter().position(|byte| *byte == 0) {
            return Err(self.error(field, EncodeFault::ZeroByte { found }));
        }
        self.out.put_slice(string);
        self.out.put_u8(0);
        Ok(())
    }

    /// Appends a length, then the bytes.
    fn sized(&mut self, field: &'static str, bytes: &[u8]) -> Result<(), EncodeError> {
        self.size(field, bytes.len())?;
        self.out.put_slice(bytes);
        Ok(())
    }

    /// Appends a number of columns. The manual does not say that this `Int16` is signed.
    fn count(&mut self, field: &'static str, found: usize) -> Result<(), EncodeError> {
        let limit = usize::from(u16::MAX);
        let count = u16::try_from(found).map_err(|_| self.error(field, EncodeFault::TooMany { limit, found }))?;
        self.out.put_u16(count);
        Ok(())
    }

    /// Appends a length or a count as a signed `Int32`.
    fn size(&mut self, field: &'static str, found: usize) -> Result<(), EncodeError> {
        let limit = i32::MAX as usize;
        let size = i32::try_from(found).map_err(|_| self.error(field, EncodeFault::TooMany { limit, found }))?;
        self.out.put_i32(size);
        Ok(())
    }

    fn error(&self, field: &'static str, fault: EncodeFault) -> EncodeError {
        EncodeError { message: self.message, field, fault }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Oid;

    fn refused(message: &PgOutputMessage, field: &'static str, fault: EncodeFault) {
        let mut out = BytesMut::from(&b"before"[..]);
        let error = EncodeError { message: message.kind().name(), field, fault };
        assert_eq!(message.encode(&mut out), Err(error));
        assert_eq!(out, "before");
    }

    #[test]
    fn a_name_with_a_zero_byte_is_refused_and_nothing_is_appended() {
        let name = Bytes::from_static(b"ab\0c");
        let message = PgOutputMessage::Type(Type { oid: Oid(1), schema: Bytes::new(), name });
        refused(&message, "name", EncodeFault::ZeroByte { found: 2 });
    }

    #[test]
    fn a_row_with_more_columns_than_an_int16_counts_is_refused() {
        let new = std::iter::repeat_n(ColumnValue::Null, 65_536).collect();
        let message = PgOutputMessage::Insert(Insert { relation: Oid(1), new });
        refused(&message, "value count", EncodeFault::TooMany { limit: 65_535, found: 65_536 });
    }
}

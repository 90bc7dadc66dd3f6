//! Each message, byte by byte as the manual lays it out (section 54.9), written without the encoder.

#![allow(clippy::unwrap_used, reason = "a message that cannot be decoded should stop the test")]

use bytes::Bytes;
use waljet_event::{Lsn, Timestamp};
use waljet_pgoutput::{
    Begin, Column, ColumnValue, Commit, DecodeFault, Delete, Insert, LogicalMessage, Oid, OldTuple, PgOutputMessage,
    Relation, ReplicaIdentity, ReplicationOrigin, Truncate, Tuple, Type, Update, Xid,
};

/// A position, `12/3456789A`, and its bytes.
const LSN: (Lsn, [u8; 8]) = (Lsn(0x12_3456_789A), [0, 0, 0, 0x12, 0x34, 0x56, 0x78, 0x9a]);
/// A later position, and its bytes.
const END: (Lsn, [u8; 8]) = (Lsn(0x12_3456_78D0), [0, 0, 0, 0x12, 0x34, 0x56, 0x78, 0xd0]);
/// A time before 2000, and its bytes.
const TIME: (Timestamp, [u8; 8]) = (Timestamp(-2), [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xfe]);
/// A transaction id, and its bytes.
const XID: (Xid, [u8; 4]) = (Xid(0x8000_0301), [0x80, 0, 3, 1]);
/// A table's identifier, and its bytes.
const OID: (Oid, [u8; 4]) = (Oid(0x4001), [0, 0, 0x40, 1]);

fn decode(parts: &[&[u8]]) -> PgOutputMessage {
    PgOutputMessage::decode(parts.concat().into()).unwrap()
}

/// Returns the field that a refused message is refused for, its offset, and the reason.
fn fault(data: &'static [u8]) -> (&'static str, usize, DecodeFault) {
    let error = PgOutputMessage::decode(Bytes::from_static(data)).unwrap_err();
    (error.field, error.offset, error.fault)
}

fn text(text: &str) -> ColumnValue<'_> {
    ColumnValue::Text(text.as_bytes())
}

#[test]
fn begin() {
    let expected = Begin { final_lsn: LSN.0, commit_time: TIME.0, xid: XID.0 };
    assert_eq!(decode(&[b"B", &LSN.1, &TIME.1, &XID.1]), PgOutputMessage::Begin(expected));
}

#[test]
fn commit() {
    let expected = Commit { flags: 7, commit_lsn: LSN.0, end_lsn: END.0, commit_time: TIME.0 };
    assert_eq!(decode(&[b"C\x07", &LSN.1, &END.1, &TIME.1]), PgOutputMessage::Commit(expected));
}

#[test]
fn origin() {
    let expected = ReplicationOrigin { commit_lsn: LSN.0, name: "elsewhere".into() };
    assert_eq!(decode(&[b"O", &LSN.1, b"elsewhere\0"]), PgOutputMessage::Origin(expected));
}

#[test]
fn relation() {
    let body: &[&[u8]] = &[
        &OID.1,
        b"public\0outbox\0i\0\x02",
        b"\x01id\0\0\0\x0b\x86\xff\xff\xff\xff",
        b"\0name\0\0\0\x04\x13\0\0\0\x44",
    ];
    let column = |key, name: &'static str, type_oid, type_modifier| Column {
        key,
        name: name.into(),
        type_oid: Oid(type_oid),
        type_modifier,
    };
    let expected = Relation {
        oid: OID.0,
        schema: "public".into(),
        name: "outbox".into(),
        replica_identity: ReplicaIdentity::Index,
        columns: vec![column(true, "id", 2950, -1), column(false, "name", 1043, 68)],
    };
    assert_eq!(decode(&[b"R", &body.concat()]), PgOutputMessage::Relation(expected));
}

#[test]
fn every_replica_identity() {
    for (byte, expected) in [
        (b'd', ReplicaIdentity::Default),
        (b'n', ReplicaIdentity::Nothing),
        (b'f', ReplicaIdentity::Full),
        (b'i', ReplicaIdentity::Index),
    ] {
        let message = decode(&[b"R\0\0\0\x01\0t\0", &[byte], b"\0\0"]);
        let PgOutputMessage::Relation(relation) = message else { unreachable!("{message:?}") };
        assert_eq!(relation.replica_identity, expected);
        assert_eq!(relation.schema_name(), b"pg_catalog");
    }
}

#[test]
fn typ() {
    let expected = Type { oid: OID.0, schema: "public".into(), name: Bytes::from_static(b"mood\xff") };
    assert_eq!(decode(&[b"Y", &OID.1, b"public\0mood\xff\0"]), PgOutputMessage::Type(expected));
}

#[test]
fn insert() {
    let tuple = b"N\0\x05nut\0\0\0\x02hit\0\0\0\0b\0\0\0\x03\0\x01\x02";
    let binary = ColumnValue::Binary(&[0, 1, 2]);
    let new = Tuple::from_iter([ColumnValue::Null, ColumnValue::UnchangedToast, text("hi"), text(""), binary]);
    assert_eq!(decode(&[b"I", &OID.1, tuple]), PgOutputMessage::Insert(Insert { relation: OID.0, new }));
}

#[test]
fn update_with_and_without_the_row_before() {
    let new = Tuple::from_iter([text("b"), ColumnValue::Null]);
    let old = Tuple::from_iter([text("a"), ColumnValue::Null]);
    let update = |old| PgOutputMessage::Update(Update { relation: OID.0, old, new: new.clone() });
    let (old_bytes, new_bytes) = (b"\0\x02t\0\0\0\x01an", b"N\0\x02t\0\0\0\x01bn");
    assert_eq!(decode(&[b"U", &OID.1, new_bytes]), update(None));
    let key = Some(OldTuple::Key(old.clone()));
    assert_eq!(decode(&[b"U", &OID.1, b"K", old_bytes, new_bytes]), update(key));
    assert_eq!(decode(&[b"U", &OID.1, b"O", old_bytes, new_bytes]), update(Some(OldTuple::Full(old))));
}

#[test]
fn delete() {
    let tuple = Tuple::from_iter([text("a")]);
    let delete = |old| PgOutputMessage::Delete(Delete { relation: OID.0, old });
    let key = OldTuple::Key(tuple.clone());
    assert_eq!(decode(&[b"D", &OID.1, b"K\0\x01t\0\0\0\x01a"]), delete(key));
    assert_eq!(decode(&[b"D", &OID.1, b"O\0\x01t\0\0\0\x01a"]), delete(OldTuple::Full(tuple)));
}

#[test]
fn truncate() {
    for (options, cascade, restart_identity) in [(0, false, false), (1, true, false), (2, false, true), (3, true, true)]
    {
        let expected = Truncate { cascade, restart_identity, relations: vec![OID.0, Oid(5)] };
        let body = [b"\0\0\0\x02", &[options][..], &OID.1, b"\0\0\0\x05"].concat();
        assert_eq!(decode(&[b"T", &body]), PgOutputMessage::Truncate(expected));
    }
}

#[test]
fn logical_message() {
    for (flags, transactional) in [(0, false), (1, true)] {
        let (prefix, content) = ("outbox".into(), Bytes::from_static(b"\0\xff"));
        let expected = LogicalMessage { transactional, lsn: LSN.0, prefix, content };
        let body = [&[flags][..], &LSN.1, b"outbox\0\0\0\0\x02\0\xff"].concat();
        assert_eq!(decode(&[b"M", &body]), PgOutputMessage::Message(expected));
    }
}

#[test]
fn a_message_that_only_later_versions_have_is_refused() {
    for kind in b"SEcAbPKrp" {
        let error = PgOutputMessage::decode(vec![*kind].into()).unwrap_err();
        let expected = format!(
            "pgoutput message: kind at byte 0: expected a message kind of protocol version 1, found byte {kind:#04x}"
        );
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn bits_without_a_meaning_are_ignored() {
    let message = decode(&[b"T\0\0\0\0\xfe"]);
    let PgOutputMessage::Truncate(truncate) = message else { unreachable!("{message:?}") };
    assert_eq!((truncate.cascade, truncate.restart_identity), (false, true));
    let message = decode(&[b"M\xfe", &LSN.1, b"\0\0\0\0\0"]);
    let PgOutputMessage::Message(message) = message else { unreachable!("{message:?}") };
    assert!(!message.transactional);
}

#[test]
fn an_error_names_the_field_and_its_byte() {
    let unknown = |expected, found| DecodeFault::Unknown { expected, found };
    assert_eq!(fault(b""), ("kind", 0, DecodeFault::TooShort { expected: 1, found: 0 }));
    assert_eq!(fault(b"X"), ("kind", 0, unknown("a message kind of protocol version 1", b'X')));
    assert_eq!(fault(b"I\0\0"), ("relation", 1, DecodeFault::TooShort { expected: 4, found: 2 }));
    assert_eq!(fault(b"I\0\0\0\x01K"), ("tuple kind", 5, unknown("N", b'K')));
    assert_eq!(fault(b"I\0\0\0\x01N\0\x01x"), ("value kind", 8, unknown("n, u, t or b", b'x')));
    let negative = DecodeFault::Negative { found: -1 };
    assert_eq!(fault(b"I\0\0\0\x01N\0\x01t\xff\xff\xff\xff"), ("text value", 9, negative));
    let short = DecodeFault::TooShort { expected: 5, found: 1 };
    assert_eq!(fault(b"I\0\0\0\x01N\0\x01t\0\0\0\x05a"), ("text value", 13, short));
    assert_eq!(fault(b"I\0\0\0\x01N\0\x01nn"), ("end", 9, DecodeFault::Trailing { found: 1 }));
    assert_eq!(fault(b"Y\0\0\0\x01public"), ("schema", 5, DecodeFault::Unterminated { found: 6 }));
    assert_eq!(fault(b"R\0\0\0\x01\0\0x\0\0"), ("replica identity", 7, unknown("d, n, f or i", b'x')));
    assert_eq!(fault(b"U\0\0\0\x01x"), ("first tuple kind", 5, unknown("K, O or N", b'x')));
    assert_eq!(fault(b"U\0\0\0\x01K\0\0x"), ("second tuple kind", 8, unknown("N", b'x')));
    assert_eq!(fault(b"D\0\0\0\x01N"), ("tuple kind", 5, unknown("K or O", b'N')));
}

#[test]
fn a_count_of_more_items_than_the_bytes_can_contain_is_refused_at_once() {
    let short = |expected, found| DecodeFault::TooShort { expected, found };
    assert_eq!(fault(b"T\x7f\xff\xff\xff\0\0"), ("relations", 6, short(0x1_ffff_fffc, 1)));
    assert_eq!(fault(b"I\0\0\0\x01N\xff\xffnnn"), ("values", 8, short(65_535, 3)));
    assert_eq!(fault(b"R\0\0\0\x01\0\0d\xff\xff\0"), ("columns", 10, short(655_350, 1)));
}

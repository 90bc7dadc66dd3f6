//! What holds for every message, and for any bytes.

#![allow(clippy::unwrap_used, reason = "a message that cannot be encoded should stop the test")]

use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;
use waljet_event::{Lsn, Timestamp};
use waljet_pgoutput::{
    Begin, Column, ColumnValue, Commit, Delete, Insert, LogicalMessage, Oid, OldTuple, PgOutputMessage,
    PrimaryKeepalive, Relation, ReplicaIdentity, ReplicationMessage, ReplicationOrigin, StandbyStatusUpdate, Truncate,
    Tuple, Type, Update, XLogData, Xid,
};

fn lsn() -> impl Strategy<Value = Lsn> {
    any::<u64>().prop_map(Lsn)
}

fn time() -> impl Strategy<Value = Timestamp> {
    any::<i64>().prop_map(Timestamp)
}

fn xid() -> impl Strategy<Value = Xid> {
    any::<u32>().prop_map(Xid)
}

fn oid() -> impl Strategy<Value = Oid> {
    any::<u32>().prop_map(Oid)
}

/// Bytes without a zero byte, which would end the string.
fn name() -> impl Strategy<Value = Bytes> {
    vec(1..=u8::MAX, 0..12).prop_map(Bytes::from)
}

fn content() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn tuple() -> impl Strategy<Value = Tuple> {
    fn value((kind, content): &(u8, Bytes)) -> ColumnValue<'_> {
        match kind {
            0 => ColumnValue::Null,
            1 => ColumnValue::UnchangedToast,
            2 => ColumnValue::Text(content),
            _ => ColumnValue::Binary(content),
        }
    }
    vec((0..4u8, content()), 0..12).prop_map(|values| values.iter().map(value).collect())
}

fn old_tuple() -> impl Strategy<Value = OldTuple> {
    prop_oneof![tuple().prop_map(OldTuple::Key), tuple().prop_map(OldTuple::Full)]
}

fn relation() -> impl Strategy<Value = PgOutputMessage> {
    let column = (any::<bool>(), name(), oid(), any::<i32>()).prop_map(|(key, name, type_oid, type_modifier)| Column {
        key,
        name,
        type_oid,
        type_modifier,
    });
    let replica_identity = prop::sample::select(vec![
        ReplicaIdentity::Default,
        ReplicaIdentity::Nothing,
        ReplicaIdentity::Full,
        ReplicaIdentity::Index,
    ]);
    (oid(), name(), name(), replica_identity, vec(column, 0..6)).prop_map(
        |(oid, schema, name, replica_identity, columns)| {
            PgOutputMessage::Relation(Relation { oid, schema, name, replica_identity, columns })
        },
    )
}

fn message() -> impl Strategy<Value = PgOutputMessage> {
    prop_oneof![
        (lsn(), time(), xid()).prop_map(|(final_lsn, commit_time, xid)| PgOutputMessage::Begin(Begin {
            final_lsn,
            commit_time,
            xid
        })),
        (any::<u8>(), lsn(), lsn(), time()).prop_map(|(flags, commit_lsn, end_lsn, commit_time)| {
            PgOutputMessage::Commit(Commit { flags, commit_lsn, end_lsn, commit_time })
        }),
        (lsn(), name()).prop_map(|(commit_lsn, name)| PgOutputMessage::Origin(ReplicationOrigin { commit_lsn, name })),
        relation(),
        (oid(), name(), name()).prop_map(|(oid, schema, name)| PgOutputMessage::Type(Type { oid, schema, name })),
        (oid(), tuple()).prop_map(|(relation, new)| PgOutputMessage::Insert(Insert { relation, new })),
        (oid(), prop::option::of(old_tuple()), tuple())
            .prop_map(|(relation, old, new)| PgOutputMessage::Update(Update { relation, old, new })),
        (oid(), old_tuple()).prop_map(|(relation, old)| PgOutputMessage::Delete(Delete { relation, old })),
        (any::<bool>(), any::<bool>(), vec(oid(), 0..5)).prop_map(|(cascade, restart_identity, relations)| {
            PgOutputMessage::Truncate(Truncate { cascade, restart_identity, relations })
        }),
        (any::<bool>(), lsn(), name(), content()).prop_map(|(transactional, lsn, prefix, content)| {
            PgOutputMessage::Message(LogicalMessage { transactional, lsn, prefix, content })
        }),
    ]
}

/// Returns all names, values and content of a message.
fn slices(message: &PgOutputMessage) -> Vec<&[u8]> {
    fn tuple(tuple: &Tuple) -> Vec<&[u8]> {
        tuple.iter().filter_map(ColumnValue::as_bytes).collect()
    }
    fn old_tuple(old: &OldTuple) -> Vec<&[u8]> {
        match old {
            OldTuple::Key(old) | OldTuple::Full(old) => tuple(old),
        }
    }
    match message {
        PgOutputMessage::Origin(ReplicationOrigin { name, .. }) => vec![name],
        PgOutputMessage::Relation(Relation { schema, name, columns, .. }) => {
            columns.iter().map(|column| &*column.name).chain([&**schema, &**name]).collect()
        }
        PgOutputMessage::Type(Type { schema, name, .. }) => vec![schema, name],
        PgOutputMessage::Insert(Insert { new, .. }) => tuple(new),
        PgOutputMessage::Update(Update { old, new, .. }) => old.iter().flat_map(old_tuple).chain(tuple(new)).collect(),
        PgOutputMessage::Delete(Delete { old, .. }) => old_tuple(old),
        PgOutputMessage::Message(LogicalMessage { prefix, content, .. }) => vec![prefix, content],
        PgOutputMessage::Begin(_) | PgOutputMessage::Commit(_) | PgOutputMessage::Truncate(_) => vec![],
    }
}

fn replication_message() -> impl Strategy<Value = ReplicationMessage> {
    prop_oneof![
        (lsn(), lsn(), time(), content()).prop_map(|(wal_start, wal_end, server_time, data)| {
            ReplicationMessage::XLogData(XLogData { wal_start, wal_end, server_time, data })
        }),
        (lsn(), time(), any::<bool>()).prop_map(|(wal_end, server_time, reply_requested)| {
            ReplicationMessage::PrimaryKeepalive(PrimaryKeepalive { wal_end, server_time, reply_requested })
        }),
    ]
}

proptest! {
    #[test]
    fn decoding_what_was_encoded_gives_the_message_back(message in message()) {
        let data = message.to_bytes().unwrap();
        prop_assert_eq!(PgOutputMessage::decode(data), Ok(message));
    }

    #[test]
    fn a_message_that_is_cut_or_followed_by_a_byte_is_refused(message in message()) {
        let data = message.to_bytes().unwrap();
        for end in 0..data.len() {
            let error = PgOutputMessage::decode(data.slice(..end)).unwrap_err();
            prop_assert!(error.offset <= end);
        }
        let longer = Bytes::from([&data[..], b"\0"].concat());
        prop_assert!(PgOutputMessage::decode(longer).is_err());
    }

    #[test]
    fn names_and_values_are_slices_of_what_was_received(message in message()) {
        let data = message.to_bytes().unwrap();
        let range = data.as_ptr_range();
        let decoded = PgOutputMessage::decode(data).unwrap();
        // An empty slice has no bytes that could have been copied.
        for slice in slices(&decoded).into_iter().filter(|slice| !slice.is_empty()) {
            let found = slice.as_ptr_range();
            prop_assert!(range.start <= found.start && found.end <= range.end);
        }
    }

    #[test]
    fn any_bytes_give_a_message_or_an_error(data in vec(any::<u8>(), 0..200)) {
        let _ = PgOutputMessage::decode(data.clone().into());
        let _ = ReplicationMessage::decode(data.clone().into());
        let _ = StandbyStatusUpdate::decode(data.into());
    }

    #[test]
    fn a_message_with_changed_bytes_gives_a_message_or_an_error(
        message in message(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut data = message.to_bytes().unwrap().to_vec();
        for (index, byte) in changes {
            let index = index.index(data.len());
            data[index] = byte;
        }
        if let Ok(decoded) = PgOutputMessage::decode(data.into()) {
            let again = decoded.to_bytes().unwrap();
            prop_assert_eq!(PgOutputMessage::decode(again), Ok(decoded));
        }
    }

    #[test]
    fn a_replication_message_survives_encoding_and_decoding(message in replication_message()) {
        let mut out = BytesMut::new();
        message.encode(&mut out);
        prop_assert_eq!(ReplicationMessage::decode(out.freeze()), Ok(message));
    }

    #[test]
    fn a_status_update_survives_encoding_and_decoding(
        (written, flushed, applied, client_time, reply_requested) in (lsn(), lsn(), lsn(), time(), any::<bool>())
    ) {
        let update = StandbyStatusUpdate { written, flushed, applied, client_time, reply_requested };
        let mut out = BytesMut::new();
        update.encode(&mut out);
        prop_assert_eq!(StandbyStatusUpdate::decode(out.freeze()), Ok(update));
    }
}

#![allow(clippy::unwrap_used, reason = "a missing value fails the test")]

use waljet_event::Timestamp;
use waljet_pgoutput::{
    ColumnValue, Delete, Insert, LogicalMessage, OldTuple, ReplicaIdentity, Truncate, Tuple, Update,
};

use super::*;

const OUTBOX: u32 = 1;
const OTHER: u32 = 2;

/// A simulated replication connection, which feeds in the messages that a server would send.
struct FakeConnection(InProgress);

impl FakeConnection {
    fn new() -> Self {
        Self(InProgress::new(Messages::On("ours".into())))
    }

    /// Sends one message of transaction `xid`. `kind` is `S` (Stream Start; `rest` is 1 for the first block), `E`
    /// (Stream Stop), `A` (Stream Abort; `rest` is the subtransaction), `c` (Stream Commit), or that of a change.
    fn send(&mut self, kind: u8, xid: u32, rest: &[u8]) -> StreamingOutcome {
        let data = if kind == b'E' { vec![kind] } else { [&[kind][..], &xid.to_be_bytes(), rest].concat() };
        assert!(self.0.accepts(&data));
        self.0.process(Lsn(5), data.into(), &Relations::of_table(Oid(OUTBOX))).unwrap()
    }

    /// Sends a block with a Relation message for both tables, and then `changes`, each with the id of its
    /// (sub)transaction. Returns `false` if that causes a fallback.
    fn block(&mut self, xid: u32, changes: &[(u32, PgOutputMessage)]) -> bool {
        self.send(b'S', xid, &[0]);
        let tables = [OUTBOX, OTHER].map(|oid| (xid, PgOutputMessage::Relation(relation(oid, "t"))));
        let is_taken = tables.iter().chain(changes).all(|(subxid, message)| {
            let data = message.to_bytes().unwrap();
            self.send(data[0], *subxid, &data[1..]) == StreamingOutcome::Nothing
        });
        self.send(b'E', xid, &[]);
        is_taken
    }

    /// Commits, and returns `None` for a fallback. Otherwise it returns a letter for each resulting message (Begin,
    /// Relation, Insert, Commit, …), a number for each run of unrelated changes, and the savepoints that must have been
    /// committed. An example is `BRR2IC if [8, 9]`.
    fn commit(&mut self, xid: u32) -> Option<String> {
        let commit = Commit { flags: 0, commit_lsn: Lsn(8), end_lsn: Lsn(9), commit_time: Timestamp(1) };
        let data = PgOutputMessage::Commit(commit).to_bytes().unwrap();
        let (frames, condition) = match self.send(b'c', xid, &data[1..]) {
            StreamingOutcome::Committed(frames) => (frames, String::new()),
            StreamingOutcome::CommittedIf(subxids, Unverified { frames, .. }) => {
                (frames, format!(" if {:?}", Vec::from_iter(subxids.iter().map(|subxid| subxid.0))))
            }
            StreamingOutcome::Nothing | StreamingOutcome::Fallback(_) => return None,
        };
        let show = |frame| match frame {
            Received::Message { data, .. } => {
                char::from(PgOutputMessage::decode(data).unwrap().kind().byte()).to_string()
            }
            Received::Unrelated { count } => count.to_string(),
            Received::Keepalive { .. } => unreachable!("only the reader proves a position"),
        };
        Some(frames.into_iter().map(show).chain([condition]).collect())
    }
}

fn relation(oid: u32, name: &'static str) -> Relation {
    let replica_identity = ReplicaIdentity::Default;
    Relation { oid: Oid(oid), schema: "s".into(), name: name.into(), replica_identity, columns: Vec::new() }
}

fn row(table: u32, size: usize) -> PgOutputMessage {
    PgOutputMessage::Insert(Insert {
        relation: Oid(table),
        new: Tuple::from_iter([ColumnValue::Text(&vec![b'x'; size])]),
    })
}

fn logical(prefix: &'static str) -> PgOutputMessage {
    PgOutputMessage::Message(LogicalMessage {
        transactional: true,
        lsn: Lsn(5),
        prefix: prefix.into(),
        content: Bytes::new(),
    })
}

#[test]
fn outbox_rows_wait_for_their_commit_and_other_rows_are_counted() {
    let mut connection = FakeConnection::new();
    assert!(connection.block(7, &[(7, row(OUTBOX, 1)), (7, row(OTHER, 2 * MAX_BUFFERED_BYTES))]));
    assert!(connection.block(8, &[(9, row(OTHER, 1)), (8, logical("theirs"))]));
    assert!(connection.block(7, &[(7, row(OTHER, 1)), (7, row(OUTBOX, 1)), (10, row(OTHER, 1))]));
    assert_eq!(connection.commit(8).unwrap(), "BRRC");
    assert_eq!(connection.commit(7).unwrap(), "BRRI2IC");
}

#[test]
fn a_commit_names_each_savepoint_up_to_the_last_change_of_the_outbox() {
    let (event, other) = (|subxid| (subxid, row(OUTBOX, 1)), |subxid| (subxid, row(OTHER, 1)));
    for (changes, expected) in [
        (vec![event(8)], "BRRIC if [8]"),
        (vec![other(8), other(9), event(7), other(10)], "BRR2IC if [8, 9]"),
        (vec![event(8), other(9), event(8)], "BRRI1IC if [8, 9]"),
        (vec![(8, PgOutputMessage::Relation(relation(OUTBOX, "t"))), event(7)], "BRRIC if [8]"),
    ] {
        let mut connection = FakeConnection::new();
        assert!(connection.block(7, &changes));
        assert_eq!(connection.commit(7).unwrap(), expected);
    }
}

#[test]
fn a_rolled_back_event_causes_a_fallback_only_if_its_transaction_goes_on() {
    // In transaction 7, savepoint 8 has an event, and savepoint 9 a change of another table.
    let after_abort_of = |subxid: u32| {
        let mut connection = FakeConnection::new();
        assert!(connection.block(7, &[(8, row(OUTBOX, 1)), (9, row(OTHER, 1))]));
        assert_eq!(connection.send(b'A', 7, &subxid.to_be_bytes()), StreamingOutcome::Nothing);
        connection
    };
    assert_eq!(after_abort_of(8).commit(7), None);
    assert!(matches!(after_abort_of(8).send(b'S', 7, &[0]), StreamingOutcome::Fallback(_)));
    assert_eq!(after_abort_of(8).send(b'A', 7, &7_u32.to_be_bytes()), StreamingOutcome::Nothing);
    assert_eq!(after_abort_of(9).commit(7).unwrap(), "BRRIC if [8]");
}

#[test]
fn too_many_savepoints_keep_no_memory_and_matter_only_before_an_event() {
    let mut connection = FakeConnection::new();
    // Transaction 7 fills the shared limit and then exceeds it. That only matters when it changes the outbox itself.
    let savepoints = Vec::from_iter((100..).take(MAX_SAVEPOINTS - 1).map(|subxid| (subxid, row(OTHER, 1))));
    assert!(connection.block(7, &savepoints));
    assert!(connection.block(8, &[(9, row(OTHER, 1)), (9, row(OUTBOX, 1)), (9, row(OUTBOX, 1))]));
    assert!(connection.block(7, &[(10, row(OTHER, 1)), (11, row(OTHER, 1))]));
    assert!(connection.0.open[&Xid(7)].later_savepoints.is_empty());
    assert!(connection.block(8, &[(12, row(OUTBOX, 1))]));
    assert!(!connection.block(7, &[(7, row(OUTBOX, 1))]));
}

#[test]
fn an_event_is_never_kept_if_the_status_of_savepoints_cannot_prove_it() {
    assert!(!FakeConnection::new().block(7, &[(7, logical("ours"))]));
    assert!(!FakeConnection::new().block(7, &[(7, logical("theirs")), (7, row(OUTBOX, 1))]));
    let mut connection = FakeConnection::new();
    connection.send(b'S', 7, &[1]);
    connection.send(b'E', 7, &[]);
    assert_eq!(connection.send(b'A', 7, &8_u32.to_be_bytes()), StreamingOutcome::Nothing);
    assert!(!connection.block(7, &[(7, row(OUTBOX, 1))]));
}

#[test]
fn the_abort_of_a_savepoint_that_was_never_streamed_keeps_no_memory() {
    let mut connection = FakeConnection::new();
    assert_eq!(connection.send(b'A', 7, &8_u32.to_be_bytes()), StreamingOutcome::Nothing);
    assert!(connection.0.open.is_empty());
}

#[test]
fn the_limit_is_for_all_open_transactions_together() {
    let (mut connection, half) = (FakeConnection::new(), |xid| [(xid, row(OUTBOX, MAX_BUFFERED_BYTES / 2))]);
    assert!(connection.block(7, &half(7)));
    connection.send(b'A', 7, &7_u32.to_be_bytes());
    assert!(connection.block(8, &half(8)));
    connection.commit(8).unwrap();
    assert!(connection.block(9, &half(9)));
    assert!(!connection.block(10, &half(10)));
}

#[test]
fn a_transaction_gets_no_rows_of_an_earlier_one_with_its_id() {
    let mut connection = FakeConnection::new();
    assert!(connection.block(7, &[(7, row(OUTBOX, 1))]));
    connection.send(b'S', 7, &[1]);
    assert_eq!(connection.0.interrupted().unwrap().xid, Xid(7));
    connection.send(b'E', 7, &[]);
    assert_eq!((connection.0.interrupted(), connection.commit(7).unwrap()), (None, "BC".into()));
}

#[test]
fn a_commit_does_not_bring_back_an_older_description_of_a_table() {
    for (name, is_committed) in [("t", true), ("renamed", false)] {
        let mut connection = FakeConnection::new();
        assert!(connection.block(7, &[]));
        connection.0.record_relation(&relation(OTHER, name));
        assert_eq!(connection.commit(7).is_some(), is_committed);
    }
}

#[test]
fn updates_deletes_and_truncates_are_kept_only_for_the_outbox() {
    for (relation, expected) in [(Oid(OTHER), "BRR3IC"), (Oid(OUTBOX), "BRRUDTIC")] {
        let changes = [
            PgOutputMessage::Update(Update { relation, old: None, new: Tuple::default() }),
            PgOutputMessage::Delete(Delete { relation, old: OldTuple::Key(Tuple::default()) }),
            PgOutputMessage::Truncate(Truncate {
                cascade: false,
                restart_identity: false,
                relations: vec![Oid(OTHER), relation],
            }),
            row(OUTBOX, 1),
        ];
        let mut connection = FakeConnection::new();
        assert!(connection.block(7, &changes.map(|change| (7, change))));
        assert_eq!(connection.commit(7).unwrap(), expected);
        assert!(!connection.0.accepts(b"B"), "between blocks, the messages of version 1 pass");
    }
}

#[test]
fn a_second_description_does_not_undo_the_first() {
    let mut connection = FakeConnection::new();
    assert!(connection.block(7, &[]));
    connection.0.record_relation(&relation(OTHER, "renamed"));
    connection.0.record_relation(&relation(OTHER, "again"));
    assert_eq!(connection.commit(7), None);
}

#[test]
fn each_kept_message_counts_with_its_overhead() {
    let mut connection = FakeConnection::new();
    assert!(connection.block(7, &[]));
    let description = PgOutputMessage::Relation(relation(OUTBOX, "t")).to_bytes().unwrap().len();
    assert_eq!(connection.0.open[&Xid(7)].bytes, 2 * (description + 2 * FRAME_OVERHEAD));
}

#[test]
fn the_description_of_a_type_is_neither_kept_nor_counted() {
    let (mut connection, type_message) =
        (FakeConnection::new(), PgOutputMessage::decode(Bytes::from_static(b"Y\0\0\0\x09s\0t\0")).unwrap());
    assert!(connection.block(7, &[(7, type_message), (7, row(OUTBOX, 1))]));
    assert_eq!(connection.commit(7).unwrap(), "BRRIC");
}

//! Tests of how a source's changes become events: the order of transactions, and the position of each event.

use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pgoutput::{ColumnValue, Oid, Tuple, Xid};
use waljet_pipeline::error::PROTOCOL;
use waljet_pipeline::testing::options;
use waljet_pipeline::{Assembler, AssemblerStep, ColumnLayout, Columns, Moves, Operation, SourceChange, TableLayout};

const OUTBOX: Oid = Oid(1);
const OTHER: Oid = Oid(2);

fn assembler() -> Assembler {
    let mut options = options();
    options.outbox.tables[0].columns = Columns { headers: None, ..Columns::waljet() }.into();
    let mut assembler = Assembler::new(&options.outbox, options.route, options.headers);
    assembler.begin_connection(History { system_id: 7, timeline: 1 });
    assembler
}

/// The layout of a table, which is an outbox table if `outbox` is set. In a partitioned table, the last column contains
/// the transaction.
fn layout(table: Oid, outbox: Option<&str>, moves: Moves) -> SourceChange {
    let column = |name: &str| ColumnLayout { name: name.into(), now: None, type_oid: Oid(25) };
    let columns = ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "xid"].map(column).into();
    let outbox = outbox.map(str::to_owned);
    SourceChange::Layout(Box::new(TableLayout { table, outbox, moves, columns, unclear: Vec::new() }))
}

fn outbox() -> SourceChange {
    layout(OUTBOX, Some("public.outbox"), Moves::Never)
}

fn row(id: &str, xid: &str) -> Tuple {
    [id, "order", "1", "paid", "{}", xid].map(|text| ColumnValue::Text(text.as_bytes())).into_iter().collect()
}

fn insert(table: Oid, id: &str) -> SourceChange {
    SourceChange::Insert { table, row: row(id, "1") }
}

fn begin(commit_lsn: u64) -> SourceChange {
    SourceChange::Begin { commit_lsn: Lsn(commit_lsn), commit_time: Timestamp(0), xid: Xid(1) }
}

fn commit(commit_lsn: u64) -> SourceChange {
    SourceChange::Commit { commit_lsn: Lsn(commit_lsn), end_lsn: Lsn(commit_lsn + 5) }
}

/// Handles changes, and returns the result of each one in short form.
fn results(assembler: &mut Assembler, changes: impl IntoIterator<Item = SourceChange>) -> Result<Vec<String>, Fault> {
    let shown = |step| match step {
        AssemblerStep::Nothing => "-".to_owned(),
        AssemblerStep::Ignored(operation) => operation.label().to_owned(),
        AssemblerStep::Dropped(id) => format!("dropped {id}"),
        AssemblerStep::Seen => "seen".to_owned(),
        AssemblerStep::Event(message) => format!("{} at {}", message.id, message.position),
        AssemblerStep::Refused(event) => format!("refused {}", event.fault.code),
        AssemblerStep::Commit(lsn) => format!("commit {lsn}"),
    };
    changes.into_iter().map(|change| assembler.handle_change(change, 10).map(shown)).collect()
}

#[test]
fn an_event_is_identified_by_its_commit_and_its_number_among_all_changes() {
    let mut assembler = assembler();
    let changes = [
        outbox(),
        layout(OTHER, None, Moves::Never),
        begin(0x10),
        insert(OTHER, "x"),
        insert(OUTBOX, "a"),
        SourceChange::Update { table: OUTBOX },
        SourceChange::Delete { table: OTHER, key: Tuple::default() },
        SourceChange::Truncate { tables: vec![OTHER, OUTBOX] },
        insert(OUTBOX, "b"),
        commit(0x10),
        begin(0x20),
        insert(OTHER, "y"),
        commit(0x20),
    ];
    let expected = [
        "-",
        "-",
        "-",
        "-",
        "a at 7:1:0/10:1",
        "update",
        "-",
        "truncate",
        "b at 7:1:0/10:5",
        "commit 0/15",
        "-",
        "-",
        "-",
    ];
    assert_eq!(results(&mut assembler, changes).unwrap(), expected);
    assert_eq!(Operation::Update.label(), "update");
}

#[test]
fn changes_that_come_again_over_another_connection_are_skipped() {
    let mut assembler = assembler();
    let begun = [outbox(), begin(16), insert(OUTBOX, "a")];
    results(&mut assembler, begun.clone()).unwrap();
    assert!(assembler.in_transaction());
    assembler.begin_connection(History { system_id: 7, timeline: 1 });
    assert!(!assembler.in_transaction());
    let again = results(&mut assembler, begun.iter().cloned().chain([insert(OUTBOX, "b")])).unwrap();
    assert_eq!(again, ["-", "-", "seen", "b at 7:1:0/10:1"]);

    // Another reader had the slot, and has not confirmed them.
    assembler.begin_connection(History { system_id: 7, timeline: 1 });
    assembler.forget_returned_changes();
    assert_eq!(results(&mut assembler, begun).unwrap(), ["-", "-", "a at 7:1:0/10:0"]);
}

#[test]
fn changes_in_an_impossible_order_are_a_fault() {
    for changes in [
        vec![insert(OUTBOX, "a")],
        vec![SourceChange::Update { table: OUTBOX }],
        vec![commit(16)],
        vec![begin(16), begin(32)],
        vec![begin(16), commit(32)],
        vec![begin(32), commit(32), begin(16)],
        vec![begin(32), commit(32), begin(32)],
        vec![begin(16), insert(OUTBOX, "a")],
    ] {
        let fault = results(&mut assembler(), changes.clone()).unwrap_err();
        assert_eq!(fault.code, PROTOCOL, "{changes:?}");
    }
}

#[test]
fn a_row_that_an_update_moves_to_another_partition_is_not_an_event_if_its_deletion_proves_it() {
    let delete = |id: ColumnValue<'_>| {
        let key = [id, ColumnValue::Null, ColumnValue::Null, ColumnValue::Null, ColumnValue::Null, ColumnValue::Null];
        SourceChange::Delete { table: OUTBOX, key: key.into_iter().collect() }
    };
    let written = |id: &str, xid: &str| SourceChange::Insert { table: OUTBOX, row: row(id, xid) };
    let changes = [
        layout(OUTBOX, Some("public.outbox"), Moves::Whole),
        begin(0x10),
        delete(ColumnValue::Text(b"a")),
        written("a", "7"),
        // The cases: deleted together with a new row; copied; and deleted without an id.
        delete(ColumnValue::Text(b"b")),
        written("c", "1"),
        written("b", "7"),
        delete(ColumnValue::Null),
        written("d", "7"),
        commit(0x10),
    ];
    let expected = [
        "-",
        "-",
        "delete",
        "update",
        "delete",
        "c at 7:1:0/10:3",
        "b at 7:1:0/10:4",
        "delete",
        "d at 7:1:0/10:6",
        "commit 0/15",
    ];
    assert_eq!(results(&mut assembler(), changes).unwrap(), expected);
}

#[test]
fn a_row_of_another_transaction_is_an_event_unless_it_was_certainly_moved() {
    let changes = [
        layout(OUTBOX, Some("public.outbox"), Moves::AsInsert),
        begin(0x10),
        SourceChange::Insert { table: OUTBOX, row: row("restored", "7") },
        SourceChange::Insert { table: OUTBOX, row: row("new", "4294967297") },
    ];
    let expected = ["-", "-", "restored at 7:1:0/10:0", "new at 7:1:0/10:1"];
    assert_eq!(results(&mut assembler(), changes).unwrap(), expected);
}

#[test]
fn a_new_row_with_the_id_of_a_deleted_one_is_an_event() {
    // The aggregate type is the partition key here.
    let replaced = |table: Oid, old_type: &str, xid: &str| {
        let mut options = options();
        let mut other = options.outbox.tables[0].clone();
        other.name = "other".into();
        options.outbox.tables.push(other);
        options.outbox.tables[0].columns = Columns { headers: None, ..Columns::waljet() }.into();
        let key =
            [ColumnValue::Text(b"a"), ColumnValue::Text(old_type.as_bytes()), ColumnValue::Null].into_iter().collect();
        let changes = [
            layout(OUTBOX, Some("public.outbox"), Moves::Whole),
            layout(OTHER, Some("public.other"), Moves::Whole),
            begin(0x10),
            SourceChange::Delete { table, key },
            SourceChange::Insert { table: OUTBOX, row: row("a", xid) },
        ];
        let mut assembler = Assembler::new(&options.outbox, options.route, options.headers);
        results(&mut assembler, changes).unwrap()[4].ends_with("0/10:1")
    };
    assert!(replaced(OUTBOX, "bill", "1"), "this transaction wrote it");
    assert!(replaced(OUTBOX, "order", ""), "it is in the same partition");
    assert!(replaced(OTHER, "bill", ""), "the deleted row was in another table");
    assert!(!replaced(OUTBOX, "bill", ""), "nothing distinguishes it from a moved row");
}

#[test]
fn a_transactional_message_with_the_prefix_is_an_event_but_proves_no_publication() {
    let message = |transactional, prefix: &'static str| {
        let content = r#"{"id": "m", "aggregate_type": "a", "aggregate_id": "1", "event_type": "e", "payload": {}}"#;
        SourceChange::Message { transactional, prefix: prefix.into(), content: content.into() }
    };
    for (tables, end) in [(1, "-"), (0, "commit 0/15")] {
        let mut options = options();
        options.outbox.tables.truncate(tables);
        options.outbox.message_prefix = Some("ours".into());
        let mut assembler = Assembler::new(&options.outbox, options.route, options.headers);
        for [first, second] in [["m at 7:1:0/10:4", "m at 7:1:0/10:5"], ["seen", "seen"]] {
            assembler.begin_connection(History { system_id: 7, timeline: 1 });
            let others =
                [message(false, "ours"), begin(0x10), message(true, "theirs"), SourceChange::Unrelated { count: 3 }];
            assert_eq!(results(&mut assembler, others).unwrap(), ["message", "-", "-", "-"]);
            assert_eq!(assembler.current_commit_lsn(), Some(Lsn(0x10)));
            let ours = [message(true, "ours"), message(true, "ours"), commit(0x10)];
            assert_eq!(results(&mut assembler, ours).unwrap(), [first, second, end]);
        }
    }
}

#[test]
fn an_event_counts_the_bytes_that_were_received_since_the_last_one() {
    let mut assembler = assembler();
    results(&mut assembler, [outbox(), begin(0x10)]).unwrap();
    for received in [27, 7] {
        assert!(matches!(
            assembler.handle_change(insert(OUTBOX, "a"), 7),
            Ok(AssemblerStep::Event(event)) if event.received == received
        ));
    }
}

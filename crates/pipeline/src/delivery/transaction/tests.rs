//! Tests of the assembler that need private access. The others are in `tests/simulations/transactions.rs`.

use waljet_pgoutput::ColumnValue;

use super::*;
use crate::ColumnLayout;
use crate::log::tests::TestLog;
use crate::testing::options;

const TABLE: Oid = Oid(1);
const COLUMNS: [&str; 7] = ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "xid", "created_at"];

/// An assembler in transaction 1, which knows the second of two outbox tables.
fn begun(commit_lsn: u64, moves: Moves, columns: &[&str]) -> Assembler {
    let mut options = options();
    options.outbox.tables.push(crate::OutboxTable { name: "second".into(), ..options.outbox.tables[0].clone() });
    let mut assembler = Assembler::new(&options.outbox, options.route, options.headers);
    let columns =
        columns.iter().map(|name| ColumnLayout { name: (*name).into(), now: None, type_oid: Oid(25) }).collect();
    assembler.handle_layout(&TableLayout {
        table: TABLE,
        outbox: Some("public.second".into()),
        moves,
        columns,
        unclear: Vec::new(),
    });
    assembler.handle_begin(Lsn(commit_lsn), Timestamp(0), Xid(1)).unwrap();
    assembler
}

fn tuple(texts: &[&str]) -> Tuple {
    texts.iter().map(|text| ColumnValue::Text(text.as_bytes())).collect()
}

fn row(xid: &str) -> Tuple {
    tuple(&["a", "order", "1", "paid", "{}", xid, "2000-01-01T00:00:01Z"])
}

/// Returns the event of a row that was written in the first second of 2000.
pub(crate) fn event_at(commit_lsn: u64) -> Arc<OutboundMessage> {
    let step = begun(commit_lsn, Moves::Never, &COLUMNS).handle_insert(TABLE, &row("7"));
    let Ok(AssemblerStep::Event(event)) = step else { panic!("{step:?}") };
    event
}

#[test]
fn one_warning_tells_of_rows_that_may_have_been_moved() {
    let log = TestLog::start();
    for (moves, deleted, xid, is_event, warning) in [
        (Moves::Never, Some(&["a", "bill"][..]), "7", true, None),
        (Moves::Whole, None, "7", true, None),
        (Moves::Whole, Some(&[]), "7", true, Some("another transaction wrote")),
        (Moves::Whole, Some(&["a", "order"]), "", true, None),
        (Moves::Whole, Some(&["a", "bill"]), "", false, Some("is not published again")),
        (Moves::AsInsert, None, "1", true, None),
        (Moves::AsInsert, None, "", true, Some("is published again")),
    ] {
        let mut assembler = begun(16, moves, &COLUMNS);
        for warning in [warning, None] {
            if let Some(key) = deleted {
                assembler.handle_change(SourceChange::Delete { table: TABLE, key: tuple(key) }, 1).unwrap();
            }
            assert_eq!(
                matches!(assembler.handle_insert(TABLE, &row(xid)), Ok(AssemblerStep::Event(_))),
                is_event,
                "{moves:?} {deleted:?}"
            );
            log.assert_new(warning.as_slice());
        }
    }
}

#[test]
fn only_an_event_of_a_catch_up_has_the_age_of_its_row() {
    for (commit_lsn, has_age) in [(16, false), (15, true)] {
        let event = event_at(commit_lsn);
        assert_eq!(event.row.age.as_ref().map(|age| &*age.time), has_age.then_some("2000-01-01T00:00:01.000000Z"));
    }
}

#[test]
fn a_row_without_a_mapped_column_is_refused_and_still_names_its_table() {
    let step = begun(16, Moves::Never, &["id"]).handle_insert(TABLE, &tuple(&["a"]));
    let Ok(AssemblerStep::Refused(event)) = step else { panic!("{step:?}") };
    assert!(String::from_utf8_lossy(&event.raw.context.unwrap()).contains("public.second"));
}

use waljet_event::Timestamp;
use waljet_pgoutput::{Column, Relation, ReplicaIdentity};

use super::*;

const OUTBOX: Oid = Oid(1);
const OTHER: Oid = Oid(2);
/// The column that no message uses.
const UNUSED: usize = 3;
const XID: &str = "4294967303";

/// Transaction 7, on a table with a key, a payload, and optionally the transaction.
struct Transaction {
    rows: FinalRows,
    /// A word for each change that has come out.
    out: Vec<String>,
}

fn key(identity: ReplicaIdentity, types: &[u32]) -> RowKey {
    let column = |(index, oid): (usize, &u32)| Column {
        key: index == 0 || identity == ReplicaIdentity::Full,
        name: index.to_string().into(),
        type_oid: Oid(*oid),
        type_modifier: -1,
    };
    let columns = types.iter().enumerate().map(column).collect();
    let relation = Relation { oid: OUTBOX, schema: "s".into(), name: "t".into(), replica_identity: identity, columns };
    RowKey::new(&relation, Some(0), false, |index| index != UNUSED)
}

/// `-` is a value that is stored out of line and has not changed.
fn tuple(text: &str) -> Tuple {
    text.split(',')
        .map(|value| if value == "-" { ColumnValue::UnchangedToast } else { ColumnValue::Text(value.as_bytes()) })
        .collect()
}

impl Transaction {
    fn begin(key: RowKey) -> Self {
        let mut transaction = Self { rows: FinalRows::default(), out: Vec::new() };
        transaction.rows.describe(OUTBOX, Some(key));
        transaction.rows.describe(OTHER, None);
        transaction.push(SourceChange::Begin { commit_lsn: Lsn(8), commit_time: Timestamp(0), xid: Xid(7) });
        transaction
    }

    fn plain() -> Self {
        Self::begin(key(ReplicaIdentity::Default, &[25, 25]))
    }

    fn take(&mut self, first: Option<Frame>) {
        let shown = |row: &Tuple| {
            let values = row.iter().map(|value| String::from_utf8_lossy(value.as_bytes().unwrap_or(b"-")).into_owned());
            values.collect::<Vec<_>>().join(",")
        };
        for frame in first.into_iter().chain(std::iter::from_fn(|| self.rows.pop())) {
            let Frame::Change { change, .. } = frame else { continue };
            self.out.push(match change {
                SourceChange::Insert { row, .. } => shown(&row),
                SourceChange::LateUpdate { row, .. } => format!("late:{}", shown(&row)),
                SourceChange::Update { .. } => "U".into(),
                SourceChange::Delete { .. } => "D".into(),
                SourceChange::Unrelated { count } => format!("+{count}"),
                _ => continue,
            });
        }
    }

    fn push(&mut self, change: SourceChange) -> &mut Self {
        let frame = self.rows.push(Lsn(1), 100, change);
        self.take(frame);
        self
    }

    fn insert(&mut self, row: &str) -> &mut Self {
        self.push(SourceChange::Insert { table: OUTBOX, row: tuple(row) })
    }

    fn update_from(&mut self, old: Option<OldTuple>, new: &str) -> &mut Self {
        let frame = self.rows.push_update(Lsn(1), 100, &Update { relation: OUTBOX, old, new: tuple(new) });
        self.take(frame);
        self
    }

    fn update(&mut self, new: &str) -> &mut Self {
        self.update_from(None, new)
    }

    fn commit(&mut self) -> String {
        self.push(SourceChange::Commit { commit_lsn: Lsn(8), end_lsn: Lsn(9) });
        self.out.join(" ")
    }
}

#[test]
fn a_row_keeps_its_place_and_gets_its_last_values() {
    let unrelated = || SourceChange::Insert { table: OTHER, row: tuple("a,other") };
    let mut transaction = Transaction::plain();
    transaction.update("a,older").insert("a,1").push(unrelated()).push(unrelated()).insert("b,1").update("a,2");
    transaction.update("a,-").update("older,1").push(SourceChange::Delete { table: OUTBOX, key: tuple("a") });
    assert_eq!(transaction.out, ["U"]);
    assert_eq!(transaction.commit(), "U a,2 +2 b,1 U U U D");
}

#[test]
fn a_row_is_followed_through_changes_of_its_key() {
    let old = |key| Some(OldTuple::Key(tuple(key)));
    let delete = || SourceChange::Delete { table: OUTBOX, key: tuple("a") };
    let moved = Transaction::plain().insert("a,1").update_from(old("a"), "b,-").insert("a,2").update("b,3").commit();
    assert_eq!(moved, "b,3 U a,2 U");
    let again = Transaction::plain().insert("a,1").push(delete()).insert("a,2").update("a,3").update("a,4").commit();
    assert_eq!(again, "a,1 D a,4 U U");
    let taken = Transaction::plain().insert("a,1").push(delete()).update_from(old("z"), "a,2").update("a,3").commit();
    assert_eq!(taken, "a,1 D U U");

    let whole = || Some(OldTuple::Full(tuple("a,1")));
    let mut twins = Transaction::begin(key(ReplicaIdentity::Full, &[25, 25]));
    twins.insert("a,1").insert("a,1").insert("a,9").update_from(whole(), "a,2").update_from(whole(), "a,2");
    assert_eq!(twins.commit(), "a,2 a,2 a,9 U U");
}

#[test]
fn a_large_transaction_is_held_only_in_part_and_reports_each_updated_row_that_has_left() {
    for (types, own, older) in [(&[25, 25][..], String::new(), ""), (&[25, 25, 5069], format!(",{XID}"), ",6")] {
        for rows in [WHOLE.rows, WHOLE.rows + 1] {
            let mut transaction = Transaction::begin(key(ReplicaIdentity::Default, types));
            for row in 1..=rows {
                transaction.insert(&format!("{row},1{own}"));
            }
            let is_large = rows > WHOLE.rows;
            assert_eq!(transaction.out.len(), if is_large { rows - TAIL.rows } else { 0 });
            assert_eq!(transaction.rows.open.released.is_empty(), !is_large);
            transaction.update(&format!("1,2{own}")).update(&format!("1,3{own}")).update(&format!("0,2{older}"));
            let out = transaction.update(&format!("{rows},2{own}")).commit();
            let (first, late) = if is_large { ("1,1", format!("late:1,3{own}")) } else { ("1,3", "U".to_owned()) };
            assert!(out.starts_with(first) && out.ends_with(&format!(" {rows},2{own} {late} U U U")), "{rows} {own}");
        }
    }
}

#[test]
fn neither_large_rows_nor_many_other_changes_are_held_without_limit() {
    let large = "x".repeat(WHOLE.bytes + 1);
    let mut transaction = Transaction::plain();
    transaction.insert(&format!("a,{large}")).update("a,-");
    assert!(transaction.out.is_empty(), "the newest row may have any size");
    assert_eq!(transaction.insert("b,1").out.len(), 2);
    for _ in 0..=TAIL.bytes / CHANGE_WEIGHT {
        transaction.update("older,1");
    }
    assert!(transaction.rows.queue.is_empty() && transaction.rows.open.index.is_empty());
    assert!(transaction.update("a,-").update("b,2").commit().ends_with(" U late:b,2"));
}

/// Begins a transaction on a table with a key, a text, a `jsonb` value and an unused column, and releases its `rows`.
fn with_released(identity: ReplicaIdentity, rows: &[&str]) -> Transaction {
    let mut transaction = Transaction::begin(key(identity, &[25, 25, 3802, 25]));
    for row in rows {
        transaction.insert(row);
    }
    // This releases them, and stands for a migration that adds a column.
    transaction.rows.describe(OUTBOX, Some(key(identity, &[25, 25, 3802, 25, 25])));
    transaction.take(None);
    transaction.out.clear();
    transaction
}

#[test]
fn an_update_of_a_released_row_is_late_only_if_it_changes_the_message() {
    let long = "x".repeat(21);
    for (inserted, updated, is_late) in [
        ("a,t,1,0", "a,t,1,9", false),
        ("a,t,1,0", "a,t,-,9", false),
        ("a,LONG,1,0", "a,-,1,9", false),
        ("a,LONG,1,0", "a,-,-,-", false),
        ("a,t,1,0", "older,u,2,9", false),
        ("a,t,1,0", "a,u,1,0", true),
        ("a,t,1,0", "a,u,-,0", true),
        ("a,t,1,0", "a,t,2,0", true),
        ("a,t,1,0", "a,LONG,1,0", true),
        ("a,LONG,1,0", "a,-,2,0", true),
        ("a,LONG,1,0", "a,LONGer,-,0", true),
        ("a,LONG,1,0", "a,t,1,0", true),
    ] {
        let [inserted, updated] = [inserted, updated].map(|row| row.replace("LONG", &long));
        let out = with_released(ReplicaIdentity::Default, &["y,t,1,0", &inserted, "z,t,1,0"]).update(&updated).commit();
        assert_eq!(out, if is_late { format!("late:{updated}") } else { "U".to_owned() }, "{inserted}");
    }
}

#[test]
fn a_released_row_is_followed_through_changes_of_its_replica_identity() {
    let whole = |row| Some(OldTuple::Full(tuple(row)));
    let mut twins = Transaction::begin(key(ReplicaIdentity::Full, &[25, 25, 3802, 25]));
    for _ in 0..=WHOLE.rows {
        twins.insert("a,t,1,0");
    }
    for _ in 0..=WHOLE.rows {
        twins.update_from(whole("a,t,1,0"), "a,t,-,1");
    }
    let out = twins.update_from(whole("a,t,1,1"), "a,u,-,1").commit();
    assert!(out.ends_with(" U late:a,u,1,1") && out.matches("late").count() == 1);

    let old = |key| Some(OldTuple::Key(tuple(key)));
    let mut transaction = with_released(ReplicaIdentity::Default, &["a,t,1,0", "b,t,1,0"]);
    transaction.update_from(old("older"), "a,u,2,0").update("a,v,2,0").update_from(old("b"), "c,t,1,0");
    assert_eq!(transaction.commit(), "U U late:c,t,1,0");
}

#[test]
fn every_update_beyond_the_compared_rows_is_late() {
    let (key, mut rows) = (key(ReplicaIdentity::Default, &[25]), ReleasedRows::default());
    let [first, filler, last] = ["first", "filler", "last"].map(tuple);
    rows.add(&key, &first, 7);
    rows.skip_to(released::MAX_COMPARED - 1);
    rows.add(&key, &filler, 7);
    rows.add(&key, &last, 7);
    let is_late = |new| rows.is_changed_by(&key, &Update { relation: OUTBOX, old: None, new }, 7);
    assert_eq!([first, filler, last, tuple("older")].map(is_late), [false, false, true, false]);
}

#[test]
fn an_update_after_the_table_was_altered_is_late() {
    let mut transaction = Transaction::plain();
    transaction.insert("a,1").rows.describe(OUTBOX, Some(key(ReplicaIdentity::Default, &[25, 25])));
    transaction.update("a,2").rows.describe(OUTBOX, Some(key(ReplicaIdentity::Default, &[25, 25, 25])));
    transaction.take(None);
    assert_eq!(transaction.update("a,3,new").commit(), "a,2 U late:a,3,new");
}

#[test]
fn a_row_that_moves_to_another_partition_stays_one_event() {
    let mut transaction = Transaction::begin(key(ReplicaIdentity::Default, &[25, 25, 20]).with_serial(Some((0, 2))));
    transaction.insert("a,1,5").insert("b,1,6").insert("a,2,5").update("a,3,5");
    // Another event with the same id, and an older row.
    transaction.insert("a,4,7").insert("c,1,1");
    assert_eq!(transaction.commit(), "a,3,5 b,1,6 U U a,4,7 c,1,1");
}

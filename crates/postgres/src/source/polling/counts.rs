//! Counts the rows that the polled tables have received between two snapshots, and finds out in which order to publish
//! them.
//!
//! One statement for a thousand tables would take the planner hundreds of megabytes, so each table has its own. They all
//! run in one transaction, and pass the snapshots and the counts in its settings. Even so, counting a thousand tables
//! takes half a second, so a relay with many tables asks `waljet.commit_order` which of them have new rows.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::poll::Round;

use super::database::{OpenTable, PolledDatabase};
use super::rows::{ended_between, snapshot};
use crate::connect::row::text;
use crate::error::{self, hint_grant};
use crate::options::TableName;
use crate::setup::polling::commit_order::TRIGGER;
use crate::sql::{array_literal, quote_ident, quote_literal};

/// Up to this many tables are all queried in each round, and are locked together outside of rounds.
const FEW_TABLES: usize = 25;

/// The result of [`statements`] as SQL: `OID:rows` for each table with new rows, in the order of the tables.
pub(super) const COUNTS: &str = "ltrim(current_setting('waljet.counts'))";
/// The later snapshot as SQL.
pub(super) const UP_TO: &str = "current_setting('waljet.up_to')::pg_snapshot";
const AFTER: &str = "current_setting('waljet.after')::pg_snapshot";

/// Precedes the count of a table whose order by commit differs from that of its sequence column. Release 0.7.0 would give
/// its rows other positions. It takes this for the row of a missing table, and so stops at a gap that a catch-up closes.
const BY_COMMIT: &str = "0:1";

/// Runs the queries in a setting. Each takes its snapshot once it has locked its table, so a rewrite does not hide rows.
const RUN_QUERIES: &str = "DO $$DECLARE q text; \
    BEGIN FOREACH q IN ARRAY current_setting('waljet.queries')::text[] LOOP EXECUTE q; END LOOP; END$$";

/// Returns the statements that take a snapshot, and count the rows which are visible in it and not in `after`. They return
/// no row. `is_noted` says that `waljet.commit_order` still has all transactions since `after`.
pub(super) fn statements(tables: &[Arc<OpenTable>], after: &str, is_noted: bool) -> [String; 3] {
    let column = |value: fn(&OpenTable) -> String| {
        let values: Vec<String> = tables.iter().map(|open| value(open)).collect();
        array_literal(values.iter().map(|value| Some(&**value)))
    };
    let queries = format!(
        "ARRAY(SELECT format({}, outbox, name, xid, sequence) FROM unnest({}::oid[], {}::text[], {}::text[], {}::text[]) \
           WITH ORDINALITY polled (outbox, name, xid, sequence, place) WHERE {} ORDER BY place)::text",
        quote_literal(&count_template()),
        column(|open| open.layout.table.to_string()),
        column(|open| open.table.name.quoted()),
        column(|open| quote_ident(&open.table.xid)),
        column(|open| quote_ident(&open.table.sequence)),
        if is_noted && tables.len() > FEW_TABLES { may_have_new_rows() } else { "true".to_owned() },
    );
    let begin = set(&[("after", &quote_literal(after)), ("up_to", "pg_current_snapshot()::text"), ("counts", "''")]);
    [begin, set(&[("queries", &queries)]), RUN_QUERIES.to_owned()]
}

/// Returns the condition that the table `polled.outbox` may have new rows.
///
/// A transaction is certain to be noted only if the table has neither children nor a parent, and if its trigger has been
/// enabled for all sessions since before the earlier snapshot. A change of the trigger waits for the table's writers. The
/// age of a very old row can be any negative number, and that of a concurrent change is a small one.
fn may_have_new_rows() -> String {
    format!(
        "outbox IN (SELECT DISTINCT outbox FROM waljet.commit_order WHERE {}) \
         OR (SELECT true FROM pg_trigger WHERE tgrelid = polled.outbox AND tgname = '{TRIGGER}' AND tgenabled = 'A' \
           AND tgparentid = 0 AND age(xmin) NOT BETWEEN -1000000 AND (SELECT age(pg_snapshot_xmin({AFTER})::xid))) IS NULL \
         OR (SELECT relhassubclass OR relispartition FROM pg_class WHERE oid = polled.outbox)",
        is_new("xid")
    )
}

/// Returns the condition that the transaction in a column has ended between the two snapshots.
fn is_new(xid: &str) -> String {
    ended_between(xid, &format!("(SELECT {AFTER})"), &format!("(SELECT {UP_TO})"))
}

/// Returns a statement that gives settings of the transaction the values of SQL expressions, and returns no row.
pub(super) fn set(values: &[(&str, &str)]) -> String {
    let calls = values.iter().map(|(name, value)| format!("set_config('waljet.{name}', {value}, true)"));
    format!("SELECT WHERE concat({}) IS NULL", Vec::from_iter(calls).join(", "))
}

/// Returns the statement that appends the count of one table, for `format` with its OID, its name, and its columns for
/// the transaction and the sequence.
///
/// `transactions` has a row for each transaction, and `ordered` adds the last sequence value of the one that has
/// committed before.
fn count_template() -> String {
    let count = format!(
        "current_setting('waljet.counts') || coalesce((WITH transactions AS (SELECT count(*) AS rows, \
             min(new.%4$s) AS first, max(new.%4$s) AS last, {} AS number FROM %2$s new WHERE {} GROUP BY new.%3$s), \
           ordered AS (SELECT *, lag(last) OVER (ORDER BY number) AS before FROM transactions) \
         SELECT concat(CASE WHEN every(number IS NOT NULL) AND bool_or(first < before) THEN ' {BY_COMMIT}' END, \
           ' %1$s:', sum(rows)) FROM ordered HAVING count(*) > 0), '')",
        commit_number("new.%3$s", "'%1$s'::oid"),
        is_new("%3$s"),
    );
    set(&[("counts", &count)])
}

/// Returns SQL for the number that a transaction has drawn for a table at its commit, or NULL. Both are given as SQL.
pub(super) fn commit_number(xid: &str, table: &str) -> String {
    format!("(SELECT number FROM waljet.commit_order noted WHERE noted.xid = {xid} AND noted.outbox = {table})")
}

/// The fields [`Round::counts`] and [`Round::by_commit`].
type Counts = (Vec<(Oid, u64)>, Vec<Oid>);

/// Reads a value of [`COUNTS`].
pub(super) fn parse(text: &str) -> Result<Counts, Fault> {
    let (mut counts, mut by_commit, mut previous) = (Vec::new(), Vec::new(), "");
    for entry in text.split_whitespace() {
        let is_by_commit = std::mem::replace(&mut previous, entry) == BY_COMMIT;
        if entry == BY_COMMIT {
            continue;
        }
        let count =
            entry.split_once(':').and_then(|(table, rows)| Some((Oid(table.parse().ok()?), rows.parse().ok()?)));
        let count = count.ok_or_else(|| error::protocol("column counts of waljet.round is not a list of OID:rows"))?;
        by_commit.extend(is_by_commit.then_some(count.0));
        counts.push(count);
    }
    Ok((counts, by_commit))
}

/// The reverse of [`parse`].
pub(super) fn write(round: &Round) -> String {
    let mut entries = Vec::new();
    for (table, rows) in &round.counts {
        entries.extend(round.by_commit.contains(table).then(|| BY_COMMIT.to_owned()));
        entries.push(format!("{table}:{rows}"));
    }
    entries.join(" ")
}

impl PolledDatabase {
    /// Returns whether any table has rows that are visible in the second snapshot, and not in the first.
    ///
    /// # Errors
    ///
    /// The role may not read a table, or any fault of the connection.
    pub async fn has_rows_between(&self, after: &str, up_to: &str) -> Result<bool, Fault> {
        Ok(!self.tables_with_rows_between(after, up_to).await?.is_empty())
    }

    /// Returns the tables with rows that are visible in the second snapshot, and not in the first.
    pub fn tables_with_rows_between<'a>(
        &'a self,
        after: &'a str,
        up_to: &'a str,
    ) -> BoxFuture<'a, Result<Vec<TableName>, Fault>> {
        Box::pin(async move {
            if after == up_to {
                return Ok(Vec::new());
            }
            self.read_layouts().await?;
            let tables = self.state().tables.clone();
            let (request, mut found) = (self.request().await?, Vec::new());
            let read = async {
                for tables in tables.chunks(FEW_TABLES) {
                    let sql: Vec<String> = tables.iter().map(|open| exists_sql(open, after, up_to)).collect();
                    let context = "look for rows that are not confirmed";
                    let rows = request.control.rows_within(context, &sql.join(";"), request.timeout).await;
                    let rows = rows.map_err(|fault| hint_select(tables, fault, &request.control.role))?;
                    let has_rows = |oid: String| rows.iter().any(|row| text(row, "outbox") == oid);
                    let tables = tables.iter().filter(|open| has_rows(open.layout.table.to_string()));
                    found.extend(tables.map(|open| open.table.name.clone()));
                }
                Ok(())
            };
            let read = read.await;
            self.finish(request, read).map(|()| found)
        })
    }
}

fn exists_sql(open: &OpenTable, after: &str, up_to: &str) -> String {
    let new = open.ended_between(&snapshot(after), &snapshot(up_to));
    format!("SELECT {} AS outbox FROM {} WHERE {new} LIMIT 1", open.layout.table, open.table.name.quoted())
}

fn hint_select(tables: &[Arc<OpenTable>], fault: Fault, role: &str) -> Fault {
    if let [open] = tables {
        return open.table.name.hint_select(fault, role);
    }
    let names: Vec<String> = tables.iter().map(|open| open.table.name.quoted()).collect();
    hint_grant(fault, "SELECT", &names.join(", "), role)
}

#[cfg(test)]
mod tests {
    use waljet_event::{Lsn, Timestamp};

    use super::*;

    #[test]
    fn the_order_by_commit_is_stored_for_each_table() {
        for text in ["", "7:2", "7:2 0:1 8:3 9:1"] {
            let (counts, by_commit) = parse(text).unwrap();
            assert_eq!(by_commit, Vec::from_iter(text.contains(BY_COMMIT).then_some(Oid(8))));
            let round = Round { end: Lsn::ZERO, at: Timestamp(0), snapshot: String::new(), counts, by_commit };
            assert_eq!(write(&round), text);
        }
    }
}

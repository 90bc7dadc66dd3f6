//! Reads the facts about the rows that an outbox table has before its relay begins. `waljet init` and `waljet serve`
//! decide from them whether those rows are published.

use waljet_fault::Fault;

use crate::connect::row::{flag, parsed};
use crate::options::{SourceOptions, SourceTable, TableName};
use crate::setup::slot_order;
use crate::sql::quote_literal;

/// Rows of a table are counted up to this.
pub const MANY_ROWS: u64 = 100_000;

/// A table that has rows, or may have some.
#[derive(Debug)]
pub struct ExistingRows {
    /// The table.
    pub table: TableName,
    /// The number of rows, up to [`MANY_ROWS`]. `None` if the role may not read all of them.
    pub count: Option<u64>,
}

/// Returns the outbox tables that have rows. For a table that the role may not read, only its size tells.
pub async fn find(source: &SourceOptions) -> Result<Vec<ExistingRows>, Fault> {
    let (control, mut found) = (source.connect.acquire().await?, Vec::new());
    // Another kind of relation may be a view, and querying that would run its owner's code.
    let sql = format!(
        "SELECT {IS_READABLE} AS is_readable FROM pg_class c WHERE oid = listed.oid AND relkind IN ('r', 'p') \
         AND (relhassubclass AND relkind = 'r' OR EXISTS (SELECT FROM (SELECT c.oid \
           UNION SELECT relid::oid FROM pg_partition_tree(c.oid)) parts (part) WHERE pg_relation_size(part) > 0))"
    );
    let used = control.rows_of_each("look for rows of the outbox", [], source.each_table(), &sql).await?;
    for (SourceTable { name: table, .. }, mut used) in source.tables.iter().zip(used) {
        let Some(used) = used.pop() else { continue };
        let context = format!("count the rows of {table}");
        let mut count = None;
        if flag(&used, "is_readable") {
            let sql = format!("SELECT count(*) FROM (SELECT FROM {} LIMIT {MANY_ROWS}) some_rows", table.quoted());
            count = Some(parsed(&control.row(&context, &sql).await?, "count")?);
        }
        if count != Some(0) {
            found.push(ExistingRows { table: table.clone(), count });
        }
    }
    control.keep_open();
    Ok(found)
}

/// The condition that the role sees all rows of the relation `c`, a row of `pg_class`.
pub(super) const IS_READABLE: &str = "has_schema_privilege(c.relnamespace, 'USAGE') \
    AND has_any_column_privilege(c.oid, 'SELECT') AND NOT row_security_active(c.oid)";

/// Returns whether `waljet init` has created the publication for this slot, so that the slot is no other program's.
pub async fn is_own_slot(source: &SourceOptions) -> Result<bool, Fault> {
    let sql = format!(
        "SELECT FROM pg_publication WHERE pubname = {} AND {}",
        quote_literal(&source.publication),
        slot_order::is_own("obj_description(oid, 'pg_publication')", &source.slot)
    );
    Ok(!source.connect.rows("read the comment of the publication", &sql).await?.is_empty())
}

/// Returns whether it is recorded which rows of a table the relay leaves out, even if there are none.
pub async fn is_decided(source: &SourceOptions, table: &TableName) -> Result<bool, Fault> {
    has_row(source, "takeover", &format!("outbox = {}", table.oid())).await
}

/// Returns whether `waljet serve` has been started with this database and slot.
pub async fn is_served(source: &SourceOptions) -> Result<bool, Fault> {
    has_row(source, "installation", "place IS NOT NULL").await
}

/// Returns whether a table of schema `waljet` has a row for the slot that meets a condition.
async fn has_row(source: &SourceOptions, table: &str, condition: &str) -> Result<bool, Fault> {
    let control = source.connect.acquire().await?;
    let sql = format!("SELECT 1 FROM waljet.{table} WHERE slot = {} AND {condition}", quote_literal(&source.slot));
    let context = format!("read waljet.{table}");
    let found = control.has_had_rows(table).await? && control.value_as_owner(&context, &[table], &sql).await?.is_some();
    control.keep_open();
    Ok(found)
}

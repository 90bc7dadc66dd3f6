//! Detects a table that was rewritten or replaced after a snapshot was taken. In that snapshot, it seems to be empty.

use waljet_fault::{Code, Fault};

use crate::connect::control_connection::ControlConnection;
use crate::options::TableName;
use crate::sql::quote_literal;

/// Fails with `code` if the table was rewritten or replaced after the transaction's snapshot. The transaction must have
/// read the table already, so that its lock prevents a later rewrite.
pub(super) async fn check(control: &ControlConnection, table: &TableName, code: Code) -> Result<(), Fault> {
    // Queries on the catalog see the snapshot, but `to_regclass` and `pg_relation_filenode` see the present. A
    // difference means that the name now belongs to another table, or that the table has a new file.
    let sql = format!(
        "WITH RECURSIVE tree(oid) \
         AS (SELECT {then} UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid) \
         SELECT WHERE {then} IS DISTINCT FROM to_regclass({now})::oid \
         OR EXISTS (SELECT FROM tree JOIN pg_class c USING (oid) WHERE relfilenode <> pg_relation_filenode(c.oid))",
        then = table.oid(),
        now = quote_literal(&table.quoted()),
    );
    if control.rows(&format!("check that {table} is unchanged"), &sql).await?.is_empty() {
        return Ok(());
    }
    Err(Fault::new(code, format!("table {table} was rewritten or replaced just before its rows were read"))
        .hint("the relay retries automatically; if you ran another command, run it again"))
}

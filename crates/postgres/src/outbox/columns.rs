//! The columns that a table has, with their types.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::control::{flag, text};
use crate::connect::options::ConnectOptions;
use crate::options::TableName;

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableColumn {
    /// Its name.
    pub name: String,
    /// Its type without a length, such as `character varying`.
    pub type_name: String,
    /// Whether it has a sequence of its own, as `serial` and identity columns do.
    pub is_serial: bool,
    /// Whether it alone is the primary key.
    pub is_key: bool,
}

/// Returns the columns of a table in their order. The list is empty if the table does not exist.
pub fn table_columns<'a>(
    connect: &'a ConnectOptions,
    table: &'a TableName,
) -> BoxFuture<'a, Result<Vec<TableColumn>, Fault>> {
    Box::pin(async move {
        let sql = format!(
            "SELECT attname AS name, atttypid::regtype::text AS type, \
             EXISTS (SELECT FROM pg_depend d JOIN pg_sequence s ON s.seqrelid = d.objid \
               WHERE d.classid = 'pg_class'::regclass AND d.refobjid = attrelid AND d.refobjsubid = attnum) AS is_serial, \
             EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p' AND conkey = ARRAY[attnum]) \
               AS is_key \
             FROM pg_attribute WHERE attrelid = {} AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
            table.oid()
        );
        let rows = connect.rows(&format!("read the columns of {table}"), &sql).await?;
        let column = |row| TableColumn {
            name: text(row, "name").to_owned(),
            type_name: text(row, "type").to_owned(),
            is_serial: flag(row, "is_serial"),
            is_key: flag(row, "is_key"),
        };
        Ok(rows.iter().map(column).collect())
    })
}

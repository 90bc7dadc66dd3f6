//! Finds configured outbox columns that a `SELECT` returns, but a slot would not send: generated columns, and those
//! that the publication's column list omits.
//!
//! `waljet init` warns of such a column, and rejects it before a backfill, which publishes the existing rows by reading
//! the table. The backfill would succeed, but the relay would then fail to start.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use super::table::GENERATED_SENT;
use crate::connect::row::{flag, text};
use crate::error::COLUMN_UNPUBLISHED;
use crate::options::SourceOptions;
use crate::setup::publication::{Published, create_statement};

/// Returns the fault if the relay needs a column that the publication does not send. If there is no publication, the
/// one that `waljet init` would create counts.
///
/// # Errors
///
/// Any fault of the connection.
pub fn unpublished_columns(options: &SourceOptions) -> BoxFuture<'_, Result<Option<Fault>, Fault>> {
    Box::pin(async move {
        if options.polled.is_some() {
            return Ok(None);
        }
        let control = options.connect.acquire().await?;
        let published = Published::read(&control, options).await?;
        let mut fault = published.columns_fault(options).filter(|_| published.exists());
        // Without a publication yet, only generated columns would be left out.
        for table in options.tables.iter().filter(|_| !published.exists()) {
            let sql = format!(
                "SELECT attname, attgenerated = 's' AS is_stored FROM pg_attribute \
                 WHERE attrelid = {} AND NOT attisdropped AND attgenerated <> ''",
                table.name.oid()
            );
            let rows = control.rows(&format!("read the columns of {}", table.name), &sql).await?;
            let is_needed = |column: &str| table.columns.iter().chain(&*table.assumed).any(|name| name == column);
            let Some(row) = rows.iter().find(|row| is_needed(text(row, "attname"))) else { continue };
            let hint = if control.version >= GENERATED_SENT && flag(row, "is_stored") {
                let tables: Vec<_> = options.tables.iter().map(|table| &table.name).collect();
                format!(
                    "{}; ALTER PUBLICATION {} SET (publish_generated_columns = stored);",
                    create_statement(&options.publication, &tables),
                    crate::sql::quote_ident(&options.publication)
                )
            } else {
                "use an ordinary column, which a trigger can fill".to_owned()
            };
            let (column, table) = (text(row, "attname"), &table.name);
            let message = format!("column {column:?} of {table} is generated, so the slot would not send it");
            fault.get_or_insert(Fault::new(COLUMN_UNPUBLISHED, message).hint(hint));
        }
        control.keep_open();
        Ok(fault)
    })
}

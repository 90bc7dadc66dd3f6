//! Finds the events that are lost with their rows, because the relay had not read these yet: a table was dropped, or
//! rows were deleted from a table that waited. Nothing can bring them back, so the relay records and reports the loss.

use futures_util::future::BoxFuture;
use waljet_fault::{Fault, counted};
use waljet_pipeline::error::ROWS_LOST;

use super::present_names;
use super::records::{CONTEXT, Record, Stored};
use crate::accepted_gaps::add_given_up;
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::parsed;
use crate::options::{SourceOptions, TableName};
use crate::sql::quote_literal;

/// Returns the names of the tables that were dropped after the checkpoint's position, as far as it is known. Only a slot
/// still has their last events.
///
/// # Errors
///
/// The role may not read the records, or any fault of the connection.
pub fn dropped_too_early(source: &SourceOptions) -> BoxFuture<'_, Result<Vec<String>, Fault>> {
    Box::pin(async move {
        let control = source.connect.acquire().await?;
        let mut names = Vec::new();
        // All tables have other OIDs in a database that was restored from a dump.
        if let Some(stored) = Stored::read(&control, &source.slot).await?.filter(|stored| !stored.is_restored()) {
            let listed = stored.listed();
            let is_read =
                |record: &&Record| listed.contains(&record.oid) || record.is_early || record.pending().is_some();
            let read: Vec<&Record> = stored.records.iter().filter(is_read).collect();
            let oids: Vec<u32> = read.iter().map(|record| record.oid).chain(listed.clone()).collect();
            let present = present_names(&control, &oids).await?;
            // The checkpoint of a polling relay lists a table for longer than its record exists.
            if source.polled.is_some() && !source.patterns.is_empty() {
                let is_nameless = |oid: &&u32| !present.contains_key(*oid) && read.iter().all(|one| one.oid != **oid);
                names.extend(listed.iter().filter(is_nameless).map(|oid| format!("with OID {oid}")));
            }
            // A migration that replaces a named table takes its rows along.
            let is_replaced = |record: &Record| source.tables.iter().any(|table| table.name.quoted() == record.name);
            for record in read.into_iter().chain(&stored.dropped).filter(|one| !present.contains_key(&one.oid)) {
                match &record.identity {
                    Some(identity) if !identity.id_name.is_empty() => names.push(identity.id_name.clone()),
                    None if is_replaced(record) => {}
                    _ => names.push(record.name.clone()),
                }
            }
        }
        control.keep_open();
        Ok(names)
    })
}

/// The rows that were deleted from a new table while the relay left it out.
#[derive(Debug)]
pub struct DeletedRows {
    /// The table.
    pub table: TableName,
    /// Their number according to the server's statistics, which may lack those of the last seconds.
    rows: u64,
}

impl DeletedRows {
    /// Returns an entry for each of these tables from which rows were deleted.
    pub(super) async fn read(control: &ControlConnection, tables: &[&TableName]) -> Result<Vec<Self>, Fault> {
        let sql = "WITH RECURSIVE tree (oid) AS (SELECT listed.oid \
                     UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid) \
                   SELECT sum(pg_stat_get_tuples_deleted(oid)) AS rows FROM tree \
                   HAVING sum(pg_stat_get_tuples_deleted(oid)) > 0";
        let listed: Vec<_> = tables.iter().map(|table| (*table, [])).collect();
        let mut all = Vec::new();
        for (table, mut rows) in tables.iter().zip(control.rows_of_each(CONTEXT, [], listed, sql).await?) {
            if let Some(row) = rows.pop() {
                all.push(Self { table: (*table).clone(), rows: parsed(&row, "rows")? });
            }
        }
        Ok(all)
    }

    /// Describes the loss.
    #[must_use]
    pub fn fault(&self) -> Fault {
        let (table, rows) = (&self.table, counted(self.rows, "row"));
        Fault::new(ROWS_LOST, format!("table {table} has lost {rows} while it waited, whose events were not published"))
            .hint("write these events again; set up a tenant's table in the migration that creates it")
    }

    /// Logs the loss, and records it for `waljet status`.
    pub(super) async fn give_up(&self, source: &SourceOptions) -> Result<(), Fault> {
        let fault = self.fault();
        waljet_pipeline::log_fault!(error, fault, "events are lost");
        let control = source.connect.acquire().await?;
        if control.has_had_rows("journal").await? {
            let sql = format!(
                "UPDATE waljet.journal SET {} WHERE slot = {} RETURNING NULL",
                add_given_up(&format!("{ROWS_LOST}-{}", self.table), Some(self.rows), "NULL::timestamptz"),
                quote_literal(&source.slot)
            );
            control.value_as_owner("note that events are given up", &["journal"], &sql).await?;
        }
        control.keep_open();
        Ok(())
    }
}

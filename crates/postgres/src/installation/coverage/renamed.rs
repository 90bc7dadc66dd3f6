//! Finds the tables that are configured by name, and that a migration has renamed.
//!
//! The configuration follows only with the next deployment, and the other tables must not wait for that. The record of
//! such a table keeps the configured name, so a table that gets this name later counts as its replacement.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;

use super::present_names;
use super::records::{CONTEXT, COVERED, Stored};
use crate::connect::row::text;
use crate::error::PRIVILEGE;
use crate::options::{RenamedTable, SourceOptions, TableName};

/// Returns the covered tables whose configured name no table has now. `known` is the previous result, which still holds
/// after a `waljet init` with the new configuration has replaced the record.
///
/// # Errors
///
/// Any fault of the connection.
pub fn renamed_tables<'a>(
    source: &'a SourceOptions,
    known: &'a [RenamedTable],
) -> BoxFuture<'a, Result<Vec<RenamedTable>, Fault>> {
    Box::pin(async move {
        let control = source.connect.acquire().await?;
        let sql = format!("SELECT schema, name FROM {} listed WHERE oid IS NULL", source.listed());
        let missing = control.rows(CONTEXT, &sql).await?;
        let stored = match missing.is_empty() {
            true => None,
            // The relay and `waljet init` report a missing privilege when they compare the tables.
            false => match Stored::read(&control, &source.slot).await {
                Err(fault) if fault.code == PRIVILEGE => None,
                stored => stored?,
            },
        };
        let mut renamed = Vec::new();
        for (row, stored) in missing.iter().zip(stored.iter().cycle()) {
            let configured = TableName::new(text(row, "schema"), text(row, "name"));
            let record = stored.records.iter().find(|one| one.state == COVERED && one.name == configured.quoted());
            let known = known.iter().find(|known| known.configured == configured).map(|known| known.oid.0);
            let oid = record.map(|record| record.oid).or(known).filter(|oid| stored.listed().contains(oid));
            let Some((oid, present)) = present_names(&control, oid.as_slice()).await?.into_iter().next() else {
                continue;
            };
            // Another section of the configuration would publish the same rows.
            let is_configured = source.named_tables().any(|name| *name == present)
                || source.patterns.all.iter().any(|pattern| pattern.table.name.matches(&present));
            renamed.extend((!is_configured).then_some(RenamedTable { configured, present, oid: Oid(oid) }));
        }
        control.keep_open();
        Ok(renamed)
    })
}

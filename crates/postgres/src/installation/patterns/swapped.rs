//! Finds the polled tables that a migration has renamed to make room for a new one, and that still have unpublished rows.
//! Such a table counts as matching its pattern until these rows are published.

use waljet_fault::Fault;
use waljet_pgoutput::Oid;

use super::{CONTEXT, Search};
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{parsed, text};
use crate::error::PRIVILEGE;
use crate::options::{SourceOptions, TableName};
use crate::setup::polling::is_undefined;
use crate::sql::quote_literal;

/// Adds these tables to the result of a search.
pub(super) async fn add(control: &ControlConnection, source: &SourceOptions, search: &mut Search) -> Result<(), Fault> {
    let known = &source.patterns.matched;
    let still_known = search.tables.iter().filter(|(name, oid)| known.get(name) == Some(oid)).count();
    // A running relay repeats its search every second.
    if source.polled.is_none() || !known.is_empty() && still_known == known.len() {
        return Ok(());
    }
    let found: Vec<String> = search.tables.iter().map(|(_, oid)| oid.to_string()).collect();
    // The record of a renamed table gets its new name, but `id_name` keeps the one under which it first matched.
    let sql = format!(
        "SELECT t.oid, nspname, relname, regexp_replace(id_name, '^[^.]*[.]|#[0-9]+$', '', 'g') AS earlier \
         FROM waljet.checkpoint JOIN waljet.covered_table r USING (slot) JOIN pg_class t ON t.oid = r.outbox \
           JOIN pg_namespace n ON n.oid = relnamespace \
         WHERE slot = {} AND id_name <> '' AND CASE WHEN r.outbox <> ALL ('{{{}}}'::oid[]) THEN r.outbox = ANY (tables::oid[]) \
           AND (SELECT true FROM waljet.commit_order WHERE xid >= pg_snapshot_xmin(snapshot::pg_snapshot) \
             AND outbox = r.outbox AND NOT pg_visible_in_snapshot(xid, snapshot::pg_snapshot) LIMIT 1) END",
        quote_literal(&source.slot),
        found.join(",")
    );
    let rows = match control.rows(CONTEXT, &sql).await {
        // Polling is not set up yet, or the role only watches.
        Err(fault) if fault.code == PRIVILEGE || is_undefined(&fault) => return Ok(()),
        rows => rows?,
    };
    for row in rows {
        let [now, earlier] = ["relname", "earlier"].map(|name| TableName::new(text(&row, "nspname"), text(&row, name)));
        let matches = source.patterns.all.iter().any(|pattern| pattern.table.name.matches(&earlier));
        if matches && source.named_tables().all(|named| *named != now) {
            search.tables.push((now.clone(), Oid(parsed(&row, "oid")?)));
            search.earlier_names.insert(now, earlier);
        }
    }
    search.tables.sort_by_key(|(_, oid)| oid.0);
    Ok(())
}

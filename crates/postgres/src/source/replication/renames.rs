//! Lets a session keep reading a table that a migration has renamed, so that the other tables need not wait for the
//! deployment with the new name.
//!
//! Only the session knows the new name, and returns the rows under the configured one. So subjects, rules and event ids
//! stay as they are. A new connection, a catch-up or a second rename stops until the configuration is corrected.

use std::collections::HashMap;

use tracing::info;
use waljet_fault::Fault;
use waljet_pipeline::tables::{PublishedTable, TableState};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{parsed, text};
use crate::options::{SourceOptions, TableName};
use crate::setup::publication::tables_of;
use crate::sql::{oid_array, quote_literal};

const CONTEXT: &str = "look for renamed tables";

/// Returns the value of [`SourceOptions::renamed`] for `source`. The session has read the `known` tables with the options
/// `before`.
pub(super) async fn find(
    control: &ControlConnection,
    (known, before): (&[PublishedTable], &SourceOptions),
    source: &SourceOptions,
) -> Result<HashMap<TableName, TableName>, Fault> {
    let with_table = |name| Some((name, known.iter().find(|table| table.name == TableName::to_string(name))?));
    let (names, tables): (Vec<&TableName>, Vec<&PublishedTable>) = source.named_tables().filter_map(with_table).unzip();
    let mut renamed = HashMap::new();
    if names.is_empty() || source.tables.len() < 2 && source.patterns.is_empty() {
        return Ok(renamed);
    }
    let sql = format!(
        "SELECT place, schema, name, nspname, relname FROM {} listed JOIN pg_class c ON c.oid = ({})[place::integer] \
         JOIN pg_namespace n ON n.oid = relnamespace WHERE listed.oid IS NULL",
        TableName::listed(names),
        oid_array(&Vec::from_iter(tables.iter().map(|table| table.oid)))
    );
    for row in control.rows(CONTEXT, &sql).await? {
        // The copy of a new table needs the configured name.
        let table = tables[parsed::<usize>(&row, "place")? - 1];
        if table.state != TableState::COVERED && !is_in_checkpoint(control, source, table).await? {
            continue;
        }
        let configured = TableName::new(text(&row, "schema"), text(&row, "name"));
        let present = TableName::new(text(&row, "nspname"), text(&row, "relname"));
        // Another section of the configuration would publish the same rows.
        let is_configured = source.named_tables().any(|name| *name == present)
            || source.patterns.all.iter().any(|pattern| pattern.table.name.matches(&present));
        match before.renamed.get(&configured) {
            _ if is_configured => continue,
            // The second rename may have made room for a successor, whose rows nothing would publish.
            Some(earlier) if *earlier != present => continue,
            Some(_) => {}
            None => {
                info!(table = %configured, name = %present, "a table was renamed; put its new name in the configuration");
            }
        }
        renamed.insert(configured, present);
    }
    Ok(renamed)
}

/// Returns whether the copy of a table that was new in this session has ended.
async fn is_in_checkpoint(
    control: &ControlConnection,
    source: &SourceOptions,
    table: &PublishedTable,
) -> Result<bool, Fault> {
    let sql = format!("SELECT publication FROM waljet.checkpoint WHERE slot = {}", quote_literal(&source.slot));
    let stored = control.value_as_owner(CONTEXT, &["checkpoint"], &sql).await?;
    Ok(stored.is_some_and(|stored| tables_of(&stored).contains(&table.oid)))
}

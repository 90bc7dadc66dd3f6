//! Lets the options follow a table that is configured by name, and that a migration has renamed.

use waljet_fault::Fault;
use waljet_postgres::installation::coverage::renamed_tables;
use waljet_postgres::{RenamedTable, TableName};

use crate::RelayOptions;

/// Gives each table the name that it has now. The options must have no tables that match a pattern.
pub(crate) async fn follow(config: &mut RelayOptions) -> Result<(), Fault> {
    if !config.tables_may_change() || config.source.tables.is_empty() {
        return Ok(());
    }
    let known = std::mem::take(&mut config.source.renamed);
    known.iter().for_each(|table| rename(config, &table.present, &table.configured));
    let renamed = renamed_tables(&config.source, &known).await?;
    renamed.iter().for_each(|table| rename(config, &table.configured, &table.present));
    let names = |table: &RenamedTable| (table.present.to_string(), table.configured.to_string());
    (config.outbox.configured_names, config.source.renamed) = (renamed.iter().map(names).collect(), renamed);
    Ok(())
}

fn rename(config: &mut RelayOptions, from: &TableName, to: &TableName) {
    let RelayOptions { source, outbox, .. } = config;
    let Some(index) = source.tables.iter().position(|table| table.name == *from) else { return };
    source.tables[index].name = to.clone();
    (outbox.tables[index].schema, outbox.tables[index].name) = (to.schema.clone(), to.name.clone());
    source.polled.iter_mut().flatten().filter(|table| table.name == *from).for_each(|table| table.name = to.clone());
}

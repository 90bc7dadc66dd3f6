//! Replaces the patterns among the configured outbox tables with the tables that match them.
//!
//! Until then, a pattern is in the options like a table that does not exist. So code that lacks the expansion fails,
//! rather than conclude that there are no events.

use std::collections::HashMap;
use std::sync::Arc;

use waljet_fault::Fault;
use waljet_pipeline::{OutboxTable, TableIdentity};
use waljet_postgres::installation::coverage::identities;
use waljet_postgres::installation::patterns::{Search, search};
use waljet_postgres::{PolledTable, SourceTable, TableName, TablePattern};

use crate::{Call, RelayOptions};

/// Returns the options with the tables that match now. They follow the tables that are configured by name.
pub fn expand(config: &RelayOptions) -> Call<'_, Result<RelayOptions, Fault>> {
    Box::pin(async move {
        let mut config = without_matches(config);
        if !config.source.patterns.is_empty() {
            let found = search(&config.source).await?;
            let identities = identities(&config.source, &found.tables).await?;
            add_matches(&mut config, found, identities);
        }
        Ok(config)
    })
}

/// Like [`expand`], but with these tables instead of a search, for options that are used without a database.
pub fn with_tables(config: &RelayOptions, tables: &[TableName]) -> RelayOptions {
    let mut config = without_matches(config);
    let is_named = |table: &&TableName| config.source.tables.iter().any(|named| named.name == **table);
    let found = Search::assuming(tables.iter().filter(|table| !is_named(table)));
    add_matches(&mut config, found, HashMap::new());
    config
}

/// Returns the options with only the named tables, and with the patterns set aside.
pub fn without_matches(config: &RelayOptions) -> RelayOptions {
    let mut config = config.clone();
    let RelayOptions { source, outbox, assumed, .. } = &mut config;
    let matched = std::mem::take(&mut source.patterns.matched);
    let tables = std::mem::take(&mut outbox.tables).into_iter().zip(std::mem::take(&mut source.tables));
    for ((options, table), own_assumed) in tables.zip(std::mem::take(assumed)) {
        if table.name.is_pattern() && !matched.contains_key(&table.name) {
            source.patterns.all.push(TablePattern {
                table,
                columns: Arc::clone(&options.columns),
                assumed: own_assumed,
            });
            outbox.patterns.push(options);
        } else if !matched.contains_key(&table.name) {
            outbox.tables.push(options);
            source.tables.push(table);
            assumed.push(own_assumed);
        }
    }
    if let Some(polled) = &mut source.polled {
        polled.retain(|table| !table.name.is_pattern() && !matched.contains_key(&table.name));
    }
    let names = std::mem::take(&mut outbox.matched);
    outbox.unread.retain(|table| !names.contains_key(&table.to_string()));
    source.changes.unread.retain(|(name, _)| !matched.contains_key(name));
    source.changes.pending.retain(|(name, _)| !matched.contains_key(name));
    source.changes.permits.retain(|new| !matched.contains_key(&new.name));
    config
}

fn add_matches(
    config: &mut RelayOptions,
    Search { tables, earlier_names, began }: Search,
    mut identities: HashMap<TableName, TableIdentity>,
) {
    let RelayOptions { source, outbox, assumed, .. } = config;
    let mut matched = HashMap::new();
    for (table, oid) in tables {
        let mut sections = source.patterns.all.iter().zip(&outbox.patterns);
        let matching = earlier_names.get(&table).unwrap_or(&table);
        let Some((pattern, options)) = sections.find(|(pattern, _)| pattern.table.name.matches(matching)) else {
            continue;
        };
        let TableName { schema, name } = table.clone();
        let options = OutboxTable { schema, name, ..options.clone() };
        if let Some(polled) = &mut source.polled {
            polled.push(PolledTable::of(&options));
        }
        source.tables.push(SourceTable { name: table.clone(), ..pattern.table.clone() });
        assumed.push(pattern.assumed.clone());
        let identity = identities.entry(table.clone()).or_insert_with(|| TableIdentity::named(options.to_string()));
        outbox.matched.insert(options.to_string(), identity.clone());
        outbox.tables.push(options);
        matched.insert(table, oid);
    }
    (source.patterns.matched, source.patterns.identities, source.patterns.searched) = (matched, identities, began);
}

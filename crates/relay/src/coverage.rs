//! Decides which of the configured outbox tables a relay or a command reads, so that a table that was dropped, or that
//! waits for its setup, holds up no other. `waljet_postgres::installation::coverage` has the rules.
//!
//! All other code gets options that are [narrowed] to these tables. Except for [`narrow`], the functions expect options
//! whose patterns are [expanded](crate::patterns).

mod new_tables;

use std::collections::HashSet;

use waljet_fault::Fault;
use waljet_postgres::installation::coverage::{self, Coverage, explain};
use waljet_postgres::{TableChanges, TableName, Unread};

use crate::{Call, RelayOptions, patterns};

/// Finds the tables that were added or dropped, and changes nothing.
pub fn read(config: &RelayOptions) -> Call<'_, Result<TableChanges, Fault>> {
    Box::pin(async move {
        if !config.tables_may_change() {
            return Ok(TableChanges::default());
        }
        new_tables::check(config, Coverage::read(&config.source).await?.changes).await
    })
}

/// Like [`read`], and records the result.
pub fn update(config: &RelayOptions) -> Call<'_, Result<TableChanges, Fault>> {
    Box::pin(async move {
        let coverage = Coverage::read(&config.source).await?;
        coverage.store(&config.source).await?;
        new_tables::check(config, coverage.changes).await
    })
}

/// Returns the names of the tables that were dropped before the relay had passed their last rows.
pub fn dropped_too_early(config: &RelayOptions) -> Call<'_, Result<Vec<String>, Fault>> {
    Box::pin(async move {
        if config.tables_may_change() { coverage::dropped_too_early(&config.source).await } else { Ok(Vec::new()) }
    })
}

/// Returns the options with only the tables that can be read now.
pub fn narrow(config: &RelayOptions) -> Call<'_, Result<RelayOptions, Fault>> {
    Box::pin(async move {
        let config = Box::new(patterns::expand(config).await?);
        Ok(narrowed(&config, read(&config).await?))
    })
}

/// Returns the options without the unread tables. If no table would be left and there is no pattern, all stay, and the
/// source reports them.
pub fn narrowed(config: &RelayOptions, changes: TableChanges) -> RelayOptions {
    let (mut config, TableChanges { unread, rejections, pending, permits, gone, dropped }) = (config.clone(), changes);
    (config.source.changes.pending, config.source.changes.permits) = (pending, permits);
    config.source.changes.gone.extend(gone);
    if has_nothing_to_read(&config, &unread) {
        return config;
    }
    let names: HashSet<&TableName> = unread.iter().map(|(name, _)| name).collect();
    let is_unread: Vec<bool> = config.source.tables.iter().map(|table| names.contains(&table.name)).collect();
    let is_first_named = config.outbox.tables.first().is_some_and(|first| !config.outbox.is_matched(first));
    let removed = remove(&mut config.outbox.tables, &is_unread);
    if is_first_named && is_unread[0] && !config.outbox.is_first_unread {
        config.outbox.is_first_unread = true;
        config.outbox.unread.splice(0..0, removed);
    } else {
        config.outbox.unread.extend(removed);
    }
    remove(&mut config.source.tables, &is_unread);
    remove(&mut config.assumed, &is_unread);
    if let Some(polled) = &mut config.source.polled {
        remove(polled, &is_unread);
    }
    config.source.changes.unread.extend(unread);
    config.source.changes.rejections.extend(rejections);
    config.source.changes.dropped.extend(dropped);
    config
}

/// Returns whether all tables are unread, and no further one can appear.
pub fn has_nothing_to_read(config: &RelayOptions, unread: &[(TableName, Unread)]) -> bool {
    unread.len() == config.source.tables.len() && !config.outbox.has_patterns()
}

/// Returns the options without the tables that are unread for one of these reasons.
pub fn without(config: &RelayOptions, changes: &TableChanges, reasons: &[Unread]) -> RelayOptions {
    let mut changes = changes.clone();
    changes.unread.retain(|(_, reason)| reasons.contains(reason));
    narrowed(config, changes)
}

/// Returns the options for only some of the tables.
pub fn only(config: &RelayOptions, is_kept: impl Fn(&TableName) -> bool) -> RelayOptions {
    let others = config.source.tables.iter().filter(|table| !is_kept(&table.name));
    let unread = others.map(|table| (table.name.clone(), Unread::Undecided)).collect();
    let pending = config.source.changes.pending.clone();
    narrowed(config, TableChanges { unread, pending, ..TableChanges::default() })
}

/// Returns why each unread table is left out.
pub fn faults<'a>(config: &'a RelayOptions, changes: &'a TableChanges) -> impl Iterator<Item = (Unread, Fault)> + 'a {
    changes.unread.iter().map(|(name, unread)| (*unread, explain(&config.source, changes, name, *unread)))
}

/// Returns the fault of the first table whose events wait.
pub fn first_waiting(config: &RelayOptions, changes: &TableChanges) -> Option<Fault> {
    faults(config, changes).find(|(unread, _)| *unread != Unread::Dropped).map(|(_, fault)| fault)
}

fn remove<T>(all: &mut Vec<T>, is_removed: &[bool]) -> Vec<T> {
    let mut is_removed = is_removed.iter();
    all.extract_if(.., |_| is_removed.next() == Some(&true)).collect()
}

//! Checks the new tables of the patterns, which may have appeared after the [checks before the start](crate::preflight).
//! A table that fails is left out, and holds up no other.

use waljet_fault::{Action, Fault};
use waljet_postgres::error::TABLE_MISSING;
use waljet_postgres::time_zone::due_time_faults;
use waljet_postgres::{Rejection, SharedControlConnection, TableChanges, TableName, Unread, first_table_fault};

use super::only;
use crate::{RelayOptions, second_relay};

/// Returns the changes, in which the pending tables with a fault have become unread.
pub(super) async fn check(config: &RelayOptions, mut changes: TableChanges) -> Result<TableChanges, Fault> {
    let pending = changes.pending.iter().map(|(name, _)| name);
    let new: Vec<TableName> = pending.filter(|name| config.source.patterns.of(name).is_some()).cloned().collect();
    // Usually all pass, so they are checked together first.
    if new.is_empty() || first_fault(config, &new).await?.is_none() {
        return Ok(changes);
    }
    for table in new {
        let Some(fault) = first_fault(config, std::slice::from_ref(&table)).await? else { continue };
        changes.pending.retain(|(name, _)| *name != table);
        changes.permits.retain(|new| new.name != table);
        changes.unread.push((table.clone(), Unread::Rejected));
        changes.rejections.push(Rejection { table, code: fault.code, message: fault.message, advice: fault.advice });
    }
    Ok(changes)
}

async fn first_fault(config: &RelayOptions, tables: &[TableName]) -> Result<Option<Fault>, Fault> {
    let new = Box::new(only(config, |name| tables.contains(name)));
    let mut fault = first_table_fault(&new.source).await?;
    if fault.is_none() {
        fault = Box::pin(due_time_faults(&new.source.connect, &Vec::from_iter(new.tables()))).await.pop();
    }
    match fault {
        // These say nothing about the table, and the comparison is repeated.
        Some(fault) if fault.action == Action::Retry || fault.code == TABLE_MISSING => Err(fault),
        Some(fault) => Ok(Some(fault)),
        None => Ok(second_relay::find(&new, &SharedControlConnection::default()).await),
    }
}

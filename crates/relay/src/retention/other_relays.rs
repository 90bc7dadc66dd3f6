//! Makes the cleanup wait for the other relays of its tables, which publish the same rows to other streams.
//!
//! A row may go only if it is visible in the snapshots of all these relays. A relay counts until its checkpoint is
//! deleted, because one that has lost its slot needs the rows most.

use std::collections::{BTreeSet, HashSet};

use waljet_event::{History, Lsn};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::halt;
use waljet_pipeline::Checkpoint;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::installation::RelayState;
use waljet_postgres::sql::quote_literal;
use waljet_postgres::{Cleaner, TableName, timeline_start};

use super::dead_letter_ids;
use crate::error::RETENTION;
use crate::{Call, CheckpointStore, RelayOptions};

/// What the other relays of the tables still need.
#[derive(Debug, Default)]
pub struct OtherRelays {
    snapshots: Vec<String>,
    /// The tables that keep all their rows.
    kept: HashSet<TableName>,
    /// The ids of their dead letters.
    pub(super) dead: Vec<String>,
    /// Names a relay that keeps old rows until somebody acts.
    pub holdup: Option<Fault>,
}

impl OtherRelays {
    /// Reads the other relays. `own` is the checkpoint of this one, and belongs to the server's history.
    pub fn read<'a>(
        config: &'a RelayOptions,
        cleaner: &'a Cleaner,
        own: &'a Checkpoint,
    ) -> Call<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let relays = match cleaner.relays().await {
                // Such a relay has no privilege on the checkpoints.
                Err(fault) if fault.code == PRIVILEGE && config.checkpoint.store != CheckpointStore::Postgres => {
                    Vec::new()
                }
                relays => relays?,
            };
            let history = own.confirmed.history;
            let tables: HashSet<_> = config.source.tables.iter().map(|table| &table.name).collect();
            let mut all = Self::default();
            for other in relays.iter().filter(|other| other.slot != config.source.slot && !is_replaced(other, own)) {
                // A dump gives the tables other OIDs than those in the checkpoint.
                let has_unknown_tables = other.system_id != history.system_id && !other.polls;
                let shares_table = other.covered().chain(other.added()).any(|table| tables.contains(&table))
                    || tables.iter().any(|table| other.has_pattern_for(table));
                if !has_unknown_tables && !shares_table {
                    continue;
                }
                let Some(snapshot) = Box::pin(usable_snapshot(config, other, history)).await? else {
                    all.kept.extend(tables.iter().map(|table| (*table).clone()));
                    all.holdup = Some(holdup(other, "its checkpoint does not show which rows it has published"));
                    continue;
                };
                // The snapshot applies to all tables: a relay with a pattern may not have seen the newest ones yet.
                all.snapshots.push(snapshot);
                all.kept.extend(other.added());
                if let Some(table) = other.added().find(|table| tables.contains(table)) {
                    all.holdup = Some(holdup(other, &format!("it has yet to publish the rows of table {table}")));
                } else if !other.is_running && other.age_seconds > config.retention.keep.as_secs_f64() {
                    all.holdup = Some(holdup(other, "it has not run for longer than retention.keep"));
                }
                let mut of_other = Box::new(config.clone());
                of_other.source.slot.clone_from(&other.slot);
                all.dead.extend(dead_letter_ids(&of_other).await?);
            }
            Ok(all)
        })
    }

    /// Returns whether no row of a table may be removed.
    #[must_use]
    pub fn keep(&self, table: &TableName) -> bool {
        self.kept.contains(table)
    }

    /// Limits a snapshot to the rows that all relays have published.
    pub(super) fn limit(&self, snapshot: &str) -> Option<String> {
        self.snapshots.iter().try_fold(snapshot.to_owned(), |limited, other| intersection(&limited, other))
    }
}

/// Returns whether `other` is an earlier relay of the same stream, under another name.
fn is_replaced(other: &RelayState, own: &Checkpoint) -> bool {
    own.stream.as_ref().is_some_and(|mark| {
        let is_same_stream = other.stream_created.as_ref() == Some(&mark.created);
        other.stream.as_ref() == Some(&mark.stream) && (is_same_stream || !other.has_slot && !other.polls)
    })
}

/// Returns a relay's snapshot, unless events may be missing, or the snapshot may be from before a failover.
async fn usable_snapshot(config: &RelayOptions, other: &RelayState, history: History) -> Result<Option<String>, Fault> {
    if other.has_gap || (other.system_id, other.timeline) != (history.system_id, history.timeline) {
        return Ok(None);
    }
    // With a slot, a checkpoint can carry its snapshot over to the next timeline. A polling role cannot ask for that
    // timeline's start.
    if history.timeline > 1 && !other.polls && !config.polls() {
        let after: Option<Lsn> = other.snapshot_after.as_ref().and_then(|lsn| lsn.parse().ok());
        if after < Some(timeline_start(&config.source.connect, history.timeline).await?) {
            return Ok(None);
        }
    }
    Ok(other.snapshot.clone())
}

fn holdup(other: &RelayState, why: &str) -> Fault {
    let name = &other.slot;
    let stream = other.stream.as_ref().map(|stream| format!(" of stream {stream:?}")).unwrap_or_default();
    let forget = format!("DELETE FROM waljet.checkpoint WHERE slot = {};", quote_literal(name));
    let drop = if other.has_slot { "drop its slot, and " } else { "" };
    halt(RETENTION, format!("the cleanup keeps the rows that relay {name:?}{stream} may need: {why}")).hint(hint!(
        "see what that relay needs, using its configuration: {}; if you have removed it for good, {drop}run: {forget}",
        command("status").with_slot(name, None)
    ))
}

/// Returns the snapshot in which a transaction is visible if it is visible in both. The form is `xmin:xmax:open,open`.
fn intersection(a: &str, b: &str) -> Option<String> {
    let parse = |snapshot: &str| {
        let numbers = snapshot.split([':', ',']).filter(|number| !number.is_empty());
        numbers.map(|number| number.parse().ok()).collect::<Option<Vec<u64>>>()
    };
    let (a, b) = (parse(a)?, parse(b)?);
    let ([a_min, a_max, a_open @ ..], [b_min, b_max, b_open @ ..]) = (a.as_slice(), b.as_slice()) else { return None };
    let xmax = a_max.min(b_max);
    let open: BTreeSet<_> = a_open.iter().chain(b_open).filter(|xid| *xid < xmax).collect();
    let open: Vec<_> = open.into_iter().map(ToString::to_string).collect();
    Some(format!("{}:{xmax}:{}", a_min.min(b_min), open.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_that_either_snapshot_hides_stays_hidden() {
        assert_eq!(intersection("5:12:5,9,11", "7:10:7,9").as_deref(), Some("5:10:5,7,9"));
        assert_eq!(intersection("20:20:", "7:7:").as_deref(), Some("7:7:"));
        assert_eq!(intersection("20:20:", "x"), None);
    }
}

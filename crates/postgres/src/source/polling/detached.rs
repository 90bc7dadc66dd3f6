//! Detects partitions that are detached from a polled table while they still have unread rows.
//!
//! A polling relay reads in *rounds*, each with the rows committed between two snapshots. It queries the parent table,
//! so it never sees the rows of a partition that was detached before the next round. To notice this, even if no relay
//! was running at the time, the checkpoint (the relay's stored position) lists the partitions. For each one that has
//! left the table:
//!
//! - If it was detached and has rows from after the last round, a *gap* is stored: events may be missing. Rows of an
//!   already recorded round need no check here, because the reader of the round notices that they are missing.
//! - If it was dropped, there is no way to tell whether it had unread rows. Maintenance tools drop old partitions every
//!   day, so a drop is only logged as a warning.

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use tracing::warn;
use waljet_event::headers::commit_time;
use waljet_fault::Remedy::{AcceptGap, CatchUp};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_pipeline::error::POLL_ROWS;
use waljet_pipeline::poll::Round;

use super::database::PolledDatabase;
use super::lease::is_owned;
use super::rows::snapshot;
use super::tree::items;
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, text};
use crate::outbox::writer::SqlSnapshot;
use crate::sql::quote_literal;

/// Returns a row if this role may update the checkpoint's list of partitions.
const CAN_UPDATE_PARTITION_LIST: &str =
    "SELECT WHERE has_column_privilege('waljet.checkpoint', 'partitions', 'UPDATE')";

/// Removes a partition without unread rows from the checkpoint's list. Call this in the transaction that detaches or
/// drops the partition. `quoted` is the partition's name as SQL.
pub(crate) async fn release_partition(control: &ControlConnection, slot: &str, quoted: &str) -> Result<(), Fault> {
    let context = format!("remove partition {quoted} from the checkpoint");
    if control.rows(&context, CAN_UPDATE_PARTITION_LIST).await?.is_empty() {
        return Ok(());
    }
    // Update only while a relay holds the lease (the exclusive right to poll). When a relay takes the lease, it
    // inspects the row's `xmin` to detect a checkpoint that was restored from a dump. An update before then would
    // overwrite that `xmin`.
    let sql = format!(
        "UPDATE waljet.checkpoint SET partitions = array_remove(partitions, {}::regclass) WHERE slot = {} AND {}",
        quote_literal(quoted),
        quote_literal(slot),
        is_owned()
    );
    control.rows(&context, &sql).await.map(drop)
}

impl PolledDatabase {
    /// Stores the current partitions in the checkpoint. If a detached partition has rows from after the `last` round,
    /// also stores a gap, and returns the gap as a fault.
    pub(super) async fn check_detached(&self, last: &Round) -> Result<(), Fault> {
        let trees = self.trees();
        if self.state().compared_trees == trees {
            return Ok(());
        }
        if !self.own_rows("check the privileges for the checkpoint table", CAN_UPDATE_PARTITION_LIST).await?.is_empty()
        {
            let present: Vec<&str> = trees.iter().flat_map(|tree| items(&tree.partitions)).collect();
            let present = format!("'{{{}}}'::oid[]", present.join(","));
            Box::pin(self.warn_of_dropped(&present, last)).await?;
            self.state().compared_at = last.end;
            self.replace_partitions(&present, last).await?;
        }
        self.state().compared_trees = trees;
        Ok(())
    }

    /// Warns of listed partitions that no longer exist, and are about to leave the list.
    async fn warn_of_dropped(&self, present: &str, last: &Round) -> Result<(), Fault> {
        let sql = format!(
            "SELECT listed FROM waljet.checkpoint, unnest(partitions::oid[]) listed WHERE {} \
             AND listed <> ALL ({present}) AND NOT EXISTS (SELECT FROM pg_class WHERE oid = listed)",
            self.is_mine()
        );
        for row in self.own_rows("look for dropped partitions", &sql).await? {
            let (oid, last_round) = (text(&row, "listed"), commit_time(last.at).unwrap_or_default());
            let hint = hint!(
                "if services wrote to the partition after the last poll, rebuild these events from your own \
                 tables; {} cannot \
                 find them",
                command("verify")
            );
            warn!(
                code = %POLL_ROWS,
                oid,
                last_round,
                hint = %hint.printed(),
                "a partition was dropped: any unread rows in it are lost"
            );
        }
        Ok(())
    }

    /// Replaces the checkpoint's partition list with `present`, an SQL array.
    fn replace_partitions<'a>(&'a self, present: &'a str, last: &'a Round) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            // Find the listed partitions that still exist but are not in `present`, each with its `xid8` column. Leave
            // out one whose `pg_inherits` row is older than the last round: it was not detached, but its parent is no
            // longer configured.
            let sql = format!(
                "SELECT format('%s.%I', relnamespace::regnamespace, relname) AS name, attname AS xid, \
                 has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE') AS readable \
                 FROM waljet.checkpoint \
                 JOIN pg_class c ON c.oid = ANY (partitions::oid[]) AND c.oid <> ALL ({present}) \
                 JOIN pg_attribute ON attrelid = c.oid AND atttypid = 'xid8'::regtype WHERE {mine} \
                 AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid AND NOT {is_new}) ORDER BY 1",
                mine = self.is_mine(),
                is_new = SqlSnapshot::new(&last.snapshot).written_since(),
            );
            let mut unread = Vec::new();
            for partition in self.own_rows("look for detached partitions", &sql).await? {
                if self.has_unread_rows(&partition, last).await? {
                    unread.push(text(&partition, "name").to_owned());
                }
            }
            let gap = (!unread.is_empty())
                .then(|| format!("a partition was detached before its last rows were read: {}", unread.join(", ")));
            let gap_sql =
                gap.as_ref().map_or_else(|| "NULL".to_owned(), |gap| quote_literal(&format!("{gap} [{POLL_ROWS}]")));
            // The cleanup may be dropping a partition that it has just removed from the list, and `present` may still
            // have it. So the first statement waits for the cleanup's transaction, and the second adds only existing
            // tables.
            let differs = format!("{} AND coalesce(partitions::oid[], '{{}}') <> ({present})", self.is_mine());
            let sql = format!(
                "SELECT FROM waljet.checkpoint WHERE {differs} FOR NO KEY UPDATE; \
                 UPDATE waljet.checkpoint SET gap = coalesce(gap, {gap_sql}), \
                 partitions = ARRAY(SELECT kept::regclass FROM unnest({present}) kept \
                   WHERE kept = ANY (partitions::oid[]) OR EXISTS (SELECT FROM pg_class WHERE oid = kept)) \
                 WHERE {differs}"
            );
            self.own_rows("store the partitions", &sql).await?;
            let hint = || {
                hint!(
                    "reattach the partition, then publish its rows with {}; or continue without these rows with {}",
                    CatchUp,
                    AcceptGap
                )
            };
            gap.map_or(Ok(()), |gap| Err(Fault::new(POLL_ROWS, gap).hint(hint())))
        })
    }

    /// Returns whether a detached partition has rows from after the `last` round. Only logs a warning if the role may
    /// not read the partition: privileges on its former parent no longer apply.
    async fn has_unread_rows(&self, partition: &SimpleQueryRow, last: &Round) -> Result<bool, Fault> {
        let name = text(partition, "name");
        // The former parent is unknown, so use any polled table with an `xid8` column of this name to build the
        // condition.
        let table = self.state().tables.iter().find(|open| open.table.xid == text(partition, "xid")).cloned();
        let Some(table) = table else { return Ok(false) };
        if !flag(partition, "readable") {
            let hint = hint!(
                "to find missing events, set outbox.table to the partition and run {} as a role that may read it",
                command("verify")
            );
            let what = "a detached partition may have unpublished rows: this role may not read it";
            warn!(code = %POLL_ROWS, partition = name, hint = %hint.printed(), "{what}");
            return Ok(false);
        }
        let unread = table.ended_between(&snapshot(&last.snapshot), "(SELECT pg_current_snapshot())");
        let sql = format!("SELECT FROM {name} WHERE {unread} LIMIT 1");
        Ok(!self.table_rows(&format!("look for the last rows of {name}"), &sql).await?.is_empty())
    }
}

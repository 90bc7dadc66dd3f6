//! Tracks which tables the snapshot in a polling relay's checkpoint (its stored position) is valid for.
//!
//! The relay polls in *rounds*: each takes a new MVCC snapshot, and publishes the rows that have become visible since
//! the last one. A snapshot applies to the whole database, so it also moves past the rows of tables that the round did
//! not read. If such a table is configured later, its rows would wrongly count as published.
//!
//! The checkpoint therefore lists the tables that it *covers*. When a relay claims the checkpoint (takes its lease), it
//! compares that list with its configuration. An uncovered table with rows is recorded as a *gap*: events may be
//! missing. If the table is pending, or if a dropped one leaves a round incomplete, the gap has the code of a changed
//! publication, which the relay closes by itself.

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pipeline::Checkpoint;
use waljet_pipeline::error::{POLL_START, PUBLICATION_CHANGED};
use waljet_pipeline::poll::{LeaseStore, POLLED, Tables};

use super::database::PolledDatabase;
use super::replaced::{Succession, TableChange};
use super::rows::{ended_between, snapshot};
use crate::connect::row::{parsed, text};
use crate::installation::coverage::{log_lost, record_lost_sql};
use crate::options::{PolledTable, SourceOptions, TableName};
use crate::outbox::writer::SqlSnapshot;
use crate::setup::polling::objects::table_array;
use crate::setup::publication::tables_of;
use crate::sql::{array_literal, quote_literal};

/// The column of the checkpoint with the tables that were polled.
const POLLED_TABLES: &str = "tables";

impl PolledDatabase {
    /// Returns whether polling can continue from the snapshot of the claimed checkpoint: for every configured table,
    /// the rows that are visible in that snapshot must be exactly those that were published. A catch-up does not apply
    /// the snapshot to new tables, so these do not count.
    pub fn is_covered_by<'a>(&'a self, checkpoint: &'a Checkpoint) -> BoxFuture<'a, Result<bool, Fault>> {
        Box::pin(async move {
            let options = self.options();
            let Some(visible) = &checkpoint.visible else { return Ok(false) };
            let is_old = |table: &&PolledTable| !options.changes.is_new(&table.name);
            let tables: Vec<&PolledTable> = options.polled_tables().iter().filter(is_old).collect();
            if checkpoint.publication.as_deref() == Some(POLLED) {
                return Ok(self.uncovered_with_rows(&tables, POLLED_TABLES, None).await?.is_none());
            }
            // The checkpoint comes from a relay with a slot. The fingerprint of its publication lists its tables.
            let published = tables_of(checkpoint.publication.as_deref().unwrap_or_default());
            let published: Vec<String> = published.iter().map(ToString::to_string).collect();
            if self.uncovered_with_rows(&tables, &format!("'{{{}}}'", published.join(",")), None).await?.is_some() {
                return Ok(false);
            }
            // Adding the xid column gives all existing rows the id of that transaction. If that happened after the
            // snapshot, rows that were published long ago would look new.
            let since = SqlSnapshot::new(&visible.snapshot).written_since();
            let sql = format!(
                "SELECT FROM {} listed WHERE EXISTS (SELECT FROM pg_attribute WHERE attrelid = listed.oid \
                 AND attname = ({}::name[])[place::integer] AND {since} OFFSET 0)",
                TableName::listed(tables.iter().map(|table| &table.name)),
                array_literal(tables.iter().map(|table| Some(&*table.xid)))
            );
            Ok(self.table_rows("look for new columns", &sql).await?.is_empty())
        })
    }

    /// Stores this relay's tables in the claimed checkpoint. Stores a gap instead if earlier rounds may have skipped
    /// rows in one of the tables.
    pub(super) async fn cover_tables(&self, checkpoint: &mut Checkpoint) -> Result<(), Fault> {
        let options = self.options();
        self.state().replaced.clear();
        if checkpoint.visible.is_none() || checkpoint.publication.as_deref() != Some(POLLED) {
            return Ok(());
        }
        let (tables, mine) = (table_array(options.polled_tables()), self.is_mine());
        // Read the OIDs of the configured (`wanted`) and the covered (`stored`) tables, the checkpoint's snapshot, and
        // the snapshot of the `last` recorded round.
        //
        // The query returns no row if the list is unchanged, or if a configured table is missing. A migration may have
        // renamed that table only for a moment, and no round can be recorded until it is back.
        let sql = format!(
            "SELECT array_to_string(wanted::oid[], ' ') AS wanted, \
             array_to_string(tables::oid[], ' ') AS stored, snapshot, \
             coalesce((SELECT snapshot FROM waljet.round \
                 WHERE slot = c.slot AND lsn > confirmed_lsn ORDER BY lsn DESC LIMIT 1), \
               snapshot) AS last FROM waljet.checkpoint c, (SELECT {tables} AS wanted) configured \
             WHERE {mine} AND tables IS DISTINCT FROM wanted AND array_position(wanted, NULL) IS NULL"
        );
        let Some(row) = self.own_rows("compare the polled tables", &sql).await?.pop() else { return Ok(()) };
        if checkpoint.gap.is_none() {
            self.open().await?;
        }
        let change = TableChange {
            stored: text(&row, "stored").split_whitespace().collect(),
            wanted: text(&row, "wanted").split_whitespace().collect(),
            confirmed: text(&row, "snapshot"),
            last: text(&row, "last"),
        };
        self.record_lost_tables(&change).await?;
        // A table that a migration has put in the place of a covered one may count as covered, too.
        let Succession { covered, listed, replaced } = self.succession(&change).await?;
        self.state().replaced = replaced;
        if checkpoint.gap.is_some() {
            return Ok(());
        }
        let array = |oids: &[&str]| quote_literal(&format!("{{{}}}", oids.join(",")));
        let polled = Vec::from_iter(options.polled_tables());
        let gap = match self.uncovered_with_rows(&polled, &array(&covered), Some(change.last)).await? {
            Some(name) => {
                let code = if options.changes.is_pending(name) { PUBLICATION_CHANGED } else { POLL_START };
                Some(format!("table {name} has rows, and the last relay did not poll it [{code}]"))
            }
            None if self.has_rounds_of_dropped_tables(&change, &listed).await? => Some(format!(
                "a table was dropped before its last rows were confirmed as stored [{PUBLICATION_CHANGED}]"
            )),
            None => None,
        };
        if let Some(gap) = gap {
            return self.note_gap(checkpoint.gap.insert(gap.into())).await;
        }
        let sql = format!("UPDATE waljet.checkpoint SET tables = {}::oid[]::regclass[] WHERE {mine}", array(&listed));
        self.own_rows("store the polled tables", &sql).await?;
        self.read_layouts().await
    }

    /// Records each dropped table into which a transaction has inserted that the checkpoint has not passed.
    async fn record_lost_tables(&self, change: &TableChange<'_>) -> Result<(), Fault> {
        let options = self.options();
        let SourceOptions { slot, patterns, changes, .. } = &*options;
        let wanted: HashSet<&str> = change.wanted.iter().copied().collect();
        let others: Vec<&str> = change.stored.iter().copied().filter(|oid| !wanted.contains(oid)).collect();
        // A relay with a single table keeps no records.
        if others.is_empty() || patterns.is_empty() && changes.dropped.is_empty() {
            return Ok(());
        }
        let oids = format!(
            "SELECT DISTINCT outbox FROM waljet.commit_order WHERE outbox = ANY ('{{{}}}') AND {} \
             AND NOT EXISTS (SELECT FROM pg_class WHERE oid = outbox)",
            others.join(","),
            ended_between("xid", &snapshot(change.confirmed), "(SELECT pg_current_snapshot())")
        );
        let lost = self.table_rows("look for rows of dropped tables", &record_lost_sql(slot, &oids)).await?;
        log_lost(slot, lost.first().map(|row| text(row, "names")))
    }

    /// Returns whether an unconfirmed round has rows of a dropped table. Without them, the other events of that round
    /// would get other positions, so only a catch-up can tell which of them are stored. `listed` has the tables that are
    /// polled from now on, including replaced ones.
    async fn has_rounds_of_dropped_tables(&self, change: &TableChange<'_>, listed: &[&str]) -> Result<bool, Fault> {
        let options = self.options();
        let mut oids: Vec<String> = options.changes.dropped.iter().map(|(_, oid)| oid.to_string()).collect();
        // A table that has matched a pattern is simply absent.
        if !options.patterns.is_empty() {
            oids.extend(change.stored.iter().filter(|oid| !listed.contains(oid)).map(ToString::to_string));
        }
        if oids.is_empty() {
            return Ok(false);
        }
        let sql = format!(
            "SELECT FROM waljet.round JOIN waljet.checkpoint USING (slot) \
             WHERE slot = {} AND lsn > confirmed_lsn AND counts ~ '(^| )({}):' LIMIT 1",
            self.name,
            oids.join("|")
        );
        Ok(!self.lease_rows("look for rows of dropped tables", &sql).await?.is_empty())
    }

    /// Returns a table that has rows and is not in `covered`, an SQL array. An empty table is safe to add, because all
    /// of its rows will be written after the recorded rounds. So is a table without a history whose rows are all newer than
    /// the `last` snapshot.
    async fn uncovered_with_rows<'a>(
        &self,
        tables: &[&'a PolledTable],
        covered: &str,
        last: Option<&str>,
    ) -> Result<Option<&'a TableName>, Fault> {
        let options = self.options();
        let sql = format!(
            "SELECT listed.place - 1 AS index FROM waljet.checkpoint, {} listed \
             WHERE slot = {} AND (listed.oid = ANY ({covered}::oid[])) IS NOT TRUE ORDER BY 1",
            TableName::listed(tables.iter().map(|table| &table.name)),
            self.name
        );
        for row in self.table_rows("compare the polled tables", &sql).await? {
            let table = tables[parsed::<usize>(&row, "index")?];
            let (name, changes) = (&table.name, &options.changes);
            let last = last.filter(|_| changes.is_pending(name) && !changes.is_decided(name));
            let condition = last.map_or_else(|| "true".to_owned(), |last| table.is_before(last));
            let sql = format!("SELECT FROM {} WHERE {condition} LIMIT 1", name.quoted());
            if !self.table_rows(&format!("look for rows of {name}"), &sql).await?.is_empty() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

//! Handles tables that a polling relay's checkpoint (its stored position) lists, but the configuration no longer names.
//!
//! A migration may replace the outbox: it renames the table and gives the name to a new one, its *successor*. The old
//! table may still have unpublished rows, so it is polled before its successor until those rows are confirmed (stored
//! in the stream). A table without a successor was just removed from the configuration, and only causes a warning.
//!
//! The checkpoint normally lists the OIDs of the configured tables. While an old table is polled, they are followed by
//! a 0 as separator, and then for each configured table by the OID of the table that it replaced, or 0. For example,
//! `[11, 22, 0, 0, 20]` means that tables 11 and 22 are configured, and that 22 has replaced 20.

use tracing::warn;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_pipeline::error::POLL_START;

use super::database::{PolledDatabase, ReplacedTable};
use super::rows::{ended_between, snapshot};
use crate::connect::row::{flag, text};
use crate::options::{PolledTable, TableName};
use crate::outbox::writer::SqlSnapshot;
use crate::sql::{quote_ident, quote_literal};

/// The OID of no table.
const NO_TABLE: &str = "0";

/// The tables of the checkpoint and of the configuration.
pub(super) struct TableChange<'a> {
    /// The OIDs in the checkpoint.
    pub(super) stored: Vec<&'a str>,
    /// The OIDs of the configured tables.
    pub(super) wanted: Vec<&'a str>,
    /// The snapshot of the checkpoint.
    pub(super) confirmed: &'a str,
    /// The snapshot of the last round (the last recorded poll).
    pub(super) last: &'a str,
}

/// How polling continues after a [`TableChange`].
pub(super) struct Succession<'a> {
    /// The OIDs of the tables in which no round has skipped a row.
    pub(super) covered: Vec<&'a str>,
    /// The new list of OIDs to store in the checkpoint, in the form that the module comment describes.
    pub(super) listed: Vec<&'a str>,
    /// The old tables that still have unconfirmed rows, and so are still polled.
    pub(super) replaced: Vec<ReplacedTable>,
}

/// What the catalog says about a table that is no longer configured.
#[derive(Default)]
struct OldTable {
    /// The table's present name; `None` if it was dropped.
    name: Option<TableName>,
    /// Whether the role may read the table, and it has the xid, sequence and id columns of its successor.
    is_readable: bool,
    /// Whether the table was altered, for example renamed, after the snapshot of the checkpoint.
    is_changed: bool,
    /// Whether `waljet.commit_order` has a transaction of the table that the checkpoint has not passed.
    has_noted_rows: bool,
}

/// Warns that the last rows of a table may remain unpublished.
pub(super) fn warn_of_unpolled_table(table: &str) {
    let hint = hint!(
        "if the table still exists, set outbox.table to it, find missing events with {}, and publish them with {}",
        command("verify"),
        command("replay")
    );
    warn!(
        code = %POLL_START,
        table,
        hint = %hint.printed(),
        "a table is not polled any more, and its last rows may not be published"
    );
}

impl PolledDatabase {
    /// Finds out what has become of the tables that are not configured any more.
    pub(super) async fn succession<'a>(&self, change: &TableChange<'a>) -> Result<Succession<'a>, Fault> {
        let options = self.options();
        let TableChange { stored, wanted, confirmed, last } = change;
        // Whether the list already has the form with a separator, so that an earlier call has found the replacement.
        let is_recorded = stored.starts_with(wanted) && stored.get(wanted.len()) == Some(&NO_TABLE);
        let old = stored.iter().skip(if is_recorded { wanted.len() + 1 } else { 0 });
        let (mut covered, mut replaced_oids, mut replaced) = (stored.clone(), Vec::new(), Vec::new());
        for (index, &oid) in old.enumerate() {
            // This entry stays 0, unless the old table turns out to have unconfirmed rows.
            replaced_oids.push(NO_TABLE);
            if oid == NO_TABLE || wanted.contains(&oid) {
                continue;
            }
            // The successor is the configured table at the same place in the list, unless that was already polled.
            let successor = options.polled_tables().get(index).zip(wanted.get(index));
            let successor = successor.filter(|(_, new)| is_recorded || !stored.contains(new));
            // Among the tables of a pattern, the place says nothing.
            let successor = successor.filter(|(new, _)| !options.patterns.matched.contains_key(&new.name));
            let OldTable { name, is_readable, is_changed, has_noted_rows } =
                self.inspect_table(oid, successor.map(|(table, _)| table), confirmed).await?;
            // Keep polling the old table only if it still exists, has a successor, can be read like that successor, and
            // was altered (renamed) after the checkpoint. Otherwise it was just removed from the configuration.
            let was_replaced = is_readable && (is_recorded || is_changed);
            let (Some(name), Some((new, &new_oid))) = (&name, successor.filter(|_| was_replaced)) else {
                // The tables of a pattern come and go. One that was dropped with unread rows is recorded as lost.
                if options.patterns.is_empty() || has_noted_rows {
                    warn_of_unpolled_table(
                        &name.map_or_else(|| format!("OID {oid}, which was dropped"), |name| name.to_string()),
                    );
                }
                continue;
            };
            let (xid, id) = (quote_ident(&new.xid), quote_ident(&new.columns.id));
            let (from_old, from_new) = (name.quoted(), new.name.quoted());
            // `waits`: the old table has unconfirmed rows. `copied`: the migration has copied rows to the new table,
            // which then has rows from before the last round, or shares ids with the old one. Only a catch-up (a repair
            // from the table) can tell which of those are published, so the new table does not count as covered.
            let sql = format!(
                "SELECT EXISTS (SELECT FROM {from_old} WHERE {xid} >= pg_snapshot_xmin({confirmed}) \
                   AND NOT pg_visible_in_snapshot({xid}, {confirmed})) AS waits, \
                 NOT {is_recorded} AND (EXISTS (SELECT FROM {from_new} WHERE pg_visible_in_snapshot({xid}, {last})) \
                   OR EXISTS (SELECT {id}::text FROM {from_new} INTERSECT SELECT {id}::text FROM {from_old} \
                     WHERE EXISTS (SELECT FROM {from_new}))) AS copied",
                confirmed = snapshot(confirmed),
                last = snapshot(last),
            );
            let rows = self.table_rows(&format!("look for the last rows of {name}"), &sql).await?;
            if !rows.iter().any(|row| flag(row, "copied")) {
                covered.push(new_oid);
            }
            if rows.iter().any(|row| flag(row, "waits")) {
                replaced_oids.pop();
                replaced_oids.push(oid);
                let table = PolledTable { name: name.clone(), ..new.clone() };
                replaced.push(ReplacedTable { table, outbox: new.name.clone() });
            }
        }
        let mut listed = wanted.clone();
        if !replaced.is_empty() {
            listed.push(NO_TABLE);
            listed.extend(replaced_oids);
        }
        Ok(Succession { covered, listed, replaced })
    }

    /// Reads the catalog for the table with this OID. `since` is the snapshot of the checkpoint.
    async fn inspect_table(&self, oid: &str, successor: Option<&PolledTable>, since: &str) -> Result<OldTable, Fault> {
        let needed = successor.iter().flat_map(|table| [&table.xid, &table.sequence, &table.columns.id]);
        let needed: Vec<String> = needed.map(|column| quote_literal(column)).collect();
        let sql = format!(
            "SELECT (SELECT nspname FROM pg_namespace WHERE oid = relnamespace) AS schema, relname, {} AS changed, \
             has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE') \
             AND ARRAY[{}]::name[] <@ ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = c.oid) AS readable, \
             EXISTS (SELECT FROM waljet.commit_order WHERE outbox = c.oid AND {}) AS noted FROM pg_class c WHERE oid = {}",
            SqlSnapshot::new(since).written_since(),
            needed.join(", "),
            ended_between("xid", &snapshot(since), "pg_current_snapshot()"),
            quote_literal(oid)
        );
        let rows = self.table_rows("look for a table that was polled", &sql).await?;
        let Some(row) = rows.first() else { return Ok(OldTable::default()) };
        Ok(OldTable {
            name: Some(TableName::new(text(row, "schema"), text(row, "relname"))),
            is_readable: flag(row, "readable"),
            is_changed: flag(row, "changed"),
            has_noted_rows: flag(row, "noted"),
        })
    }
}

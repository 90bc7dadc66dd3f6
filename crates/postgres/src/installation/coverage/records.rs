//! Reads and writes `waljet.covered_table`, together with the list of tables in the checkpoint.

use serde::Deserialize;
use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::TableIdentity;
use waljet_pipeline::poll::POLLED;
use waljet_pipeline::tables::CopyPermit;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::flag;
use crate::error::{self, PRIVILEGE, hint_own_tables};
use crate::options::{Moment, Pending, SourceOptions, TableName};
use crate::setup::publication::tables_of;
use crate::sql::quote_literal;
use crate::store::checkpoint::OLD_POSITION;

/// The table of the records, in schema `waljet`.
pub(crate) const TABLE: &str = "covered_table";

pub(super) const CONTEXT: &str = "compare the outbox tables with those of the checkpoint";

/// A row of `waljet.covered_table`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(super) struct Record {
    pub(super) name: String,
    pub(super) oid: u32,
    /// [`COVERED`], [`WAITING`], [`PATTERN`], [`FORMER`], or the name of a [`Pending`].
    pub(super) state: String,
    /// Whether the checkpoint has yet to reach `not_before`: the end of the excluded rows of a new table, or a position
    /// after the last rows of a dropped one.
    pub(super) is_early: bool,
    /// The value of `not_before`, or zero.
    pub(super) since: u64,
    /// Whether a relay has begun to publish the first rows of a table with this OID.
    pub(super) has_begun: bool,
    /// The last recorded search for a pattern, or the one before a waiting table was found.
    pub(super) search: Option<Moment>,
    /// Set for a table that has matched a pattern.
    pub(super) identity: Option<TableIdentity>,
}

pub(super) const COVERED: &str = "covered";
/// A new table that may not be read yet. Its record only serves to notice that it is dropped, and replaces no other.
pub(super) const WAITING: &str = "waiting";
/// A pattern. Its OID is that of `waljet.covered_table` itself, which changes if the database is restored from a dump.
pub(super) const PATTERN: &str = "pattern";
/// A table that has matched a pattern, and was dropped (its OID is then 0) or renamed. It keeps its identity from others.
pub(super) const FORMER: &str = "former";
pub(super) const PENDING: [(&str, Pending); 3] =
    [("empty", Pending::Empty), ("added", Pending::Added), ("returned", Pending::Returned)];

impl Record {
    pub(super) fn new(table: &TableName, oid: u32, state: &str) -> Self {
        Self { name: table.quoted(), oid, state: state.to_owned(), ..Self::default() }
    }

    /// Returns the record of a configured table.
    pub(super) fn of(source: &SourceOptions, table: &TableName, oid: u32, state: &str) -> Self {
        Self { identity: source.patterns.identities.get(table).cloned(), ..Self::new(table, oid, state) }
    }

    pub(super) fn pending(&self) -> Option<Pending> {
        PENDING.iter().find(|(name, _)| *name == self.state).map(|(_, pending)| *pending)
    }
}

/// What schema `waljet` has about the tables of a relay.
#[derive(Debug, Deserialize)]
pub(super) struct Stored {
    /// The fingerprint of the publication, or [`POLLED`]. `None` before the relay has a checkpoint that lists tables.
    pub(super) publication: Option<String>,
    /// The OIDs of the polled tables.
    pub(super) polled: Option<Vec<u32>>,
    /// The `confirmed_lsn` column, or zero. No row before it is withheld.
    complete_to: u64,
    /// Whether a relay has stopped while it withheld rows of a new table.
    pub(super) has_left_withheld_rows: bool,
    pub(super) records: Vec<Record>,
    #[serde(skip)]
    pub(super) patterns: Vec<Record>,
    /// The [`FORMER`] records of dropped tables that are [early](Record::is_early).
    #[serde(skip)]
    pub(super) dropped: Vec<Record>,
    /// The OID of `waljet.covered_table`.
    pub(super) own_oid: u32,
    /// Whether a relay has connected to its stream.
    pub(super) has_run: bool,
}

impl Stored {
    /// Returns `None` if the tables do not exist.
    pub(super) async fn read(control: &ControlConnection, slot: &str) -> Result<Option<Self>, Fault> {
        let sql = format!(
            "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = {0} AND attname = 'tables') AS may_poll \
             WHERE {0} IS NOT NULL AND {1} IS NOT NULL",
            TableName::new("waljet", "checkpoint").oid(),
            TableName::new("waljet", TABLE).oid()
        );
        let Some(schema) = control.rows(CONTEXT, &sql).await?.pop() else { return Ok(None) };
        let sql = format!(
            "SELECT json_build_object('publication', publication, 'polled', array_remove({}::oid[], NULL)::bigint[], 'records', ARRAY( \
               SELECT json_build_object('name', outbox_name, 'oid', outbox::bigint, 'state', state, \
                 'is_early', (not_before > {OLD_POSITION}) IS TRUE, 'since', coalesce(not_before - '0/0', 0), \
                 'has_begun', to_jsonb(covered_table) ->> 'copy_began_at' IS NOT NULL, 'search', CASE WHEN searched_at IS NOT NULL THEN \
                   json_build_object('at', searched_at, 'xid', searched_xid::text::numeric) END, \
                 'identity', CASE WHEN id_name IS NOT NULL THEN json_build_object('id_name', id_name, 'key_scope', key_scope) END) \
               FROM waljet.{TABLE} WHERE slot = own.slot AND (outbox <> 0 OR not_before > {OLD_POSITION})), 'has_run', stream IS NOT NULL, \
             'complete_to', coalesce(confirmed_lsn - '0/0', 0), 'has_left_withheld_rows', (confirmed_lsn < {OLD_POSITION}) IS TRUE \
               AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = own.slot AND active), \
             'own_oid', 'waljet.{TABLE}'::regclass::oid::bigint) \
             FROM (SELECT {}::text AS slot) own LEFT JOIN waljet.checkpoint old USING (slot)",
            if flag(&schema, "may_poll") { "tables" } else { "NULL" },
            quote_literal(slot)
        );
        let Some(json) = as_owner(control, &sql).await? else { return Ok(None) };
        let mut stored: Self = serde_json::from_str(&json).map_err(error::protocol)?;
        stored.patterns = stored.records.extract_if(.., |record| record.state == PATTERN).collect();
        stored.dropped = stored.records.extract_if(.., |record| record.oid == 0).collect();
        Ok(Some(stored))
    }

    /// Returns the OIDs of the covered tables, in the order of the last configuration.
    pub(super) fn listed(&self) -> Vec<u32> {
        if self.publication.as_deref() == Some(POLLED) {
            // A zero separates the tables from those that they have replaced.
            return self.polled.iter().flatten().copied().filter(|oid| *oid != 0).collect();
        }
        tables_of(self.publication.as_deref().unwrap_or_default()).iter().map(|oid| oid.0).collect()
    }

    /// Returns which rows of a pending table may be published. It has no record yet unless there is a `decision`.
    pub(super) fn permit(&self, decision: Option<&Record>) -> CopyPermit {
        CopyPermit {
            since: Lsn(decision.map_or(0, |record| record.since).max(self.complete_to)),
            may_be_published: decision.is_some_and(|one| one.has_begun || one.pending() == Some(Pending::Returned)),
        }
    }

    pub(super) fn is_restored(&self) -> bool {
        self.patterns.iter().any(|pattern| pattern.oid != self.own_oid)
    }

    pub(super) fn pattern(&self, name: &TableName) -> Option<&Record> {
        self.patterns.iter().find(|pattern| pattern.name == name.quoted())
    }

    /// Returns the last search that did not find a table. `None` if the table matched when its pattern was configured.
    pub(super) fn search_before(&self, pattern: &TableName, oid: u32) -> Option<&Moment> {
        let waiting = self.records.iter().find(|record| record.oid == oid && record.state == WAITING);
        waiting.or_else(|| self.pattern(pattern))?.search.as_ref()
    }
}

pub(super) fn upsert(rows: &str) -> String {
    format!(
        "INSERT INTO waljet.{TABLE} AS own (slot, not_before, outbox_name, outbox, state, searched_at, searched_xid, \
           id_name, key_scope) {rows} ON CONFLICT (slot, outbox_name) \
         DO UPDATE SET (not_before, outbox, state, searched_at, searched_xid, id_name, key_scope) = \
           (EXCLUDED.not_before, EXCLUDED.outbox, EXCLUDED.state, EXCLUDED.searched_at, EXCLUDED.searched_xid, \
            EXCLUDED.id_name, EXCLUDED.key_scope), \
           copy_began_at = CASE WHEN EXCLUDED.outbox = own.outbox AND EXCLUDED.state <> '{COVERED}' THEN own.copy_began_at END \
         WHERE EXCLUDED.state NOT IN ('{WAITING}', '{PATTERN}') \
           OR EXCLUDED.id_name IS NOT NULL AND EXCLUDED.outbox <> own.outbox RETURNING NULL"
    )
}

/// Runs a statement as the owner of the records, and returns its first value.
pub(super) async fn as_owner(control: &ControlConnection, statement: &str) -> Result<Option<String>, Fault> {
    let privileges = if statement.starts_with("SELECT") { "SELECT" } else { "SELECT, INSERT, UPDATE, DELETE" };
    control.value_as_owner(CONTEXT, &["checkpoint", TABLE], statement).await.map_err(|fault| {
        if fault.code != PRIVILEGE {
            return fault;
        }
        hint_own_tables(fault, privileges, "waljet.checkpoint, waljet.covered_table", &control.role)
    })
}

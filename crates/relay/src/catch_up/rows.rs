//! Implements the queries of a catch-up (which publishes missing events from the outbox) against the real servers:
//! which rows are in the tables, and which of their events are in the stream, in the slot, or among the dead letters.
//!
//! Nothing is decided here. [`waljet_pipeline::restore::catch_up`] calls the queries and draws the conclusions, so that the
//! simulations can run the same rules. For example, it finds the missing events by taking the ids in the tables, and
//! removing those that are stored and those that the slot will still send.
//!
//! Most queries share two conventions:
//!
//! - Rows and messages are matched by the id of the event, which may differ from the row's id column: see [`EventIds`].
//!   There can be millions, so only an [`IdDigest`] of each is kept.
//! - `stored` is a PostgreSQL snapshot. The events of rows visible in it are known to be stored, so the queries skip
//!   those rows. Without a snapshot, or in a table without a transaction id column, all rows are read.

use std::collections::{HashMap, HashSet};

use waljet_event::{Position, Timestamp};
use waljet_fault::{Check, Fault, Finding};
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::error::DEAD_LETTERS_MISSING;
use waljet_pipeline::journal::{Head, TableLimits};
use waljet_pipeline::restore::catch_up::{KeptSlot, KnownId, Missing, RetainedRange, RowAge, RowId, Rows};
use waljet_pipeline::{
    BrokerView, DeadLetters, EventIds, IdDigest, IdSet, ReplaySelection, SurveyedEvent, Visible, survey,
};
use waljet_postgres::slot::LONG_CREATE_TIMEOUT;
use waljet_postgres::{
    RowOptions, RowSession, SharedControlConnection, end_of_wal, has_copied_rows, has_reusable_ids, may_reuse_xids,
    repeated_id, reusable_ids, wait_for_writers,
};

use super::backend::RecoveryServers;
use crate::broker::NatsStreamView;
use crate::dead_letters::RelayDeadLetters;
use crate::takeover::{has_all_since, stream_state};

/// What is needed to query one outbox table.
struct TableQuery<'a> {
    /// The table's place in the configuration.
    index: usize,
    /// The connection, the table, its columns, and which rows are left out.
    rows: RowOptions,
    /// Makes the id of an event from the id of its row.
    event_ids: EventIds,
    /// The column with the id of the transaction that wrote the row.
    xid_column: Option<&'a str>,
    /// SQL condition for rows that are events. Other rows are excluded by the publication, or predate this relay.
    filter: Option<&'a str>,
}

impl TableQuery<'_> {
    /// Calls `each` with the event of every row.
    async fn events(&self, mut each: impl FnMut(IdDigest)) -> Result<(), Fault> {
        let each_row = |row_id: &str| each(IdDigest::of(&self.event_ids.event_id(row_id)));
        Box::pin(self.rows.ids(self.filter.unwrap_or("true"), each_row)).await
    }
}

/// What a catch-up needs to know about a dead letter.
struct DeadLetterId {
    event: IdDigest,
    /// The event's stream sequence, if a retry has published it.
    published_at: Option<u64>,
}

impl<O> RecoveryServers<O> {
    /// Describes each outbox table, excluding the rows visible in `stored`.
    fn outbox_tables(&self, stored: Option<&Visible>) -> Vec<TableQuery<'_>> {
        let session = RowSession::new(&self.config.source.connect);
        self.read_tables()
            .map(|(index, (table, name))| TableQuery {
                index,
                rows: RowOptions {
                    session: session.clone(),
                    table: name.clone(),
                    id: table.columns.id.clone(),
                    created_at: table.columns.created_at.clone(),
                    zone: table.columns.created_at_zone.clone(),
                    stored: table.columns.xid.clone().zip(self.snapshot_for(name, stored)),
                },
                event_ids: self.config.outbox.event_ids(table),
                xid_column: table.columns.xid.as_deref(),
                filter: self.filters[index].as_deref(),
            })
            .collect()
    }

    /// Describes the tables to which a snapshot applies.
    fn covered_tables(&self, snapshot: &Visible) -> Vec<TableQuery<'_>> {
        let mut tables = self.outbox_tables(Some(snapshot));
        tables.retain(|table| !self.config.source.changes.is_new(&table.rows.table));
        tables
    }

    /// Calls `each` for the dead letters in a scope that have an event id. A store that does not exist has none.
    async fn for_each_dead_letter(&self, scope: &Scope, mut each: impl FnMut(DeadLetterId)) -> Result<(), Fault> {
        let each = |record: DeadLetterRecord| {
            if let Some(event) = record.letter.event.id_digest() {
                each(DeadLetterId { event, published_at: record.sequence });
            }
        };
        self.list_dead_letters(scope, each).await
    }

    /// Calls `each` for the dead letters in a scope. A store that does not exist has none.
    async fn list_dead_letters(&self, scope: &Scope, each: impl FnMut(DeadLetterRecord)) -> Result<(), Fault> {
        let store = RelayDeadLetters::new(&self.config);
        let is_warning = |check| matches!(check, Some(Check { finding: Finding::Warning { .. }, .. }));
        match Box::pin(store.list(scope, each)).await {
            Err(fault) if fault.code == DEAD_LETTERS_MISSING => Ok(()),
            // A role may lack the privileges for a dead-letter table that was never used. The store's check then gives
            // only a warning, and the store counts as empty.
            Err(_) if is_warning(store.check(&SharedControlConnection::default()).await) => Ok(()),
            listed => listed,
        }
    }
}

impl<O> Rows for RecoveryServers<O> {
    fn stream_name(&self) -> &str {
        &self.config.stream.stream
    }

    fn table_names(&self) -> String {
        self.config.table_names()
    }

    fn has_order(&self) -> bool {
        self.read_tables().all(|(_, (table, _))| table.columns.sequence.is_some())
    }

    async fn count_missing(
        &self,
        stored: Option<&Visible>,
        is_missing: impl Fn(IdDigest) -> bool,
    ) -> Result<Missing, Fault> {
        let (mut missing, dropped) = (Missing::default(), Box::pin(self.dropped_events(stored)).await?);
        let is_missing = |id: IdDigest| is_missing(id) && !dropped.contains(&id);
        for TableQuery { index, rows, event_ids, filter, .. } in self.outbox_tables(stored) {
            let table = &self.config.outbox.tables[index];
            let is_missing = |row_id: &str| is_missing(IdDigest::of(&event_ids.event_id(row_id)));
            let uncertain = missing.uncertain_aggregates;
            rows.count_missing((&table.columns, filter), is_missing, &mut missing).await?;
            // As at a first backfill, the operator has asked for these rows in whatever order they can be read. The
            // physical order of a tenant's first rows is that of their inserts.
            let changes = &self.config.source.changes;
            if changes.is_decided(&rows.table) || changes.is_new(&rows.table) && self.config.outbox.is_matched(table) {
                missing.uncertain_aggregates = uncertain;
            }
        }
        Ok(missing)
    }

    /// Returns whether the stream has removed no message, apart from those that predate this relay.
    async fn stream_has_all(&self) -> Result<bool, Fault> {
        if !self.has_stream || self.broker().is_whole().await? {
            return Ok(true);
        }
        let Some(before) = &self.stream_before else { return Ok(false) };
        Ok(has_all_since(&stream_state(&self.config).await?, before))
    }

    /// Returns the last sequence that predates this relay in the journal's stream, or 0 if none is recorded.
    fn sequence_before_relay(&self, journal: &Head) -> u64 {
        let before = self.stream_before.as_ref().filter(|before| before.created == journal.history);
        before.map_or(0, |before| before.sequence)
    }

    /// Keeps the limits that apply to the current age columns of the tables.
    fn fit(&self, limits: TableLimits) -> TableLimits {
        // The limit under the name of a new table is that of a dropped one.
        let covered = self
            .ages
            .iter()
            .zip(self.config.tables())
            .filter(|(_, (_, name))| !self.config.source.changes.is_new(name));
        covered.filter_map(|(columns, _)| Some((columns.key(), columns.limit_in(&limits)?))).collect()
    }

    fn broker(&self) -> impl BrokerView {
        NatsStreamView::new(&self.config, self.claim.as_ref())
    }

    /// Reads the events that the stream still has, and finds the published dead letters that it has lost.
    async fn remains(&self) -> Result<RetainedRange, Fault> {
        let mut published_dead_letters = HashMap::new();
        self.for_each_dead_letter(&Scope::All, |dead_letter| {
            if let Some(sequence) = dead_letter.published_at {
                published_dead_letters.insert(dead_letter.event, sequence);
            }
        })
        .await?;
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        waljet_jetstream::read_retained_range(&client, &self.config.nats, &self.config.stream, published_dead_letters)
            .await
    }

    /// Calls `each` with the event and the transaction of every row, in the tables that record the transaction.
    async fn transactions_of_rows(&self, mut each: impl FnMut(IdDigest, u64)) -> Result<(), Fault> {
        for TableQuery { rows, event_ids, xid_column, .. } in self.outbox_tables(None) {
            let Some(xid_column) = xid_column else { continue };
            let each_row = |row_id: &str, transaction| each(IdDigest::of(&event_ids.event_id(row_id)), transaction);
            rows.writers(xid_column, each_row).await?;
        }
        Ok(())
    }

    /// Restricts all later queries to the rows beyond `limits`.
    fn leave_out(&mut self, limits: &TableLimits) {
        let conditions: Vec<_> = self.ages.iter().map(|columns| columns.is_beyond(limits)).collect();
        self.narrow(conditions);
    }

    async fn ages(
        &self,
        stored: Option<&Visible>,
        snapshot: Option<&Visible>,
        mut each: impl FnMut(&str, IdDigest, RowAge),
    ) -> Result<(), Fault> {
        for TableQuery { index, rows, event_ids, filter, .. } in self.outbox_tables(stored) {
            let columns = &self.ages[index];
            let (key, is_new) = (columns.key(), self.config.source.changes.is_new(&rows.table));
            let each_row = |row_id: &str, age| {
                let age = if is_new { RowAge { is_of_new_table: true, ..RowAge::default() } } else { age };
                each(&key, IdDigest::of(&event_ids.event_id(row_id)), age);
            };
            columns.ages((&rows, filter), snapshot, each_row).await?;
        }
        Ok(())
    }

    /// Returns the events that are open dead letters and also have a row that the catch-up will read.
    async fn open_dead_letters(&self, stored: Option<&Visible>) -> Result<HashSet<IdDigest>, Fault> {
        let mut open = HashSet::new();
        self.for_each_dead_letter(&Scope::Open, |dead_letter| _ = open.insert(dead_letter.event)).await?;
        // Usually there is none, and the tables need not be read.
        if open.is_empty() {
            return Ok(open);
        }
        let mut open_with_row = HashSet::<IdDigest>::new();
        for table in self.outbox_tables(stored) {
            table.events(|id| open_with_row.extend(open.get(&id))).await?;
        }
        Ok(open_with_row)
    }

    /// Returns whether any table may contain reused transaction ids. A database restored to a time before the snapshot
    /// assigns the same ids again, and the snapshot would then make new rows look stored.
    async fn may_reuse_xids(&self, snapshot: &Visible, at: Timestamp) -> Result<bool, Fault> {
        for table in self.covered_tables(snapshot) {
            if may_reuse_xids(&table.rows, at).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether any table may contain rows copied from another cluster. Such a row has a transaction id from
    /// that cluster, which cannot be compared with the snapshot.
    async fn has_copied_rows(&self, snapshot: &Visible) -> Result<bool, Fault> {
        for table in self.covered_tables(snapshot) {
            if has_copied_rows(&table.rows).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the event ids of all rows that are not visible in `stored`.
    async fn ids_in_tables(&self, stored: &Visible) -> Result<IdSet, Fault> {
        // A transaction that is still open may have written a row while the publication lacked the table. The slot will
        // never send that row, so it has to be committed before the table is read.
        let names: Vec<_> = self.read_tables().map(|(_, (_, name))| name).collect();
        wait_for_writers(&self.config.source.connect, &names, LONG_CREATE_TIMEOUT).await?;
        let mut ids = IdSet::default();
        for table in self.outbox_tables(Some(stored)) {
            table.events(|id| ids.insert(id)).await?;
        }
        Ok(ids)
    }

    /// Returns the events from a position on that are safe: in the stream, or in the store of dead letters.
    async fn ids_stored(&self, from: &Position) -> Result<IdSet, Fault> {
        let mut ids = IdSet::default();
        if self.has_stream {
            let client = waljet_jetstream::connect(&self.config.nats).await?;
            ids = waljet_jetstream::ids_since(&client, &self.config.nats, self.subjects(), from).await?;
        }
        // A failure is harmless here: the rows of the dead letters then seem to be missing, and the catch-up looks for
        // them again.
        let with_ids = true;
        if let Ok(dead_letters) = RelayDeadLetters::new(&self.config).load(from, with_ids).await {
            ids.extend(dead_letters.ids);
        }
        Ok(ids)
    }

    /// Returns the original ids of the dead letters whose id an operator has edited.
    async fn ids_before_edits(&self) -> Result<Vec<IdDigest>, Fault> {
        let mut ids = Vec::new();
        let each = |record: DeadLetterRecord| {
            let first_edit = record.history.iter().flat_map(|entry| &entry.changes).find(|change| change.field == "id");
            ids.extend(first_edit.and_then(|change| change.before.as_deref()).map(IdDigest::of));
        };
        self.list_dead_letters(&Scope::All, each).await?;
        Ok(ids)
    }

    /// Reads the WAL from the position of the slot to its end, and calls `each` for the events in it.
    async fn ids_in_slot(&self, slot: &KeptSlot, mut each: impl FnMut(IdDigest)) -> Result<(), Fault> {
        let to = end_of_wal(&self.config.source.connect).await?;
        let everything = ReplaySelection { to, ..ReplaySelection::default() };
        let found = |found: SurveyedEvent<'_>| match found {
            SurveyedEvent::Event(message) => each(IdDigest::of(&message.id)),
            SurveyedEvent::Dropped(id) => each(IdDigest::of(id)),
            SurveyedEvent::Refused(_) => {}
        };
        survey(&mut self.slot_source(slot, to), self.config.message_options(), &everything, found, |_| {})
            .await
            .map(drop)
    }

    /// Finds an id shared by two rows of one table. A comparison by id would mistake the second row for a stored one.
    async fn repeated_id(&self, stored: Option<&Visible>) -> Result<Option<RowId>, Fault> {
        for TableQuery { rows, filter, .. } in self.outbox_tables(stored) {
            if let Some(id) = repeated_id(&rows, filter).await? {
                return Ok(Some(RowId { table: rows.table.to_string(), id }));
            }
        }
        Ok(None)
    }

    /// Calls `each` for the rows whose id is no uuid, and is the id of an event in the stream.
    ///
    /// A restored database gives out serial numbers again, so a new row 42 can have the id of an old event 42. The
    /// caller tells the two apart by the time of the row and the commit of the event.
    async fn rows_with_ids_in_stream(
        &self,
        stored: Option<&Visible>,
        mut each: impl FnMut(KnownId),
    ) -> Result<(), Fault> {
        let mut tables_with_reusable_ids = Vec::new();
        for table in self.outbox_tables(stored) {
            if has_reusable_ids(&table.rows).await? {
                tables_with_reusable_ids.push(table);
            }
        }
        // Reading the whole stream takes long, and is not needed if all ids are uuids.
        if tables_with_reusable_ids.is_empty() {
            return Ok(());
        }
        // Usually, only the rows since the last checkpoint are in question.
        let mut wanted = IdSet::default();
        for TableQuery { rows, event_ids, .. } in &tables_with_reusable_ids {
            rows.ids("true", |row_id| wanted.insert(IdDigest::of(&event_ids.event_id(row_id)))).await?;
        }
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        let commits_in_stream = waljet_jetstream::commits(&client, &self.config.nats, self.subjects(), &wanted).await?;
        for TableQuery { rows, event_ids, .. } in tables_with_reusable_ids {
            let look_up_in_stream = |row_id: &str, created_at| {
                let event = IdDigest::of(&event_ids.event_id(row_id));
                if let Some(&(position, committed_at)) = commits_in_stream.get(&event) {
                    let row = RowId { table: rows.table.to_string(), id: row_id.to_owned() };
                    each(KnownId { row, created_at, position, committed_at });
                }
            };
            reusable_ids(&rows, look_up_in_stream).await?;
        }
        Ok(())
    }
}

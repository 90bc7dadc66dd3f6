//! Reads what a recovery needs to know about the rows of the tables and the events of the stream.

use std::collections::{HashMap, HashSet};

use waljet_event::{Position, Timestamp};
use waljet_fault::{Fault, Finding};
use waljet_job::halt;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::error::DEAD_LETTERS_MISSING;
use waljet_pipeline::recovery::{KeptSlot, KnownId, Remains, RowId, Rows};
use waljet_pipeline::{BrokerView, DeadLetters, EventIds, IdDigest, Selection, SurveyedEvent, Visible, survey};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::{
    RowOptions, end_of_wal, has_copied_rows, has_reusable_ids, ids_not_stored, may_reuse_xids, repeated_id,
    reusable_ids, wait_for_writers,
};

use super::site::{OLDER_TRANSACTIONS, Servers};
use crate::broker::Broker;
use crate::dead_letters::RelayDeadLetters;

/// One outbox table.
struct Table<'a> {
    rows: RowOptions,
    event_ids: EventIds,
    /// The row filter of the publication.
    filter: Option<&'a str>,
}

impl Servers {
    /// Describes the tables, and which of their rows are stored.
    fn outbox_tables(&self, stored: Option<&Visible>) -> Vec<Table<'_>> {
        let tables = self.config.tables().zip(self.owner.filters());
        tables
            .map(|((table, name), filter)| Table {
                rows: RowOptions {
                    connect: self.config.source.connect.clone(),
                    table: name.clone(),
                    id: table.columns.id.clone(),
                    created_at: table.columns.created_at.clone(),
                    stored: table.columns.xid.clone().zip(stored.cloned()),
                },
                event_ids: self.config.outbox.event_ids(table),
                filter: filter.as_deref(),
            })
            .collect()
    }

    /// Reads the ids of dead letters, with their sequences in the stream. A store that does not exist has none.
    async fn dead_letters(&self, scope: &Scope, mut each: impl FnMut(IdDigest, Option<u64>)) -> Result<(), Fault> {
        let each = |record: DeadLetterRecord| {
            if let Some(id) = record.letter.event.id_digest() {
                each(id, record.sequence);
            }
        };
        let store = RelayDeadLetters::new(&self.config);
        match Box::pin(store.list(scope, each)).await {
            Err(fault) if fault.code == DEAD_LETTERS_MISSING => Ok(()),
            // A role may lack the privileges for a table that was never used.
            Err(_) if matches!(store.check().await.map(|check| check.finding), Some(Finding::Warning { .. })) => Ok(()),
            listed => listed,
        }
    }
}

impl Rows for Servers {
    fn names(&self) -> (&str, String) {
        (&self.config.stream.stream, self.config.table_names())
    }

    fn check_order(&self) -> Result<(), Fault> {
        let Some((_, name)) = self.config.tables().find(|(table, _)| table.columns.sequence.is_none()) else {
            return Ok(());
        };
        let what = format!("a catch-up needs to know in which order the rows of {name} were inserted");
        Err(halt(CATCH_UP, what).hint("set outbox.columns.sequence to a column that grows with each insert"))
    }

    fn broker(&self) -> impl BrokerView {
        Broker::new(&self.config, self.owner.claim())
    }

    async fn remains(&self) -> Result<Remains, Fault> {
        let mut published = HashMap::new();
        self.dead_letters(&Scope::All, |id, sequence| published.extend(sequence.map(|sequence| (id, sequence))))
            .await?;
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        waljet_jetstream::remains(&client, &self.config.nats, &self.config.stream, published).await
    }

    async fn writers(&self, mut each: impl FnMut(IdDigest, u64)) -> Result<(), Fault> {
        for ((table, _), Table { rows, event_ids, .. }) in self.config.tables().zip(self.outbox_tables(None)) {
            if let Some(xid) = &table.columns.xid {
                rows.writers(xid, |id, writer| each(IdDigest::of(&event_ids.event_id(id)), writer)).await?;
            }
        }
        Ok(())
    }

    async fn open_dead_letters(&self, stored: Option<&Visible>) -> Result<HashSet<IdDigest>, Fault> {
        let (mut open, mut found) = (HashSet::new(), HashSet::new());
        self.dead_letters(&Scope::Open, |id, _| _ = open.insert(id)).await?;
        if open.is_empty() {
            return Ok(open);
        }
        for Table { rows, event_ids, filter } in self.outbox_tables(stored) {
            found.extend(ids_not_stored(&rows, &event_ids, filter).await?.intersection(&open));
        }
        Ok(found)
    }

    async fn may_reuse_xids(&self, snapshot: &Visible, at: Timestamp) -> Result<bool, Fault> {
        for table in self.outbox_tables(Some(snapshot)) {
            if may_reuse_xids(&table.rows, at).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn has_copied_rows(&self, snapshot: &Visible) -> Result<bool, Fault> {
        for table in self.outbox_tables(Some(snapshot)) {
            if has_copied_rows(&table.rows).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn ids_in_tables(&self, stored: &Visible) -> Result<HashSet<IdDigest>, Fault> {
        let mut ids = HashSet::new();
        for Table { rows, event_ids, filter } in self.outbox_tables(Some(stored)) {
            // A row that is not committed yet may have been written while the server skipped it.
            wait_for_writers(&rows.connect, &rows.table, OLDER_TRANSACTIONS).await?;
            ids.extend(ids_not_stored(&rows, &event_ids, filter).await?);
        }
        Ok(ids)
    }

    async fn ids_stored(&self, from: &Position) -> Result<HashSet<IdDigest>, Fault> {
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        let mut ids = waljet_jetstream::ids_since(&client, &self.config.nats, self.subjects(), from).await?;
        // Without the dead letters, their rows only seem to be missing, and the catch-up looks for them again.
        if let Ok(dead_letters) = RelayDeadLetters::new(&self.config).load(from, true).await {
            ids.extend(dead_letters.ids);
        }
        Ok(ids)
    }

    async fn ids_in_slot(&self, slot: &KeptSlot, mut each: impl FnMut(IdDigest)) -> Result<(), Fault> {
        let to = end_of_wal(&self.config.source.connect).await?;
        let everything = Selection { to, ..Selection::default() };
        let found = |found: SurveyedEvent<'_>| match found {
            SurveyedEvent::Event(message) => each(IdDigest::of(&message.id)),
            SurveyedEvent::Dropped(id) => each(IdDigest::of(id)),
            SurveyedEvent::Refused(_) => {}
        };
        survey(&mut self.slot_source(slot, to), self.config.message_options(), &everything, found, |_| {})
            .await
            .map(drop)
    }

    async fn repeated_id(&self, stored: Option<&Visible>) -> Result<Option<RowId>, Fault> {
        for Table { rows, filter, .. } in self.outbox_tables(stored) {
            if let Some(id) = repeated_id(&rows, filter).await? {
                return Ok(Some(RowId { table: rows.table.to_string(), id }));
            }
        }
        Ok(None)
    }

    async fn known_ids(&self, stored: Option<&Visible>, mut each: impl FnMut(KnownId)) -> Result<(), Fault> {
        let mut tables = Vec::new();
        for table in self.outbox_tables(stored) {
            if has_reusable_ids(&table.rows).await? {
                tables.push(table);
            }
        }
        // Reading the whole stream takes long.
        if tables.is_empty() {
            return Ok(());
        }
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        let commits = waljet_jetstream::commits(&client, &self.config.nats, self.subjects()).await?;
        for Table { rows, event_ids, .. } in tables {
            let compare = |id: &str, created_at| {
                if let Some(&(position, committed_at)) = commits.get(&IdDigest::of(&event_ids.event_id(id))) {
                    let row = RowId { table: rows.table.to_string(), id: id.to_owned() };
                    each(KnownId { row, created_at, position, committed_at });
                }
            };
            reusable_ids(&rows, compare).await?;
        }
        Ok(())
    }
}

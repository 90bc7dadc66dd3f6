//! The servers of a recovery: reads their state, and prepares the slot and the snapshot.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::{Action, Fault};
use waljet_pipeline::error::{PUBLICATION_MISSING, SAME_ID};
use waljet_pipeline::recovery::{Found, KeptSlot, Site, SlotPlace, Snapshot};
use waljet_pipeline::{
    DeadLetters, Found as Surveyed, IdDigest, OutboundMessage, OutboxTable, Selection, StreamMark, Visible, survey,
};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::slot::{self, DEFAULT_CREATE_WAIT};
use waljet_postgres::{
    CatchUp, CatchUpLock, Failover, ReplaySource, RowOptions, SharedControl, SlotLifetime, SlotState, TableName,
    TableOptions, TableRows, TableSource, are_same_tables, end_of_wal, has_copied_rows, ids_not_stored, reused_ids,
    wait_for_writers,
};

use crate::clock::now;
use crate::config::Config;
use crate::error::{CATCH_UP_BLIND, halt};
use crate::relay::checkpoint::Store;
use crate::relay::dead_letters::Letters;

/// How long transactions that are older than the snapshot are waited for.
const OLDER_TRANSACTIONS: Duration = Duration::from_secs(3600);

/// PostgreSQL and the stream, while this relay holds the lock.
pub(super) struct Servers {
    pub(super) config: Config,
    failover: Failover,
    pub(super) lock: Arc<CatchUpLock>,
    pub(super) store: Store,
    /// The relay's slot as it was found.
    slot: Option<SlotState>,
    /// The rows of the snapshot, once it is taken.
    source: Option<TableSource>,
}

impl Servers {
    pub(super) fn new(config: Config, failover: Failover, lock: Arc<CatchUpLock>) -> Self {
        let store = Store::new(&config, SharedControl::default());
        Self { config, failover, lock, store, slot: None, source: None }
    }

    /// Takes the rows of the snapshot.
    pub(super) fn take_source(&mut self) -> Result<TableSource, Fault> {
        self.source.take().ok_or_else(|| Fault::new(CATCH_UP, "no snapshot of the tables was taken"))
    }

    /// Makes a source of what the slot holds up to a position.
    pub(super) fn slot_source(&self, slot: &KeptSlot, to: Lsn) -> ReplaySource {
        ReplaySource::new(self.config.source.clone(), Some(slot.from), to)
    }

    /// Drops the slot that has lost its position, and returns the settings of the new one.
    async fn new_slot(&self) -> Result<SlotLifetime, Fault> {
        if let Some(prefix) = &self.config.outbox.message_prefix {
            warn!(prefix, "logical messages that the lost slot had not sent cannot be recovered: they are in no table");
        }
        let name = &self.config.source.slot;
        let Some(old) = &self.slot else { return Ok(SlotLifetime::Kept(name.clone(), self.failover)) };
        slot::drop(&self.config.source.connect, name).await?;
        info!(slot = name, "dropped the slot that has lost its position");
        let failover = if old.failover == Some(true) { Failover::On } else { self.failover };
        Ok(SlotLifetime::Kept(name.clone(), failover))
    }

    /// Describes a table, and which of its rows are stored.
    fn rows(&self, table: &OutboxTable, name: &TableName, stored: &Visible) -> RowOptions {
        RowOptions {
            connect: self.config.source.connect.clone(),
            table: name.clone(),
            id: table.columns.id.clone(),
            created_at: None,
            stored: table.columns.xid.clone().map(|xid| (xid, stored.clone())),
        }
    }

    /// Returns the ids of all events whose rows are not visible in a snapshot, once the transactions that wrote to the tables have ended.
    async fn unsettled(&self, stored: &Visible) -> Result<HashSet<IdDigest>, Fault> {
        let config = &self.config;
        let mut ids = HashSet::new();
        for ((table, name), filter) in config.tables().zip(self.lock.filters()) {
            let rows = self.rows(table, name, stored);
            // A row that is not committed yet may have been written while the server skipped it.
            wait_for_writers(&rows.connect, &rows.table, OLDER_TRANSACTIONS).await?;
            ids.extend(ids_not_stored(&rows, &config.outbox.event_ids(table), filter.as_deref()).await?);
        }
        Ok(ids)
    }

    /// The stream, and the subject filter of its events.
    fn place(&self) -> (&str, &str) {
        (&self.config.stream.stream, &self.config.stream.subject_space)
    }

    async fn stream_is_whole(&self) -> Result<bool, Fault> {
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        waljet_jetstream::is_whole(&client, &self.config.nats, &self.config.stream.stream).await
    }

    /// Refuses to compare all rows with a stream that has lost messages, because their events would be sent again.
    async fn require_whole_stream(&self) -> Result<(), Fault> {
        if self.stream_is_whole().await? {
            return Ok(());
        }
        let stream = &self.config.stream.stream;
        let what = format!(
            "stream {stream:?} no longer holds all messages that it received, and the checkpoint does not show \
             which rows of {} are stored",
            self.config.table_names()
        );
        Err(Fault::new(CATCH_UP_BLIND, what).hint(
            "compare the table with what consumers have, publish what is missing with waljet replay, then: waljet run --accept-gap",
        ))
    }
}

impl Site for Servers {
    type Store = Store;

    fn store(&self) -> &Store {
        &self.store
    }

    fn now(&self) -> Timestamp {
        now()
    }

    fn same_tables(&self, before: Option<&str>, now: Option<&str>) -> bool {
        are_same_tables(before, now)
    }

    async fn stream(&self) -> Result<StreamMark, Fault> {
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        waljet_jetstream::mark(&client, &self.config.nats, self.place()).await
    }

    async fn event_at(&self, sequence: u64) -> Result<Option<Option<Position>>, Fault> {
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        waljet_jetstream::event_at(&client, &self.config.nats, &self.config.stream.stream, sequence).await
    }

    async fn look(&mut self) -> Result<Found, Fault> {
        self.slot = slot::show(&self.config.source.connect, &self.config.source.slot).await?;
        let slot = self.slot.as_ref().and_then(|slot| {
            let confirmed = slot.confirmed_flush?;
            Some(SlotPlace { confirmed, usable: slot.invalidated().is_none() })
        });
        let tables = &self.config.outbox.tables;
        Ok(Found {
            server: self.lock.server().clone(),
            slot,
            standby: self.lock.is_on_standby(),
            rows_have_xid: tables.iter().all(|table| table.columns.xid.is_some()),
        })
    }

    async fn check_alone(&self) -> Result<(), Fault> {
        self.lock.check().await
    }

    async fn has_all(&mut self, slot: &KeptSlot, stored: &Visible) -> Result<bool, Fault> {
        let config = &self.config;
        let mut ids = self.unsettled(stored).await?;
        let client = waljet_jetstream::connect(&config.nats).await?;
        let after = Position { history: self.lock.server().history, commit_lsn: stored.after, ordinal: 0 };
        let known = waljet_jetstream::ids_since(&client, &config.nats, self.place(), &after).await?;
        ids.retain(|id| !known.contains(id));
        if !ids.is_empty() {
            let known = Letters::new(config).load(&after, true).await;
            ids.retain(|id| !known.as_ref().is_ok_and(|known| known.ids.contains(id)));
        }
        if ids.is_empty() {
            return Ok(true);
        }
        let to = end_of_wal(&config.source.connect).await?;
        let everything = Selection { to, ..Selection::default() };
        let found = |found: Surveyed<'_>| {
            if let Surveyed::Event(OutboundMessage { id, .. }) = found {
                ids.remove(&IdDigest::of(id));
            } else if let Surveyed::Dropped(id) = found {
                ids.remove(&IdDigest::of(id));
            }
        };
        match survey(&mut self.slot_source(slot, to), config.making(), &everything, found, |_| {}).await {
            Ok(_) => Ok(ids.is_empty()),
            Err(fault) if fault.code == PUBLICATION_MISSING && slot.goes_past => Ok(false),
            Err(fault) => Err(fault),
        }
    }

    async fn only_ids_tell(&mut self, stored: &Visible, may_have_gone_back: bool) -> Result<bool, Fault> {
        if may_have_gone_back && self.stream_is_whole().await? {
            return Ok(true);
        }
        for (table, name) in self.config.tables() {
            if has_copied_rows(&self.rows(table, name, stored)).await? {
                let whole = self.stream_is_whole().await?;
                if !whole {
                    warn!(table = %name, "rows were updated or copied from another cluster, and the stream no longer holds all \
                     events: rows whose transaction id is covered by the checkpoint are treated as stored");
                }
                return Ok(whole);
            }
        }
        Ok(false)
    }

    async fn check_ids(&mut self) -> Result<(), Fault> {
        let config = &self.config;
        let client = waljet_jetstream::connect(&config.nats).await?;
        let committed = waljet_jetstream::commit_times(&client, &config.nats, self.place()).await?;
        for (table, name) in config.tables() {
            let rows = RowOptions {
                connect: config.source.connect.clone(),
                table: name.clone(),
                id: table.columns.id.clone(),
                created_at: table.columns.created_at.clone(),
                stored: None,
            };
            let reused = reused_ids(&rows, &config.outbox.event_ids(table), &committed).await?;
            if let Some(first) = reused.first() {
                let what = format!(
                    "{} rows of table {name} have ids that other events in the stream have, the first is \
                     {first:?}: the database lost those events, and used their ids again",
                    reused.len()
                );
                return Err(Fault::acting(SAME_ID, Action::Gap, what).hint(
                    "give these rows other ids, then repeat: waljet run --catch-up; or continue without them: \
                     waljet run --accept-gap",
                ));
            }
        }
        Ok(())
    }

    async fn check_rows(&mut self, stored: Option<&Visible>) -> Result<(), Fault> {
        for (table, name) in self.config.tables() {
            if table.columns.sequence.is_none() {
                let what = format!("a catch-up needs to know in which order the rows of {name} were inserted");
                let hint = "set outbox.columns.sequence to a column that grows with each insert";
                return Err(halt(CATCH_UP, what).hint(hint));
            }
        }
        if stored.is_none() { self.require_whole_stream().await } else { Ok(()) }
    }

    async fn snapshot(&mut self, kept: bool, stored: Option<&Visible>) -> Result<Snapshot, Fault> {
        let rows = |((table, name), filter): ((&OutboxTable, _), &Option<String>)| {
            let known = table.columns.xid.clone().zip(stored.cloned());
            let sequence = table.columns.sequence.clone().unwrap_or_default();
            TableRows { table: Clone::clone(name), sequence, stored: known, filter: filter.clone() }
        };
        let tables = self.config.tables().zip(self.lock.filters()).map(rows).collect();
        let (slot, wait) = if kept {
            // Nothing can continue without the snapshot, so wait for older transactions even if they take long.
            (SlotLifetime::Temporary, OLDER_TRANSACTIONS)
        } else {
            (self.new_slot().await?, DEFAULT_CREATE_WAIT)
        };
        let options = TableOptions { connect: self.config.source.connect.clone(), slot, tables, wait };
        let (source, CatchUp { at, visible, rows }) = TableSource::create(options).await?;
        self.source = Some(source);
        Ok(Snapshot { at, visible, rows })
    }
}

//! Gives a *catch-up* its access to PostgreSQL and NATS. A catch-up runs when the replication slot cannot supply all
//! missing events, for example because the slot was lost. It takes a snapshot of the outbox tables, and publishes the
//! rows that the stream lacks. `waljet_pipeline::restore::catch_up` makes the decisions, and calls [`RecoveryBackend`], which
//! this module implements, to read the slot's state, drop the slot, and take the snapshot.
//!
//! The backend is built in two steps. `RecoveryServers::read` creates a read-only one, which is enough for a dry run.
//! `owned_by` then adds the *recovery lock*, which keeps other relays from catching up at the same time. A relay that
//! polls the tables has no slot, and uses its lease as that lock.

use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};
use waljet_event::{Lsn, SubjectSpace, Timestamp};
use waljet_fault::{Action, Fault};
use waljet_jetstream::StreamOfJournal;
use waljet_job::now;
use waljet_pipeline::error::ROWS_LOST;
use waljet_pipeline::journal::Recorder;
use waljet_pipeline::poll::LeaseClaim;
use waljet_pipeline::restore::catch_up::{
    Compare, KeptSlot, RecoveryBackend, ServerState, SlotPosition, TableSnapshot,
};
use waljet_pipeline::{IdDigest, IdSet, OutboxTable, ReplaySelection, SurveyedEvent, Visible, survey};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::installation::coverage::reject_switch;
use waljet_postgres::installation::earlier_rows::StreamBefore;
use waljet_postgres::slot::{self, LONG_CREATE_TIMEOUT};
use waljet_postgres::{
    AgeColumns, Failover, Pending, PolledTable, ReplaySource, SlotLifetime, SlotState, TableName, TableOptions,
    TableRows, TableSource, are_same_tables, unchanged_tables,
};

use super::owner::{ChangedTables, RecoveryLock};
use super::row_filters::{RowFilters, narrow};
use crate::{CheckpointStore, RelayOptions, checkpoint, coverage, journal};

/// How a catch-up creates its slot.
#[derive(Clone, Copy, Debug)]
pub struct NewSlot {
    /// Whether it is a failover slot, synchronized to standbys. Also enabled if the slot being replaced was one.
    pub failover: Failover,
    /// How long slot creation may wait for older transactions.
    pub wait: Duration,
}

impl Default for NewSlot {
    fn default() -> Self {
        Self { failover: Failover::Off, wait: LONG_CREATE_TIMEOUT }
    }
}

/// Access to PostgreSQL and the stream. With a [`RecoveryLock`], this relay is the only one catching up. Without one,
/// access is read-only.
pub(super) struct RecoveryServers<Lock = Arc<RecoveryLock>> {
    pub(super) config: RelayOptions,
    new_slot: NewSlot,
    /// The recovery lock, or `()` for read-only access.
    pub(super) owner: Lock,
    /// What a polling relay found when it took the lease, which is its recovery lock.
    pub(super) claim: Option<LeaseClaim>,
    /// `false` in the dry run of a repair that will replace the stream.
    pub(super) has_stream: bool,
    /// Whether this backend only counts rows, for `waljet repair` without `--yes`.
    pub(super) is_dry_run: bool,
    /// The stream's last sequence before this relay began to publish to it, if that was recorded.
    pub(super) stream_before: Option<StreamBefore>,
    /// For each table, an SQL condition that selects the rows that may be missing events. `None` selects all rows.
    pub(super) filters: Vec<Option<String>>,
    /// For each table, whether the slot or later rounds have all its events, so that its rows are not read. Empty if there
    /// is none.
    in_slot: Vec<bool>,
    /// What a polling relay reads if only its tables have changed.
    pub(super) changed: Option<ChangedTables>,
    /// The snapshot at which the catch-up ends, if that is not its own.
    up_to: Option<String>,
    /// For each table, the columns that show the age of a row.
    pub(super) ages: Vec<AgeColumns>,
    /// The state of the relay's slot at the last `read_server`. `None` if it does not exist, or with polling.
    slot: Option<SlotState>,
    /// The source that reads the rows of the snapshot. Set by `snapshot`, and moved out by `take_source`.
    source: Option<TableSource>,
    /// The dropped tables whose last events the catch-up has given up.
    pub(super) dropped: Vec<String>,
}

impl RecoveryServers<()> {
    /// Creates a read-only backend.
    pub(super) async fn read(config: &RelayOptions, compare: Compare) -> Result<Self, Fault> {
        // Another relay may have published the rows of a new table since the options were narrowed.
        let changes = coverage::read(config).await?;
        if let Some(fault) = coverage::first_waiting(config, &changes) {
            return Err(Fault { action: Action::Retry, ..fault });
        }
        let mut config = config.with_existing_columns().await?;
        (config.source.changes.pending, config.source.changes.permits) = (changes.pending, changes.permits);
        let tables = Vec::from_iter(config.tables());
        // A polling relay notices this when it takes its lease.
        let uses_snapshot = compare == Compare::Unconfirmed && config.checkpoint.store == CheckpointStore::Postgres;
        if let [(table, name)] = tables[..]
            && uses_snapshot
            && !config.polls()
            && !config.tables_may_change()
        {
            reject_switch(&config.source, name, table.columns.xid.as_deref()).await?;
        }
        let ages = AgeColumns::of(&config.source.connect, &tables).await?;
        let RowFilters { conditions: filters, stream_before } = RowFilters::read(&config, compare).await?;
        Ok(Self {
            config,
            new_slot: NewSlot::default(),
            owner: (),
            claim: None,
            has_stream: true,
            is_dry_run: false,
            stream_before,
            filters,
            in_slot: Vec::new(),
            changed: None,
            up_to: None,
            ages,
            slot: None,
            source: None,
            dropped: Vec::new(),
        })
    }

    /// Attaches the recovery lock, which allows a catch-up, and applies the publication's row filters.
    pub(super) fn owned_by(mut self, owner: Arc<RecoveryLock>, new_slot: NewSlot) -> RecoveryServers {
        self.narrow(owner.filters().cloned());
        let Self { config, has_stream, is_dry_run, stream_before, filters, in_slot, ages, slot, source, .. } = self;
        let claim = owner.claim().cloned();
        RecoveryServers {
            config,
            new_slot,
            owner,
            claim,
            has_stream,
            is_dry_run,
            stream_before,
            filters,
            in_slot,
            changed: None,
            up_to: None,
            ages,
            slot,
            source,
            dropped: Vec::new(),
        }
    }
}

impl<Lock> RecoveryServers<Lock> {
    /// Adds a further SQL condition to the filter of each table. `None` leaves that table's filter as it is.
    pub(super) fn narrow(&mut self, conditions: impl IntoIterator<Item = Option<String>>) {
        narrow(&mut self.filters, conditions);
    }

    /// Returns the tables whose rows are read, each with its index.
    pub(super) fn read_tables(&self) -> impl Iterator<Item = (usize, (&OutboxTable, &TableName))> {
        self.config.tables().enumerate().filter(|(index, _)| self.in_slot.get(*index) != Some(&true))
    }

    /// Returns what a snapshot of the checkpoint proves about a table: nothing, if the table is new.
    pub(super) fn snapshot_for(&self, table: &TableName, stored: Option<&Visible>) -> Option<Visible> {
        let is_new = self.config.source.changes.is_new(table);
        stored.map(|stored| if is_new { Visible::nothing(stored.after) } else { stored.clone() })
    }

    /// Returns which rows the catch-up must compare. If a table returns to the relay, the snapshot shows both its
    /// published rows and those that it has received since.
    pub(super) fn compare(&self, wanted: Compare) -> Compare {
        let has_returned = self.config.source.changes.pending.iter().any(|(_, why)| *why == Pending::Returned);
        if wanted == Compare::Unconfirmed && has_returned { Compare::Uncovered } else { wanted }
    }

    /// Describes, for each table, the rows that a catch-up reads. `stored` is a PostgreSQL snapshot whose visible rows
    /// are known to be in the stream. They can be skipped only if the table has a column with the transaction id.
    fn table_rows(&self, stored: Option<&Visible>) -> Vec<TableRows> {
        self.read_tables()
            .map(|(index, (table, name))| TableRows {
                table: name.clone(),
                sequence: table.columns.sequence.clone(),
                created_at: table.columns.created_at.clone(),
                stored: table.columns.xid.clone().zip(self.snapshot_for(name, stored)),
                filter: self.filters[index].clone(),
            })
            .collect()
    }

    /// Returns the ids of the events that a routing rule drops, so that a dry run does not count them as missing.
    /// Outside a dry run, the set is empty.
    pub(super) async fn dropped_events(&self, stored: Option<&Visible>) -> Result<IdSet, Fault> {
        let mut dropped = IdSet::default();
        if self.is_dry_run && self.config.route.drops_events() {
            let mut source = TableSource::preview(&self.config.source.connect, &self.table_rows(stored)).await?;
            let all = ReplaySelection { to: source.end(), ..ReplaySelection::default() };
            let collect_dropped = |event: SurveyedEvent<'_>| {
                if let SurveyedEvent::Dropped(id) = event {
                    dropped.insert(IdDigest::of(id));
                }
            };
            survey(&mut source, self.config.message_options(), &all, collect_dropped, |_| {}).await?;
        }
        Ok(dropped)
    }

    /// Creates a source that reads the slot's WAL up to `to`.
    pub(super) fn slot_source(&self, slot: &KeptSlot, to: Lsn) -> ReplaySource {
        ReplaySource::new(self.config.source.clone(), Some(slot.from), to).with_withheld_rows()
    }

    /// The stream, and the subject filter of its events.
    pub(super) fn subjects(&self) -> (&str, &SubjectSpace) {
        (&self.config.stream.stream, &self.config.stream.subject_space)
    }
}

impl RecoveryServers {
    /// Moves out the source that reads the snapshot's rows.
    pub(super) fn take_source(&mut self) -> Result<TableSource, Fault> {
        self.source.take().ok_or_else(|| Fault::new(CATCH_UP, "no snapshot of the tables was taken"))
    }
}

impl RecoveryBackend for RecoveryServers {
    type Store = RecoveryLock;

    fn store(&self) -> &RecoveryLock {
        &self.owner
    }

    async fn recorder(&self) -> Result<Option<Recorder>, Fault> {
        if self.config.why_no_journal().is_some() {
            return Ok(None);
        }
        let RelayOptions { nats, stream, .. } = &self.config;
        let client = Box::pin(waljet_jetstream::connect(nats)).await?;
        Ok(journal::recorder((&self.config, None), None, StreamOfJournal::on_client(&client, nats, stream)))
    }

    fn now(&self) -> Timestamp {
        now()
    }

    fn same_tables(&self, before: Option<&str>, now: Option<&str>) -> bool {
        are_same_tables(before, now)
    }

    fn may_have_withheld_rows(&self) -> bool {
        !self.config.source.changes.permits.is_empty()
    }

    fn leave_out_unchanged_tables(&mut self, before: &str, now: &str) {
        if let Some(ChangedTables { up_to, tables }) = self.changed.take() {
            let polled = self.config.source.polled.as_deref().unwrap_or_default();
            // A catch-up needs some table.
            let is_read =
                |(index, table): (usize, &PolledTable)| tables.contains(&table.name) || tables.is_empty() && index == 0;
            self.in_slot = polled.iter().enumerate().map(|table| !is_read(table)).collect();
            let conditions: Vec<_> = polled.iter().map(|table| Some(table.is_before(&up_to))).collect();
            self.narrow(conditions);
            self.up_to = Some(up_to);
        }
        if self.config.polls() {
            return;
        }
        let unchanged = unchanged_tables(before, now);
        if unchanged.contains(&false) {
            self.in_slot = unchanged;
        }
    }

    async fn read_server(&mut self) -> Result<ServerState, Fault> {
        if !self.config.polls() {
            self.slot = slot::show(&self.config.source.connect, &self.config.source.slot).await?;
        }
        let slot = self.slot.as_ref().and_then(|slot| {
            let confirmed = slot.confirmed_flush?;
            Some(SlotPosition { confirmed, usable: slot.invalidated().is_none() })
        });
        let tables = &self.config.outbox.tables;
        Ok(ServerState {
            server: self.owner.server().clone(),
            slot,
            standby: self.owner.is_on_standby(),
            rows_have_xid: tables.iter().all(|table| table.columns.xid.is_some()),
        })
    }

    async fn check_alone(&self) -> Result<(), Fault> {
        self.owner.check().await
    }

    async fn drop_slot(&mut self) -> Result<(), Fault> {
        if let Some(prefix) = &self.config.outbox.message_prefix {
            warn!(prefix, "logical messages that the lost slot had not sent cannot be recovered: they are in no table");
        }
        // There is nothing to drop if the slot no longer exists, or if the relay polls.
        let (Some(old), RecoveryLock::Slot(lock, _)) = (&self.slot, &*self.owner) else { return Ok(()) };
        if old.failover == Some(true) {
            self.new_slot.failover = Failover::On;
        }
        let name = &self.config.source.slot;
        lock.drop_slot(name).await?;
        info!(slot = name, "dropped the slot that has lost its position");
        Ok(())
    }

    // If the relay's slot is still usable (`kept`), it is left alone, and a temporary slot exports the snapshot.
    // Otherwise the relay's slot is created anew, and exports it.
    async fn snapshot(&mut self, kept: bool, stored: Option<&Visible>) -> Result<TableSnapshot, Fault> {
        let tables = self.table_rows(stored);
        let NewSlot { failover, wait } = self.new_slot;
        let slot =
            if kept { SlotLifetime::Temporary } else { SlotLifetime::Kept(self.config.source.slot.clone(), failover) };
        let options = TableOptions { connect: self.config.source.connect.clone(), slot, tables, wait };
        let (source, mut snapshot) = match &*self.owner {
            RecoveryLock::Slot(lock, _) => TableSource::create(options, lock).await?,
            RecoveryLock::Poll(leased) => {
                TableSource::without_slot(&options.connect, &options.tables, &leased.database, self.owner.server())
                    .await?
            }
        };
        if let Some(up_to) = &self.up_to {
            snapshot.visible.snapshot.clone_from(up_to);
        }
        self.source = Some(source);
        if !kept && !self.config.polls() {
            self.dropped = Box::pin(give_up_dropped(&self.config)).await?;
        }
        Ok(snapshot)
    }
}

/// Logs and records that the relay continues without the last events of tables that were
/// [dropped too early](coverage::dropped_too_early), because it has lost its slot. Returns their names.
async fn give_up_dropped(config: &RelayOptions) -> Result<Vec<String>, Fault> {
    let tables = coverage::dropped_too_early(config).await?;
    let Some(first) = tables.first() else { return Ok(tables) };
    let what = "tables were dropped, and any rows in them that the relay had not read are lost";
    warn!(code = %ROWS_LOST, tables = tables.join(", "), "{what}");
    if let Some(table) = journal::table(config, None)
        && journal::usable_head(&table).await?.is_some()
        && let Some(stored) = checkpoint::load(config).await?
    {
        table.note_given_up(&format!("{ROWS_LOST}-{first}"), stored.at).await?;
    }
    Ok(tables)
}

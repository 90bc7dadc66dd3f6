//! The real backend of a catch-up, which publishes missing events from the outbox tables: reads the state of PostgreSQL
//! and NATS, and prepares the slot and the snapshot. The decisions are made in `waljet_pipeline::recovery`.
//!
//! `read` creates a read-only backend, which is enough for a dry run. `owned_by` adds the recovery lock.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};
use waljet_event::{Lsn, SubjectSpace, Timestamp};
use waljet_fault::Fault;
use waljet_jetstream::StreamOfJournal;
use waljet_job::now;
use waljet_pipeline::journal::Recorder;
use waljet_pipeline::poll::LeaseClaim;
use waljet_pipeline::recovery::{Compare, KeptSlot, RecoveryBackend, ServerState, SlotPosition, TableSnapshot};
use waljet_pipeline::{IdDigest, OutboxTable, ReplaySelection, SurveyedEvent, Visible, survey};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::installation::earlier_rows::{EarlierRows, StreamBefore};
use waljet_postgres::installation::{Installation, copied_at};
use waljet_postgres::slot::{self, LONG_CREATE_TIMEOUT};
use waljet_postgres::sql::quote_ident;
use waljet_postgres::timers::TimerOptions;
use waljet_postgres::{
    AgeColumns, Failover, ReplaySource, SlotLifetime, SlotState, TableName, TableOptions, TableRows, TableSource,
    are_same_tables,
};

use super::owner::RecoveryLock;
use crate::{RelayOptions, journal};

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
pub(super) struct RecoveryServers<O = Arc<RecoveryLock>> {
    pub(super) config: RelayOptions,
    new_slot: NewSlot,
    /// The recovery lock, or `()` for read-only access.
    pub(super) owner: O,
    /// What a polling relay found when it took the lease, which is its recovery lock.
    pub(super) claim: Option<LeaseClaim>,
    /// `false` in the dry run of a repair that will replace the stream.
    pub(super) has_stream: bool,
    /// Whether the counts are for the dry run of a repair.
    pub(super) is_dry_run: bool,
    /// The stream's last sequence before this relay began to publish to it, if that was recorded.
    pub(super) stream_before: Option<StreamBefore>,
    /// For each table, an SQL condition that selects the rows that may be missing events. `None` selects all rows.
    pub(super) filters: Vec<Option<String>>,
    /// For each table, the columns that show the age of a row.
    pub(super) ages: Vec<AgeColumns>,
    /// The state of the relay's slot at the last `read_server`. `None` if it does not exist, or with polling.
    slot: Option<SlotState>,
    /// The source that reads the rows of the snapshot. Set by `snapshot`, and moved out by `take_source`.
    source: Option<TableSource>,
}

impl RecoveryServers<()> {
    /// Determines which rows must never be published: rows that predate the relay, rows that the first start of
    /// `waljet serve` left unsent, and, in a copy of a database, rows written in the original.
    pub(super) async fn read(config: &RelayOptions, compare: Compare) -> Result<Self, Fault> {
        let config = config.with_existing_columns().await?;
        let tables = Vec::from_iter(config.tables());
        let copied_at = Box::pin(copied_at(&config.source.connect)).await?;
        let unsent = Box::pin(Installation::inspect(&config.source)).await?.unsent_rows().await?;
        let unsent = unsent.and_then(|unsent| unsent.condition);
        let ages = AgeColumns::of(&config.source.connect, &tables).await?;
        let EarlierRows { mut conditions, stream: stream_before, by_condition } =
            Box::pin(EarlierRows::read(&config.source, &tables)).await?;
        // A comparison of all rows includes the earlier rows, unless a backfill's condition has excluded them.
        if compare == Compare::All && !by_condition {
            conditions.fill(None);
        }
        // A row passes if it was written after the database was copied, and is neither unsent nor an earlier row.
        let filter = |((table, name), earlier): ((&OutboxTable, &TableName), Option<String>)| {
            let column_and_copy_time = table.columns.created_at.as_deref().zip(copied_at.as_deref());
            let is_new = column_and_copy_time.map(|(column, time)| format!("{} >= {time}", quote_ident(column)));
            let unsent = unsent.clone().filter(|_| *name == TimerOptions::default_outbox());
            let not_excluded = unsent.into_iter().chain(earlier).map(|is| format!("({is}) IS NOT TRUE"));
            is_new.into_iter().chain(not_excluded).reduce(|one, other| format!("{one} AND {other}"))
        };
        let filters = tables.into_iter().zip(conditions).map(filter).collect();
        let (new_slot, claim, has_stream) = (NewSlot::default(), None, true);
        Ok(Self {
            config,
            new_slot,
            owner: (),
            claim,
            has_stream,
            is_dry_run: false,
            stream_before,
            filters,
            ages,
            slot: None,
            source: None,
        })
    }

    /// Attaches the recovery lock, which allows a catch-up, and applies the publication's row filters.
    pub(super) fn owned_by(mut self, owner: Arc<RecoveryLock>, new_slot: NewSlot) -> RecoveryServers {
        self.narrow(owner.filters().cloned());
        let Self { config, has_stream, is_dry_run, stream_before, filters, ages, slot, source, .. } = self;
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
            ages,
            slot,
            source,
        }
    }
}

impl<O> RecoveryServers<O> {
    /// Adds a further SQL condition to the filter of each table. `None` leaves that table's filter as it is.
    pub(super) fn narrow(&mut self, conditions: impl IntoIterator<Item = Option<String>>) {
        for (filter, condition) in self.filters.iter_mut().zip(conditions) {
            *filter = condition.into_iter().chain(filter.take()).reduce(|one, other| format!("({one}) AND ({other})"));
        }
    }

    /// Describes the rows that a catch-up reads: those that are not visible in `stored`.
    fn table_rows(&self, stored: Option<&Visible>) -> Vec<TableRows> {
        let rows = |((table, name), filter): ((&OutboxTable, _), &Option<String>)| {
            let known = table.columns.xid.clone().zip(stored.cloned());
            let (sequence, created_at) = (table.columns.sequence.clone(), table.columns.created_at.clone());
            TableRows { table: Clone::clone(name), sequence, created_at, stored: known, filter: filter.clone() }
        };
        self.config.tables().zip(&self.filters).map(rows).collect()
    }

    /// Returns the events of `table_rows` that a routing rule drops. Only a dry run reads the rows to find them.
    pub(super) async fn dropped_events(&self, stored: Option<&Visible>) -> Result<HashSet<IdDigest>, Fault> {
        let mut dropped = HashSet::new();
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
        ReplaySource::new(self.config.source.clone(), Some(slot.from), to)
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
        Ok(journal::recorder(&self.config, None, StreamOfJournal::on_client(&client, nats, stream)))
    }

    fn now(&self) -> Timestamp {
        now()
    }

    fn same_tables(&self, before: Option<&str>, now: Option<&str>) -> bool {
        are_same_tables(before, now)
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
        let (source, snapshot) = match &*self.owner {
            RecoveryLock::Slot(lock, _) => TableSource::create(options, lock).await?,
            RecoveryLock::Poll(leased) => {
                TableSource::without_slot(&options.connect, &options.tables, &leased.database, self.owner.server())
                    .await?
            }
        };
        self.source = Some(source);
        Ok(snapshot)
    }
}

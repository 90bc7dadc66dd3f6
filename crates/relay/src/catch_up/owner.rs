//! Mutual exclusion for recovery: a lock (with a slot) or a lease (with polling) ensures that only one relay at a time,
//! the owner, runs a catch-up (publishing missing events from the table) or a refill (restoring messages that NATS has
//! lost). The owner also writes its checkpoint, the record of its position, through this type.

use std::collections::HashSet;

use waljet_fault::Fault;
use waljet_pipeline::diagnosis::Cause;
use waljet_pipeline::poll::{LeaseClaim, LeaseStore, Tables, keep_lease};
use waljet_pipeline::restore::catch_up::Compare;
use waljet_pipeline::{Checkpoint, Checkpoints, Identity, Replace};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::{CatchUpLock, Pending, PolledDatabase, SharedControlConnection, TableChanges, TableName};

use crate::RelayOptions;
use crate::checkpoint::RelayCheckpointStore;

/// The exclusive right to run a catch-up or a refill.
pub(crate) enum RecoveryLock {
    /// A lock, for a relay with a slot, and the store of that relay's checkpoint.
    Slot(Box<CatchUpLock>, Box<RelayCheckpointStore>),
    /// The lease of a polling relay.
    Poll(Box<Leased>),
}

/// A lease, and what was found when it was taken.
pub(crate) struct Leased {
    pub(super) database: PolledDatabase,
    server: Identity,
    /// What the database held when the lease was taken, including the checkpoint.
    claim: LeaseClaim,
}

/// The part of the tables that a polling relay's catch-up has to read if only its tables have changed.
pub(super) struct ChangedTables {
    /// The snapshot at which the catch-up ends. Later rounds read the rows that it does not show.
    pub(super) up_to: String,
    /// The new tables, and those with unconfirmed rows in that snapshot.
    pub(super) tables: HashSet<TableName>,
}

impl RecoveryLock {
    /// Takes the lock or the lease. Fails with [`SLOT_ACTIVE`](waljet_postgres::error::SLOT_ACTIVE) if another relay is
    /// the owner.
    pub(crate) async fn acquire(config: &RelayOptions) -> Result<Self, Fault> {
        if !config.polls() {
            let lock = CatchUpLock::take(&config.source).await?;
            // A checkpoint in PostgreSQL is accessed through the lock, so that only the owner can write it.
            let store = match RelayCheckpointStore::new(config, SharedControlConnection::default()) {
                RelayCheckpointStore::Postgres(_) => {
                    RelayCheckpointStore::Postgres(Box::new(lock.checkpoints(&config.source)))
                }
                other_store => other_store,
            };
            return Ok(Self::Slot(Box::new(lock), Box::new(store)));
        }
        let database = PolledDatabase::new(config.source.clone());
        database.open().await?;
        database.prepare_backfill().await?;
        let claim = database.claim().await?;
        Ok(Self::Poll(Box::new(Leased { database, server: claim.identity(), claim })))
    }

    /// Returns which rows the catch-up must compare with the stream. That is `wanted`, unless the snapshot in a polling
    /// relay's checkpoint was taken for other tables. It then proves nothing, and all rows must be compared.
    pub(super) async fn compare(&self, wanted: Compare) -> Result<Compare, Fault> {
        let (Self::Poll(leased), Compare::Unconfirmed) = (self, wanted) else { return Ok(wanted) };
        Ok(if leased.database.is_covered_by(&leased.claim.checkpoint).await? { wanted } else { Compare::Uncovered })
    }

    /// Returns what a polling relay has to read if it has no other gap than that of added or dropped tables.
    pub(super) async fn changed_tables(&self, changes: &TableChanges) -> Result<Option<ChangedTables>, Fault> {
        let Self::Poll(leased) = self else { return Ok(None) };
        let LeaseClaim { checkpoint, rounds, snapshot: now, .. } = &leased.claim;
        let (Some(confirmed), Some(gap)) = (&checkpoint.visible, &checkpoint.gap) else { return Ok(None) };
        let up_to = match gap.cause() {
            Cause::PublicationChanged if changes.pending.iter().all(|(_, why)| *why == Pending::Empty) => {
                rounds.last().map_or(&confirmed.snapshot, |last| &last.snapshot)
            }
            // The rounds must not read what an operator has excluded, or what an earlier catch-up has published.
            Cause::PublicationChanged | Cause::UnfinishedCatchUp { keeps_slot: true, .. } => now,
            _ => return Ok(None),
        };
        let unconfirmed = leased.database.tables_with_rows_between(&confirmed.snapshot, up_to).await?;
        let tables = changes.pending.iter().map(|(table, _)| table.clone()).chain(unconfirmed).collect();
        Ok(Some(ChangedTables { up_to: up_to.clone(), tables }))
    }

    /// Returns the identity of the server.
    pub(super) fn server(&self) -> &Identity {
        match self {
            Self::Slot(lock, _) => lock.server(),
            Self::Poll(leased) => &leased.server,
        }
    }

    pub(super) fn is_on_standby(&self) -> bool {
        matches!(self, Self::Slot(lock, _) if lock.is_on_standby())
    }

    /// Returns the publication's row filter for each table, followed by `None` without end. Polling has no filters.
    pub(super) fn filters(&self) -> impl Iterator<Item = &Option<String>> {
        let row_filters = if let Self::Slot(lock, _) = self { lock.filters() } else { &[] };
        row_filters.iter().chain(std::iter::repeat(&None))
    }

    /// Returns what a polling relay found when it took the lease.
    pub(crate) fn claim(&self) -> Option<&LeaseClaim> {
        if let Self::Poll(leased) = self { Some(&leased.claim) } else { None }
    }

    /// Checks that this relay is still the owner. For a lease, this renews it.
    pub(super) async fn check(&self) -> Result<(), Fault> {
        match self {
            Self::Slot(lock, _) => lock.check().await,
            Self::Poll(leased) => leased.database.renew().await.map(drop).map_err(lease_lost),
        }
    }

    /// Waits until this relay loses the lock or the lease. The lease is renewed only while this future is polled.
    pub(crate) async fn lost(&self) -> Fault {
        match self {
            Self::Slot(lock, _) => lock.lost().await,
            Self::Poll(leased) => lease_lost(keep_lease(&leased.database).await),
        }
    }

    /// Releases the lease so that the next relay can start immediately. If that fails, the lease simply expires.
    pub(crate) async fn release(&self) {
        if let Self::Poll(leased) = self {
            leased.database.release().await.ok();
        }
    }
}

fn lease_lost(cause: Fault) -> Fault {
    Fault::new(CATCH_UP, "the lease of the catch-up was not renewed; another relay may have started its own catch-up")
        .cause(cause)
}

/// With a slot, this forwards to the configured store. A polling relay always keeps its checkpoint in PostgreSQL.
impl Checkpoints for RecoveryLock {
    fn name(&self) -> &'static str {
        if let Self::Slot(_, store) = self { store.name() } else { "postgres" }
    }

    fn own_wal(&self) -> u64 {
        if let Self::Slot(_, store) = self { store.own_wal() } else { 0 }
    }

    fn in_database(&self) -> bool {
        if let Self::Slot(_, store) = self { store.in_database() } else { true }
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        match self {
            Self::Slot(_, store) => store.load().await,
            Self::Poll(leased) => leased.database.load().await,
        }
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        match self {
            Self::Slot(lock, store) => match &**store {
                RelayCheckpointStore::Nats(bucket) => Box::pin(bucket.save_under(lock, checkpoint, replace)).await,
                store => store.save(checkpoint, replace).await,
            },
            // A polling relay also records its recent queries (rounds), to repeat them after a crash. Pass none to
            // keep: the catch-up reads their rows itself.
            Self::Poll(leased) => leased.database.replace(checkpoint, &[]).await,
        }
    }
}

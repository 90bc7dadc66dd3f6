//! Selects the checkpoint store according to `checkpoint.store`, and dispatches calls to it. The checkpoint records the
//! position up to which all events are in the stream.

mod bucket;

use waljet_event::Timestamp;
use waljet_fault::{Action, Check, Fault};
use waljet_pipeline::poll::PollCheckpoints;
use waljet_pipeline::restore::catch_up::{PassStore, after_advance};
use waljet_pipeline::{Checkpoint, Checkpoints, Confirmed, NoCheckpoints, Replace};
use waljet_postgres::{CheckpointTable, PolledDatabase, SharedControlConnection};

use self::bucket::NatsStore;
use crate::{Call, CheckpointStore, RelayOptions, boxed};

/// The configured checkpoint store.
#[derive(Debug)]
pub enum RelayCheckpointStore {
    /// A table of the source database.
    Postgres(Box<CheckpointTable>),
    /// A JetStream bucket.
    Nats(Box<NatsStore>),
    /// The checkpoint table, written by a polling relay while it holds the lease.
    Poll(PollCheckpoints<PolledDatabase>),
    /// Memory, for one pass of a catch-up (which publishes missing events from the outbox table).
    Pass(PassStore),
    /// No checkpoint is stored.
    None(NoCheckpoints),
}

impl RelayCheckpointStore {
    /// Creates the configured store. `control` is the source's control connection, if there is one.
    pub fn new(config: &RelayOptions, control: SharedControlConnection) -> Self {
        Self::named(config, &config.source.slot, control)
    }

    /// Returns the entry of the configured store that holds the count of the dead letters kept in JetStream.
    pub fn for_dead_letter_count(config: &RelayOptions) -> Self {
        // No slot has a slash in its name, so this entry cannot collide with a checkpoint.
        Self::named(config, &format!("{}/dead-letters", config.source.slot), SharedControlConnection::default())
    }

    /// Creates the configured store for the entry `name`, which is usually the slot's name.
    fn named(config: &RelayOptions, name: &str, control: SharedControlConnection) -> Self {
        match config.checkpoint.store {
            CheckpointStore::Postgres => {
                Self::Postgres(Box::new(CheckpointTable::new(config.source.connect.clone(), name, control)))
            }
            CheckpointStore::Nats => Self::Nats(Box::new(NatsStore::new(config, name))),
            CheckpointStore::None => Self::None(NoCheckpoints),
        }
    }

    /// Checks that the store can be used.
    pub(crate) async fn check(&self) -> Check {
        match self {
            Self::Postgres(table) => table.check().await,
            Self::Nats(bucket) => bucket.check().await,
            Self::Poll(_) | Self::Pass(_) => match self.load().await {
                Ok(_) => Check::good("checkpoint", "it can be read"),
                Err(fault) => Check::fault("checkpoint", fault),
            },
            Self::None(_) => Check::warning(
                "checkpoint",
                "checkpoint.store is none: waljet cannot detect that the slot was moved while no relay ran",
                "set checkpoint.store = \"postgres\" or \"nats\"",
            ),
        }
    }
}

/// Reads the checkpoint outside a running relay.
pub fn load(config: &RelayOptions) -> Call<'_, Result<Option<Checkpoint>, Fault>> {
    Box::pin(async move {
        match RelayCheckpointStore::new(config, SharedControlConnection::default()) {
            RelayCheckpointStore::Postgres(table) => table.load_read_only().await,
            store => store.load().await,
        }
    })
}

/// Like [`load`], but reads with the role of the table's owner. `waljet init` may run as a superuser, and would
/// otherwise run code that the owner has attached to the table with a superuser's privileges.
pub fn load_as_owner(config: &RelayOptions) -> Call<'_, Result<Option<Checkpoint>, Fault>> {
    Box::pin(async move {
        match RelayCheckpointStore::new(config, SharedControlConnection::default()) {
            RelayCheckpointStore::Postgres(table) => table.load_as_owner().await,
            store => store.load().await,
        }
    })
}

/// Records that the operator moved the slot. If there is no store, nothing is stored.
pub fn record_advance(config: &RelayOptions, to: Confirmed) -> Call<'_, Result<(), Fault>> {
    Box::pin(async move {
        let store = RelayCheckpointStore::new(config, SharedControlConnection::default());
        // A checkpoint that is permanently unreadable is treated like a missing one: there is nothing to update.
        let stored = match store.load().await {
            Err(fault) if fault.action == Action::Halt => None,
            loaded => loaded?,
        };
        let Some(moved) = stored.and_then(|stored| after_advance(stored, to)) else { return Ok(()) };
        store.save(&moved, Replace::Anything).await
    })
}

impl Checkpoints for RelayCheckpointStore {
    fn name(&self) -> &'static str {
        forward!(self, [Postgres, Nats, Poll, Pass, None], store => store.name())
    }

    fn own_wal(&self) -> u64 {
        forward!(self, [Postgres, Nats, Poll, Pass, None], store => store.own_wal())
    }

    fn in_database(&self) -> bool {
        forward!(self, [Postgres, Nats, Poll, Pass, None], store => store.in_database())
    }

    async fn last_start(&self) -> Option<Timestamp> {
        forward!(self, [Postgres, Nats, Poll, Pass, None], store => boxed(store.last_start()).await)
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        forward!(self, [Postgres, Nats, Poll, Pass, None], store => boxed(store.load()).await)
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        forward!(self, [Postgres, Nats, Poll, Pass, None], store => boxed(store.save(checkpoint, replace)).await)
    }
}

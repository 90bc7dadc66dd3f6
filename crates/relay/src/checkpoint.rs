//! Which store keeps the checkpoint, as `checkpoint.store` says.

mod bucket;

use waljet_fault::{Action, Check, Fault};
use waljet_pipeline::poll::PollCheckpoints;
use waljet_pipeline::recovery::after_advance;
use waljet_pipeline::{Checkpoint, Checkpoints, Confirmed, NoCheckpoints, Replace};
use waljet_postgres::{CheckpointTable, PolledDatabase, SharedControl};

use self::bucket::NatsStore;
use crate::{CheckpointStore, RelayOptions};

/// One of the stores.
#[derive(Debug)]
pub enum Store {
    /// A table of the source database.
    Postgres(Box<CheckpointTable>),
    /// A JetStream bucket.
    Nats(Box<NatsStore>),
    /// The same table, for a polling relay while it has the lease.
    Poll(PollCheckpoints<PolledDatabase>),
    /// None.
    None(NoCheckpoints),
}

impl Store {
    /// Takes the configured store; `control` is the source's connection, if there is one.
    pub fn new(config: &RelayOptions, control: SharedControl) -> Self {
        let source = &config.source;
        match config.checkpoint.store {
            CheckpointStore::Postgres => {
                Self::Postgres(Box::new(CheckpointTable::new(source.connect.clone(), &source.slot, control)))
            }
            CheckpointStore::Nats => Self::Nats(Box::new(NatsStore::of_slot(config))),
            CheckpointStore::None => Self::None(NoCheckpoints),
        }
    }

    /// Takes the place in the configured store that keeps the count of the dead letters in JetStream.
    pub fn witness(config: &RelayOptions) -> Self {
        // No slot has a slash in its name.
        let name = format!("{}/dead-letters", config.source.slot);
        match config.checkpoint.store {
            CheckpointStore::Postgres => Self::Postgres(Box::new(CheckpointTable::new(
                config.source.connect.clone(),
                name,
                SharedControl::default(),
            ))),
            CheckpointStore::Nats => Self::Nats(Box::new(NatsStore::named(config, &name))),
            CheckpointStore::None => Self::None(NoCheckpoints),
        }
    }

    /// Checks that the store can be used.
    pub async fn check(&self) -> Check {
        match self {
            Self::Postgres(table) => table.check().await,
            Self::Nats(bucket) => bucket.check().await,
            Self::Poll(store) => match store.load().await {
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

    /// Records that the operator moved the slot.
    ///
    /// # Errors
    ///
    /// The store does not answer. If there is none, nothing is stored.
    pub async fn moved(&self, to: Confirmed) -> Result<(), Fault> {
        let stored = match self.load().await {
            Err(fault) if fault.action == Action::Halt => None,
            loaded => loaded?,
        };
        let Some(moved) = stored.and_then(|stored| after_advance(stored, to)) else { return Ok(()) };
        self.save(&moved, Replace::Anything).await
    }
}

impl Checkpoints for Store {
    fn name(&self) -> &'static str {
        match self {
            Self::Postgres(store) => store.name(),
            Self::Nats(store) => store.name(),
            Self::Poll(store) => store.name(),
            Self::None(store) => store.name(),
        }
    }

    fn own_wal(&self) -> u64 {
        match self {
            Self::Postgres(store) => store.own_wal(),
            Self::Nats(store) => store.own_wal(),
            Self::Poll(store) => store.own_wal(),
            Self::None(store) => store.own_wal(),
        }
    }

    fn in_database(&self) -> bool {
        match self {
            Self::Postgres(store) => store.in_database(),
            Self::Nats(store) => store.in_database(),
            Self::Poll(store) => store.in_database(),
            Self::None(store) => store.in_database(),
        }
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        match self {
            Self::Postgres(store) => store.load().await,
            Self::Nats(store) => store.load().await,
            Self::Poll(store) => store.load().await,
            Self::None(store) => store.load().await,
        }
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        match self {
            Self::Postgres(store) => store.save(checkpoint, replace).await,
            Self::Nats(store) => store.save(checkpoint, replace).await,
            Self::Poll(store) => store.save(checkpoint, replace).await,
            Self::None(store) => store.save(checkpoint, replace).await,
        }
    }
}

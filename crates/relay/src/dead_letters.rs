//! Which store keeps dead letters, as `dead_letter.store` says.

use std::time::Duration;

use bytes::Bytes;
use waljet_event::Position;
use waljet_fault::{Check, Fault};
use waljet_jetstream::DeadLetterBucket;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, Edit, HistoryEntry, Outcome, Scope, Witnessed};
use waljet_pipeline::{DeadLetter, DeadLetters, KnownDeadLetters, NoDeadLetters, OpenDeadLetter, StreamMark};
use waljet_postgres::DeadLetterTable;

use crate::checkpoint::Store;
use crate::{DeadLetterStore, RelayOptions};
use waljet_job::now;

/// One of the stores.
#[derive(Debug)]
pub enum RelayDeadLetters {
    /// Tables of the source database.
    Postgres(Box<DeadLetterTable>),
    /// A JetStream bucket.
    Nats(Box<Witnessed<DeadLetterBucket, Store>>),
    /// None: a replay leaves out what cannot be published.
    None(NoDeadLetters),
}

impl RelayDeadLetters {
    /// Takes the configured store.
    pub fn new(config: &RelayOptions) -> Self {
        match config.dead_letter_store {
            DeadLetterStore::Postgres => {
                Self::Postgres(Box::new(DeadLetterTable::new(config.source.connect.clone(), &config.source.slot)))
            }
            DeadLetterStore::Nats => {
                let (nats, stream) = (config.nats.clone(), &config.stream.stream);
                let bucket = DeadLetterBucket::new(nats, stream, &config.source.slot, now);
                Self::Nats(Box::new(Witnessed::new(bucket, Store::witness(config), stream, now)))
            }
        }
    }

    /// Checks whether it can be used.
    pub async fn check(&self) -> Option<Check> {
        match self {
            Self::Postgres(table) => Some(table.check().await),
            Self::Nats(bucket) => Some(bucket.store().check().await),
            Self::None(_) => None,
        }
    }

    /// Reads dead letters in the order of their numbers, without their payloads.
    pub async fn list(&self, scope: &Scope, each: impl FnMut(DeadLetterRecord)) -> Result<(), Fault> {
        match self {
            Self::Postgres(table) => table.list(scope, each).await,
            Self::Nats(bucket) => bucket.store().list(scope, each).await,
            Self::None(_) => Ok(()),
        }
    }

    /// Reads the payload of a dead letter as it is now; `None` if it is NULL, or was removed.
    pub async fn payload(&self, number: u64) -> Result<Option<Bytes>, Fault> {
        match self {
            Self::Postgres(table) => table.payload(number).await,
            Self::Nats(bucket) => bucket.store().payload(number).await,
            Self::None(_) => Ok(None),
        }
    }

    /// Records what was decided about a dead letter. `false` if it is in another state by now.
    pub async fn decide(&self, number: u64, decision: Decision, entry: &HistoryEntry) -> Result<bool, Fault> {
        match self {
            Self::Postgres(table) => table.decide(number, decision, entry).await,
            Self::Nats(bucket) => bucket.store().decide(number, decision, entry).await,
            Self::None(_) => Ok(false),
        }
    }

    /// Edits a dead letter. `false` if it is not dead any more.
    pub async fn edit(&self, number: u64, edit: &Edit, entry: HistoryEntry) -> Result<bool, Fault> {
        match self {
            Self::Postgres(table) => table.edit(number, edit, entry).await,
            Self::Nats(bucket) => bucket.store().edit(number, edit, entry).await,
            Self::None(_) => Ok(false),
        }
    }
}

impl DeadLetters for RelayDeadLetters {
    fn name(&self) -> &'static str {
        match self {
            Self::Postgres(store) => store.name(),
            Self::Nats(store) => store.name(),
            Self::None(store) => store.name(),
        }
    }

    async fn load(&self, since: &Position, ids: bool) -> Result<KnownDeadLetters, Fault> {
        match self {
            Self::Postgres(store) => store.load(since, ids).await,
            Self::Nats(store) => store.load(since, ids).await,
            Self::None(store) => store.load(since, ids).await,
        }
    }

    async fn put(&self, letters: &[DeadLetter]) -> Result<Vec<OpenDeadLetter>, Fault> {
        match self {
            Self::Postgres(store) => store.put(letters).await,
            Self::Nats(store) => store.put(letters).await,
            Self::None(store) => store.put(letters).await,
        }
    }

    async fn decisions(&self) -> Result<Vec<OpenDeadLetter>, Fault> {
        match self {
            Self::Postgres(store) => store.decisions().await,
            Self::Nats(store) => store.decisions().await,
            Self::None(store) => store.decisions().await,
        }
    }

    async fn take(&self, numbers: &[u64], sequence: u64) -> Result<Vec<(u64, DeadLetter)>, Fault> {
        match self {
            Self::Postgres(store) => store.take(numbers, sequence).await,
            Self::Nats(store) => store.take(numbers, sequence).await,
            Self::None(store) => store.take(numbers, sequence).await,
        }
    }

    async fn settle(&self, outcomes: &[(u64, Outcome)]) -> Result<(), Fault> {
        match self {
            Self::Postgres(store) => store.settle(outcomes).await,
            Self::Nats(store) => store.settle(outcomes).await,
            Self::None(store) => store.settle(outcomes).await,
        }
    }

    async fn published(&self) -> Result<Option<StreamMark>, Fault> {
        match self {
            Self::Postgres(store) => store.published().await,
            Self::Nats(store) => store.published().await,
            Self::None(store) => store.published().await,
        }
    }

    async fn set_published(&self, mark: &StreamMark) -> Result<(), Fault> {
        match self {
            Self::Postgres(store) => store.set_published(mark).await,
            Self::Nats(store) => store.set_published(mark).await,
            Self::None(store) => store.set_published(mark).await,
        }
    }

    async fn went_back(&self) -> Result<bool, Fault> {
        if let Self::Nats(store) = self { Box::pin(store.went_back()).await } else { Ok(false) }
    }

    async fn accept_loss(&self) -> Result<(), Fault> {
        if let Self::Nats(store) = self { Box::pin(store.accept_loss()).await } else { Ok(()) }
    }

    async fn forget(&self, keep: Duration, keep_payload: Duration) -> Result<(), Fault> {
        match self {
            Self::Postgres(store) => store.forget(keep, keep_payload).await,
            Self::Nats(store) => store.forget(keep, keep_payload).await,
            Self::None(store) => store.forget(keep, keep_payload).await,
        }
    }
}

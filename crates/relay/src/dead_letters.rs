//! Selects the dead-letter store according to `dead_letter.store`, and dispatches calls to it. A dead letter is an
//! event that the relay could not publish, and keeps until an operator retries or discards it.

use std::time::Duration;

use bytes::Bytes;
use waljet_event::Position;
use waljet_fault::{Check, Fault};
use waljet_jetstream::DeadLetterBucket;
use waljet_job::now;
use waljet_pipeline::dead_letter::{
    DeadLetterOutcome, DeadLetterRecord, Decision, Edit, HistoryEntry, LossChecked, Scope,
};
use waljet_pipeline::{DeadLetter, DeadLetters, KnownDeadLetters, NoDeadLetters, OpenDeadLetter, StreamMark};
use waljet_postgres::{DeadLetterTable, SharedControlConnection};

use crate::checkpoint::RelayCheckpointStore;
use crate::{Call, DeadLetterStore, RelayOptions, boxed};

/// The configured dead-letter store.
#[derive(Debug)]
pub enum RelayDeadLetters {
    /// Tables of the source database.
    Postgres(Box<DeadLetterTable>),
    /// A JetStream bucket. A count in the checkpoint store reveals if NATS has lost some of its entries.
    Nats(Box<LossChecked<DeadLetterBucket, RelayCheckpointStore>>),
    /// No store: a replay skips events that cannot be published.
    None(NoDeadLetters),
}

impl RelayDeadLetters {
    /// Creates the configured store.
    pub fn new(config: &RelayOptions) -> Self {
        match config.dead_letter_store {
            DeadLetterStore::Postgres => {
                Self::Postgres(Box::new(DeadLetterTable::new(config.source.connect.clone(), &config.source.slot)))
            }
            DeadLetterStore::Nats => {
                let (nats, stream) = (config.nats.clone(), &config.stream.stream);
                let bucket = DeadLetterBucket::new(nats, stream, &config.source.slot, now);
                Self::Nats(Box::new(LossChecked::new(
                    bucket,
                    RelayCheckpointStore::for_dead_letter_count(config),
                    stream,
                    now,
                )))
            }
        }
    }

    /// Checks that the store is usable. Tables are read over the `shared` connection, if it is open.
    pub(crate) async fn check(&self, shared: &SharedControlConnection) -> Option<Check> {
        match self {
            Self::Postgres(table) => Some(table.check(shared).await),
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
    pub fn payload(&self, number: u64) -> Call<'_, Result<Option<Bytes>, Fault>> {
        Box::pin(async move {
            match self {
                Self::Postgres(table) => table.payload(number).await,
                Self::Nats(bucket) => bucket.store().payload(number).await,
                Self::None(_) => Ok(None),
            }
        })
    }

    /// Records what was decided about dead letters. Returns the numbers of those whose state still allowed it.
    pub fn decide<'a>(
        &'a self,
        numbers: &'a [u64],
        decision: Decision,
        entry: &'a HistoryEntry,
    ) -> Call<'a, Result<Vec<u64>, Fault>> {
        Box::pin(async move {
            match self {
                Self::Postgres(table) => table.decide(numbers, decision, entry).await,
                Self::Nats(bucket) => {
                    let mut changed = Vec::new();
                    for &number in numbers {
                        changed.extend(bucket.store().decide(number, decision, entry).await?.then_some(number));
                    }
                    Ok(changed)
                }
                Self::None(_) => Ok(Vec::new()),
            }
        })
    }

    /// Edits a dead letter. `false` if it is not dead any more.
    pub fn edit<'a>(&'a self, number: u64, edit: &'a Edit, entry: HistoryEntry) -> Call<'a, Result<bool, Fault>> {
        Box::pin(async move {
            match self {
                Self::Postgres(table) => table.edit(number, edit, entry).await,
                Self::Nats(bucket) => bucket.store().edit(number, edit, entry).await,
                Self::None(_) => Ok(false),
            }
        })
    }
}

impl DeadLetters for RelayDeadLetters {
    fn name(&self) -> &'static str {
        forward!(self, [Postgres, Nats, None], store => store.name())
    }

    async fn load(&self, since: &Position, ids: bool) -> Result<KnownDeadLetters, Fault> {
        forward!(self, [Postgres, Nats, None], store => boxed(store.load(since, ids)).await)
    }

    async fn put(&self, letters: &[DeadLetter]) -> Result<Vec<OpenDeadLetter>, Fault> {
        forward!(self, [Postgres, Nats, None], store => boxed(store.put(letters)).await)
    }

    async fn decisions(&self) -> Result<Vec<OpenDeadLetter>, Fault> {
        forward!(self, [Postgres, Nats, None], store => boxed(store.decisions()).await)
    }

    async fn take(&self, numbers: &[u64], sequence: u64) -> Result<Vec<(u64, DeadLetter)>, Fault> {
        forward!(self, [Postgres, Nats, None], store => boxed(store.take(numbers, sequence)).await)
    }

    async fn settle(&self, outcomes: &[(u64, DeadLetterOutcome)]) -> Result<(), Fault> {
        forward!(self, [Postgres, Nats, None], store => boxed(store.settle(outcomes)).await)
    }

    async fn published(&self) -> Result<Option<StreamMark>, Fault> {
        forward!(self, [Postgres, Nats, None], store => boxed(store.published()).await)
    }

    async fn set_published(&self, mark: &StreamMark) -> Result<(), Fault> {
        forward!(self, [Postgres, Nats, None], store => boxed(store.set_published(mark)).await)
    }

    async fn went_back(&self) -> Result<bool, Fault> {
        if let Self::Nats(store) = self { boxed(store.went_back()).await } else { Ok(false) }
    }

    async fn accept_loss(&self) -> Result<(), Fault> {
        if let Self::Nats(store) = self { boxed(store.accept_loss()).await } else { Ok(()) }
    }

    async fn forget(&self, keep: Duration, keep_payload: Duration) -> Result<(), Fault> {
        forward!(self, [Postgres, Nats, None], store => boxed(store.forget(keep, keep_payload)).await)
    }
}

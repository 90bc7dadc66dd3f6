//! Which store keeps dead letters, as `dead_letter.store` says.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use waljet_event::{Position, Timestamp, headers};
use waljet_fault::{Check, Fault};
use waljet_jetstream::DeadLetterBucket;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, Edit, HistoryEntry, Outcome, Scope, Witnessed};
use waljet_pipeline::{
    DeadLetter, DeadLetterState, DeadLetters, KnownDeadLetters, NoDeadLetters, OpenDeadLetter, RawEvent, StreamMark,
};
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
    async fn record_decision(&self, number: u64, decision: Decision, entry: &HistoryEntry) -> Result<bool, Fault> {
        match self {
            Self::Postgres(table) => table.decide(number, decision, entry).await,
            Self::Nats(bucket) => bucket.store().decide(number, decision, entry).await,
            Self::None(_) => Ok(false),
        }
    }

    /// Records that the relay has to retry or discard a dead letter. Returns whether that was possible, and the result for a person.
    pub async fn decide(
        &self,
        record: &DeadLetterRecord,
        decision: Decision,
        entry: &HistoryEntry,
    ) -> Result<(bool, String), Fault> {
        let may = decision.from(record.letter.state).is_some();
        let done = may && self.record_decision(record.number, decision, entry).await?;
        let what = match (done, decision) {
            (true, Decision::Retry) => "is retried as soon as the relay runs".to_owned(),
            (true, Decision::Discard) => "is discarded".to_owned(),
            (false, _) => why_not(record),
        };
        Ok((done, what))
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

/// Creates the history entry for an action that happens now.
pub fn history_entry(by: String, did: &str, reason: Option<&str>) -> HistoryEntry {
    HistoryEntry { at: text_of(now()), by, did: did.to_owned(), reason: reason.map(str::to_owned), changes: Vec::new() }
}

/// Says why nothing can be decided about a dead letter.
pub fn why_not(record: &DeadLetterRecord) -> String {
    match record.letter.state {
        DeadLetterState::Dead => "was changed by somebody else in the meantime: look at it again".to_owned(),
        DeadLetterState::Parked => "waits for an earlier dead letter, and is published after that".to_owned(),
        DeadLetterState::Retry => "is being retried already".to_owned(),
        DeadLetterState::Stored => match record.sequence {
            Some(sequence) => format!("is in the stream, at sequence {sequence}"),
            None => "is in the stream".to_owned(),
        },
        DeadLetterState::Discarded => "was discarded; waljet replay --id publishes an event once more".to_owned(),
    }
}

/// Returns a dead letter as lists show it. Other programs rely on the keys.
pub fn summary(record: &DeadLetterRecord) -> Value {
    let DeadLetterRecord { number, letter, payload_bytes, last_at, sequence, .. } = record;
    let RawEvent { id, aggregate_type, aggregate_id, event_type, tenant_id, schema_version, .. } = &letter.event;
    let text = |value: &Option<Bytes>| value.as_ref().map(|value| String::from_utf8_lossy(value).into_owned());
    json!({
        "letter": number,
        "state": letter.state,
        "reason": letter.reason,
        "error": letter.error,
        "id": text(id),
        "aggregate_type": text(aggregate_type),
        "aggregate_id": text(aggregate_id),
        "event_type": text(event_type),
        "tenant_id": text(tenant_id),
        "schema_version": text(schema_version),
        "position": letter.position.to_string(),
        "commit_time": text_of(letter.commit_time),
        "set_aside_at": text_of(letter.at),
        "last_at": text_of(*last_at),
        "attempts": letter.attempts,
        "payload_bytes": payload_bytes,
        "sequence": sequence,
    })
}

/// Writes a time as everything else here does.
pub fn text_of(time: Timestamp) -> String {
    headers::commit_time(time).unwrap_or_else(|| "-".to_owned())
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

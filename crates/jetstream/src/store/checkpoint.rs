//! Stores the checkpoint as a key in a JetStream bucket, for roles that are not allowed to write to the database.
//!
//! The checkpoint records the WAL position up to which all events are in the stream, and the stream's state at that
//! time. Its key is `<stream>.<slot>`, and each write is a compare-and-swap on the key's revision.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::Remedy::Init;
use waljet_fault::{Action, Check, Fault};
use waljet_pipeline::error::CHECKPOINT_MISSING;
use waljet_pipeline::{Checkpoint, Checkpoints, Confirmed, Replace, StreamMark, Visible, store_check};

use crate::error;
use crate::options::{NatsOptions, StreamOptions};
use crate::setup::provision::InitResult;
use crate::store::bucket::{Bucket, BucketEntry};

/// The name of the bucket, as in `nats kv`.
pub const CHECKPOINT_BUCKET: &str = "waljet";

/// How often a write is retried if another relay writes at the same time.
const ATTEMPTS: usize = 8;

/// Stores checkpoints in a JetStream bucket.
#[derive(Debug)]
pub struct CheckpointBucket {
    bucket: Bucket,
    key: String,
}

/// The stored JSON form of a checkpoint. Numbers that are too large for JavaScript are stored as strings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredCheckpoint {
    system_id: String,
    timeline: u32,
    confirmed_lsn: String,
    stream: Option<String>,
    stream_created: Option<String>,
    #[serde(default)]
    stream_sequence: u64,
    stream_event: Option<String>,
    low_watermark: Option<String>,
    last_commit: Option<String>,
    snapshot: Option<String>,
    snapshot_after: Option<String>,
    publication: Option<String>,
    gap: Option<String>,
    #[serde(default)]
    at_unix_micros: i64,
}

impl CheckpointBucket {
    /// Creates a store for the checkpoint of a slot and a stream.
    #[must_use]
    pub fn new(nats: NatsOptions, stream: &str, slot: &str) -> Self {
        Self { bucket: Bucket::new(nats, CHECKPOINT_BUCKET, missing), key: format!("{stream}.{slot}") }
    }

    /// Creates the bucket if it does not exist.
    pub fn init<'a>(&'a self, options: &'a StreamOptions) -> BoxFuture<'a, Result<InitResult, Fault>> {
        Box::pin(self.bucket.init(options))
    }

    /// Checks whether the checkpoint can be read.
    pub fn check(&self) -> BoxFuture<'_, Check> {
        Box::pin(async move {
            let location = format!("key {:?} of bucket {CHECKPOINT_BUCKET:?}", self.key);
            let found = self.load().await.map(|found| match found {
                Some(found) => format!("{location} is at {}", found.confirmed.lsn),
                None => format!("{location} does not exist yet"),
            });
            store_check("checkpoint", found)
        })
    }

    /// Deletes the checkpoint, if there is one.
    pub async fn forget(&self) -> Result<(), Fault> {
        match self.bucket.get(&self.key).await {
            Ok(Some(_)) => self.bucket.put(&self.key, None, Bytes::new()).await.map(drop),
            Err(fault) if fault.code != CHECKPOINT_MISSING => Err(fault),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Reads the key with its sequence, 0 if it does not exist.
    async fn read(&self) -> Result<(u64, Option<Checkpoint>), Fault> {
        let Some(BucketEntry { sequence, value, .. }) = self.bucket.get(&self.key).await? else {
            return Ok((0, None));
        };
        // A deleted key has an empty value.
        if value.is_empty() {
            return Ok((sequence, None));
        }
        let record = serde_json::from_slice::<StoredCheckpoint>(&value).ok().and_then(|record| record.checkpoint());
        let unreadable = || {
            let what = format!("the value of key {:?} in bucket {CHECKPOINT_BUCKET:?} is not a checkpoint", self.key);
            Fault::new(error::UNEXPECTED_RESPONSE, what)
                .hint(format!("to delete the invalid value, run: nats kv del {CHECKPOINT_BUCKET} {}", self.key))
        };
        Ok((sequence, Some(record.ok_or_else(unreadable)?)))
    }

    /// Saves a checkpoint on behalf of a lock holder. `check_lock` runs after the key's revision was read, so the
    /// revision acts as a fencing token: a holder that has lost the lock cannot overwrite its successor's checkpoint.
    pub async fn save_checked<F: Future<Output = Result<(), Fault>>>(
        &self,
        checkpoint: &Checkpoint,
        replace: Replace,
        check_lock: impl Fn() -> F,
    ) -> Result<(), Fault> {
        let result = self.replace(checkpoint, replace, check_lock).await;
        self.bucket.disconnect_on_error(result).await
    }

    /// Writes the checkpoint, unless `replace` keeps the stored one. Retries after a concurrent write.
    async fn replace<F: Future<Output = Result<(), Fault>>>(
        &self,
        checkpoint: &Checkpoint,
        replace: Replace,
        check_lock: impl Fn() -> F,
    ) -> Result<(), Fault> {
        for _ in 0..ATTEMPTS {
            let (sequence, stored) = self.read().await?;
            if !stored.map_or(Ok(true), |stored| replace.permits(&stored, checkpoint))? {
                return Ok(());
            }
            check_lock().await?;
            let body = serde_json::to_vec(&StoredCheckpoint::of(checkpoint)).unwrap_or_default();
            if self.bucket.put(&self.key, Some(sequence), body.into()).await? {
                return Ok(());
            }
        }
        Err(Fault::new(error::FENCE, "could not store the checkpoint: another process keeps writing to its key"))
    }
}

impl Checkpoints for CheckpointBucket {
    fn name(&self) -> &'static str {
        "nats"
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        let found = self.read().await.map(|(_, found)| found);
        self.bucket.disconnect_on_error(found).await
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        self.save_checked(checkpoint, replace, || std::future::ready(Ok(()))).await
    }
}

impl StoredCheckpoint {
    fn of(checkpoint: &Checkpoint) -> Self {
        let Confirmed { history: History { system_id, timeline }, lsn } = checkpoint.confirmed;
        let stream = checkpoint.stream.as_ref();
        Self {
            system_id: system_id.to_string(),
            timeline,
            confirmed_lsn: lsn.to_string(),
            stream: stream.map(|stream| stream.stream.clone()),
            stream_created: stream.map(|stream| stream.created.clone()),
            stream_sequence: stream.map_or(0, |stream| stream.last_sequence),
            stream_event: stream.and_then(|stream| stream.event).map(|event| event.to_string()),
            low_watermark: checkpoint.low_watermark.clone(),
            last_commit: checkpoint.last_commit.map(|commit| commit.to_string()),
            snapshot: checkpoint.visible.as_ref().map(|visible| visible.snapshot.clone()),
            snapshot_after: checkpoint.visible.as_ref().map(|visible| visible.after.to_string()),
            publication: checkpoint.publication.clone(),
            gap: checkpoint.gap.as_deref().map(str::to_owned),
            at_unix_micros: checkpoint.at.unix_micros(),
        }
    }

    fn checkpoint(&self) -> Option<Checkpoint> {
        let history = History { system_id: self.system_id.parse().ok()?, timeline: self.timeline };
        let lsn: Lsn = self.confirmed_lsn.parse().ok()?;
        let stream = self.stream.clone().zip(self.stream_created.clone());
        let last_sequence = self.stream_sequence;
        let event = self.stream_event.as_ref().and_then(|event| event.parse().ok());
        let after = self.snapshot_after.as_ref().and_then(|after| after.parse().ok());
        Some(Checkpoint {
            confirmed: Confirmed { history, lsn },
            last_commit: self.last_commit.as_ref().and_then(|commit| commit.parse().ok()),
            stream: stream.map(|(stream, created)| StreamMark { stream, created, last_sequence, event }),
            low_watermark: self.low_watermark.clone(),
            visible: self.snapshot.clone().zip(after).map(|(snapshot, after)| Visible { snapshot, after }),
            publication: self.publication.clone(),
            gap: self.gap.as_deref().map(Into::into),
            at: Timestamp::from_unix_micros(self.at_unix_micros),
        })
    }
}

fn missing() -> Fault {
    let what = format!("the bucket {CHECKPOINT_BUCKET:?} does not exist, so the relay cannot store its position");
    Fault::acting(CHECKPOINT_MISSING, Action::Halt, what).hint(Init).asking_for(Init)
}

#[cfg(test)]
mod tests {
    use waljet_pipeline::LastCommit;

    use super::*;

    #[test]
    fn a_value_of_format_1_is_read() {
        let value = r#"{"system_id":"7","timeline":1,"confirmed_lsn":"0/5","stream":"S","stream_created":"then","stream_sequence":3}"#;
        let found = serde_json::from_str::<StoredCheckpoint>(value).ok().and_then(|record| record.checkpoint());
        let stream = found.as_ref().and_then(|found| found.stream.clone());
        assert!(stream.is_some_and(|stream| stream.last_sequence == 3 && stream.event.is_none()));
        assert!(found.is_some_and(|found| found.last_commit.is_none()));
    }

    #[test]
    fn a_checkpoint_survives_writing_and_reading() {
        let history = History { system_id: u64::MAX, timeline: 2 };
        let event = "7 1:1:0/5:2".parse().ok();
        let stream = StreamMark { stream: "S".into(), created: "2026-01-01T00:00:00Z".into(), last_sequence: 7, event };
        let confirmed = Confirmed { history, lsn: Lsn(0x16B_3748) };
        let at = Timestamp::from_unix_micros(1_700_000_000_000_000);
        let visible = Some(Visible { snapshot: "7:9:8".into(), after: Lsn(3) });
        for stream in [Some(stream), None] {
            let (visible, publication) = (visible.clone(), Some("16385:-7".into()));
            let last_commit = Some(LastCommit { lsn: Lsn(5), at });
            let checkpoint = Checkpoint {
                confirmed,
                last_commit,
                stream,
                low_watermark: Some("5 0badcafe".into()),
                visible,
                publication,
                gap: Some("why".into()),
                at,
            };
            assert_eq!(StoredCheckpoint::of(&checkpoint).checkpoint(), Some(checkpoint));
        }
    }

    #[test]
    fn an_invalid_value_is_not_a_checkpoint() {
        let record = StoredCheckpoint { confirmed_lsn: "x".into(), ..StoredCheckpoint::of(&example()) };
        assert_eq!(record.checkpoint(), None);
    }

    fn example() -> Checkpoint {
        let history = History { system_id: 1, timeline: 1 };
        Checkpoint {
            confirmed: Confirmed { history, lsn: Lsn(1) },
            last_commit: None,
            stream: None,
            low_watermark: None,
            visible: None,
            publication: None,
            gap: None,
            at: Timestamp(0),
        }
    }
}

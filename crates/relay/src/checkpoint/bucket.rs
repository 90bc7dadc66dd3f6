//! Stores the checkpoint (the position up to which all events are in the stream) in a JetStream bucket. If NATS loses
//! its data, the checkpoint disappears together with the events. That looks like a first start, so this module also
//! checks whether the slot was read before.

use waljet_fault::{Action, Check, Fault};
use waljet_jetstream::{CheckpointBucket, InitResult, StreamOptions};
use waljet_job::now;
use waljet_pipeline::restore::catch_up::after_lost_checkpoint;
use waljet_pipeline::{Checkpoint, Checkpoints, Confirmed, Replace};
use waljet_postgres::{CatchUpLock, identify, slot};

use crate::RelayOptions;

/// A key of the bucket of checkpoints.
#[derive(Debug)]
pub struct NatsStore {
    bucket: CheckpointBucket,
    /// The relay's options, needed to tell a lost checkpoint from a first start. `None` if the key is not a slot's.
    relay: Option<RelayOptions>,
}

impl NatsStore {
    /// Uses the key `name`: either the relay's slot name, or a key that belongs to no slot.
    pub(super) fn new(config: &RelayOptions, name: &str) -> Self {
        let bucket = CheckpointBucket::new(config.nats.clone(), &config.stream.stream, name);
        Self { bucket, relay: (name == config.source.slot).then(|| config.clone()) }
    }

    /// Creates the bucket if it does not exist.
    pub async fn init(&self, options: &StreamOptions) -> Result<InitResult, Fault> {
        self.bucket.init(options).await
    }

    /// Deletes the key's value.
    pub async fn forget(&self) -> Result<(), Fault> {
        self.bucket.forget().await
    }

    /// Saves a checkpoint, unless the recovery lock is lost.
    pub(crate) async fn save_under(
        &self,
        lock: &CatchUpLock,
        checkpoint: &Checkpoint,
        replace: Replace,
    ) -> Result<(), Fault> {
        self.bucket.save_checked(checkpoint, replace, || lock.check()).await
    }

    /// Checks that the bucket can be used.
    pub(super) async fn check(&self) -> Check {
        self.bucket.check().await
    }
}

/// Returns the slot's position if the slot was read but the stream has never had any of its events, which means that
/// NATS has lost them.
async fn slot_position_if_events_lost(
    RelayOptions { source, nats, stream, .. }: &RelayOptions,
) -> Result<Option<Confirmed>, Fault> {
    if !slot::was_read(&source.connect, &source.slot).await? {
        return Ok(None);
    }
    let client = waljet_jetstream::connect(nats).await?;
    let StreamOptions { stream, subject_space, .. } = stream;
    let tail = waljet_jetstream::read_tail(&client, nats, stream, subject_space).await?;
    let may_have_events = tail.position.is_some() || tail.unread_before().is_some();
    if may_have_events || !waljet_jetstream::has_all_messages(&client, nats, stream).await? {
        return Ok(None);
    }
    let lsn = slot::show(&source.connect, &source.slot).await?.and_then(|slot| slot.confirmed_flush);
    let history = identify(&source.connect).await?;
    Ok(lsn.map(|lsn| Confirmed { history, lsn }))
}

impl Checkpoints for NatsStore {
    fn name(&self) -> &'static str {
        self.bucket.name()
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        let stored = self.bucket.load().await?;
        let (None, Some(relay)) = (&stored, &self.relay) else { return Ok(stored) };
        // There is no checkpoint: either this is a first start, or NATS has lost it. If finding out fails, force a
        // retry. With any other action, the relay would treat the store as unusable and start without it.
        let slot = Box::pin(slot_position_if_events_lost(relay))
            .await
            .map_err(|fault| Fault { action: Action::Retry, ..fault })?;
        let Some(slot) = slot else { return Ok(None) };
        // Another relay may have started and saved a checkpoint during the queries above, so read the key once more.
        Ok(self.bucket.load().await?.or_else(|| Some(after_lost_checkpoint(slot, now()))))
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        self.bucket.save(checkpoint, replace).await
    }
}

//! The save marker: a message in NATS that records how far the owner (the deliverer with the lease) has saved its
//! progress in the database.
//!
//! A restore rolls back all tables together, so the tables cannot reveal a [restore](super::restore). The marker is
//! outside the database, and survives.

use std::time::Duration;

use async_nats::jetstream::Context;
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::attempts::ATTEMPTS_STREAM;
use crate::store::{ChangeId, DeliveryLease, SavedProgress, TargetChange};
use crate::stream::EventSource;

/// A save is published as the marker only when it is this old. So a failover that loses only the last moment is not
/// treated as a restore.
const MIN_SAVE_AGE: Duration = Duration::from_secs(1);
/// An unchanged marker is published again at this interval, because its stream expires old messages.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// The timeout for requests to NATS. A user without permissions for the marker's subject never gets a response.
pub(super) const NATS_TIMEOUT: Duration = Duration::from_millis(1500);

/// The progress that the database is known to have had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SaveMarker {
    #[serde(flatten)]
    pub(super) progress: SavedProgress,
    /// The newest change of a target that the owner had read.
    #[serde(default)]
    pub(super) last_change: Option<ChangeId>,
    /// The object ids from the owner's [`DeliveryLease`].
    #[serde(default)]
    pub(super) object_ids: Option<(u32, u32)>,
    /// Where the stream ended when a repair wrote this marker. The database may have lost the events up to there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) repaired_to: Option<u64>,
}

/// Reads and writes the save marker of one installation.
pub(super) struct SaveMarkerStore {
    context: Context,
    subject: String,
    object_ids: (u32, u32),
    last_change: Option<ChangeId>,
    pub(super) repaired_to: Option<u64>,
    /// The last marker, and when it was written.
    written: Option<(SaveMarker, Instant)>,
    /// The save that becomes the next marker, and when it was sent to the database.
    next: Option<(SaveMarker, Instant)>,
}

impl SaveMarkerStore {
    pub(super) fn new(source: &EventSource, lease: &DeliveryLease) -> Self {
        let subject = format!("_{ATTEMPTS_STREAM}.{}.saved", lease.installation);
        let (context, object_ids) = (source.context.clone(), lease.object_ids);
        Self { context, subject, object_ids, last_change: None, repaired_to: None, written: None, next: None }
    }

    /// Returns the previous owner's marker, if there is one and it can be read.
    pub(super) async fn take_over(&mut self, saved: SavedProgress) -> Option<SaveMarker> {
        let read = async {
            let stream = self.context.get_stream_no_info(ATTEMPTS_STREAM).await.ok()?;
            serde_json::from_slice(&stream.get_last_raw_message_by_subject(&self.subject).await.ok()?.payload).ok()
        };
        let mark: SaveMarker = timeout(NATS_TIMEOUT, read).await.ok()??;
        // Keep the marker's last change only if the database has applied it. Otherwise this owner reads that change
        // again, or the database has lost it.
        self.last_change = mark.last_change.filter(|change| saved.has_applied(change.number));
        Some(mark)
    }

    /// Keeps the newest of the reported changes to webhook targets, for the next marker.
    pub(super) fn changed(&mut self, changes: &[TargetChange]) {
        self.last_change = self.last_change.max(changes.iter().map(TargetChange::id).max());
    }

    /// Notes that the database has confirmed a save, and publishes a marker if one is due.
    pub(super) fn saved(&mut self, progress: SavedProgress, sent: Instant) {
        // Publish the pending marker once it is old enough. `now_or_never` keeps deliveries from waiting for NATS: if
        // the client cannot take the message at once, the next save tries again.
        if let Some((mark, _)) = self.next.filter(|(_, since)| sent >= *since + MIN_SAVE_AGE)
            && self.publish(mark).now_or_never() == Some(true)
        {
            (self.written, self.next) = (Some((mark, sent)), None);
        }
        // Unless a marker is pending, this save becomes the next one if the progress has changed or a refresh is due.
        if self.written.is_none_or(|(mark, at)| mark.progress != progress || sent >= at + REFRESH_INTERVAL) {
            let mark = self.mark(progress);
            self.next.get_or_insert((mark, sent));
        }
    }

    /// Writes a marker immediately. This is for the start and the end of an ownership.
    pub(super) async fn write(&self, progress: SavedProgress) {
        let mark = self.mark(progress);
        let written = async { self.publish(mark).await && self.context.client().flush().await.is_ok() };
        let _ = timeout(NATS_TIMEOUT, written).await;
    }

    fn mark(&self, progress: SavedProgress) -> SaveMarker {
        SaveMarker {
            progress,
            last_change: self.last_change,
            object_ids: Some(self.object_ids),
            repaired_to: self.repaired_to,
        }
    }

    async fn publish(&self, mark: SaveMarker) -> bool {
        let payload = serde_json::to_vec(&mark).unwrap_or_default();
        self.context.client().publish(self.subject.clone(), payload.into()).await.is_ok()
    }
}

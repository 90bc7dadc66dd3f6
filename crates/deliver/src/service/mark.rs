//! A note in NATS of what the owner has saved.
//!
//! The tables of a database go back together, so they cannot show a [restore](super::restore). The mark stays.

use std::time::Duration;

use async_nats::jetstream::Context;
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::attempts::ATTEMPTS_STREAM;
use crate::store::{Change, ChangeId, Lease, Progress};
use crate::stream::Source;

/// A save becomes the mark when it is this old. So a failover that loses only the last moment is no restore.
const AGE: Duration = Duration::from_secs(1);
/// An unchanged mark is written again after this time, since its stream removes old messages.
const REPEAT: Duration = Duration::from_secs(600);
/// How long NATS may take. A user without the permissions for the mark never gets an answer.
pub(super) const PATIENCE: Duration = Duration::from_millis(1500);

/// What the database once had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    #[serde(flatten)]
    pub(super) progress: Progress,
    /// The newest change of a target that the owner had read.
    #[serde(default)]
    pub(super) last_change: Option<ChangeId>,
    /// Those of the owner's [`Lease`].
    #[serde(default)]
    pub(super) object_ids: Option<(u32, u32)>,
    /// Where the stream ended when a repair wrote this mark. The database may have lost the events up to there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) repaired_to: Option<u64>,
}

/// Reads and writes the mark of one installation.
pub(super) struct Marks {
    context: Context,
    subject: String,
    object_ids: (u32, u32),
    last_change: Option<ChangeId>,
    pub(super) repaired_to: Option<u64>,
    /// The last mark, and when it was written.
    written: Option<(Mark, Instant)>,
    /// The save that becomes the next mark, and when it was sent to the database.
    next: Option<(Mark, Instant)>,
}

impl Marks {
    pub(super) fn new(source: &Source, lease: &Lease) -> Self {
        let subject = format!("_{ATTEMPTS_STREAM}.{}.saved", lease.installation);
        let (context, object_ids) = (source.context.clone(), lease.object_ids);
        Self { context, subject, object_ids, last_change: None, repaired_to: None, written: None, next: None }
    }

    /// Returns the mark of the last owner, if there is one and it can be read.
    pub(super) async fn take_over(&mut self, saved: Progress) -> Option<Mark> {
        let read = async {
            let stream = self.context.get_stream_no_info(ATTEMPTS_STREAM).await.ok()?;
            serde_json::from_slice(&stream.get_last_raw_message_by_subject(&self.subject).await.ok()?.payload).ok()
        };
        let mark: Mark = timeout(PATIENCE, read).await.ok()??;
        // A change that is not applied is read again, unless the database has lost it.
        self.last_change = mark.last_change.filter(|change| saved.has_applied(change.number));
        Some(mark)
    }

    /// The database has reported these changes of targets.
    pub(super) fn changed(&mut self, changes: &[Change]) {
        self.last_change = self.last_change.max(changes.iter().map(Change::id).max());
    }

    /// The database has confirmed a save that was sent at this time.
    pub(super) fn saved(&mut self, progress: Progress, sent: Instant) {
        // No delivery waits for this. If NATS is busy, the next save tries again.
        if let Some((mark, _)) = self.next.filter(|(_, since)| sent >= *since + AGE)
            && self.publish(mark).now_or_never() == Some(true)
        {
            (self.written, self.next) = (Some((mark, sent)), None);
        }
        if self.written.is_none_or(|(mark, at)| mark.progress != progress || sent >= at + REPEAT) {
            let mark = self.mark(progress);
            self.next.get_or_insert((mark, sent));
        }
    }

    /// Writes a mark at once: at the start and at the end of an ownership.
    pub(super) async fn write(&self, progress: Progress) {
        let mark = self.mark(progress);
        let written = async { self.publish(mark).await && self.context.client().flush().await.is_ok() };
        let _ = timeout(PATIENCE, written).await;
    }

    fn mark(&self, progress: Progress) -> Mark {
        Mark {
            progress,
            last_change: self.last_change,
            object_ids: Some(self.object_ids),
            repaired_to: self.repaired_to,
        }
    }

    async fn publish(&self, mark: Mark) -> bool {
        let payload = serde_json::to_vec(&mark).unwrap_or_default();
        self.context.client().publish(self.subject.clone(), payload.into()).await.is_ok()
    }
}

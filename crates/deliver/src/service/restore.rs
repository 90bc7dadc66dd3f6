//! Finds out that the database was restored.
//!
//! Its tables cannot show that: they go back together. So the owner leaves a mark in NATS of what it has saved. If the
//! database has less, then targets that were deleted are back, and so are secrets that were replaced.

use std::time::Duration;

use async_nats::jetstream::Context;
use futures_util::FutureExt;
use tokio::time::{Instant, timeout};
use waljet_event::{Position, headers};
use waljet_fault::Fault;
use waljet_stream::reader::Stream;

use crate::attempts::ATTEMPTS_STREAM;
use crate::error::GAP;
use crate::store::{Database, Lease, Progress};
use crate::stream::Source;

/// A save becomes the mark when it is this old. So a failover that loses only the last moment is no restore.
const AGE: Duration = Duration::from_secs(1);
/// An unchanged mark is written again after this time, since its stream removes old messages.
const REPEAT: Duration = Duration::from_secs(600);
/// How long NATS may take. A user without the permissions for the mark never gets an answer.
const PATIENCE: Duration = Duration::from_millis(1500);

/// Writes the mark, and compares it with the database when a process takes over.
pub(super) struct RestoreDetector {
    context: Context,
    subject: String,
    /// The last mark, and when it was written.
    written: Option<(Progress, Instant)>,
    /// The save that becomes the next mark, and when it was sent to the database.
    next: Option<(Progress, Instant)>,
}

impl RestoreDetector {
    pub(super) fn new(source: &Source, lease: &Lease) -> Self {
        let subject = format!("_{ATTEMPTS_STREAM}.{}.saved", lease.installation);
        Self { context: source.context.clone(), subject, written: None, next: None }
    }

    /// Returns the gap if the database has lost something that the stream or the mark shows.
    pub(super) async fn find_restore(&self, stream: &Stream, database: &Database, lease: &Lease) -> Option<Fault> {
        let (saved, mark) = (lease.progress(), timeout(PATIENCE, self.read()).await.ok().flatten());
        let what = match mark.filter(|mark| mark.is_beyond(&saved)) {
            Some(mark) if mark.head > saved.head => {
                format!("it has the deliveries up to message {}, but had them up to {}", saved.head, mark.head)
            }
            Some(_) => "it lacks changes of targets that the deliverer had applied".to_owned(),
            None => {
                let lost = timeout(PATIENCE, lost_event(stream, database, saved.head)).await.ok()??;
                format!("its WAL ends before the event at {lost}, which is in the stream")
            }
        };
        Some(Fault::new(GAP, format!("the database went back to an earlier time: {what}")).hint(
            "rotations of secrets and deletions of targets since then may be undone: repeat them in waljet.target, \
             then send the events since then again: waljet deliver --accept-gap",
        ))
    }

    async fn read(&self) -> Option<Progress> {
        let stream = self.context.get_stream_no_info(ATTEMPTS_STREAM).await.ok()?;
        serde_json::from_slice(&stream.get_last_raw_message_by_subject(&self.subject).await.ok()?.payload).ok()
    }

    /// The database has confirmed a save that was sent at this time.
    pub(super) fn saved(&mut self, progress: Progress, sent: Instant) {
        // No delivery waits for this. If NATS is busy, the next save tries again.
        if let Some((mark, _)) = self.next.filter(|(_, since)| sent >= *since + AGE)
            && self.publish(mark).now_or_never() == Some(true)
        {
            (self.written, self.next) = (Some((mark, sent)), None);
        }
        if self.written.is_none_or(|(mark, at)| mark != progress || sent >= at + REPEAT) {
            self.next.get_or_insert((progress, sent));
        }
    }

    /// Writes a mark at once: at the end of an ownership, and after a gap was accepted.
    pub(super) async fn write(&self, mark: Progress) {
        let written = async { self.publish(mark).await && self.context.client().flush().await.is_ok() };
        let _ = timeout(PATIENCE, written).await;
    }

    async fn publish(&self, mark: Progress) -> bool {
        let payload = serde_json::to_vec(&mark).unwrap_or_default();
        self.context.client().publish(self.subject.clone(), payload.into()).await.is_ok()
    }
}

/// Returns the position of the stream's last event, if it is unread and beyond the end of the WAL.
///
/// This also shows a restore if there is no mark. Some servers refuse the question, so a fault proves nothing.
async fn lost_event(stream: &Stream, database: &Database, head: u64) -> Option<Position> {
    let last = stream.last().await.ok().filter(|last| last.sequence > head)?;
    let position: Position = stream.event(last).await.ok()??.header(headers::POSITION)?.parse().ok()?;
    database.ends_before(&position).await.ok()?.then_some(position)
}

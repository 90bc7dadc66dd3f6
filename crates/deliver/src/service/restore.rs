//! Distinguishes a restore of the database from a failover that has lost only the deliverer's own last saves.
//!
//! It runs when a deliverer takes the lease. In both cases, the database is behind the [save marker](super::mark), the
//! copy of the deliverer's progress in NATS. After a restore, it also lacks what the service had committed: events, or
//! changes to targets (webhook endpoints). Deleted targets and replaced secrets are then back in use.
//!
//! The failover is harmless: some webhooks are sent again. A restore is reported as a *gap* (possible data loss). The
//! *head* is the last stream sequence that the deliverer has read, and a *save* writes it to the database.

use tokio::time::timeout;
use tracing::warn;
use waljet_event::{Position, headers};
use waljet_fault::Remedy::AcceptWebhookGap;
use waljet_fault::{Action, Fault, hint};
use waljet_stream::Event;
use waljet_stream::reader::Stream;

use super::mark::{NATS_TIMEOUT, SaveMarker};
use crate::error::GAP;
use crate::store::{DeliveryLease, SavedProgress, WebhookDatabase};
use crate::stream::stream_fault;

/// How many messages are searched for the last event that was read. Messages of other publishers may follow it.
const MAX_SEARCHED_MESSAGES: usize = 100;

/// The evidence that the database was restored: what it lacks.
#[derive(Clone, Copy, Debug)]
pub(super) enum Restore {
    /// Changes to targets that the deliverer had applied, and perhaps more.
    Targets,
    /// The record of the deliveries after sequence `has` (the database's head) and up to `had` (the marker's head). The
    /// database cannot prove that it still has the events of those deliveries.
    Deliveries { has: u64, had: u64 },
    /// An event that is in the stream and was not read yet.
    Event(Position),
}

impl Restore {
    /// Detects a restore, by comparing what the database has saved with the save marker and the stream.
    pub(super) async fn find(
        mark: Option<SaveMarker>,
        lease: &DeliveryLease,
        stream: &Stream,
        database: &WebhookDatabase,
    ) -> Result<Option<Self>, Fault> {
        let saved = lease.progress();
        if let Some(mark) = mark
            && lacks_changes(mark, saved, database).await?
        {
            return Ok(Some(Self::Targets));
        }
        if let Some(mark) = mark.filter(|mark| mark.progress.has_more_deliveries_than(&saved)) {
            let (has, had) = (saved.head, mark.progress.head);
            // `has_events` relies on the WAL replay position. That proves nothing if the tables came from a dump, which
            // shows in different object ids.
            if mark.object_ids != Some(lease.object_ids) || !has_events(has, had, stream, database).await? {
                return Ok(Some(Self::Deliveries { has, had }));
            }
            warn!(
                after = has,
                up_to = had,
                "the database has lost the deliverer's latest progress, but no event; these messages are sent again, with the same ids"
            );
        }
        // Events up to the last position read, or up to the last repair, are accounted for.
        let known_to = saved.head.max(mark.and_then(|mark| mark.repaired_to).unwrap_or(0));
        // This last check is best effort: a timeout counts as no evidence.
        let lost = timeout(NATS_TIMEOUT, lost_event(stream, database, known_to)).await.ok().flatten();
        Ok(lost.map(Self::Event))
    }

    /// Describes the restore as a gap (possible data loss), which an operator has to accept.
    pub(super) fn fault(self) -> Fault {
        let what = match self {
            Self::Targets => "it lacks changes to webhook targets that the deliverer had applied".to_owned(),
            Self::Deliveries { has, had } => {
                format!("it has the deliveries up to message {has}, but had them up to {had}")
            }
            Self::Event(lost) => format!("its WAL ends before the event at {lost}, which is in the stream"),
        };
        Fault::new(GAP, format!("the database went back to an earlier time: {what}"))
            .hint(hint!(
                "secret rotations and target deletions since that time may be undone: repeat them in waljet.target, \
                 then resend the events since that time: {}",
                AcceptWebhookGap
            ))
            .asking_for(AcceptWebhookGap)
    }
}

/// Returns whether the database has lost changes to targets. A save deletes the rows of the changes that it applies.
/// If only that save was lost, the rows are back and will be applied again. If they are missing too, the changes
/// themselves were lost.
async fn lacks_changes(mark: SaveMarker, saved: SavedProgress, database: &WebhookDatabase) -> Result<bool, Fault> {
    let Some(applied) = mark.progress.change_beyond(&saved) else { return Ok(false) };
    match mark.last_change.filter(|change| change.number >= applied) {
        Some(change) => Ok(!database.has_change(change).await?),
        // The marker does not identify the change, so the database cannot prove that it has the row.
        None => Ok(true),
    }
}

/// Returns whether the database proves that it has the events in `after + 1..=up_to`. The stream is in commit order, so
/// it is enough that the server has replayed the commit of the last one.
async fn has_events(after: u64, up_to: u64, stream: &Stream, database: &WebhookDatabase) -> Result<bool, Fault> {
    let mut sequences = (after + 1..=up_to).rev();
    for sequence in sequences.by_ref().take(MAX_SEARCHED_MESSAGES) {
        let Some(position) = stream.event_at(sequence).await.map_err(stream_fault)?.as_ref().and_then(position_of)
        else {
            continue;
        };
        return match database.has_replayed(&position).await {
            // Some servers reject this query.
            Err(fault) if fault.action != Action::Retry || fault.code == waljet_postgres::error::SERVER => Ok(false),
            result => result,
        };
    }
    // The messages searched had no event. If they were the whole range, there is no event that could be lost.
    Ok(sequences.next().is_none())
}

/// Returns the position of the stream's last event, if it is unread and beyond the end of the WAL.
///
/// This detects a restore even without a save marker. Some servers reject the query, so an error proves nothing.
async fn lost_event(stream: &Stream, database: &WebhookDatabase, head: u64) -> Option<Position> {
    let last = stream.last().await.ok().filter(|last| last.sequence > head)?;
    let position = position_of(&stream.event(last).await.ok()??)?;
    database.ends_before(&position).await.ok()?.then_some(position)
}

fn position_of(event: &Event) -> Option<Position> {
    event.header(headers::POSITION)?.parse().ok()
}

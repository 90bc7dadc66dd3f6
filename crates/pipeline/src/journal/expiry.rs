//! Removes events because of their age: those that `retention.stream` covers, and those that a *refill* has restored to
//! a stream with a `max_age`. The [`purge`](super::purge) module protects the consumers in both cases.
//!
//! The *journal* is the index of published events, and its *floor* the first sequence that a refill restores. The floor
//! never passes an event that stays in the stream for a consumer, so that event can still be restored.

use std::time::Duration;

use tokio::time::Instant;
use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::floor::{first_younger, raise_floor};
use super::purge::{Holds, first_stored_since, listing_pause, purge};
use super::{Journal, JournaledStream, StreamState, removals};
use crate::log_fault;

/// Removes the events that were first stored longer ago than `age` from the journal, and then from the stream. The
/// events after the sequence `last` stay, and so do those from the first hold on. `last` must be from before the holds
/// were read. Nothing is removed from a stream that removes consumed messages itself.
///
/// # Errors
///
/// Any fault of a server.
pub async fn expire(
    journal: &dyn Journal,
    (stream, holds): (&dyn JournaledStream, &Holds),
    (age, now): (Duration, Timestamp),
    last: u64,
) -> Result<(), Fault> {
    let state = stream.state().await?;
    let Some(head) = journal.head().await?.filter(|head| head.created == state.created) else { return Ok(()) };
    let end = last.min(state.last).min(holds.done_to()) + 1;
    let mut floor = first_younger(journal, &head, age, now).await?.min(end);
    if head.is_record_only && holds.done_to() < state.last {
        // In a record, any entry of the page that covers the held sequence may be that event's.
        floor = journal.pages(end, 0).await?.first().map_or(floor, |page| floor.min(page.first()));
    }
    if floor > head.floor {
        raise_floor(journal, floor).await?;
    }
    if state.removes_consumed {
        return Ok(());
    }
    if head.is_record_only {
        // A record does not know the sequences, so the stream's own timestamps decide.
        let oldest_kept = Timestamp(now.0.saturating_sub(age.as_micros().try_into().unwrap_or(i64::MAX)));
        return purge(stream, holds, first_stored_since(stream, state.first..end, oldest_kept).await?).await;
    }
    // An advanced floor alone does not prove an expiry: after a takeover, the journal begins past messages that are
    // still young. Purge only if an event of the journal has expired.
    if floor > state.first && (floor > head.floor || head.below_floor_at.is_some()) {
        purge(stream, holds, floor).await?;
    }
    Ok(())
}

/// Removes refilled messages at their real age, because NATS counts their `max_age` from the refill.
#[derive(Debug, Default)]
pub(super) struct RefilledExpiry {
    /// The consumers are not listed again before this time.
    next_listing: Option<Instant>,
    /// How many attempts in a row have failed.
    failures: u32,
}

impl RefilledExpiry {
    /// Removes the expired ones. This is called at each `interval`, with the stream's current state.
    pub(super) async fn poll(
        &mut self,
        (journal, stream): (&dyn Journal, &dyn JournaledStream),
        state: &StreamState,
        (interval, now): (Duration, Timestamp),
    ) -> Result<(), Fault> {
        let is_due = self.next_listing.is_none_or(|next| Instant::now() >= next);
        let Some(age) = state.max_age.filter(|_| is_due) else { return Ok(()) };
        let Some(head) = removals::head_of(journal, state).await? else { return Ok(()) };
        let end = first_younger(journal, &head, age, now).await?.min(head.refilled_to.min(state.last) + 1);
        if end <= state.first.max(head.floor) {
            return Ok(());
        }
        let purged = async { purge(stream, &Holds::read(stream, Timestamp(i64::MIN)).await?, end).await }.await;
        self.failures = if purged.is_ok() { 0 } else { self.failures + 1 };
        self.next_listing = Some(Instant::now() + listing_pause(interval, age, self.failures));
        if let Err(fault) = purged
            && self.failures == 1
        {
            log_fault!(warn, fault, "events that a refill has restored stay in the stream beyond their max_age");
        }
        Ok(())
    }
}

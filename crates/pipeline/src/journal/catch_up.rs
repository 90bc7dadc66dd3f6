//! Prepares the *journal* (the index of published events in PostgreSQL) for a *catch-up*, and updates it afterwards.
//!
//! A catch-up reads the outbox tables, in one or more passes, and publishes the events that the stream lacks. The
//! journal tells it which events were published even if their messages have expired, but only if the journal still
//! matches the stream. `continued` checks that.
//!
//! The *head* is the journal's metadata, and `head.end` its last sequence. A *record-only* journal lists the events
//! without their exact sequences. To *attach* the journal is to begin writing it for the current stream. A *hole* is a
//! message that NATS has lost in the middle of the stream.

use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Action, Fault};

use super::comparison::{Relation, compare};
use super::record::{covers, last_row_entry};
use super::{Head, Journal, JournalChange, Mismatch, Opening, Recorder};
use crate::StreamMark;

impl Recorder {
    /// Returns the journal and its head if a catch-up can rely on the journal, after extending it to the stream's end.
    ///
    /// The stream must have received all journaled events, and must not have fallen behind `seen`, its last known
    /// state. `confirmed` is the position of the relay's checkpoint.
    ///
    /// # Errors
    ///
    /// Any fault of a server, or a hole after the journal's end, whose events would get second sequences.
    pub(crate) async fn continued(
        &self,
        (seen, confirmed): (Option<&StreamMark>, Lsn),
        now: Timestamp,
    ) -> Result<Option<(&dyn Journal, Head)>, Fault> {
        let Some(head) = unless_unavailable(self.journal.head().await)? else { return Ok(None) };
        let state = self.stream.state().await?;
        if head.is_record_only {
            let is_same_stream = head.stream == state.name
                && (head.created == state.created || seen.is_some_and(|seen| seen.created == head.created));
            let last = last_row_entry(&*self.journal, &head).await?;
            let has_unfinished_repair = head.lost_from.is_some();
            if !is_same_stream || has_unfinished_repair || !covers(&head, last.as_ref(), seen, confirmed) {
                return Ok(None);
            }
            let opening = Opening { is_catch_up: true, known: seen, confirmed, ..Opening::default() };
            self.attach_to(opening, Mismatch::IsAccepted).await?;
            return self.write_and_read_head(state.last).await;
        }
        let seen_last = seen.map_or(0, |seen| seen.last_sequence);
        // If the stream begins after the journal's end, the events in between are known to neither.
        let are_all_events_known = head.end >= seen_last || state.first <= head.end + 1;
        let has_stream_reached_end = state.unsuitable.is_none() && state.last >= head.end.max(seen_last);
        if !are_all_events_known
            || !has_stream_reached_end
            || compare(&*self.journal, &head, &*self.stream, &state).await? != Relation::Same
        {
            return Ok(None);
        }
        self.attach(Mismatch::IsAccepted).await?;
        if self.cache.is_none() {
            self.reconcile_removals(now).await?;
        }
        if let Some(holes) = self.view().holes().filter(|holes| holes.last_sequence > head.end) {
            return Err(holes.into_fault_of_catch_up());
        }
        self.write_and_read_head(state.last).await
    }

    /// Writes the journal up to the sequence `last`, and returns it with its new head.
    async fn write_and_read_head(&self, last: u64) -> Result<Option<(&dyn Journal, Head)>, Fault> {
        self.write_up_to(last).await?;
        Ok(self.journal.head().await?.map(|head| (&*self.journal, head)))
    }

    /// Removes the boundary (the high watermark of published rows) for a catch-up that cannot use the journal. If the
    /// catch-up had to be repeated, the boundary would make it skip rows that are still missing.
    pub(crate) async fn remove_boundary(&self) -> Result<(), Fault> {
        match unless_unavailable(self.journal.boundary().await)? {
            Some(_) => self.journal.change(JournalChange::Boundary(None)).await,
            None => Ok(()),
        }
    }

    /// Journals the events that the catch-up's passes have not journaled yet, since no checkpoint may be ahead of the
    /// journal.
    ///
    /// The last plan (entries written ahead of sending) is kept. If a pass could not save its end, only that plan would
    /// reveal a loss of its events. `before` and `now` are the stream's states before and after the catch-up.
    pub(crate) async fn finish_catch_up(&self, before: Option<&StreamMark>, now: &StreamMark) -> Result<(), Fault> {
        // The stream had no event of a relay before the catch-up, and has none after it.
        let is_takeover = now.event.is_none() && before.is_none_or(|before| before.event.is_none());
        // The source never resends the events of a catch-up, so all positions count as confirmed.
        let opening =
            Opening { is_catch_up: true, known: before, confirmed: Lsn(u64::MAX), is_takeover, ..Opening::default() };
        self.attach_to(opening, Mismatch::IsAccepted).await?;
        self.write_up_to(now.last_sequence).await
    }
}

/// Treats a journal whose tables or privileges are missing as absent.
fn unless_unavailable<T>(read: Result<Option<T>, Fault>) -> Result<Option<T>, Fault> {
    read.or_else(|fault| if fault.action == Action::Halt { Ok(None) } else { Err(fault) })
}

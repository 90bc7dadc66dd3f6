//! Looks for *holes*: messages that NATS has lost in the middle of the stream. It reads what [`reconcile`] needs, and
//! writes the result to the *journal*, the index of published events. `StreamState::servers` identifies the current
//! *run* of NATS, so a new value means a restart.

use tokio::time::Instant;
use tracing::warn;
use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::Recorder;
use crate::StoredEvent;
use crate::error::JOURNAL;
use crate::journal::attach::ends_before_journal;
use crate::journal::floor::{first_younger, raise_floor};
use crate::journal::reconcile::{Checked, Evicted, Search, reconcile};
use crate::journal::removals::{self, Absences, LISTED};
use crate::journal::{Head, JournalChange, JournalStatus, Mismatch, Resume, StreamState, accept_holes};

/// The pause after a scan of a shared stream, as a multiple of its duration. Each purge of one subject deletes messages
/// there.
const SCAN_PAUSE_FACTOR: u32 = 100;

impl Recorder {
    /// Checks that a shared stream has not lost its newest events in a restart of NATS. `tail` is the last event that
    /// it has now.
    ///
    /// # Errors
    ///
    /// A transient fault of a server, or the gap.
    pub(crate) async fn check_end(&self, tail: Option<StoredEvent>, mismatch: Mismatch) -> Result<(), Fault> {
        let holes = self.state.borrow().holes();
        let Some(holes) = holes else { return Ok(()) };
        let Some(gap) = holes.as_lost_end(tail) else { return Ok(()) };
        if mismatch == Mismatch::IsGap { Err(gap) } else { accept_holes(&*self.journal, holes).await }
    }

    /// Looks for holes before the sink task publishes to a server that may have restarted.
    ///
    /// # Errors
    ///
    /// A transient fault of a server, or a hole whose events the sink task would publish again: a reader that has seen
    /// them would get them at a second sequence. Without `resume`, holes are no error.
    pub(crate) async fn check_holes(
        &self,
        resume: Option<Resume>,
        lacks_last_event: bool,
        now: Timestamp,
    ) -> Result<(), Fault> {
        if self.status() != JournalStatus::Indexed || self.cache.is_some() {
            return Ok(());
        }
        let state = self.stream.state().await?;
        if self.may_have_lost_planned_events(&state) && resume.is_some() {
            return Err(ends_before_journal(&state, self.planned_to()));
        }
        // Search now if this run of NATS was not checked yet. If that needs a full scan, leave it to the next poll,
        // unless a shared stream lacks its last event: that must be repaired before anything newer is published.
        let may_search_now = state.deleted <= LISTED || (state.sharing.stores_foreign_messages && lacks_last_event);
        if may_search_now && !self.has_searched_in_run(&state).await {
            self.reconcile_removals(now).await.map(drop).or_else(|fault| self.continue_without_journal(fault))?;
        }
        let holes = self.state.borrow().holes();
        let (Some(holes), Some(resume)) = (holes, resume) else { return Ok(()) };
        // A shared stream cannot be replaced and refilled, so waiting for that would not help.
        if holes.is_in_shared_stream {
            return Ok(());
        }
        // Publishing must wait if the source would send an event of a hole again.
        let must_wait = holes.last_sequence > resume.stored_to.min(self.recorded_to().await)
            || holes
                .are_sent_again(&*self.journal, resume)
                .await
                .or_else(|fault| self.continue_without_journal(fault).map(|()| false))?;
        if must_wait { Err(holes.into_fault()) } else { Ok(()) }
    }

    /// Notes the run of NATS, and returns whether it has changed while the plan goes beyond the stream. NATS may then
    /// have stored a planned event, shown it to a reader and lost it, all without an acknowledgement. Only a refill
    /// gives that event the same sequence again. A shared stream does not keep sequences.
    fn may_have_lost_planned_events(&self, stream: &StreamState) -> bool {
        let previous = self.update(|state| state.indexed()?.opened_in.replace(stream.servers.clone()));
        previous.is_some_and(|run| run != stream.servers)
            && self.planned_to() > stream.last
            && !stream.sharing.stores_foreign_messages
    }

    /// Signals an idle sink task if a replay has published the stream's last message. A busy sink task learns that from
    /// its acknowledgements.
    pub(in crate::journal) async fn detect_copies(&self, last: u64) -> Result<(), Fault> {
        if last > self.written_up_to().await && !self.stream.messages(last..=last).await?.copies.is_empty() {
            self.update(|state| state.indexed().map(|indexed| indexed.has_new_copies = true));
        }
        Ok(())
    }

    /// Waits for a running search, and returns whether one was made since NATS last started.
    async fn has_searched_in_run(&self, stream: &StreamState) -> bool {
        let _turn = self.search_turn.lock().await;
        self.state.borrow().checked().search().is_some_and(|search| search.stream.servers == stream.servers)
    }

    /// Reconciles the journal with the stream: records each absent message as a hole or as removed on purpose, and
    /// raises the floor past expired ones. Returns the stream's state.
    pub(in crate::journal) async fn reconcile_removals(&self, now: Timestamp) -> Result<StreamState, Fault> {
        let _turn = self.search_turn.lock().await;
        let mut state = self.stream.state().await?;
        let checked = self.state.borrow().checked().clone();
        // The previous search counts only if NATS has not restarted since.
        let last = checked
            .search()
            .filter(|last| (&last.stream.servers, &last.stream.created) == (&state.servers, &state.created));
        // Until the next scan is due, ignore changes in the number of deleted messages.
        if let Some(last) = last.filter(|last| state.deleted > LISTED && Instant::now() < last.next_scan) {
            state.deleted = last.stream.deleted;
        }
        let is_unchanged =
            last.is_some_and(|last| (last.stream.first, last.stream.deleted) == (state.first, state.deleted));
        if is_unchanged && checked.holes().is_none() {
            return Ok(state);
        }
        if last.is_none() {
            // This is the first search in this run of NATS, so write the buffered entries first. That fails with
            // `JOURNAL` if an unexplained empty sequence precedes them. Ignore that: this search will explain it.
            self.write_notes().await.or_else(|fault| if fault.code == JOURNAL { Ok(()) } else { Err(fault) })?;
        }
        let Some(head) = removals::head_of(&*self.journal, &state).await? else { return Ok(state) };
        if self.cache.is_none() && removals::has_restarted(&head, &state) && last.is_none() {
            state = removals::verified(&*self.stream, &state).await?;
        }
        // The deleted messages need no new listing if nothing has changed, or if a long list has not grown.
        let is_list_current =
            is_unchanged || last.is_some_and(|last| (LISTED + 1..=last.stream.deleted).contains(&state.deleted));
        let mut deleted = head.holes.clone();
        let mut next_scan = last.map_or_else(Instant::now, |last| last.next_scan);
        if !is_list_current {
            let began = Instant::now();
            deleted = removals::list_deleted(&*self.stream, &state, head.floor).await?;
            if state.sharing.stores_foreign_messages && state.deleted > LISTED {
                next_scan = began + began.elapsed() * SCAN_PAUSE_FACTOR;
            }
        }
        let all = removals::unrecorded(&head, &state, deleted);
        let absences = match self.cache {
            Some(_) => Absences { all, ..Absences::default() },
            None => Absences::examine(&*self.journal, (&head, &state), all, now).await?,
        };
        let evicted = self.evicted(&head, (last.map_or(&state, |last| &last.stream), &state), now).await?;
        let (changes, holes) = reconcile(&head, &state, &absences, evicted);
        for change in changes {
            match change {
                JournalChange::RaiseFloor(floor, _) => raise_floor(&*self.journal, floor).await?,
                change => self.journal.change(change).await?,
            }
        }
        if let Some(holes) = holes.as_ref().filter(|holes| checked.holes() != Some(holes)) {
            let (error, hint) = (holes.describe(), holes.hint.printed());
            warn!(error, %hint, "the stream has holes (lost messages), so the outbox cleanup waits");
        }
        let search = Search { stream: state.clone(), next_scan };
        let checked = match holes {
            Some(holes) => Checked::Holes(search, Box::new(holes)),
            None => Checked::Clean(search),
        };
        self.update(|state| state.indexed().map(|indexed| indexed.checked = checked));
        Ok(state)
    }

    /// Returns what a cache has evicted above the floor. `before` is the stream at the previous search.
    async fn evicted(
        &self,
        head: &Head,
        (before, state): (&StreamState, &StreamState),
        now: Timestamp,
    ) -> Result<Option<Evicted>, Fault> {
        let beginning = self.cache.as_ref().map(|cache| cache.beginning(before.first).min(state.first));
        let Some(before) = beginning.filter(|beginning| *beginning > head.floor) else { return Ok(None) };
        let first_unexpired = match state.max_age {
            Some(age) => first_younger(&*self.journal, head, age, now).await?,
            None => head.floor,
        };
        Ok(Some(Evicted { before, first_unexpired }))
    }
}

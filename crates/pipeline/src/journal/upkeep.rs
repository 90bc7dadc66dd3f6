//! Background maintenance of the *journal*, the index of which event has which stream sequence. It polls the stream,
//! records which messages it has removed or lost, and builds missing *pages* of the journal from its messages.
//!
//! The relay can restore lost messages at their old sequences (a *refill*), but must not bring back those that expired
//! or were deleted on purpose. NATS reports all of them alike, so this module tells them apart by when they
//! disappeared. A message that disappears while NATS keeps running was removed on purpose. One that is absent after a
//! restart, without a limit of the stream to explain it, is a *hole*: a lost message. `StreamState::servers` identifies
//! the current *run* of NATS, so a new value means a restart.
//!
//! The *head* is the journal's metadata, and the *floor* its first sequence. A stream is *shared* if it has other
//! publishers, and a *cache* if it keeps only the newest events.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};
use waljet_event::{Position, Timestamp};
use waljet_fault::{Action, Fault};

use super::expiry::RefilledExpiry;
use super::floor::{first_younger, raise_floor};
use super::recorder::{Compared, PAGE};
use super::{
    Head, Holes, JournalChange, JournalStatus, Mismatch, Recorder, StreamState, accept_holes, removals, sequences,
};
use crate::error::JOURNAL;
use crate::{StoredEvent, log_fault};

/// How often the stream's state is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// After this many polls, a relay without a journal checks whether the missing tables or privileges were added.
const POLLS_UNTIL_RETRY: u32 = 5;
/// Once in this many polls, the positions of a cache's readers are compared with its first sequence.
const POLLS_PER_READER_CHECK: u32 = 4;
/// The maximum number of deleted messages that NATS lists in one response. For more, the whole stream must be scanned.
pub const LISTED: u64 = 50_000;
/// The pause after such a scan of a shared stream, as a multiple of its duration. Each purge of one subject deletes
/// messages there.
const SCAN_PAUSE_FACTOR: u32 = 100;

/// What the last poll has found.
#[derive(Debug, Default)]
struct UpkeepState {
    /// The head at the first poll after the journal was attached, with the current settings.
    head: Option<Head>,
    /// The stream's last sequence at the last search for replayed copies.
    copies_searched_to: u64,
    /// The stream's last sequence at the previous poll.
    end: u64,
    /// How many polls have found that the cache begins after the floor.
    cache_polls: u32,
    refilled: RefilledExpiry,
    /// For a record-only journal: the stream when expired entries were last removed.
    expired_at: Option<StreamState>,
}

impl Recorder {
    /// Maintains the journal forever, concurrently with publishing.
    pub(crate) async fn run_upkeep(&self, clock: fn() -> Timestamp) -> Infallible {
        let (mut known, mut has_warned) = (UpkeepState::default(), false);
        for poll in (1..=POLLS_UNTIL_RETRY).cycle() {
            if timeout(POLL_INTERVAL, self.is_attached.notified()).await.is_ok() {
                known.head = None;
            }
            let result = match self.status() {
                JournalStatus::On => self.poll(&mut known, clock()).await,
                JournalStatus::RecordOnly => self.poll_record_only(&mut known, clock()).await,
                JournalStatus::Unavailable if poll == POLLS_UNTIL_RETRY => self.attach(Mismatch::IsAccepted).await,
                JournalStatus::Unavailable | JournalStatus::Off => continue,
            };
            match result {
                // The publishing tasks already report an unreachable server.
                Err(fault) if fault.action == Action::Retry => {
                    debug!(error = fault.summary(), "journal maintenance failed; retrying");
                }
                Err(fault) if !std::mem::replace(&mut has_warned, true) => {
                    log_fault!(warn, fault, "the journal of published events cannot be updated");
                }
                _ => {}
            }
        }
        std::future::pending().await
    }

    /// Polls once: reconciles removals, detects replays, builds missing pages, stores the stream's settings, checks the
    /// readers of a cache, and expires refilled messages.
    async fn poll(&self, known: &mut UpkeepState, now: Timestamp) -> Result<(), Fault> {
        let state = self.reconcile_removals(now).await?;
        self.notes().is_stream_unsuitable = state.unsuitable.is_some();
        self.cache.iter().for_each(|cache| cache.observe(&state));
        // Look for replayed copies only once the stream has stopped growing, so as not to slow down a running replay.
        let has_stopped_growing = std::mem::replace(&mut known.end, state.last) == state.last;
        if has_stopped_growing && state.last != known.copies_searched_to && !self.has_notes() {
            self.detect_copies(state.last).await?;
            known.copies_searched_to = state.last;
        }
        let head = match &mut known.head {
            Some(head) => head,
            None => {
                let Some(head) = removals::head_of(&*self.journal, &state).await? else { return Ok(()) };
                // A new journal can end before the stored checkpoint. Do not leave that to the next checkpoint, which an
                // idle relay may not save for a long time.
                self.write_up_to(self.recorded_to().await.min(state.last)).await?;
                self.build_missing_pages(&head).await?;
                known.head.insert(head)
            }
        };
        self.store_settings(head, &state).await?;
        if let Some(cache) = self.cache.as_ref().filter(|_| state.first > head.floor) {
            if known.cache_polls.is_multiple_of(POLLS_PER_READER_CHECK) {
                Box::pin(cache.check_embedded_consumers(&*self.journal, &state)).await?;
            }
            known.cache_polls += 1;
            Box::pin(cache.check_nats_clients((&*self.journal, &*self.stream), &state)).await?;
        }
        if head.refilled_to >= state.first {
            Box::pin(known.refilled.poll((&*self.journal, &*self.stream), &state, (POLL_INTERVAL, now))).await?;
        }
        Ok(())
    }

    /// Polls once for a journal that lists the events without their sequences.
    async fn poll_record_only(&self, known: &mut UpkeepState, now: Timestamp) -> Result<(), Fault> {
        let state = self.stream.state().await?;
        self.notes().is_stream_unsuitable = state.unsuitable.is_some();
        if known.head.is_none() {
            let Some(head) = self.journal.head().await?.filter(|head| head.created == state.created) else {
                return Ok(());
            };
            self.build_missing_pages(&head).await?;
            known.head = Some(head);
        }
        if let Some(head) = &mut known.head {
            self.store_settings(head, &state).await?;
        }
        self.expire_record(known.expired_at.as_ref(), &state, now).await?;
        known.expired_at = Some(state);
        Ok(())
    }

    /// Stores the stream's settings if they have changed, so that a lost stream can be recreated with them.
    async fn store_settings(&self, head: &mut Head, state: &StreamState) -> Result<(), Fault> {
        if let Some(settings) =
            state.settings.as_ref().filter(|now| **now != head.settings && head.created == state.created)
        {
            self.journal.change(JournalChange::Settings(settings.clone())).await?;
            head.settings.clone_from(settings);
        }
        Ok(())
    }

    /// Checks that a shared stream has not lost its newest events in a restart of NATS. `tail` is the last event that
    /// it has now.
    ///
    /// # Errors
    ///
    /// A transient fault of a server, or the gap.
    pub(crate) async fn check_end(&self, tail: Option<StoredEvent>, mismatch: Mismatch) -> Result<(), Fault> {
        let holes = self.holes.borrow().clone();
        let Some(holes) = holes else { return Ok(()) };
        let Some(gap) = holes.as_lost_end(tail) else { return Ok(()) };
        if mismatch == Mismatch::IsGap { Err(gap) } else { accept_holes(&*self.journal, holes).await }
    }

    /// Looks for holes before the sink task publishes to a server that may have restarted.
    ///
    /// # Errors
    ///
    /// A transient fault of a server, or a hole whose events the sink task would publish again: a reader that has seen
    /// them would get them at a second sequence. `resume` has the last sequence that counts as stored, and the position
    /// where publishing resumes, which can be before that sequence. With `None`, holes are no error.
    pub(crate) async fn check_holes(
        &self,
        resume: Option<(u64, Position)>,
        lacks_last_event: bool,
        now: Timestamp,
    ) -> Result<(), Fault> {
        if self.status() != JournalStatus::On || !self.has_disk {
            return Ok(());
        }
        // Search now if this run of NATS was not checked yet. If that needs a full scan, leave it to the next poll,
        // unless a shared stream lacks its last event: that must be repaired before anything newer is published.
        let state = self.stream.state().await?;
        let may_search_now = state.deleted <= LISTED || (state.is_shared && lacks_last_event);
        if may_search_now && self.compared.lock().await.as_ref().is_none_or(|last| last.state.servers != state.servers)
        {
            self.reconcile_removals(now).await.map(drop).or_else(|fault| self.continue_without_journal(fault))?;
        }
        let holes = self.holes.borrow().clone();
        let (Some(holes), Some((stored_to, from))) = (holes, resume) else { return Ok(()) };
        // A shared stream cannot be replaced and refilled, so waiting for that would not help.
        if holes.is_in_shared_stream {
            return Ok(());
        }
        // Publishing must wait if the source would send an event of a hole again.
        let must_wait = holes.last_sequence > stored_to.min(self.recorded_to().await)
            || holes
                .are_sent_again(&*self.journal, &from)
                .await
                .or_else(|fault| self.continue_without_journal(fault).map(|()| false))?;
        if must_wait { Err(holes.into_fault()) } else { Ok(()) }
    }

    /// Reconciles the journal with the stream: records each absent message as a hole or as removed on purpose, and
    /// raises the floor past expired ones. Returns the stream's state.
    pub(super) async fn reconcile_removals(&self, now: Timestamp) -> Result<StreamState, Fault> {
        let mut compared = self.compared.lock().await;
        let mut state = self.stream.state().await?;
        let is_same_run =
            |last: &&Compared| (&last.state.servers, &last.state.created) == (&state.servers, &state.created);
        // The previous comparison counts only if NATS has not restarted since.
        let last = compared.as_ref().filter(is_same_run);
        // Until the next scan is due, ignore changes in the number of deleted messages.
        if let Some(last) = last.filter(|last| state.deleted > LISTED && Instant::now() < last.next_scan) {
            state.deleted = last.state.deleted;
        }
        let is_unchanged =
            last.is_some_and(|last| (last.state.first, last.state.deleted) == (state.first, state.deleted));
        if is_unchanged && last.is_some_and(|last| last.holes.is_empty()) {
            return Ok(state);
        }
        if last.is_none() {
            // This is the first search in this run of NATS, so write the buffered entries first. That fails with
            // `JOURNAL` if an unexplained empty sequence precedes them. Ignore that: this search will explain it.
            self.write_notes().await.or_else(|fault| if fault.code == JOURNAL { Ok(()) } else { Err(fault) })?;
        }
        let Some(head) = removals::head_of(&*self.journal, &state).await? else { return Ok(state) };
        let stored = (head.servers.clone(), head.holes.clone());
        if self.has_disk && removals::has_restarted(&head, &state) && last.is_none() {
            state = removals::verified(&*self.stream, &state).await?;
        }
        // The deleted messages need no new listing if nothing has changed, or if a long list has not grown.
        let is_list_current =
            is_unchanged || last.is_some_and(|last| (LISTED + 1..=last.state.deleted).contains(&state.deleted));
        let mut deleted = head.holes.clone();
        let mut next_scan = last.map_or_else(Instant::now, |last| last.next_scan);
        if !is_list_current {
            let began = Instant::now();
            deleted = removals::list_deleted(&*self.stream, &state, head.floor).await?;
            if state.is_shared && state.deleted > LISTED {
                next_scan = began + began.elapsed() * SCAN_PAUSE_FACTOR;
            }
        }
        // Find the holes among the newly absent messages, and store them with the run of NATS that was checked.
        let absent = removals::unrecorded(&head, &state, deleted);
        let mut holes = Vec::new();
        if self.has_disk {
            holes = removals::unexplained(&*self.journal, (&head, &state), &absent, now).await?;
        }
        if stored != (Some(state.servers.clone()), holes.clone()) {
            self.journal.change(JournalChange::Holes(state.servers.clone(), holes.clone())).await?;
        }
        self.report(Holes::of(&state, &holes));
        // The floor follows the stream's first sequence, but stays at the first hole, which a refill must restore.
        let mut floor = holes.first().map_or(state.first, |hole| state.first.min(*hole.start()));
        // The journal keeps the events that a cache has evicted, or was never filled with.
        let seen_first = last.map_or(state.first, |last| last.state.first);
        let cached_from = self.cache.as_ref().map_or(0, |cache| cache.beginning(seen_first).min(state.first));
        if cached_from > head.floor {
            floor = match state.max_age {
                Some(age) => first_younger(&*self.journal, &head, age, now).await?.min(floor),
                None => head.floor,
            };
        }
        if floor > head.floor {
            raise_floor(&*self.journal, floor).await?;
        }
        // The other absent messages above the floor were deleted on purpose.
        let removed = sequences::after(&sequences::without(&absent, &holes), floor.max(cached_from) - 1);
        if !removed.is_empty() {
            self.journal.change(JournalChange::Deleted(removed)).await?;
        }
        *compared = Some(Compared { state: state.clone(), holes, next_scan });
        Ok(state)
    }

    /// Publishes the current holes, and warns if they have changed.
    fn report(&self, holes: Option<Holes>) {
        if self.holes.send_replace(holes.clone()) != holes
            && let Some(holes) = holes
        {
            warn!(
                error = holes.describe(),
                hint = %holes.hint.printed(),
                "the stream has holes (lost messages), so the outbox cleanup waits"
            );
        }
    }

    /// Makes the missing pages from the stream, the newest first: those messages are the most likely to be lost.
    async fn build_missing_pages(&self, head: &Head) -> Result<(), Fault> {
        let mut built = 0;
        while let Some(missing) = self.journal.last_missing(self.written_up_to().await).await? {
            if built == 0 {
                info!(
                    from = missing.start(),
                    to = missing.end(),
                    "building the journal from the messages of the stream"
                );
            }
            let mut last = *missing.end();
            while last >= *missing.start() {
                let first = (*missing.start()).max(last.saturating_sub(PAGE - 1));
                if !self.add_from_stream(first..=last, &head.created).await? {
                    return Ok(());
                }
                built += last + 1 - first;
                last = first - 1;
            }
        }
        if built > 0 {
            info!(messages = built, "the journal is complete");
        }
        Ok(())
    }
}

//! Background maintenance of the *journal*, the index of which event has which stream sequence. It polls the stream,
//! has the recorder look for removed and lost messages, and builds missing *pages* of the journal from the stream.
//!
//! The *head* is the journal's metadata, and the *floor* its first sequence. A *record* is a journal that lists the
//! events without their sequences.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, info};
use waljet_event::Timestamp;
use waljet_fault::{Action, Fault};

use super::cache::Observation;
use super::expiry::RefilledExpiry;
use super::pending_pages::PAGE;
use super::record::expire_record;
use super::{Head, JournalChange, JournalStatus, Mismatch, Recorder, StreamState, removals};
use crate::log_fault;

/// How often the stream's state is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// After this many polls, a relay without a journal checks whether the missing tables or privileges were added.
const POLLS_UNTIL_RETRY: u32 = 5;

/// Maintains the journal forever, concurrently with publishing. If the stream is a cache, that gets a task of its own,
/// because it waits for the databases of other services.
pub(crate) async fn maintain(recorder: &Recorder, clock: fn() -> Timestamp) -> Infallible {
    let (observations, observed) = watch::channel(Observation::default());
    let cache = async {
        let Some(cache) = recorder.cache() else { return pending().await };
        Box::pin(cache.watch((&*recorder.journal, &*recorder.stream), observed)).await
    };
    let mut upkeep = Upkeep {
        recorder,
        observations,
        head: None,
        previous: None,
        copies_searched_to: 0,
        refilled: RefilledExpiry::default(),
    };
    tokio::select! {
        biased;
        never = upkeep.run(clock) => never,
        never = cache => never,
    }
}

/// What the last poll has found.
struct Upkeep<'a> {
    recorder: &'a Recorder,
    /// Passes each poll's result to the task of a cache.
    observations: watch::Sender<Observation>,
    /// The head at the first poll after the journal was attached, with the current settings.
    head: Option<Head>,
    /// The stream at the previous poll.
    previous: Option<StreamState>,
    /// The stream's last sequence at the last search for replayed copies.
    copies_searched_to: u64,
    refilled: RefilledExpiry,
}

impl Upkeep<'_> {
    async fn run(&mut self, clock: fn() -> Timestamp) -> Infallible {
        let (mut view, mut attachments, mut has_warned) = (self.recorder.view(), 0, false);
        for poll in (1..=POLLS_UNTIL_RETRY).cycle() {
            if let Ok(count) = timeout(POLL_INTERVAL, view.attached_after(attachments)).await {
                (attachments, self.head) = (count, None);
            }
            let result = match self.recorder.status() {
                JournalStatus::Indexed => self.poll(clock()).await,
                JournalStatus::Recording => self.poll_record(clock()).await,
                JournalStatus::Unavailable if poll == POLLS_UNTIL_RETRY => {
                    self.recorder.attach(Mismatch::IsAccepted).await
                }
                JournalStatus::Unavailable | JournalStatus::Detached => continue,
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
        pending().await
    }

    /// Polls once: reconciles removals, detects replays, builds missing pages, stores the stream's settings, and
    /// expires refilled messages.
    async fn poll(&mut self, now: Timestamp) -> Result<(), Fault> {
        let recorder = self.recorder;
        let state = recorder.reconcile_removals(now).await?;
        recorder.update(|known| known.is_stream_unsuitable = state.unsuitable.is_some());
        // Look for replayed copies only once the stream has stopped growing, so as not to slow down a running replay.
        let has_stopped_growing = self.previous.replace(state.clone()).is_some_and(|before| before.last == state.last);
        if has_stopped_growing && state.last != self.copies_searched_to && recorder.end_of_notes().is_none() {
            recorder.detect_copies(state.last).await?;
            self.copies_searched_to = state.last;
        }
        if self.head.is_none() {
            let Some(head) = removals::head_of(&*recorder.journal, &state).await? else { return Ok(()) };
            // A new journal can end before the stored checkpoint. Do not leave that to the next checkpoint, which an
            // idle relay may not save for a long time.
            recorder.write_up_to(recorder.recorded_to().await.min(state.last)).await?;
            self.build_missing_pages(&head).await?;
            self.head = Some(head);
        }
        self.store_settings(&state).await?;
        let Some(head) = &self.head else { return Ok(()) };
        self.observations.send_replace(Observation { stream: state.clone(), floor: head.floor });
        if head.refilled_to >= state.first {
            let servers = (&*recorder.journal, &*recorder.stream);
            Box::pin(self.refilled.poll(servers, &state, (POLL_INTERVAL, now))).await?;
        }
        Ok(())
    }

    /// Polls once for a record.
    async fn poll_record(&mut self, now: Timestamp) -> Result<(), Fault> {
        let journal = &*self.recorder.journal;
        let state = self.recorder.stream.state().await?;
        self.recorder.update(|known| known.is_stream_unsuitable = state.unsuitable.is_some());
        if self.head.is_none() {
            let Some(head) = journal.head().await?.filter(|head| head.created == state.created) else { return Ok(()) };
            self.build_missing_pages(&head).await?;
            (self.head, self.previous) = (Some(head), None);
        }
        self.store_settings(&state).await?;
        expire_record(journal, (self.previous.as_ref(), &state), now).await?;
        self.previous = Some(state);
        Ok(())
    }

    /// Stores the stream's settings if they have changed, so that a lost stream can be recreated with them.
    async fn store_settings(&mut self, state: &StreamState) -> Result<(), Fault> {
        if let Some(head) = self.head.as_mut().filter(|head| head.created == state.created)
            && let Some(settings) = state.settings.as_ref().filter(|settings| **settings != head.settings)
        {
            self.recorder.journal.change(JournalChange::Settings(settings.clone())).await?;
            head.settings.clone_from(settings);
        }
        Ok(())
    }

    /// Makes the missing pages from the stream, the newest first: those messages are the most likely to be lost.
    async fn build_missing_pages(&self, head: &Head) -> Result<(), Fault> {
        let mut built = 0;
        while let Some(missing) = self.recorder.journal.last_missing(self.recorder.written_up_to().await).await? {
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
                if !self.recorder.add_from_stream(first..=last, &head.created).await? {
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

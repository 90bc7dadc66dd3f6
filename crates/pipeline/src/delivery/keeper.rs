//! Stores the checkpoint: each position is stored before the source may report it.
//!
//! ```text
//!  lane ── progress ──► keeper ── save ──► store
//!                         └─ once it is saved ──► intake ──► standby status
//! ```
//!
//! [`Keeper::run`] waits until a save is due, and makes it. [`State`] decides when that is, and what is saved. The
//! intake tells the keeper about each connection, and about a gap.

mod horizons;
mod schedule;
mod state;

use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::field::display;
use tracing::{debug, error, info, warn};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Action, Fault};

use self::schedule::Schedule;
use self::state::{Content, Gap, State};
pub(crate) use self::state::{Progress, resume};
use crate::error::{CHECKPOINT_UNSAVED, DATABASE_CHANGED, GAP_PENDING, OTHER_CLUSTER, STREAM_AHEAD};
use crate::journal::Recorder;
use crate::{
    Backoff, Checkpoint, Checkpoints, Confirmed, Horizon, LastCommit, Monitor, PipelineOptions, Replace, RetryOptions,
    checkpoint, gap_text, log_fault,
};

/// How long the last save before the end may take.
const LAST_SAVE: Duration = Duration::from_secs(2);

/// Stores checkpoints.
#[derive(Debug)]
pub(crate) struct Keeper<C> {
    pub(crate) store: C,
    /// Writes the journal, if the relay has one.
    pub(crate) recorder: OnceLock<Arc<Recorder>>,
    interval: Duration,
    clock: fn() -> Timestamp,
    monitor: Arc<Monitor>,
    progress: watch::Receiver<Progress>,
    /// The position that the source may report.
    pub(crate) released: watch::Sender<Option<Lsn>>,
    state: Mutex<State>,
    /// Notified if a save may have become due without progress of the lane.
    changed: Notify,
}

impl<C: Checkpoints> Keeper<C> {
    pub(crate) fn new(
        store: C,
        options: &PipelineOptions,
        monitor: Arc<Monitor>,
        progress: watch::Receiver<Progress>,
    ) -> Self {
        monitor.checkpoint_store(store.name());
        let (interval, clock, released) = (options.checkpoint_interval, options.clock, watch::Sender::new(None));
        let (state, changed) = (Mutex::new(State::new()), Notify::new());
        Self { store, recorder: OnceLock::new(), interval, clock, monitor, progress, released, state, changed }
    }

    /// Stores new positions, at most one in each interval. Ends if another relay has stored a gap.
    pub(crate) async fn run(&self) -> Fault {
        let mut progress = self.progress.clone();
        let mut backoff = Backoff::new(RetryOptions::default(), 0);
        let mut schedule = Schedule::default();
        loop {
            let due = {
                let progress = progress.borrow_and_update();
                self.release_without_save(&progress);
                schedule.time_of(self.lock().due(&progress, self.store.own_wal(), self.interval))
            };
            tokio::select! {
                biased;
                // This comes first, so that constant changes cannot delay the save.
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                changed = progress.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => pending::<()>().await,
                },
                () = self.changed.notified() => continue,
            }
            loop {
                // The borrow must end before the save.
                let latest = progress.borrow_and_update().clone();
                let Err(fault) = self.save(&latest).await else { break };
                if fault.action == Action::Gap {
                    return fault;
                }
                self.report_failure(&fault);
                sleep(backoff.next_pause(Instant::now(), fault.retry_within)).await;
            }
            backoff.reset();
            schedule.saved();
        }
    }

    /// Stores the last position before the process ends, even if it was not worth a save before: the next start begins
    /// exactly there. A store that was unusable until now is tried, too, since its position may be old.
    pub(crate) async fn finish(&self) {
        self.finish_journal().await;
        let progress = self.progress.borrow().clone();
        self.release_without_save(&progress);
        let knows_stream = self.lock().saved().is_some_and(|saved| !progress.has_other_stream_than(saved));
        if knows_stream && *self.released.borrow() >= progress.confirmed.map(|confirmed| confirmed.lsn) {
            return;
        }
        if let Err(error) = in_time(self.save(&progress)).await {
            let what = "the last checkpoint was not stored; the next start reads more of the stream back";
            warn!(code = %CHECKPOINT_UNSAVED, error, "{what}");
        }
    }

    /// Writes what the lane has noted since the last checkpoint. If that fails, the next start reads it from the stream.
    pub(crate) async fn finish_journal(&self) {
        if let Some(recorder) = self.recorder.get()
            && let Err(error) = in_time(recorder.write_notes()).await
        {
            debug!(error, "the end of the journal was not written");
        }
    }

    /// Writes the full pages of the journal, which a long transaction fills without a checkpoint, and looks after it.
    pub(crate) async fn keep_journal(&self) -> Infallible {
        let Some(recorder) = self.recorder.get() else { return pending().await };
        let write_pages = async {
            loop {
                // The next checkpoint reports a fault, too.
                if recorder.write_up_to(recorder.full_page().await).await.is_err() {
                    sleep(self.interval).await;
                }
            }
        };
        tokio::select! {
            biased;
            never = write_pages => never,
            never = recorder.keep_up(self.clock) => never,
        }
    }

    /// Stores a gap, so that a restart does not ignore it. No position is stored after it: it is unknown what that
    /// means to the server now, and whether another relay already recovers from the gap.
    pub(crate) async fn end_at(&self, fault: &Fault) {
        // Each start detects a database and a stream that do not belong together, and the checkpoint may be that of
        // another relay.
        let is_stored = [GAP_PENDING, OTHER_CLUSTER, STREAM_AHEAD].contains(&fault.code);
        if self.lock().gap == Gap::Stored {
            return;
        }
        self.lock().gap = Gap::Detected;
        // The store has the lost history, or was restored together with the database and has the present one.
        let went_back = fault.code == DATABASE_CHANGED;
        let present = if went_back { self.store.load().await.ok().flatten() } else { None };
        let known = || if went_back { self.lock().saved().cloned() } else { self.lock().latest() };
        let Some(checkpoint) = present.or_else(known).filter(|known| !is_stored && known.gap.is_none()) else { return };
        let checkpoint = Checkpoint { gap: Some(gap_text::of(&fault.summary(), fault.code)), ..checkpoint };
        match in_time(self.store.save(&checkpoint, Replace::Earlier)).await {
            Ok(()) => self.lock().gap = Gap::Stored,
            Err(error) => warn!(code = %CHECKPOINT_UNSAVED, error, "the gap was not stored in the checkpoint"),
        }
    }

    /// Reads the checkpoint for a new connection. `None` if there is none, or if the store is unusable.
    pub(crate) async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        let found = self.store.load().await.or_else(|fault| self.continue_without(fault).map(|()| None));
        // The source waits for the checkpoint. Without this prefix, the message would blame the source.
        let found = found.map_err(|fault| Fault { message: format!("checkpoint: {}", fault.message), ..fault })?;
        if let Some(found) = &found {
            self.monitor.checkpoint_saved(found, false);
            self.tell_recorder(found);
            self.lock().loaded(found.clone());
        }
        Ok(found)
    }

    /// Stores the position where the first connection started, or one that the operator has `accepted`.
    pub(crate) async fn begin(&self, from: Confirmed, accepted: bool) -> Result<(), Fault> {
        if self.store.name() == checkpoint::NONE {
            return Ok(());
        }
        // Unless the operator accepted the position, nothing is stored yet.
        let last_commit = (!accepted && !self.store.in_database()).then_some(LastCommit::NONE);
        let publication = self.lock().publication();
        let first = Checkpoint { last_commit, publication, ..Checkpoint::new(from, (self.clock)()) };
        self.lock().gap = if accepted { Gap::Accepted } else { Gap::None };
        match self.store.save(&first, Replace::Anything).await {
            Ok(()) => self.was_saved(first),
            Err(fault) => self.continue_without(fault)?,
        }
        Ok(())
    }

    /// Notes a new connection. The snapshots of the last one mean nothing in another history.
    pub(crate) fn connected(&self) {
        let mut state = self.lock();
        state.connections += 1;
        state.horizons.forget();
    }

    /// Sets whether the database has the known history. Before that is proven, no position is stored.
    pub(crate) fn prove(&self, is_proven: bool) {
        self.lock().is_proven = is_proven;
        self.changed.notify_one();
    }

    /// Returns whether the current connection has proven the known history.
    pub(crate) fn is_proven(&self) -> bool {
        self.lock().is_proven
    }

    /// Starts at a position before the stored one: the next events may be before that, and are not stored yet.
    pub(crate) fn restart_from(&self, from: Lsn) {
        if let Content::Saved(saved) = &mut self.lock().content {
            saved.confirmed.lsn = from;
        }
        self.released.send_if_modified(|released| released.is_some() && released.replace(from) != Some(from));
    }

    /// Returns whether only another relay of this slot can have stored a position.
    pub(crate) fn is_from_another_relay(&self, stored: Confirmed) -> bool {
        self.lock().tried.is_none_or(|tried| tried.history != stored.history || tried.lsn < stored.lsn)
    }

    /// Takes the settings of the publication that apply from now on, if the server has shown them.
    pub(crate) fn set_publication(&self, settings: Option<String>) {
        if let Some(settings) = settings {
            self.lock().set_publication(settings);
        }
    }

    /// Stores that rows may have been skipped. At the next start, the publication may look as it did before.
    pub(crate) async fn mark_skipped(&self) {
        let Some(checkpoint) = self.lock().mark_skipped() else { return };
        // If it fails, the next check of the publication tries it again.
        if in_time(self.store.save(&checkpoint, Replace::Earlier)).await.is_ok() {
            self.was_saved(checkpoint);
        }
    }

    /// Takes a new snapshot.
    pub(crate) fn take_horizon(&self, horizon: Horizon) {
        let confirmed = self.progress.borrow().confirmed;
        self.lock().horizons.add(horizon, confirmed.map(|confirmed| confirmed.lsn));
        self.changed.notify_one();
    }

    async fn save(&self, progress: &Progress) -> Result<(), Fault> {
        let Some((mut next, replace)) = self.lock().next(progress, (self.clock)()) else { return Ok(()) };
        next.last_commit.take_if(|_| self.store.in_database());
        let (lsn, is_first) = (next.confirmed.lsn, self.lock().saved().is_none());
        // After the checkpoint, the source does not send these events again. Only the journal has their order then.
        if let (Some(recorder), Some(stream)) = (self.recorder.get(), &progress.stream) {
            recorder.write_up_to(stream.last_sequence).await?;
        }
        if self.store.name() != checkpoint::NONE {
            self.lock().tries(&next);
            match self.store.save(&next, replace).await {
                Ok(()) => {
                    if is_first {
                        info!(store = self.store.name(), "checkpoints are stored from now on");
                    }
                    self.lock().horizons.saved(&next);
                    self.was_saved(next);
                }
                Err(fault) if is_first => {
                    self.lock().saved_at = Instant::now();
                    self.release(lsn);
                    self.continue_without(fault)?;
                }
                Err(fault) => return Err(fault),
            }
        }
        self.release(lsn);
        Ok(())
    }

    fn was_saved(&self, checkpoint: Checkpoint) {
        self.monitor.checkpoint_saved(&checkpoint, true);
        self.tell_recorder(&checkpoint);
        let mut state = self.lock();
        (state.content, state.saved_at) = (Content::Saved(checkpoint), Instant::now());
        if state.gap == Gap::Accepted {
            state.gap = Gap::None;
        }
        if state.logged.is_over() {
            info!("checkpoint stored again");
        }
    }

    fn tell_recorder(&self, stored: &Checkpoint) {
        if let Some(recorder) = self.recorder.get() {
            recorder.set_checkpointed(stored.stream.as_ref().map_or(0, |stream| stream.last_sequence));
        }
    }

    /// Lets the source report the position of the lane, if that needs no save.
    fn release_without_save(&self, progress: &Progress) {
        if let Some(lsn) = self.lock().needs_no_save(progress, self.store.own_wal()) {
            self.release(lsn);
        }
    }

    /// Lets the source report a position.
    fn release(&self, lsn: Lsn) {
        self.released.send_if_modified(|released| *released < Some(lsn) && released.replace(lsn) != Some(lsn));
    }

    /// Continues without a store that has never contained anything, and that only an operator can repair.
    fn continue_without(&self, fault: Fault) -> Result<(), Fault> {
        let mut state = self.lock();
        if state.saved().is_some() || fault.action == Action::Retry {
            return Err(fault);
        }
        self.monitor.checkpoint_fault(&fault);
        if matches!(std::mem::replace(&mut state.content, Content::Unusable), Content::Empty) {
            log_fault!(
                warn,
                fault,
                "continuing without a stored checkpoint: changes of the slot or the stream while the relay is not \
                 running cannot be detected"
            );
        }
        Ok(())
    }

    fn report_failure(&self, fault: &Fault) {
        const MEANWHILE: &str = "events are still published, but no position is confirmed until it is stored";
        self.monitor.checkpoint_fault(fault);
        if !self.lock().logged.should_log(fault.code) {
            return;
        }
        let (code, error, hint) = (fault.code, fault.summary(), fault.printed_hint().map(display));
        if fault.action == Action::Retry {
            warn!(%code, error, hint, "checkpoint not stored yet; {MEANWHILE}");
        } else {
            error!(%code, error, hint, "checkpoint not stored; {MEANWHILE}");
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits for a save that must not delay the end of the process or of a connection. Returns why it failed.
async fn in_time(save: impl Future<Output = Result<(), Fault>>) -> Result<(), String> {
    let saved = timeout(LAST_SAVE, save).await.map_err(|_| format!("it took longer than {} s", LAST_SAVE.as_secs()))?;
    saved.map_err(|fault| fault.summary())
}

#[cfg(test)]
mod tests;

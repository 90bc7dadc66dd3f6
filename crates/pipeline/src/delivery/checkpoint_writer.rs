//! Writes the checkpoint, the durable watermark below which all events are stored in the stream.
//!
//! Invariant: a position is saved before the source may report it to PostgreSQL.
//!
//! ```text
//!  sink task ── progress ──► checkpoint writer ── save ──► store
//!                               └─ once saved ──► source task ──► standby status update
//! ```
//!
//! [`CheckpointWriter::run`] waits until a save is due, and performs it. [`State`] decides when a save is due and what
//! it contains. The source task tells the writer about each connection and about *gaps* (events may be missing from the
//! stream). Before each save, the writer also flushes the *journal*, the index of published events in PostgreSQL.

mod schedule;
mod snapshots;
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

use self::schedule::SaveSchedule;
use self::state::{GapState, State, StoreContent};
pub(crate) use self::state::{SinkProgress, resume};
use crate::diagnosis::StoredGap;
use crate::error::{CHECKPOINT_UNSAVED, DATABASE_CHANGED, GAP_PENDING, OTHER_CLUSTER, STREAM_AHEAD};
use crate::journal::{Recorder, upkeep};
use crate::tables::TableSet;
use crate::{
    Backoff, Checkpoint, Checkpoints, Confirmed, LastCommit, PipelineOptions, Replace, RetryOptions, SavedWatermark,
    SnapshotAtLsn, StatusTracker, checkpoint, log_fault,
};

/// The timeout of a save that must not delay the end of the process or of a connection.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Saves the sink task's progress as checkpoints, and releases each saved position to the source task.
#[derive(Debug)]
pub(crate) struct CheckpointWriter<C> {
    /// Where checkpoints are saved.
    pub(crate) store: C,
    /// Writes the journal, if the relay has one.
    pub(crate) recorder: OnceLock<Arc<Recorder>>,
    /// The minimum time between two saves.
    interval: Duration,
    clock: fn() -> Timestamp,
    status_tracker: Arc<StatusTracker>,
    progress: watch::Receiver<SinkProgress>,
    /// The position that the source may report.
    pub(crate) released: watch::Sender<Option<Lsn>>,
    state: Mutex<State>,
    /// Notified if a save may have become due without progress of the sink task.
    changed: Notify,
}

impl<C: Checkpoints> CheckpointWriter<C> {
    pub(crate) fn new(
        store: C,
        options: &PipelineOptions,
        status_tracker: Arc<StatusTracker>,
        progress: watch::Receiver<SinkProgress>,
    ) -> Self {
        status_tracker.checkpoint_store(store.name());
        Self {
            store,
            recorder: OnceLock::new(),
            interval: options.checkpoint_interval,
            clock: options.clock,
            status_tracker,
            progress,
            released: watch::Sender::new(None),
            state: Mutex::new(State::new()),
            changed: Notify::new(),
        }
    }

    /// Saves new positions, at most once per interval. Returns only if another relay has recorded a gap in the store.
    pub(crate) async fn run(&self) -> Fault {
        let mut progress = self.progress.clone();
        let mut backoff = Backoff::new(RetryOptions::default(), 0);
        let mut schedule = SaveSchedule::default();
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

    /// Saves the last position before the process ends, however little it has moved, so that the next start resumes
    /// exactly there. Also tries a store that was unusable until now, since it may hold an old position.
    pub(crate) async fn save_final(&self) {
        self.finish_journal().await;
        let progress = self.progress.borrow().clone();
        self.release_without_save(&progress);
        let knows_stream = self.lock().saved().is_some_and(|saved| !progress.has_other_stream_than(saved));
        if knows_stream
            && !self.lock().has_other_tables_at(progress.confirmed.map_or(Lsn::ZERO, |confirmed| confirmed.lsn))
            && !progress.is_final
            && *self.released.borrow() >= progress.confirmed.map(|confirmed| confirmed.lsn)
        {
            return;
        }
        if let Err(error) = with_save_timeout(self.save(&progress)).await {
            let what = "the last checkpoint was not stored; the next start checks more of the stream for events that \
                are already stored";
            warn!(code = %CHECKPOINT_UNSAVED, error, "{what}");
        }
    }

    /// Writes the journal entries that were buffered since the last checkpoint. If that fails, the next start rebuilds
    /// them from the stream.
    pub(crate) async fn finish_journal(&self) {
        if let Some(recorder) = self.recorder.get()
            && let Err(error) = with_save_timeout(recorder.write_notes()).await
        {
            debug!(error, "the end of the journal was not written");
        }
    }

    /// Runs the journal's maintenance, and writes the pages that a long transaction fills between two checkpoints.
    pub(crate) async fn maintain_journal(&self) -> Infallible {
        let Some(recorder) = self.recorder.get() else { pending().await };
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
            never = upkeep::maintain(recorder, self.clock) => never,
        }
    }

    /// Records a gap in the checkpoint, so that a restart does not ignore it. No position is saved afterwards:
    /// positions may no longer be valid on the server, and another relay may already be recovering from the gap.
    pub(crate) async fn record_gap(&self, fault: &Fault) {
        // These gaps need no record. Every start detects a database and a stream that do not belong together, and the
        // checkpoint may belong to another relay.
        let needs_no_record = [GAP_PENDING, OTHER_CLUSTER, STREAM_AHEAD].contains(&fault.code);
        if self.lock().gap == GapState::Stored {
            return;
        }
        self.lock().gap = GapState::Detected;
        // After a restore, the store has either the lost history or, if it was restored too, the current one.
        // Attach the gap to the checkpoint that the store has now, since it would ignore an earlier position.
        let went_back = fault.code == DATABASE_CHANGED;
        let present = if went_back { self.store.load().await.ok().flatten() } else { None };
        let known = || if went_back { self.lock().saved().cloned() } else { self.lock().latest() };
        let Some(checkpoint) = present.or_else(known) else { return };
        if needs_no_record || checkpoint.gap.is_some() {
            return;
        }
        let checkpoint = Checkpoint { gap: Some(StoredGap::new(&fault.summary(), fault.code)), ..checkpoint };
        match with_save_timeout(self.store.save(&checkpoint, Replace::Earlier)).await {
            Ok(()) => self.lock().gap = GapState::Stored,
            Err(error) => {
                warn!(code = %CHECKPOINT_UNSAVED, error, "the gap was not stored in the checkpoint; a restart may not \
                    notice that events may be missing");
            }
        }
    }

    /// Reads the checkpoint for a new connection. `None` if there is none, or if the store is unusable.
    pub(crate) async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        let found = self.store.load().await.or_else(|fault| self.continue_without(fault).map(|()| None));
        // The source waits for the checkpoint. Without this prefix, the message would blame the source.
        let found = found.map_err(|fault| Fault { message: format!("checkpoint: {}", fault.message), ..fault })?;
        if let Some(found) = &found {
            self.status_tracker.checkpoint_saved(found, false);
            self.notify_recorder(found);
            self.lock().loaded(found.clone());
        }
        Ok(found)
    }

    /// Stores the position where the first connection started, or one that the operator has `accepted`.
    pub(crate) async fn save_initial(&self, from: Confirmed, accepted: bool) -> Result<(), Fault> {
        if self.store.name() == checkpoint::NONE {
            return Ok(());
        }
        // Unless the operator accepted the position, nothing is stored yet.
        let last_commit = (!accepted && !self.store.in_database()).then_some(LastCommit::NONE);
        let publication = self.lock().publication_at(from.lsn);
        let first = Checkpoint { last_commit, publication, ..Checkpoint::new(from, (self.clock)()) };
        self.lock().gap = if accepted { GapState::Accepted } else { GapState::None };
        match self.store.save(&first, Replace::Anything).await {
            Ok(()) => self.record_saved(first),
            Err(fault) => self.continue_without(fault)?,
        }
        Ok(())
    }

    /// Records that events may be sent again, if the checkpoint says that none were. Should that fail, and should this
    /// relay then crash, its successor may take an event that was consumed for a dead letter. That loses nothing.
    pub(crate) async fn reopen(&self) {
        let Some(saved) = self.lock().saved().cloned() else { return };
        let Some(watermark) = saved.watermark().filter(|watermark| watermark.is_final) else { return };
        let reopened = saved.with_watermark(Some(SavedWatermark { is_final: false, ..watermark }));
        if with_save_timeout(self.store.save(&reopened, Replace::Earlier)).await.is_ok() {
            self.record_saved(reopened);
        }
    }

    /// Counts a new connection, and discards cached snapshots: transaction ids are not comparable across clusters or
    /// timelines.
    pub(crate) fn begin_connection(&self) {
        let mut state = self.lock();
        state.connections += 1;
        state.snapshots.forget();
    }

    /// Sets whether the database is known to still have what the relay read before. No position is saved until it is.
    pub(crate) fn set_history_verified(&self, is_history_verified: bool) {
        self.lock().is_history_verified = is_history_verified;
        self.changed.notify_one();
    }

    /// Returns whether the current connection has verified the database's history.
    pub(crate) fn is_history_verified(&self) -> bool {
        self.lock().is_history_verified
    }

    /// Rewinds to a position before the saved one, because events that are not stored yet may lie between the two.
    pub(crate) fn restart_from(&self, from: Lsn) {
        if let StoreContent::Saved(saved) = &mut self.lock().content {
            saved.confirmed.lsn = from;
        }
        self.released.send_if_modified(|released| released.is_some() && released.replace(from) != Some(from));
    }

    /// Returns whether a stored position is past all that this process tried to save, so another relay must have saved
    /// it.
    pub(crate) fn is_from_another_relay(&self, stored: Confirmed) -> bool {
        self.lock().tried.is_none_or(|tried| tried.history != stored.history || tried.lsn < stored.lsn)
    }

    /// Sets the publication settings for later checkpoints, if the server has reported them.
    pub(crate) fn set_publication(&self, settings: Option<String>) {
        if let Some(settings) = settings {
            self.lock().set_publication(settings);
        }
    }

    /// Sets the tables whose entries the publication settings of later checkpoints have.
    pub(crate) fn set_tables(&self, tables: Arc<TableSet>) {
        self.lock().set_tables(tables);
        self.changed.notify_one();
    }

    /// Has a position saved as soon as the sink task reaches it, however recent the last save is.
    pub(crate) fn hurry_to(&self, lsn: Lsn) {
        self.lock().urgent = lsn;
        self.changed.notify_one();
    }

    /// Like [`hurry_to`](Self::hurry_to), and waits for the save.
    pub(crate) async fn save_at(&self, lsn: Lsn) {
        self.hurry_to(lsn);
        // The sender is a field of this writer.
        drop(self.released.subscribe().wait_for(|released| released.unwrap_or(Lsn::ZERO) >= lsn).await);
    }

    /// Records in the checkpoint that the publication may have skipped rows. Otherwise the next start could not tell,
    /// because the publication may have been changed back by then.
    pub(crate) async fn mark_skipped(&self) {
        let Some(checkpoint) = self.lock().mark_skipped() else { return };
        // If it fails, the next check of the publication tries it again.
        if with_save_timeout(self.store.save(&checkpoint, Replace::Earlier)).await.is_ok() {
            self.record_saved(checkpoint);
        }
    }

    /// Adds a snapshot that a later checkpoint may include.
    pub(crate) fn add_snapshot(&self, snapshot: SnapshotAtLsn) {
        let confirmed = self.progress.borrow().confirmed;
        self.lock().snapshots.add(snapshot, confirmed.map(|confirmed| confirmed.lsn));
        self.changed.notify_one();
    }

    /// Flushes the journal, saves the next checkpoint, and releases its position. Does nothing if the position may not
    /// be saved now.
    async fn save(&self, progress: &SinkProgress) -> Result<(), Fault> {
        let Some((mut next, replace)) = self.lock().next(progress, (self.clock)()) else { return Ok(()) };
        // A checkpoint that is restored together with the database needs no last commit to detect a restore.
        if self.store.in_database() {
            next.last_commit = None;
        }
        let lsn = next.confirmed.lsn;
        let is_first = self.lock().saved().is_none();
        // Flush the journal first. Once the checkpoint is saved, the source does not resend these events, and only the
        // journal could restore their order.
        if let (Some(recorder), Some(stream)) = (self.recorder.get(), &progress.stream) {
            recorder.write_up_to(stream.last_sequence).await?;
        }
        if self.store.name() != checkpoint::NONE {
            self.lock().record_attempt(&next);
            match self.store.save(&next, replace).await {
                Ok(()) => {
                    if is_first {
                        info!(store = self.store.name(), "checkpoints are stored from now on");
                    }
                    self.lock().snapshots.saved(&next);
                    self.record_saved(next);
                }
                // The store has never held a checkpoint, so a failure must not hold back the slot.
                Err(fault) if is_first => {
                    self.lock().saved_at = Instant::now();
                    self.release_position(lsn);
                    self.continue_without(fault)?;
                }
                Err(fault) => return Err(fault),
            }
        }
        self.release_position(lsn);
        Ok(())
    }

    /// Updates the status, the journal and the state after a successful save.
    fn record_saved(&self, checkpoint: Checkpoint) {
        self.status_tracker.checkpoint_saved(&checkpoint, true);
        self.notify_recorder(&checkpoint);
        let mut state = self.lock();
        state.record_saved(checkpoint);
        if state.gap == GapState::Accepted {
            state.gap = GapState::None;
        }
        if state.logged.is_over() {
            info!("checkpoint stored again");
        }
    }

    /// Tells the journal up to which stream sequence the stored checkpoint reaches.
    fn notify_recorder(&self, stored: &Checkpoint) {
        if let Some(recorder) = self.recorder.get() {
            recorder.set_checkpointed(stored.stream.as_ref().map_or(0, |stream| stream.last_sequence));
        }
    }

    /// Lets the source report the sink task's position, if the position needs no save first.
    fn release_without_save(&self, progress: &SinkProgress) {
        if let Some(lsn) = self.lock().needs_no_save(progress, self.store.own_wal()) {
            self.release_position(lsn);
        }
    }

    /// Lets the source report a position.
    fn release_position(&self, lsn: Lsn) {
        self.released.send_if_modified(|released| *released < Some(lsn) && released.replace(lsn) != Some(lsn));
    }

    /// Continues without checkpoints if the store has never held one and only an operator can repair it. Otherwise
    /// returns the fault.
    fn continue_without(&self, fault: Fault) -> Result<(), Fault> {
        let mut state = self.lock();
        if state.saved().is_some() || fault.action == Action::Retry {
            return Err(fault);
        }
        self.status_tracker.checkpoint_fault(&fault);
        if matches!(std::mem::replace(&mut state.content, StoreContent::Unusable), StoreContent::Empty) {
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
        self.status_tracker.checkpoint_fault(fault);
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

/// Runs a save with a timeout, so that it cannot delay the end of the process or of a connection. The error is the
/// reason for the failure, as text.
async fn with_save_timeout(save: impl Future<Output = Result<(), Fault>>) -> Result<(), String> {
    let saved = timeout(FINAL_SAVE_TIMEOUT, save)
        .await
        .map_err(|_| format!("it took longer than {} s", FINAL_SAVE_TIMEOUT.as_secs()))?;
    saved.map_err(|fault| fault.summary())
}

#[cfg(test)]
mod tests;

//! The source task, the PostgreSQL half of the pipeline: it connects to the source, reads changes, passes events to
//! the sink task, and reports confirmed positions to the server.
//!
//! Backpressure starts here. Each event first reserves space in the *window*, the sink task's bounded queue, so a full
//! window stops the reading. The task reconnects after failures, but ends at a *gap* (events may be missing).

mod connection;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tracing::field::display;
use tracing::{debug, info, warn};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Action, Fault};

use crate::delivery::checkpoint_writer::CheckpointWriter;
use crate::delivery::drain::DrainDeadline;
use crate::delivery::replay::Republisher;
use crate::delivery::replay_window::ReplayWindowTracker;
use crate::delivery::sink_state::SourceItem;
use crate::delivery::transaction::{Assembler, AssemblerStep};
use crate::delivery::window::WindowBudget;
use crate::error::{DEAD_LETTERS_TAKEN, OUTBOX_RENAMED, PUBLICATION_CHANGED, SLOT_ACTIVE, TABLES_CHANGED};
use crate::metrics::DROPPED;
use crate::pause::Requests;
use crate::retry::Backoff;
use crate::status::{ConnectionState, StatusTracker};
use crate::{ChangeSource, Checkpoints, Confirmed, FailureLog, Frame, SourceChange};

/// How long a routine reconnect waits for the checkpoint. The other tables wait, too.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Reads changes from a source, and passes their events to the sink task.
#[derive(Debug)]
pub(crate) struct SourceTask<S, C> {
    pub(crate) source: S,
    pub(crate) assembler: Assembler,
    pub(crate) backoff: Backoff,
    /// Rate-limits the logging of repeated failures.
    pub(crate) logged: FailureLog,
    /// The free capacity of the window.
    pub(crate) budget: Arc<WindowBudget>,
    pub(crate) status_tracker: Arc<StatusTracker>,
    /// The position that the checkpoint writer has released for reporting to the server.
    pub(crate) confirmed: watch::Receiver<Option<Lsn>>,
    pub(crate) checkpoint_writer: Arc<CheckpointWriter<C>>,
    /// Requests from outside the source, such as a pause.
    pub(crate) requests: watch::Receiver<Requests>,
    /// How many takeovers of the dead letters by another relay have already led to a new connection.
    pub(crate) handled_takeovers: u64,
    /// Whether the first connection is made despite a detected gap between slot and checkpoint.
    pub(crate) accept_gap: bool,
    /// Selects events and turns them into copies. Only set for a replay.
    pub(crate) republisher: Option<Republisher>,
    /// Decides which confirmed position is reported to the server.
    pub(crate) replay_window: ReplayWindowTracker,
    pub(crate) clock: fn() -> Timestamp,
    /// Whether a fault that needs an operator is retried once the source has connected before. A finite source returns
    /// the fault instead.
    pub(crate) waits_for_fix: bool,
    /// The gap that ended the task, if it ended without being asked to stop.
    pub(crate) gap: Option<Fault>,
    /// Where the last connection resumed, with its history; `None` before the first.
    pub(crate) resume: Option<Confirmed>,
    pub(crate) drain: DrainDeadline,
    /// The commit LSN of the transaction of which the sink task has got only some events. A stop waits for the others:
    /// another program that continues with the slot would publish the whole transaction again.
    pub(crate) unfinished: Option<Lsn>,
    /// The last position that the sink task may confirm.
    pub(crate) last_mark: Lsn,
    /// Whether the source has asked for the next connection, so that the relay stays ready meanwhile.
    pub(crate) is_routine_reconnect: bool,
}

/// Waits until a stop is requested, or nobody is left who could request it.
async fn stop_requested(stop: &mut watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}

/// Waits for a takeover or a change of the pause state that the connection has not handled yet.
async fn wait_for_request(requests: &mut watch::Receiver<Requests>, takeovers: u64, paused: bool) {
    // The sink task owns the sender, and ends together with this task.
    drop(requests.wait_for(|now| now.takeovers > takeovers || now.paused.is_some() != paused).await);
}

/// The items of frames that were received together. They go to the sink task as one channel message, which costs no
/// more than sending a single item.
struct ItemBatch<'a> {
    items: Vec<SourceItem>,
    sink_task: &'a mpsc::Sender<Vec<SourceItem>>,
}

impl ItemBatch<'_> {
    /// Sends the items to the sink task. Call this before any wait, because the sink task may need them to make
    /// progress.
    async fn flush(&mut self) {
        if !self.items.is_empty() {
            // The sink task ends before the source task only if it failed, and then this task is dropped, too.
            let _ = self.sink_task.send(std::mem::take(&mut self.items)).await;
        }
    }

    /// Reserves space in the window for an event of this size. Waits while the window is full (backpressure).
    async fn reserve_capacity(&mut self, budget: &WindowBudget, size: usize) {
        if !budget.try_reserve(size) {
            self.flush().await;
            budget.reserve(size).await;
        }
    }
}

impl<S: ChangeSource, C: Checkpoints> SourceTask<S, C> {
    /// Reads until it is asked to stop, and reconnects without limit. Dropping `items` at the end tells the sink task
    /// that no more items will come.
    ///
    /// # Errors
    ///
    /// A fault that only an operator can fix.
    pub(crate) async fn run(
        &mut self,
        items: mpsc::Sender<Vec<SourceItem>>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), Fault> {
        loop {
            // A finite source stops at once, because all of its rows may be one transaction.
            let (drain, mut cut_off) = (self.waits_for_fix.then(|| self.drain.clone()), stop.clone());
            let deadline = async {
                stop_requested(&mut cut_off).await;
                if let Some(drain) = drain {
                    tokio::time::sleep_until(drain.start(Instant::now())).await;
                }
            };
            let ended = tokio::select! {
                biased;
                () = deadline => Ok(()),
                ended = self.run_connection(&items, stop.clone()) => ended,
            };
            let Err(fault) = ended else { return Ok(()) };
            self.is_routine_reconnect = (fault.code, fault.action) == (TABLES_CHANGED, Action::Retry);
            // Beyond the checkpoint, the last rows of a dropped table would look unread. After a rename, the relay is
            // restarted before it connects again, and a work queue does not show which events it had stored.
            if self.is_routine_reconnect || fault.code == OUTBOX_RENAMED {
                tokio::time::timeout(SETTLE_TIMEOUT, self.checkpoint_writer.save_at(self.last_mark)).await.ok();
            }
            self.checkpoint_writer.set_history_verified(false);
            if self.is_routine_reconnect {
                debug!(reason = fault.summary(), "reconnecting with other tables");
                continue;
            }
            let fault = self.handle_connection_loss(fault);
            if fault.action == Action::Gap {
                if ![PUBLICATION_CHANGED, TABLES_CHANGED].contains(&fault.code) {
                    self.checkpoint_writer.record_gap(&fault).await;
                }
                // Events that were received before the gap are still stored: the missing ones must follow them, and no
                // other relay may send these again.
                self.gap = Some(fault);
                return Ok(());
            }
            if fault.action == Action::Halt {
                return Err(fault);
            }
            // The relay that has taken the slot finishes the transaction.
            self.unfinished.take_if(|_| fault.code == SLOT_ACTIVE);
            // The publication may omit rows meanwhile. Record that, so that a restart notices it.
            if self.source.skips() {
                self.checkpoint_writer.mark_skipped().await;
            }
            let pause = self.backoff.next_pause(Instant::now(), fault.retry_within);
            self.status_tracker.source_waits(pause);
            tokio::select! {
                biased;
                () = stop_requested(&mut stop) => return Ok(()),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Runs one connection, until it is lost, the sink task has ended, or a stop finds it between transactions. It can
    /// be cancelled at any point: events that were read but not passed to the sink task were not confirmed either.
    async fn run_connection(
        &mut self,
        items: &mpsc::Sender<Vec<SourceItem>>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), Fault> {
        // On its first connection, a process rereads what the slot retains, so it has no position to report yet.
        let knows_position = self.resume.is_some();
        let connect = async {
            let connected = self.open_connection().await?;
            let started = self.checkpoint_writer.store.last_start().await.map(SourceItem::Started);
            Ok::<_, Fault>([connected].into_iter().chain(started).collect())
        };
        let connected = tokio::select! {
            biased;
            () = stop_requested(&mut stop) => return Ok(()),
            connected = connect => connected?,
        };
        if items.send(connected).await.is_err() {
            return Ok(());
        }
        let mut replay_window_ticks = tokio::time::interval(self.replay_window.poll_interval());
        replay_window_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // No position is reported until the database is verified to still have what was read before.
        let (mut verified, mut paused) = (self.checkpoint_writer.is_history_verified(), false);
        loop {
            tokio::select! {
                biased;
                // 0. A stop, as soon as the sink task has whole transactions.
                () = stop_requested(&mut stop), if self.unfinished.is_none() && !self.source.is_copying() => return Ok(()),
                // 1. Report a confirmed position before reading more: the slot must not wait for a busy stream.
                Ok(()) = self.confirmed.changed(), if verified => {
                    let confirmed = *self.confirmed.borrow_and_update();
                    if let Some(lsn) = confirmed {
                        let now = Instant::now();
                        self.replay_window.confirm(lsn, now);
                        self.source.report(self.replay_window.reportable_position(now));
                    }
                }
                // 2. Another relay has taken over, which invalidates this connection, or the pause state has changed.
                () = wait_for_request(&mut self.requests, self.handled_takeovers, paused) => {
                    let requests = self.requests.borrow();
                    if requests.takeovers > self.handled_takeovers {
                        let what = "another relay has taken over the dead letters: reconnecting";
                        return Err(Fault::new(DEAD_LETTERS_TAKEN, what));
                    }
                    paused = requests.paused.is_some();
                }
                // 3. With a replay window, the position to report also moves with time.
                _ = replay_window_ticks.tick(), if self.replay_window.is_on() && verified => self.report_position(),
                // 4. The stream itself; during a pause, only to the end of the transaction.
                frame = self.source.next(), if !paused || self.assembler.in_transaction() || self.source.is_copying() => {
                    self.handle_frames(frame?, items, &stop).await?;
                    if !verified && self.assembler.known.is_verified() {
                        verified = true;
                        self.checkpoint_writer.set_history_verified(true);
                        if knows_position {
                            self.report_position();
                        }
                    }
                }
            }
        }
    }

    /// Reports to the server the latest position that the replay window allows.
    fn report_position(&mut self) {
        self.source.report(self.replay_window.reportable_position(Instant::now()));
    }

    /// Handles a frame and all others that were received with it, and sends the resulting items as one batch.
    async fn handle_frames(
        &mut self,
        first: Frame,
        items: &mpsc::Sender<Vec<SourceItem>>,
        stop: &watch::Receiver<bool>,
    ) -> Result<(), Fault> {
        let (mut next, mut received) = (Some(Ok(first)), Lsn::ZERO);
        let mut batch = ItemBatch { items: Vec::new(), sink_task: items };
        while let Some(frame) = next {
            // The transactions up to here are complete, even if their position cannot be confirmed yet.
            let (mut complete_to, mut held) = (None, None);
            // Convert the frame before any await. Otherwise it would be copied into the state of the future.
            let step = match frame {
                Ok(Frame::Change { wal_end, size, change }) => {
                    received = received.max(wal_end);
                    if let SourceChange::Commit { commit_lsn, .. } = &change {
                        complete_to = Some(*commit_lsn);
                        // Until the checkpoint has passed the first rows of a new table, a crash costs a catch-up.
                        if self.waits_for_fix && commit_lsn.is_from_table() {
                            self.checkpoint_writer.hurry_to(Lsn(commit_lsn.0 + 1));
                        }
                    }
                    self.assembler.handle_change(change, size)
                }
                Ok(Frame::Keepalive { wal_end }) => {
                    received = received.max(wal_end);
                    self.assembler.known.check_keepalive(wal_end).map(|()| {
                        // A keepalive counts as a commit only between transactions, and once the history is verified.
                        let is_confirmable = !self.assembler.in_transaction() && self.assembler.known.is_verified();
                        if is_confirmable { AssemblerStep::Commit(wal_end) } else { AssemblerStep::Nothing }
                    })
                }
                Ok(Frame::Horizon(snapshot)) => {
                    self.checkpoint_writer.add_snapshot(snapshot);
                    Ok(AssemblerStep::Nothing)
                }
                Ok(Frame::Held { bytes }) => {
                    held = Some(bytes);
                    Ok(AssemblerStep::Nothing)
                }
                Ok(Frame::Tables(tables)) => {
                    self.assembler.follow_tables(&tables.outbox);
                    batch.items.push(SourceItem::Tables(Arc::clone(&tables.outbox)));
                    self.checkpoint_writer.set_tables(tables);
                    Ok(AssemblerStep::Nothing)
                }
                Ok(Frame::Event(message)) => Ok(AssemblerStep::Event(message)),
                Err(fault) => Err(fault),
            };
            match step {
                Ok(AssemblerStep::Nothing) => {}
                Ok(step @ AssemblerStep::Commit(end_lsn)) => {
                    complete_to = complete_to.or(Some(end_lsn));
                    self.handle_step(step, &mut batch).await;
                }
                Ok(step) => {
                    if self.waits_for_fix && matches!(step, AssemblerStep::Event(_) | AssemblerStep::Refused(_)) {
                        self.unfinished = self.assembler.current_commit_lsn();
                    }
                    self.handle_step(step, &mut batch).await;
                }
                Err(fault) => {
                    // Send what was assembled so far: after the reconnect, the assembler skips these events as seen.
                    batch.flush().await;
                    return Err(fault);
                }
            }
            // Rows that the source holds share the window's memory, so it reads on only once they would fit.
            if let Some(bytes) = held {
                batch.reserve_capacity(&self.budget, bytes).await;
                self.budget.release(1, bytes);
            }
            if let Some(complete_to) = complete_to {
                self.unfinished.take_if(|commit_lsn| *commit_lsn <= complete_to);
                // Under load, the received frames rarely end with a commit.
                if self.unfinished.is_none() && *stop.borrow() {
                    break;
                }
            }
            next = self.source.ready();
        }
        batch.flush().await;
        self.status_tracker.received(received);
        Ok(())
    }

    /// Adds the item for one assembler step to the batch, after reserving window space for it.
    async fn handle_step(&mut self, step: AssemblerStep, batch: &mut ItemBatch<'_>) {
        let item = match step {
            AssemblerStep::Nothing => None,
            AssemblerStep::Ignored(operation) => {
                self.status_tracker.metrics.ignored.with_label_values(&[operation.label()]).inc();
                None
            }
            AssemblerStep::Dropped(_) => {
                self.status_tracker.metrics.ignored.with_label_values(&[DROPPED]).inc();
                self.assembler.current_commit_lsn().map(SourceItem::Dropped)
            }
            AssemblerStep::Seen => {
                // In a replay of a range, the event may be outside the range.
                if self.republisher.is_none() {
                    self.status_tracker.metrics.skipped.inc();
                }
                None
            }
            AssemblerStep::Commit(end_lsn) => {
                self.last_mark = end_lsn;
                Some(SourceItem::Mark(end_lsn))
            }
            AssemblerStep::Refused(event) => match &self.republisher {
                Some(republisher) => {
                    republisher.report_omitted(&event);
                    None
                }
                None => {
                    batch.reserve_capacity(&self.budget, event.raw.size()).await;
                    Some(SourceItem::Refused(event))
                }
            },
            AssemblerStep::Event(message) => {
                let message = match &mut self.republisher {
                    Some(republisher) => {
                        if republisher.may_wait() {
                            batch.flush().await;
                        }
                        republisher.copy_if_selected(message).await
                    }
                    None => Some(message),
                };
                let Some(message) = message else { return };
                // Backpressure: if the window is full, reading stops here, and the server stops sending.
                batch.reserve_capacity(&self.budget, message.size()).await;
                Some(SourceItem::Message(message))
            }
        };
        batch.items.extend(item);
    }

    /// Returns a confirmed position with its history (cluster and timeline). It is at least the position where the last
    /// connection resumed, since a slot may lose a reported position.
    pub(crate) fn with_history(&self, lsn: Option<Lsn>) -> Option<Confirmed> {
        let Confirmed { history, lsn: resumed } = self.resume?;
        Some(Confirmed { history, lsn: lsn.map_or(resumed, |lsn| lsn.max(resumed)) })
    }

    /// Returns the last position to report to the server, in the form of [`with_history`](Self::with_history). There is
    /// none after a lost connection, because the database may have been restored to an earlier state since.
    pub(crate) fn final_position(&mut self, lsn: Option<Lsn>) -> Option<Confirmed> {
        let last = self.with_history(lsn).filter(|_| self.checkpoint_writer.is_history_verified())?;
        let now = Instant::now();
        self.replay_window.confirm(last.lsn, now);
        Some(Confirmed { lsn: self.replay_window.reportable_position(now), ..last }).filter(|last| last.lsn > Lsn::ZERO)
    }

    /// Records and logs a lost or failed connection, and returns the fault with the action to take.
    fn handle_connection_loss(&mut self, fault: Fault) -> Fault {
        // Once the source has run, an operator can fix the cause without a restart.
        let waits_for_fix = self.waits_for_fix && fault.action == Action::Halt && self.resume.is_some();
        let fault = if waits_for_fix { Fault { action: Action::Retry, ..fault } } else { fault };
        let was_open = self.status_tracker.source_fault(&fault) == ConnectionState::Open;
        if was_open {
            self.status_tracker.metrics.reconnects.with_label_values(&["postgres"]).inc();
        }
        let (error, code, hint) = (fault.summary(), fault.code, fault.printed_hint().map(display));
        match (fault.action, self.backoff.attempts()) {
            _ if code == TABLES_CHANGED => debug!(%code, error, "source stopped"),
            // The caller knows whether the change is only a new table, and logs it accordingly.
            (Action::Gap, _) if code == PUBLICATION_CHANGED => debug!(%code, error, "source stopped"),
            // The relay recovers from some gaps by itself. For the others, the caller prints the hint.
            (Action::Gap, _) => warn!(%code, error, "source stopped at a gap: events may be missing from the stream"),
            // The caller logs it when it ends the process.
            (Action::Halt, _) => debug!(%code, error, "source failed permanently"),
            (_, attempts) if self.logged.should_log(code) => {
                if was_open {
                    warn!(%code, error, hint, attempts, "source lost; reconnecting");
                } else if code == SLOT_ACTIVE && self.source.has_met_relay() {
                    info!(%code, error, hint, attempts, "another relay is active; waiting to take over");
                } else if code == SLOT_ACTIVE {
                    warn!(%code, error, hint, attempts, "the source has another reader; waiting to take over");
                } else {
                    warn!(%code, error, hint, attempts, "could not connect to the source; retrying");
                }
            }
            (_, attempts) => debug!(%code, error, attempts, "source still lost"),
        }
        fault
    }
}

#[cfg(test)]
mod tests;

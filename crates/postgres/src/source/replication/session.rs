//! A streaming replication session, as the pipeline sees it. It receives batches from the task that owns the socket,
//! decodes them, and returns one *frame* at a time: a change, a keepalive or a snapshot. It holds events back until
//! their transaction is visible to other sessions, so that a consumer can find the rows committed with them.
//!
//! With `streaming`, the server sends large transactions before their commit. If such a transaction cannot be
//! reassembled safely, the session reads it again without streaming, over a new connection. That is a *fallback*. The
//! *watcher* is the task that polls the server and verifies the publication.

use std::future::{Future, ready};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pipeline::tables::TableSet;
use waljet_pipeline::{Frame, SnapshotAtLsn, SourceChange};

use crate::connect::control_connection::ControlConnection;
use crate::connect::dial::ServerSocket;
use crate::connect::row::{flag, text};
use crate::connect::wire::Wire;
use crate::error;
use crate::error::CONNECTION_LOST;
use crate::options::{DEFAULT_SILENCE_TIMEOUT, SourceOptions};
use crate::source::replication::batch::{Budget, FrameBatch, Received};
use crate::source::replication::decode::ChangeDecoder;
use crate::source::replication::follower::{Following, Question};
use crate::source::replication::in_progress::{Fallback, InProgress, StreamingOutcome, Unverified};
use crate::source::replication::publication_watch::VerificationStatus;
use crate::source::replication::reader::{CloseRequest, ReaderChannels, ReaderOptions, SocketReader};
use crate::source::replication::relations::Relations;
use crate::source::replication::savepoints::SavepointCheck;
use crate::source::replication::state::SourceState;
use crate::source::replication::status_guard::StatusGuard;
use crate::source::replication::visibility::{VisibilityBarrier, VisibilityWait};
use crate::source::replication::walsender::Walsender;

/// How many batches may wait, whatever their size.
const MAX_QUEUED_BATCHES: usize = 256;
/// A new connection decodes all WAL that the slot retains, and events wait meanwhile. If the slot retains more than
/// this, reconnecting to turn streaming back on is not worthwhile.
const MAX_DECODED_AGAIN: u64 = 256 * 1024 * 1024;

/// Start options of a session.
#[derive(Clone, Debug)]
pub(crate) struct SessionStart {
    /// Where the stream starts.
    pub(crate) start: Lsn,
    /// The position that was last reported as flushed.
    pub(crate) reported: Lsn,
    /// How many bytes of received frames may wait.
    pub(crate) read_budget: usize,
    pub(crate) timeouts: SessionTimeouts,
    /// `None` in a replay, which reports no position as flushed and so never counts as a standby.
    pub(crate) guard: Option<StatusGuard>,
}

/// What the watcher of a session reports.
#[derive(Debug)]
pub(crate) struct WatcherReports {
    /// The latest snapshot, with a position up to which the server is verified to have skipped no rows.
    pub(crate) snapshots: watch::Receiver<Option<SnapshotAtLsn>>,
    /// A fault that must end the session.
    pub(crate) end: mpsc::Receiver<Fault>,
    /// The state of the slot.
    pub(crate) state: watch::Receiver<SourceState>,
}

/// A streaming replication connection. The session replaces the connection to turn `streaming` off or on.
#[derive(Debug)]
pub(crate) struct ReplicationSession {
    reader: ReaderHandle,
    /// The rest of the current batch.
    current: std::vec::IntoIter<Received>,
    /// A transaction that waits for the status of its savepoints. The rest of its batch waits with its frames, so that
    /// no later commit or keepalive moves the position past it.
    unverified: Option<(SavepointCheck, Unverified)>,
    /// `None` in a replay, and if `wait_until_visible` is off.
    barrier: Option<VisibilityBarrier>,
    /// The event that `barrier` holds back. No later commit or keepalive may move the position past it.
    held: Option<Box<HeldEvent>>,
    changes: ChangeDecoder,
    start_options: SessionStart,
    verification: watch::Receiver<VerificationStatus>,
    reports: Option<WatcherReports>,
    /// `None` in a replay.
    walsender: Option<Walsender>,
    /// `None` unless tables come and go.
    following: Option<Following>,
    /// The number of the follower's last question, and whether it is open.
    asked: (u64, bool),
    /// The tables to name before any other frame.
    tables: Option<Arc<TableSet>>,
    /// Ends all tasks when dropped.
    tasks: JoinSet<()>,
}

/// An event that waits until its transaction is visible.
#[derive(Debug)]
struct HeldEvent {
    wait: VisibilityWait,
    frame: Frame,
}

/// The task that reads one connection. Dropping this closes the connection.
#[derive(Debug)]
struct ReaderHandle {
    batches: mpsc::Receiver<Result<FrameBatch, Fault>>,
    budget: Arc<Budget>,
    flushed: watch::Sender<Lsn>,
    closing: oneshot::Sender<CloseRequest>,
    _task: JoinSet<()>,
}

impl ReaderHandle {
    /// Starts the task, which first waits for its connection.
    fn spawn(
        wire: impl Future<Output = Result<Wire<ServerSocket>, Fault>> + Send + 'static,
        start_options: SessionStart,
        verification: watch::Receiver<VerificationStatus>,
    ) -> Self {
        let SessionStart { start, reported, read_budget, timeouts, guard } = start_options;
        let (batch_sender, batches) = mpsc::channel(MAX_QUEUED_BATCHES);
        let (flushed, flushed_receiver) = watch::channel(reported);
        let (closing, closing_receiver) = oneshot::channel();
        let budget = Arc::new(Budget::new(read_budget.max(1)));
        let channels = ReaderChannels {
            batches: batch_sender,
            budget: budget.clone(),
            flushed: flushed_receiver,
            verification,
            closing: closing_receiver,
        };
        let options = ReaderOptions {
            start,
            feedback_interval: timeouts.feedback_interval,
            ping_after: timeouts.dead_after / 2,
            dead_after: timeouts.dead_after,
            guard,
        };
        let mut task = JoinSet::new();
        task.spawn(async move {
            match wire.await {
                Ok(wire) => SocketReader::new(wire.stream, wire.frames, options, channels).run().await,
                // Always retry: the source then connects anew with all its checks, which report any lasting fault.
                Err(fault) => drop(channels.batches.try_send(Err(Fault { action: Action::Retry, ..fault }))),
            }
        });
        Self { batches, budget, flushed, closing, _task: task }
    }
}

impl ReplicationSession {
    /// Starts the task that reads the stream.
    pub(crate) fn start(
        wire: Wire<ServerSocket>,
        start_options: SessionStart,
        relations: Relations,
        verification: watch::Receiver<VerificationStatus>,
    ) -> Self {
        Self {
            reader: ReaderHandle::spawn(ready(Ok(wire)), start_options.clone(), verification.clone()),
            current: Vec::new().into_iter(),
            unverified: None,
            barrier: None,
            held: None,
            changes: ChangeDecoder::new(relations, start_options.start),
            start_options,
            verification,
            reports: None,
            walsender: None,
            following: None,
            asked: (0, false),
            tables: None,
            tasks: JoinSet::new(),
        }
    }

    /// Records how the connection was started, and the transaction for which streaming is off.
    pub(crate) fn set_walsender(&mut self, walsender: Walsender, fallback: Option<Fallback>) {
        let messages = walsender.options.messages.clone();
        self.changes.in_progress = walsender.values.streaming.then(|| InProgress::new(messages));
        (self.walsender, self.changes.fallback) = (Some(walsender), fallback);
    }

    /// Returns the transaction that the next session must read without streaming, too.
    pub(crate) fn fallback(&self) -> Option<Fallback> {
        self.changes.fallback
    }

    /// Adds a task that ends with the session.
    pub(crate) fn with_task(mut self, task: impl Future<Output = ()> + Send + 'static) -> Self {
        self.tasks.spawn(task);
        self
    }

    /// Adds the watcher and its reports.
    pub(crate) fn with_watcher(
        self,
        watcher: impl Future<Output = ()> + Send + 'static,
        reports: WatcherReports,
    ) -> Self {
        Self { reports: Some(reports), ..self.with_task(watcher) }
    }

    /// Names the tables in the first frame, and adopts those that a follower finds later.
    pub(super) fn follow(&mut self, tables: Arc<TableSet>, following: Following) {
        (self.tables, self.following) = (Some(tables), Some(following));
        self.changes.descriptions = Some(Box::default());
    }

    /// Adopts the follower's tables if they are new. Waits for them if the decoder has met an unknown table.
    async fn adopt_tables(&mut self) -> Result<(), Fault> {
        let (Some(Following { questions, adoptions }), Some(reports)) = (&mut self.following, &mut self.reports) else {
            return Ok(());
        };
        if let Some(transaction) = self.changes.waits_for_tables() {
            if !self.asked.1 {
                self.asked = (self.asked.0 + 1, true);
                questions.send_replace(Some(Question { number: self.asked.0, transaction }));
            }
            tokio::select! {
                biased;
                Some(fault) = reports.end.recv() => return Err(fault),
                changed = adoptions.changed() => changed.map_err(|_| unconnected())?,
            }
        } else if !adoptions.has_changed().unwrap_or(false) {
            return Ok(());
        }
        if let Some(adoption) = adoptions.borrow_and_update().clone() {
            self.asked.1 &= adoption.answers < self.asked.0;
            self.changes.adopt(adoption.relations.clone(), !self.asked.1);
            self.tables = Some(Arc::clone(&adoption.tables));
        }
        Ok(())
    }

    /// Holds events back until their transaction is visible, unless `barrier` is `None`.
    pub(crate) fn with_visibility_barrier(self, barrier: Option<VisibilityBarrier>) -> Self {
        Self { barrier, ..self }
    }

    /// Waits for the next frame. After a fault, the session cannot be used any more.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no frame.
    pub(crate) async fn next_frame(&mut self) -> Result<Frame, Fault> {
        loop {
            if let Some(frame) = self.next_buffered() {
                return frame;
            }
            if let Some(frame) = self.release_held_event().await? {
                return Ok(frame);
            }
            self.adopt_tables().await?;
            if self.tables.is_some() {
                continue;
            }
            // A streamed transaction is released if its savepoints were committed, and otherwise read again.
            if let Some((check, transaction)) = &mut self.unverified {
                let outcome = match check.wait_for_result().await {
                    Ok(()) => StreamingOutcome::Committed(std::mem::take(&mut transaction.frames)),
                    Err(reason) => StreamingOutcome::Fallback(Fallback {
                        xid: transaction.xid,
                        lsn: transaction.commit_lsn,
                        reason,
                    }),
                };
                self.unverified = None;
                self.apply_outcome(outcome);
                continue;
            }
            // A snapshot is not urgent, so it is only returned between batches. Even an idle server sends a keepalive
            // each second.
            if let Some(WatcherReports { snapshots, .. }) = &mut self.reports
                && snapshots.has_changed().unwrap_or(false)
                && let Some(snapshot) = snapshots.borrow_and_update().clone()
            {
                return Ok(Frame::Horizon(snapshot));
            }
            // Wait for the next batch. After a fallback, also watch the slot, to turn streaming on again. That is only
            // possible between transactions.
            let resumable_fallback = self.changes.fallback.filter(|_| !self.changes.in_transaction());
            let mut adoptions = self.following.as_ref().map(|following| following.adoptions.clone());
            let adopted = OptionFuture::from(adoptions.as_mut().map(watch::Receiver::changed));
            let batch = match &mut self.reports {
                Some(WatcherReports { end, state, .. }) => tokio::select! {
                    biased;
                    // Later frames must not be processed any more.
                    Some(fault) = end.recv() => return Err(fault),
                    Some(Ok(())) = adopted => continue,
                    Ok(()) = state.changed(), if resumable_fallback.is_some() => {
                        if resumable_fallback.is_some_and(|fallback| can_resume_streaming(fallback, &state.borrow())) {
                            tracing::info!("large transactions are streamed again");
                            self.reconnect(None);
                        }
                        continue;
                    }
                    batch = self.reader.batches.recv() => batch,
                },
                None => self.reader.batches.recv().await,
            };
            match batch {
                Some(Ok(batch)) => {
                    self.reader.budget.release(batch.bytes);
                    self.current = batch.frames.into_iter();
                }
                Some(Err(fault)) if fault.code == error::SYNCHRONOUS_STANDBY => return Err(fault),
                Some(Err(fault)) => {
                    let Some(fallback) = self.changes.in_progress.as_ref().and_then(InProgress::interrupted) else {
                        return Err(fault);
                    };
                    // The connection failed in the middle of a streamed block. That could repeat at the same row each
                    // time, even one that is never committed, so the next session reads without streaming.
                    self.changes.fallback = Some(log_fallback(fallback));
                    return Err(Fault { action: Action::Retry, ..fault });
                }
                None => {
                    let what = "the task that reads the replication stream has ended";
                    return Err(Fault::new(CONNECTION_LOST, what));
                }
            }
        }
    }

    /// Waits until the held event may be published, and returns it, or `None` at once if no event is held. Meanwhile,
    /// the reader keeps sending status updates.
    async fn release_held_event(&mut self) -> Result<Option<Frame>, Fault> {
        let (Some(held), Some(barrier)) = (&mut self.held, &mut self.barrier) else { return Ok(None) };
        let ended = OptionFuture::from(self.reports.as_mut().map(|reports| reports.end.recv()));
        tokio::select! {
            biased;
            finished = barrier.finish_wait(&mut held.wait) => finished?,
            Some(Some(fault)) = ended => return Err(fault),
        }
        Ok(self.held.take().map(|held| held.frame))
    }

    /// Returns the next frame of the current batch. Returns `None` if the batch is used up, or if the rest of it must
    /// wait for a transaction to become visible or for the status of its savepoints.
    #[inline]
    pub(crate) fn next_buffered(&mut self) -> Option<Result<Frame, Fault>> {
        if self.held.is_some() {
            return None;
        }
        loop {
            let frame = match self.changes.final_rows.pop() {
                Some(released) => Some(Ok(released)),
                None if self.tables.is_some() => self.tables.take().map(Frame::Tables).map(Ok),
                None if self.changes.has_due_description() => self.changes.describe_again(),
                None if self.changes.waits_for_tables().is_some() => return None,
                None => {
                    let received = self.current.next()?;
                    self.process(received)
                }
            };
            // If this is the first event of a transaction that is not visible yet, hold it back with all that follows.
            // `next_frame` then waits for it.
            if let (Some(barrier), Some(Ok(Frame::Change { change, .. }))) = (&mut self.barrier, &frame)
                && let Some(wait) = barrier.start_wait_if_needed(change)
                && let Some(Ok(frame)) = frame
            {
                self.held = Some(Box::new(HeldEvent { wait, frame }));
                return None;
            }
            if frame.is_some() {
                return frame;
            }
        }
    }

    /// Decodes what was received. Returns `None` if that results in no frame yet.
    #[inline]
    fn process(&mut self, received: Received) -> Option<Result<Frame, Fault>> {
        match received {
            Received::Message { wal_end, data } => match self.changes.process_streamed(wal_end, &data) {
                None => self.changes.decode(wal_end, data),
                Some(Ok(outcome)) => {
                    self.apply_outcome(outcome);
                    None
                }
                Some(Err(fault)) => Some(Err(fault)),
            },
            Received::Unrelated { count } => {
                self.changes.final_rows.push(Lsn::ZERO, 0, SourceChange::Unrelated { count }).map(Ok)
            }
            Received::Keepalive { wal_end } => {
                if !self.changes.in_transaction() {
                    self.changes.returned = self.changes.returned.max(wal_end);
                }
                Some(Ok(Frame::Keepalive { wal_end }))
            }
        }
    }

    /// Acts on the result of a streamed message: queues a committed transaction, checks its savepoints, or reconnects.
    #[cold]
    fn apply_outcome(&mut self, outcome: StreamingOutcome) {
        match outcome {
            StreamingOutcome::Nothing => {}
            StreamingOutcome::Committed(mut frames) => {
                frames.extend(&mut self.current);
                self.current = frames.into_iter();
            }
            StreamingOutcome::CommittedIf(subxids, mut transaction) => {
                transaction.frames.extend(&mut self.current);
                self.unverified = Some((SavepointCheck::start(self.walsender.clone(), subxids), transaction));
            }
            StreamingOutcome::Fallback(fallback) => self.reconnect(Some(log_fallback(fallback))),
        }
    }

    /// Continues after the last returned transaction over a new connection: with streaming, unless there is a fallback.
    fn reconnect(&mut self, fallback: Option<Fallback>) {
        let Some(mut walsender) = self.walsender.take() else { return };
        walsender.values.streaming = fallback.is_none();
        self.set_walsender(walsender.clone(), fallback);
        let reported = *self.reader.flushed.borrow();
        let start = self.changes.returned.max(reported);
        // The old connection keeps the slot until the new one has logged in, so that no other relay takes over. The old
        // reader is parked in this channel, and `replace` closes it by dropping the receiver.
        let (old_reader_sender, old_reader_receiver) = oneshot::channel();
        let wire = Box::pin(walsender.replace(start, move || drop(old_reader_receiver)));
        let new = ReaderHandle::spawn(
            wire,
            SessionStart { start, reported, ..self.start_options.clone() },
            self.verification.clone(),
        );
        drop(old_reader_sender.send(std::mem::replace(&mut self.reader, new)));
        self.current = Vec::new().into_iter();
    }

    /// Sets the position to report as flushed.
    pub(crate) fn report_flushed(&self, flushed: Lsn) {
        self.reader.flushed.send_replace(flushed);
    }

    /// Reports a last position and ends the stream.
    pub(crate) async fn close(self, flushed: Lsn) {
        let (done, result) = oneshot::channel();
        // Errors are only logged: the caller checks the slot afterwards.
        if self.reader.closing.send(CloseRequest { flushed, done }).is_ok()
            && let Ok(Err(fault)) = result.await
        {
            tracing::debug!(error = fault.summary(), "no reply to the final status update");
        }
    }
}

/// Returns whether streaming may be turned on again. Once `restart_lsn` is past the transaction of the fallback, a new
/// connection does not decode that transaction again, so it cannot cause another fallback.
fn can_resume_streaming(fallback: Fallback, state: &SourceState) -> bool {
    let Some(slot) = &state.slot else { return false };
    slot.restart_lsn > Some(fallback.lsn) && slot.retained_bytes <= Some(MAX_DECODED_AGAIN)
}

fn log_fallback(fallback: Fallback) -> Fallback {
    tracing::info!(xid = %fallback.xid, reason = fallback.reason, "reading a large transaction again, without streaming");
    fallback
}

/// Returns the fault for a source that is read without a connection.
pub(crate) fn unconnected() -> Fault {
    Fault::new(CONNECTION_LOST, "could not read the outbox: the source is not connected to PostgreSQL")
}

/// Timeouts and intervals that depend on the server's `wal_sender_timeout`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionTimeouts {
    /// The longest time between two status updates.
    pub(crate) feedback_interval: Duration,
    /// How long the server may be silent before the connection counts as dead.
    pub(crate) dead_after: Duration,
    /// The `wal_sender_timeout` that the session sets for itself; `None` to keep the server's.
    pub(crate) own_sender_timeout: Option<Duration>,
}

impl SessionTimeouts {
    /// Reads the server's settings.
    pub(crate) async fn read(control: &ControlConnection, options: &SourceOptions) -> Result<Self, Fault> {
        let sql = "SELECT setting, setting = boot_val AS is_default,
            source IN ('client', 'user', 'database user') AS is_for_relay
            FROM pg_settings WHERE name = 'wal_sender_timeout'";
        let row = control.row("read wal_sender_timeout", sql).await?;
        let millis = text(&row, "setting").parse().map_err(error::protocol)?;
        let server_timeout = Duration::from_millis(millis);
        // Override the timeout only to shorten it, and not if it was set for this role or connection.
        let may_override =
            |own: &Duration| !flag(&row, "is_for_relay") && (server_timeout.is_zero() || *own < server_timeout);
        // Use the configured limit. Without one, waljet replaces only PostgreSQL's built-in default.
        let instead_of_default = options.default_sender_timeout.filter(|_| flag(&row, "is_default"));
        let own_sender_timeout = options.longest_sender_timeout.or(instead_of_default).filter(may_override);
        // Derive `dead_after` from the server's timeout: our shorter one does not make a busy server respond sooner.
        let dead_after = Self::new(server_timeout, options).dead_after;
        Ok(Self { dead_after, own_sender_timeout, ..Self::new(own_sender_timeout.unwrap_or(server_timeout), options) })
    }

    /// A `sender_timeout` of zero means that the server has none.
    fn new(sender_timeout: Duration, options: &SourceOptions) -> Self {
        let timeout = if sender_timeout.is_zero() { DEFAULT_SILENCE_TIMEOUT } else { sender_timeout };
        Self {
            feedback_interval: options.feedback_interval.min(timeout / 4).max(Duration::from_millis(10)),
            dead_after: options.dead_after.unwrap_or(timeout),
            own_sender_timeout: None,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing value fails the test")]
mod tests {
    use super::*;
    use crate::connect::options::ConnectOptions;
    use crate::options::DEFAULT_FEEDBACK_INTERVAL;

    fn options() -> SourceOptions {
        let connect = ConnectOptions::parse("host=h user=u").unwrap();
        SourceOptions::new(connect, "w", "w", Vec::new())
    }

    #[test]
    fn status_goes_out_four_times_within_the_servers_patience() {
        let timeouts = |millis| SessionTimeouts::new(Duration::from_millis(millis), &options());
        assert_eq!(timeouts(60_000).feedback_interval, DEFAULT_FEEDBACK_INTERVAL);
        assert_eq!(timeouts(60_000).dead_after, Duration::from_secs(60));
        assert_eq!(timeouts(2_000).feedback_interval, Duration::from_millis(500));
        assert_eq!(
            (timeouts(0).feedback_interval, timeouts(0).dead_after),
            (DEFAULT_SILENCE_TIMEOUT / 4, DEFAULT_SILENCE_TIMEOUT)
        );
    }
}

//! A replication connection that streams: the consumer's side of the task that owns its socket.

use std::future::{Future, ready};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pipeline::{Frame, Horizon, SourceChange};

use crate::connect::control::Control;
use crate::connect::dial::Stream;
use crate::connect::row::{flag, text};
use crate::connect::wire::Wire;
use crate::error;
use crate::error::CONNECTION_LOST;
use crate::options::{DEFAULT_DEAD_AFTER, SourceOptions};
use crate::source::replication::batch::{Batch, Budget, Received};
use crate::source::replication::decode::Changes;
use crate::source::replication::in_progress::{Fallback, InProgress, Outcome, Unverified};
use crate::source::replication::reader::{Closing, Reader, ReaderChannels, ReaderOptions};
use crate::source::replication::relations::Relations;
use crate::source::replication::savepoints::SavepointCheck;
use crate::source::replication::state::SourceState;
use crate::source::replication::visibility::{VisibilityGate, VisibilityWait};
use crate::source::replication::walsender::Walsender;
use crate::source::replication::watch::Proof;

/// How many batches may wait, whatever their size.
const BATCHES: usize = 256;
/// A new connection decodes all WAL that the slot keeps, while events wait. With more than this, it is better to stay
/// without streaming.
const MAX_DECODED_AGAIN: u64 = 256 * 1024 * 1024;

/// Start options of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionStart {
    /// Where the stream starts.
    pub(crate) start: Lsn,
    /// The position that was last reported as flushed.
    pub(crate) reported: Lsn,
    /// How many bytes of received frames may wait.
    pub(crate) read_budget: usize,
    pub(crate) limits: Limits,
}

/// What the watcher of a session reports.
#[derive(Debug)]
pub(crate) struct WatcherReports {
    /// Which transactions are visible, up to a position that is proven to be complete.
    pub(crate) horizon: watch::Receiver<Option<Horizon>>,
    /// A fault that must end the session.
    pub(crate) end: mpsc::Receiver<Fault>,
    /// The state of the slot.
    pub(crate) state: watch::Receiver<SourceState>,
}

/// A replication connection that streams, and those that replace it to turn `streaming` off or on.
#[derive(Debug)]
pub(crate) struct Session {
    reader: ReaderHandle,
    current: std::vec::IntoIter<Received>,
    /// A transaction that waits for the status of its savepoints. The rest of its batch waits with its frames, so that
    /// no later commit or keepalive moves the position past it.
    unverified: Option<(SavepointCheck, Unverified)>,
    /// `None` in a replay, and if `wait_until_visible` is off.
    gate: Option<VisibilityGate>,
    held: Option<Box<HeldEvent>>,
    changes: Changes,
    start_options: SessionStart,
    proof: watch::Receiver<Proof>,
    reports: Option<WatcherReports>,
    /// `None` in a replay.
    walsender: Option<Walsender>,
    /// Ends all tasks when dropped.
    tasks: JoinSet<()>,
}

/// An event that waits until its transaction is visible.
#[derive(Debug)]
struct HeldEvent {
    wait: VisibilityWait,
    frame: Frame,
    /// The rest of its batch. No later commit or keepalive may move the position past the event.
    rest: std::vec::IntoIter<Received>,
}

/// The task that reads one connection. Dropping this closes the connection.
#[derive(Debug)]
struct ReaderHandle {
    batches: mpsc::Receiver<Result<Batch, Fault>>,
    budget: Arc<Budget>,
    flushed: watch::Sender<Lsn>,
    closing: oneshot::Sender<Closing>,
    _task: JoinSet<()>,
}

impl ReaderHandle {
    /// Starts the task, which first waits for its connection.
    fn spawn(
        wire: impl Future<Output = Result<Wire<Stream>, Fault>> + Send + 'static,
        start_options: SessionStart,
        proof: watch::Receiver<Proof>,
    ) -> Self {
        let SessionStart { start, reported, read_budget, limits } = start_options;
        let (batch_sender, batches) = mpsc::channel(BATCHES);
        let (flushed, flushed_receiver) = watch::channel(reported);
        let (closing, closing_receiver) = oneshot::channel();
        let budget = Arc::new(Budget::new(read_budget.max(1)));
        let channels = ReaderChannels {
            batches: batch_sender,
            budget: budget.clone(),
            flushed: flushed_receiver,
            proof,
            closing: closing_receiver,
        };
        let options = ReaderOptions {
            start,
            feedback_interval: limits.feedback_interval,
            ping_after: limits.dead_after / 2,
            dead_after: limits.dead_after,
        };
        let mut task = JoinSet::new();
        task.spawn(async move {
            match wire.await {
                Ok(wire) => Reader::new(wire.stream, wire.frames, options, channels).run().await,
                // The checks of the next connection decide how serious it is.
                Err(fault) => drop(channels.batches.try_send(Err(Fault { action: Action::Retry, ..fault }))),
            }
        });
        Self { batches, budget, flushed, closing, _task: task }
    }
}

impl Session {
    /// Starts the task that reads the stream.
    pub(crate) fn start(
        wire: Wire<Stream>,
        start_options: SessionStart,
        relations: Relations,
        proof: watch::Receiver<Proof>,
    ) -> Self {
        Self {
            reader: ReaderHandle::spawn(ready(Ok(wire)), start_options, proof.clone()),
            current: Vec::new().into_iter(),
            unverified: None,
            gate: None,
            held: None,
            changes: Changes::new(relations, start_options.start),
            start_options,
            proof,
            reports: None,
            walsender: None,
            tasks: JoinSet::new(),
        }
    }

    /// Says how the connection was started, and for which transaction it has no streaming.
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
    pub(crate) fn with(mut self, task: impl Future<Output = ()> + Send + 'static) -> Self {
        self.tasks.spawn(task);
        self
    }

    /// Adds the watcher and its reports.
    pub(crate) fn watched(self, watcher: impl Future<Output = ()> + Send + 'static, reports: WatcherReports) -> Self {
        Self { reports: Some(reports), ..self.with(watcher) }
    }

    /// Holds events back until their transaction is visible, if there is a gate.
    pub(crate) fn gated(self, gate: Option<VisibilityGate>) -> Self {
        Self { gate, ..self }
    }

    /// Waits for the next frame. After a fault, the session cannot be used any more.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no frame.
    pub(crate) async fn next(&mut self) -> Result<Frame, Fault> {
        loop {
            if let Some(frame) = self.ready() {
                return frame;
            }
            if let Some(frame) = self.release_held_event().await? {
                return Ok(frame);
            }
            if let Some((check, transaction)) = &mut self.unverified {
                let outcome = match check.answer().await {
                    Ok(()) => Outcome::Committed(std::mem::take(&mut transaction.frames)),
                    Err(reason) => {
                        Outcome::Fallback(Fallback { xid: transaction.xid, lsn: transaction.commit_lsn, reason })
                    }
                };
                self.unverified = None;
                self.follow(outcome);
                continue;
            }
            // This is not urgent, so it is sent before the next batch. Even an idle server sends a keepalive each
            // second.
            if let Some(WatcherReports { horizon, .. }) = &mut self.reports
                && horizon.has_changed().unwrap_or(false)
                && let Some(horizon) = horizon.borrow_and_update().clone()
            {
                return Ok(Frame::Horizon(horizon));
            }
            let may_return = self.changes.fallback.filter(|_| !self.changes.in_transaction());
            let batch = match &mut self.reports {
                Some(WatcherReports { end, state, .. }) => tokio::select! {
                    biased;
                    // Later frames must not be processed any more.
                    Some(fault) = end.recv() => return Err(fault),
                    Ok(()) = state.changed(), if may_return.is_some() => {
                        if may_return.is_some_and(|fallback| is_over(fallback, &state.borrow())) {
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
                Some(Err(fault)) => {
                    let Some(fallback) = self.changes.in_progress.as_ref().and_then(InProgress::interrupted) else {
                        return Err(fault);
                    };
                    // The server might fail there each time, even at a row that is never committed.
                    self.changes.fallback = Some(logged(fallback));
                    return Err(Fault { action: Action::Retry, ..fault });
                }
                None => {
                    let what = "the task that reads the stream has ended";
                    return Err(Fault::new(CONNECTION_LOST, what));
                }
            }
        }
    }

    /// Waits until the held event may be published, and returns it. Meanwhile, the reader keeps sending statuses.
    async fn release_held_event(&mut self) -> Result<Option<Frame>, Fault> {
        let (Some(held), Some(gate)) = (&mut self.held, &mut self.gate) else { return Ok(None) };
        let ended = OptionFuture::from(self.reports.as_mut().map(|reports| reports.end.recv()));
        tokio::select! {
            biased;
            finished = gate.finish(&mut held.wait) => finished?,
            Some(Some(fault)) = ended => return Err(fault),
        }
        Ok(self.held.take().map(|held| {
            self.current = held.rest;
            held.frame
        }))
    }

    /// Returns the next frame of the current batch.
    #[inline]
    pub(crate) fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        loop {
            let frame = match self.current.next()? {
                Received::Message { wal_end, data } => match self.changes.take_streamed(wal_end, &data) {
                    None => self.changes.take(wal_end, data),
                    Some(Ok(outcome)) => {
                        self.follow(outcome);
                        None
                    }
                    Some(Err(fault)) => Some(Err(fault)),
                },
                Received::Unrelated { count } => {
                    Some(Ok(Frame::Change { wal_end: Lsn::ZERO, size: 0, change: SourceChange::Unrelated { count } }))
                }
                Received::Keepalive { wal_end } => {
                    if !self.changes.in_transaction() {
                        self.changes.returned = self.changes.returned.max(wal_end);
                    }
                    Some(Ok(Frame::Keepalive { wal_end }))
                }
            };
            if let (Some(gate), Some(Ok(Frame::Change { change, .. }))) = (&mut self.gate, &frame)
                && let Some(wait) = gate.check(change)
                && let Some(Ok(frame)) = frame
            {
                self.held = Some(Box::new(HeldEvent { wait, frame, rest: std::mem::take(&mut self.current) }));
                return None;
            }
            if frame.is_some() {
                return frame;
            }
        }
    }

    #[cold]
    fn follow(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Nothing => {}
            Outcome::Committed(mut frames) => {
                frames.extend(&mut self.current);
                self.current = frames.into_iter();
            }
            Outcome::CommittedIf(subxids, mut transaction) => {
                transaction.frames.extend(&mut self.current);
                self.unverified = Some((SavepointCheck::start(self.walsender.clone(), subxids), transaction));
            }
            Outcome::Fallback(fallback) => self.reconnect(Some(logged(fallback))),
        }
    }

    /// Continues after the last returned transaction over a new connection: with streaming, unless there is a fallback.
    fn reconnect(&mut self, fallback: Option<Fallback>) {
        let Some(mut walsender) = self.walsender.take() else { return };
        walsender.values.streaming = fallback.is_none();
        self.set_walsender(walsender.clone(), fallback);
        let reported = *self.reader.flushed.borrow();
        let start = self.changes.returned.max(reported);
        // The old connection keeps the slot until the new one is ready, so that no other relay takes over.
        let (keep, old) = oneshot::channel();
        let wire = Box::pin(walsender.replace(start, move || drop(old)));
        let new = ReaderHandle::spawn(wire, SessionStart { start, reported, ..self.start_options }, self.proof.clone());
        drop(keep.send(std::mem::replace(&mut self.reader, new)));
        self.current = Vec::new().into_iter();
    }

    /// Sets the position to report as flushed.
    pub(crate) fn report(&self, flushed: Lsn) {
        self.reader.flushed.send_replace(flushed);
    }

    /// Reports a last position and ends the stream.
    pub(crate) async fn close(self, flushed: Lsn) {
        let (done, result) = oneshot::channel();
        // Errors are only logged: the caller checks the slot afterwards.
        if self.reader.closing.send(Closing { flushed, done }).is_ok()
            && let Ok(Err(fault)) = result.await
        {
            tracing::debug!(error = fault.summary(), "last status was not answered");
        }
    }
}

/// Returns whether streaming may begin again. The slot keeps the WAL of a transaction until its end is confirmed, so
/// the same transaction cannot cause another fallback.
fn is_over(fallback: Fallback, state: &SourceState) -> bool {
    let Some(slot) = &state.slot else { return false };
    slot.restart_lsn > Some(fallback.lsn) && slot.retained_bytes <= Some(MAX_DECODED_AGAIN)
}

fn logged(fallback: Fallback) -> Fallback {
    tracing::info!(xid = %fallback.xid, reason = fallback.reason, "reading a large transaction again, without streaming");
    fallback
}

/// Returns the fault for a source that is read without a connection.
pub(crate) fn unconnected() -> Fault {
    Fault::new(CONNECTION_LOST, "the source is not connected")
}

/// Time limits that depend on the server's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) feedback_interval: Duration,
    pub(crate) dead_after: Duration,
    /// The `wal_sender_timeout` that the session sets for itself.
    pub(crate) own_sender_timeout: Option<Duration>,
}

impl Limits {
    /// Reads the server's settings.
    pub(crate) async fn read(control: &Control, options: &SourceOptions) -> Result<Self, Fault> {
        let sql = "SELECT setting, setting = boot_val AS is_default,
            source IN ('client', 'user', 'database user') AS is_for_relay
            FROM pg_settings WHERE name = 'wal_sender_timeout'";
        let row = control.row("read wal_sender_timeout", sql).await?;
        let millis = text(&row, "setting").parse().map_err(error::protocol)?;
        let of_server = Duration::from_millis(millis);
        let is_needed = |own: &Duration| !flag(&row, "is_for_relay") && (of_server.is_zero() || *own < of_server);
        let for_default = options.default_sender_timeout.filter(|_| flag(&row, "is_default"));
        let own_sender_timeout = options.longest_sender_timeout.or(for_default).filter(is_needed);
        // A server that is busy with decoding may be silent for as long as before.
        let dead_after = Self::new(of_server, options).dead_after;
        Ok(Self { dead_after, own_sender_timeout, ..Self::new(own_sender_timeout.unwrap_or(of_server), options) })
    }

    /// A `sender_timeout` of zero means that the server has none.
    fn new(sender_timeout: Duration, options: &SourceOptions) -> Self {
        let timeout = if sender_timeout.is_zero() { DEFAULT_DEAD_AFTER } else { sender_timeout };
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
        let limits = |millis| Limits::new(Duration::from_millis(millis), &options());
        assert_eq!(limits(60_000).feedback_interval, DEFAULT_FEEDBACK_INTERVAL);
        assert_eq!(limits(60_000).dead_after, Duration::from_secs(60));
        assert_eq!(limits(2_000).feedback_interval, Duration::from_millis(500));
        assert_eq!((limits(0).feedback_interval, limits(0).dead_after), (DEFAULT_DEAD_AFTER / 4, DEFAULT_DEAD_AFTER));
    }
}

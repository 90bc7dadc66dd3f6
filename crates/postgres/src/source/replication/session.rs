//! A replication connection that streams: the consumer's side of the task that owns its socket.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::{Frame, Horizon};

use crate::connect::control::{Control, flag, text};
use crate::connect::dial::Stream;
use crate::connect::wire::Wire;
use crate::error;
use crate::error::CONNECTION_LOST;
use crate::options::{DEFAULT_DEAD_AFTER, SourceOptions};
use crate::source::replication::batch::{Batch, Budget, Received};
use crate::source::replication::decode::Changes;
use crate::source::replication::reader::{Closing, Reader, ReaderChannels, ReaderOptions};
use crate::source::replication::relations::Relations;
use crate::source::replication::watch::Proof;

/// How many batches may wait, whatever their size.
const BATCHES: usize = 256;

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
}

/// A replication connection that streams.
#[derive(Debug)]
pub(crate) struct Session {
    batches: mpsc::Receiver<Result<Batch, Fault>>,
    current: std::vec::IntoIter<Received>,
    changes: Changes,
    budget: Arc<Budget>,
    flushed: watch::Sender<Lsn>,
    reports: Option<WatcherReports>,
    closing: oneshot::Sender<Closing>,
    /// Ends all tasks when dropped.
    tasks: JoinSet<()>,
}

impl Session {
    /// Starts the task that reads the stream.
    pub(crate) fn start(
        wire: Wire<Stream>,
        start_options: SessionStart,
        relations: Relations,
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
        let mut tasks = JoinSet::new();
        tasks.spawn(Reader::new(wire.stream, wire.frames, options, channels).run());
        Self {
            batches,
            current: Vec::new().into_iter(),
            changes: Changes::new(relations),
            budget,
            flushed,
            reports: None,
            closing,
            tasks,
        }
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
            // This is not urgent, so it is sent before the next batch. Even an idle server sends a keepalive each
            // second.
            if let Some(WatcherReports { horizon, .. }) = &mut self.reports
                && horizon.has_changed().unwrap_or(false)
                && let Some(horizon) = horizon.borrow_and_update().clone()
            {
                return Ok(Frame::Horizon(horizon));
            }
            let end = async {
                match &mut self.reports {
                    // The watcher ends only with the session.
                    Some(WatcherReports { end, .. }) => end.recv().await,
                    None => None,
                }
            };
            let batch = tokio::select! {
                biased;
                // Later frames must not be processed any more.
                Some(fault) = end => return Err(fault),
                batch = self.batches.recv() => batch,
            };
            match batch {
                Some(Ok(batch)) => {
                    self.budget.release(batch.bytes);
                    self.current = batch.frames.into_iter();
                }
                Some(Err(fault)) => return Err(fault),
                None => {
                    let what = "the task that reads the stream has ended";
                    return Err(Fault::new(CONNECTION_LOST, what));
                }
            }
        }
    }

    /// Returns the next frame of the current batch.
    #[inline]
    pub(crate) fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        loop {
            let frame = match self.current.next()? {
                Received::Message { wal_end, data } => self.changes.take(wal_end, data),
                Received::Keepalive { wal_end } => Some(Ok(Frame::Keepalive { wal_end })),
            };
            if frame.is_some() {
                return frame;
            }
        }
    }

    /// Sets the position to report as flushed.
    pub(crate) fn report(&self, flushed: Lsn) {
        self.flushed.send_replace(flushed);
    }

    /// Reports a last position and ends the stream.
    pub(crate) async fn close(self, flushed: Lsn) {
        let (done, result) = oneshot::channel();
        // Errors are only logged: the caller checks the slot afterwards.
        if self.closing.send(Closing { flushed, done }).is_ok()
            && let Ok(Err(fault)) = result.await
        {
            tracing::debug!(error = fault.summary(), "last status was not answered");
        }
    }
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
        let sql = "SELECT setting, source IN ('client', 'user', 'database user') AS is_for_relay
            FROM pg_settings WHERE name = 'wal_sender_timeout'";
        let row = control.row("read wal_sender_timeout", sql).await?;
        let millis = text(&row, "setting").parse().map_err(error::protocol)?;
        let of_server = Duration::from_millis(millis);
        let is_needed = |own: &Duration| !flag(&row, "is_for_relay") && (of_server.is_zero() || *own < of_server);
        let own_sender_timeout = options.longest_sender_timeout.filter(is_needed);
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

//! A source of ready-made messages, for a replay of events that were published before. A background task prefetches
//! them into a bounded channel, which provides backpressure, while earlier messages are being published.

use std::sync::Arc;
use std::vec;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use waljet_event::{History, Lsn};
use waljet_fault::Fault;
use waljet_pipeline::{ChangeSource, Confirmed, Frame, Identity, OutboundMessage, Resume};
use waljet_postgres::error::REPLAY_TABLE;

use crate::Call;

/// The limits of one batch, in messages and in bytes.
const MAX_BATCH_MESSAGES: usize = 256;
const MAX_BATCH_BYTES: usize = 256 * 1024;
/// How many batches can be queued. They bridge the time between two queries.
const MAX_QUEUED_BATCHES: usize = 16;
/// The only position that this source reports. The messages' own positions may come from several timelines.
const END: Lsn = Lsn(u64::MAX >> 1);

/// Returns the messages that its task has put into a [`Feed`].
#[derive(Debug)]
pub(crate) struct EventSource {
    task: JoinSet<Result<(), Fault>>,
    batches: mpsc::Receiver<Vec<Arc<OutboundMessage>>>,
    batch: vec::IntoIter<Arc<OutboundMessage>>,
    done: watch::Sender<bool>,
}

/// The sending half, through which the task passes messages to its [`EventSource`].
pub(crate) struct Feed {
    batches: mpsc::Sender<Vec<Arc<OutboundMessage>>>,
    batch: Vec<Arc<OutboundMessage>>,
    bytes: usize,
}

impl EventSource {
    /// Starts the task. It ends with the source.
    pub(crate) fn start(read: impl FnOnce(Feed) -> Call<'static, Result<(), Fault>>) -> Self {
        let ((sender, batches), mut task) = (mpsc::channel(MAX_QUEUED_BATCHES), JoinSet::new());
        task.spawn(read(Feed { batches: sender, batch: Vec::new(), bytes: 0 }));
        Self { task, batches, batch: vec::IntoIter::default(), done: watch::Sender::new(false) }
    }

    /// Becomes true when everything is stored.
    pub(crate) fn done(&self) -> watch::Receiver<bool> {
        self.done.subscribe()
    }
}

impl ChangeSource for EventSource {
    async fn connect(&mut self, _: Option<Resume>) -> Result<Identity, Fault> {
        Ok(Identity::new(History::default(), END))
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        loop {
            if let Some(frame) = self.ready() {
                return frame;
            }
            let Some(batch) = self.batches.recv().await else { break };
            self.batch = batch.into_iter();
        }
        // The task cannot be restarted, so the pipeline must not retry after its fault.
        let stopped = || Fault::new(REPLAY_TABLE, "the replay stopped: reading the events failed");
        match self.task.join_next().await {
            // All messages are handed out. Once they are stored, the pipeline reports `END`, which sets `done`.
            Some(Ok(Ok(()))) => Ok(Frame::Keepalive { wal_end: END }),
            Some(Ok(Err(fault))) => Err(stopped().with_advice(fault.advice.clone()).cause(fault)),
            Some(Err(error)) => Err(stopped().cause(error)),
            None => std::future::pending().await,
        }
    }

    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        self.batch.next().map(|message| Ok(Frame::Event(message)))
    }

    fn report(&mut self, flushed: Lsn) {
        if flushed >= END {
            self.done.send_replace(true);
        }
    }

    async fn close(&mut self, _: Option<Confirmed>) -> Result<(), Fault> {
        Ok(())
    }
}

impl Feed {
    /// Adds a message. Waits while the channel is full.
    pub(crate) async fn push(&mut self, message: Arc<OutboundMessage>) {
        self.bytes += message.size();
        self.batch.push(message);
        if self.batch.len() >= MAX_BATCH_MESSAGES || self.bytes >= MAX_BATCH_BYTES {
            self.flush().await;
        }
    }

    /// Hands over the messages that were added. The task has to call this at its end.
    pub(crate) async fn flush(&mut self) {
        self.bytes = 0;
        // If the source is gone, this task is being aborted.
        let _ = self.batches.send(std::mem::replace(&mut self.batch, Vec::with_capacity(MAX_BATCH_MESSAGES))).await;
        // The pipeline runs on this thread. Yield, or NATS would sit idle while its acknowledgement waits to be read.
        tokio::task::yield_now().await;
    }
}

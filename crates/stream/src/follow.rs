//! Tails a stream into a bounded channel for a consumer or the webhook deliverer. The channel provides backpressure,
//! and failures are retried with exponential backoff.
//!
//! Before each round of reading, it checks that the stream was not replaced or rolled back. If it was, the last item in
//! the channel is a gap: a report that events may be missing.
//!
//! Messages that vanish from within the stream are detected by the channel's receiver (see `gap.rs`). For that, this
//! task records in `Broker::progress` what it has sent, and which sequences were empty when it passed them.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::unconstrained;
use tokio::time::sleep;
use tracing::field::display;
use waljet_fault::Repeats;

use crate::gap::{Gap, same_stream};
use crate::records::{Absence, Absent, OrderedReader, ReadPlan, ReadStep, Record};
use crate::selection::Detail;
use crate::{Broker, Cursor, Message, Refused, StreamPosition};

/// The approximate byte limit of the channel. A message waits until the queued messages, assumed to be as large as
/// itself, fit into this limit.
const CHANNEL_BYTES: usize = 2 << 20;
/// The minimum and maximum backoff between two attempts to read.
const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The maximum backoff while a refill (the relay restoring lost messages) may resolve the failure at any moment.
const MAX_REFILL_BACKOFF: Duration = Duration::from_secs(1);

/// The state of the task that fills the channel.
struct Follower<T, F> {
    reader: OrderedReader,
    /// When the stream was created, in microseconds since 2000.
    created: i64,
    /// The last message that is known to have been read.
    last: StreamPosition,
    /// The inclusive ranges ahead of the reader that had no message at the last check. They are in descending order, so
    /// that the next one can be popped.
    empty: Vec<(u64, u64)>,
    messages: mpsc::Sender<Result<T, Gap>>,
    convert: F,
    /// Why reading is blocked. [`Broker`] reports the reason for as long as this field holds it.
    block_reason: Option<std::sync::Arc<String>>,
}

impl Broker {
    /// Sends the messages that follow sequence `after` to a channel, in order. Retries after each failure, until the
    /// receiver is dropped.
    ///
    /// `last` is the last message that is known to have been read. If the stream has a different message at that
    /// sequence when reading resumes, its later messages differ too. Reading then ends by sending a [`Gap`].
    /// `created` is the creation time of the stream that `last` belongs to.
    pub async fn read<T: Send>(
        self,
        created: i64,
        last: StreamPosition,
        after: u64,
        messages: mpsc::Sender<Result<T, Gap>>,
        convert: impl Fn(Message) -> T + Send + Sync,
    ) {
        let plan =
            ReadPlan { last: None, detail: Detail::Whole, batch: messages.max_capacity() as u64 / 2, at_once: 1 };
        let reader = OrderedReader::new(self.clone(), after, plan);
        let mut follower = Follower { reader, created, last, empty: Vec::new(), messages, convert, block_reason: None };
        let (mut backoff, mut failures) = (MIN_BACKOFF, Repeats::default());
        loop {
            let before = follower.reader.after;
            // Tokio's cooperative scheduling would yield after a few dozen messages, to thousands of other tasks. The
            // channel bounds the work instead.
            match Box::pin(unconstrained(follower.round())).await {
                Ok(Break(())) => return follower.reader.close().await,
                Ok(Continue(())) => (follower.block_reason, backoff) = (None, MIN_BACKOFF),
                Err(refused) => {
                    let doing = format!("read stream {:?} after message {}", self.stream, follower.reader.after);
                    let fault = refused.fault(&doing);
                    let (code, error, stream) = (fault.code, fault.summary(), &self.stream);
                    let hint = fault.printed_hint().map(display);
                    if failures.should_log(code, Instant::now()) {
                        tracing::warn!(%code, error, stream, hint, "reading the stream failed, retrying");
                    }
                    follower.block_reason = Some(self.report(error));
                    let max_backoff = if self.can_be_refilled() { MAX_REFILL_BACKOFF } else { MAX_BACKOFF };
                    backoff = if follower.reader.after > before { MIN_BACKOFF } else { (backoff * 2).min(max_backoff) };
                }
            }
            // Back off only after a round without progress.
            if follower.reader.after == before {
                tokio::select! {
                    () = sleep(backoff) => {}
                    () = follower.messages.closed() => return,
                }
            }
        }
    }
}

impl<T: Send, F: Fn(Message) -> T + Send + Sync> Follower<T, F> {
    /// Checks the stream, and then reads until the reader's round ends. Breaks at a gap, or if the receiver was
    /// dropped.
    async fn round(&mut self) -> Result<ControlFlow<()>, Refused> {
        let mut outcome = self.check().await?;
        while outcome.is_continue() && !self.messages.is_closed() {
            let before = self.reader.after;
            let cursor = self.reader.cursor();
            let has_consumer = cursor.is_some();
            let batch = self.reader.plan.batch as usize;
            // Before the next pull request, wait until the channel has room for a whole batch. Otherwise the messages
            // would queue up in the NATS client, where they take several times the memory.
            if cursor.is_some_and(Cursor::will_ask) && self.messages.reserve_many(batch).await.is_err() {
                break;
            }
            // Stop early for a dropped receiver only if a consumer already exists. Cancelling the request that creates
            // one would leave it behind on the server.
            let step = tokio::select! {
                biased;
                step = self.reader.step() => step?,
                () = self.messages.closed(), if has_consumer => break,
            };
            let after = self.reader.after;
            // Report the empty ranges that the reader has now passed to the gap detection.
            while let Some(empty) = self.empty.pop_if(|(first, _)| *first < after) {
                self.reader.broker.progress().pass_over([empty]);
            }
            // A reader that has advanced or caught up is no longer blocked.
            self.block_reason.take_if(|_| after > before || matches!(step, ReadStep::CaughtUp));
            match step {
                ReadStep::Record(Record::Message(message)) => outcome = self.send(message).await,
                // NATS has evicted these messages, and their outbox rows are deleted too.
                ReadStep::Record(Record::Absent(Absent { from, to, reason: Absence::RowsGone })) => {
                    self.reader.broker.progress().pass_over([(from, to)]);
                }
                // The gap detection finds expired messages by itself.
                ReadStep::Record(Record::Absent(_)) | ReadStep::Nothing | ReadStep::CaughtUp => {}
                ReadStep::Interrupted => {
                    self.reader.close().await;
                    outcome = self.check().await?;
                }
                ReadStep::RoundEnded => return Ok(Continue(())),
            }
            if after > before && outcome.is_continue() {
                self.reader.broker.progress().note_examined(after);
            }
        }
        Ok(Break(()))
    }

    /// Sends a gap and breaks if the stream was replaced or rolled back. Otherwise it refreshes `empty`.
    async fn check(&mut self) -> Result<ControlFlow<()>, Refused> {
        let OrderedReader { broker, after, .. } = &self.reader;
        let gap = match broker.inspect(self.last).await {
            Ok(seen) => same_stream(self.created, self.last, &seen).err(),
            Err(Refused::NotFound) => Some(Gap::Recreated),
            Err(refused) => return Err(refused),
        };
        let Some(gap) = gap else {
            // Remember which sequences are empty now: a repair may fill them after the reader has passed them, and the
            // gap detection would then miss the loss. Such holes appear only when a server restarts, which always leads
            // to this check. With an archive, NATS is only a cache, and is replaced instead of repaired.
            if broker.can_be_refilled() && !broker.has_archive() {
                self.empty = Box::pin(broker.empty_after(self.last.sequence.max(*after))).await?;
            }
            return Ok(Continue(()));
        };
        // Sending fails only if the receiver was dropped.
        let _ = self.messages.send(Err(gap)).await;
        Ok(Break(()))
    }

    /// Sends a message once the channel has room for it. Breaks if the receiver was dropped.
    async fn send(&mut self, message: Message) -> ControlFlow<()> {
        let position = message.position;
        // Enforce `CHANNEL_BYTES`: wait for so many free slots that only `max_queued` messages remain in the channel.
        let max_queued = CHANNEL_BYTES / (1 + message.size());
        let free = self.messages.max_capacity().saturating_sub(max_queued).max(1);
        let Some(permit) = self.messages.reserve_many(free).await.ok().and_then(|mut permits| permits.next()) else {
            return Break(());
        };
        permit.send(Ok((self.convert)(message)));
        if position.sequence > self.last.sequence {
            self.last = position;
        }
        self.reader.broker.progress().note_sent(position.sequence);
        Continue(())
    }
}

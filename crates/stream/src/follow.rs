//! Sends the messages of the stream to a consumer or a deliverer, through all faults of the connection.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::unconstrained;
use tokio::time::sleep;
use tracing::field::display;
use waljet_fault::Repeats;

use crate::gap::{Gap, same_stream};
use crate::records::{Absence, Absent, Plan, Reader, Record, Step};
use crate::selection::Detail;
use crate::{Broker, Cursor, Message, Refused, StreamPosition};

/// A message waits until the channel has fewer messages than it would take of its size to fill these bytes.
const CHANNEL_BYTES: usize = 2 << 20;
/// The pauses between two tries to read.
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// The longest pause if a refill may end the fault at any moment.
const FOR_REFILL: Duration = Duration::from_secs(1);

struct Follower<T, F> {
    reader: Reader,
    created: i64,
    /// The last message that was read for certain.
    last: StreamPosition,
    /// The sequences ahead that were empty at the last check, the last one first.
    empty: Vec<(u64, u64)>,
    messages: mpsc::Sender<Result<T, Gap>>,
    convert: F,
    /// Why nothing can be read. The broker shows it for as long as it is here.
    obstacle: Option<std::sync::Arc<String>>,
}

impl Broker {
    /// Sends the messages after a sequence, in order. Begins again after each fault, until nobody takes them any more.
    ///
    /// `last` is the last message that was read for certain. If the stream has another one there when reading begins
    /// again, the messages after it are others, too, and what is sent last is this gap.
    pub async fn read<T: Send>(
        self,
        created: i64,
        last: StreamPosition,
        after: u64,
        messages: mpsc::Sender<Result<T, Gap>>,
        convert: impl Fn(Message) -> T + Send + Sync,
    ) {
        let plan = Plan { last: None, detail: Detail::Whole, batch: messages.max_capacity() as u64 / 2, at_once: 1 };
        let reader = Reader::new(self.clone(), after, plan);
        let mut follower = Follower { reader, created, last, empty: Vec::new(), messages, convert, obstacle: None };
        let (mut pause, mut failures) = (PAUSES.0, Repeats::default());
        loop {
            let before = follower.reader.after;
            // Otherwise it gets a few dozen messages in each turn, among thousands of tasks. The channel limits it.
            match Box::pin(unconstrained(follower.round())).await {
                Ok(Break(())) => return follower.reader.close().await,
                Ok(Continue(())) => (follower.obstacle, pause) = (None, PAUSES.0),
                Err(refused) => {
                    let doing = format!("read stream {:?} after message {}", self.stream, follower.reader.after);
                    let fault = refused.fault(&doing);
                    let (code, error, stream) = (fault.code, fault.summary(), &self.stream);
                    let hint = fault.printed_hint().map(display);
                    if failures.should_log(code, Instant::now()) {
                        tracing::warn!(%code, error, stream, hint, "reading the stream failed, trying again");
                    }
                    follower.obstacle = Some(self.report(error));
                    let longest = if self.can_be_refilled() { FOR_REFILL } else { PAUSES.1 };
                    pause = if follower.reader.after > before { PAUSES.0 } else { (pause * 2).min(longest) };
                }
            }
            if follower.reader.after == before {
                tokio::select! {
                    () = sleep(pause) => {}
                    () = follower.messages.closed() => return,
                }
            }
        }
    }
}

impl<T: Send, F: Fn(Message) -> T + Send + Sync> Follower<T, F> {
    /// Reads to the end of a round. Breaks at a gap, or if nobody takes the messages any more.
    async fn round(&mut self) -> Result<ControlFlow<()>, Refused> {
        let mut flow = self.check().await?;
        while flow.is_continue() && !self.messages.is_closed() {
            let (before, cursor) = (self.reader.after, self.reader.cursor());
            let (may_wait, batch) = (cursor.is_some(), self.reader.plan.batch as usize);
            // Messages that arrive while the channel is full wait in the client, where they take several times the
            // memory.
            if cursor.is_some_and(Cursor::will_ask) && self.messages.reserve_many(batch).await.is_err() {
                break;
            }
            // A request for a consumer is not cancelled, since nobody would remove that.
            let step = tokio::select! {
                biased;
                step = self.reader.step() => step?,
                () = self.messages.closed(), if may_wait => break,
            };
            let after = self.reader.after;
            while let Some(empty) = self.empty.pop_if(|(first, _)| *first < after) {
                self.reader.broker.trail().pass_over([empty]);
            }
            self.obstacle.take_if(|_| after > before || matches!(step, Step::CaughtUp));
            match step {
                Step::Record(Record::Message(message)) => flow = self.send(message).await,
                Step::Record(Record::Absent(Absent { from, to, reason: Absence::RowsGone })) => {
                    self.reader.broker.trail().pass_over([(from, to)]);
                }
                // The checks for gaps see for themselves what has expired.
                Step::Record(Record::Absent(_)) | Step::Nothing | Step::CaughtUp => {}
                Step::Interrupted => {
                    self.reader.close().await;
                    flow = self.check().await?;
                }
                Step::RoundEnded => return Ok(Continue(())),
            }
            if after > before && flow.is_continue() {
                self.reader.broker.trail().note_examined(after);
            }
        }
        Ok(Break(()))
    }

    /// Ends with a gap if the stream is not the one that was read.
    async fn check(&mut self) -> Result<ControlFlow<()>, Refused> {
        let Reader { broker, after, .. } = &self.reader;
        let gap = match broker.inspect(self.last).await {
            Ok(seen) => same_stream(self.created, self.last, &seen).err(),
            Err(Refused::NotFound) => Some(Gap::Recreated),
            Err(refused) => return Err(refused),
        };
        let Some(gap) = gap else {
            // Only a restart leaves holes that a repair can fill, and each restart leads here. A cache is replaced.
            if broker.can_be_refilled() && !broker.has_archive() {
                self.empty = Box::pin(broker.empty_after(self.last.sequence.max(*after))).await?;
            }
            return Ok(Continue(()));
        };
        // If nobody takes it, nobody reads any more.
        let _ = self.messages.send(Err(gap)).await;
        Ok(Break(()))
    }

    async fn send(&mut self, message: Message) -> ControlFlow<()> {
        let position = message.position;
        let may_wait = CHANNEL_BYTES / (1 + message.size());
        let free = self.messages.max_capacity().saturating_sub(may_wait).max(1);
        let Some(place) = self.messages.reserve_many(free).await.ok().and_then(|mut places| places.next()) else {
            return Break(());
        };
        place.send(Ok((self.convert)(message)));
        self.last = if position.sequence > self.last.sequence { position } else { self.last };
        self.reader.broker.trail().note_sent(position.sequence);
        Continue(())
    }
}

//! Reads the messages of the stream in order, through all faults of the connection.
//!
//! With an archive, each round first reads what the store has evicted. A store passes over evicted messages without a
//! word. So the follower then reads all subjects, and a jump in the sequences shows when it has fallen behind again.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::unconstrained;
use tokio::time::sleep;
use tracing::field::display;
use waljet_event::filter::covers;
use waljet_fault::Repeats;

use crate::gap::{Gap, same_stream};
use crate::{Broker, Cursor, Message, Part, Refused, StreamPosition};

/// The most bytes that are asked for at once. The number of messages is half of what the channel takes.
const BATCH_BYTES: u64 = 2 << 20;
/// The most messages that are requested singly before a consumer is tried again.
const SINGLY: u64 = 500;
/// A message waits until the channel has fewer messages than it would take of its size to fill these bytes.
const CHANNEL_BYTES: usize = 2 << 20;
/// The pauses between two tries to read.
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// The longest pause if a refill may end the fault at any moment.
const FOR_REFILL: Duration = Duration::from_secs(1);

struct Follower<T, F> {
    broker: Broker,
    /// The filters of the reader, if the broker reads all subjects.
    filters: Option<Vec<String>>,
    created: i64,
    /// The last message that was read for certain.
    last: StreamPosition,
    after: u64,
    /// The sequences ahead that were empty at the last check, the last one first.
    empty: Vec<(u64, u64)>,
    /// How many messages are requested singly after the consumer has failed. It grows while consumers bring nothing.
    singly: u64,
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
        mut self,
        created: i64,
        last: StreamPosition,
        after: u64,
        messages: mpsc::Sender<Result<T, Gap>>,
        convert: impl Fn(Message) -> T + Send + Sync,
    ) {
        let mut follower = Follower {
            filters: self.has_archive().then(|| std::mem::replace(&mut self.subjects, vec![">".to_owned()])),
            broker: self,
            created,
            last,
            after,
            empty: Vec::new(),
            singly: 1,
            messages,
            convert,
            obstacle: None,
        };
        let (mut pause, mut failures) = (PAUSES.0, Repeats::default());
        loop {
            let before = follower.after;
            match Box::pin(follower.round()).await {
                Ok(Break(())) => return,
                Ok(Continue(())) => (follower.obstacle, pause) = (None, PAUSES.0),
                Err(refused) => {
                    let doing = format!("read stream {:?} after message {}", follower.broker.stream, follower.after);
                    let fault = refused.fault(&doing);
                    let (code, error, stream) = (fault.code, fault.summary(), &follower.broker.stream);
                    let hint = fault.printed_hint().map(display);
                    if failures.should_log(code, Instant::now()) {
                        tracing::warn!(%code, error, stream, hint, "reading the stream failed, trying again");
                    }
                    follower.obstacle = Some(follower.broker.report(error));
                    let longest = if follower.broker.can_be_refilled() { FOR_REFILL } else { PAUSES.1 };
                    pause = if follower.after > before { PAUSES.0 } else { (pause * 2).min(longest) };
                }
            }
            if follower.after == before {
                tokio::select! {
                    () = sleep(pause) => {}
                    () = follower.messages.closed() => return,
                }
            }
        }
    }
}

impl<T: Send, F: Fn(Message) -> T + Send + Sync> Follower<T, F> {
    /// Reads as far as one consumer gets, and then some messages without it.
    async fn round(&mut self) -> Result<ControlFlow<()>, Refused> {
        if self.check().await?.is_break() || self.read_evicted().await?.is_break() {
            return Ok(Break(()));
        }
        match self.broker.cursor(self.after + 1, self.batch() as u64).await {
            Ok(mut cursor) => {
                cursor.limit_bytes(BATCH_BYTES);
                // Otherwise it gets a few dozen messages in each turn, among thousands of tasks. The channel limits it.
                let followed = unconstrained(self.follow(&mut cursor)).await;
                cursor.close().await;
                if let Err(refused) = followed {
                    tracing::debug!(error = refused.fault("read with a consumer").summary(), "asking the leader");
                }
                // The server may have been restored meanwhile.
                if self.messages.is_closed() || self.check().await?.is_break() {
                    return Ok(Break(()));
                }
            }
            Err(Refused::Answered(..)) => self.singly = SINGLY,
            Err(refused) => return Err(refused),
        }
        for _ in 0..self.singly {
            let Some(message) = self.broker.first(self.after + 1, Part::Whole).await? else { break };
            if self.send_stored(message).await?.is_break() {
                return Ok(self.unless_closed());
            }
        }
        self.singly = (self.singly * 2).min(SINGLY);
        Ok(Continue(()))
    }

    /// Reads from the archive until the store has the next message.
    async fn read_evicted(&mut self) -> Result<ControlFlow<()>, Refused> {
        while let Some(mut evicted) = self.broker.evicted_after(self.after).await? {
            while let Some(excerpt) = evicted.next(self.broker.only_ids_to).await? {
                self.broker.trail().pass_over(excerpt.lost);
                for message in excerpt.messages {
                    if self.send(message).await.is_break() {
                        return Ok(Break(()));
                    }
                }
                if self.move_to(excerpt.last).is_break() {
                    return Ok(Break(()));
                }
            }
            if self.move_to(evicted.last()).is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    }

    async fn is_next_evicted(&self) -> Result<bool, Refused> {
        Ok(self.broker.evicted_after(self.after).await?.is_some())
    }

    /// Notes that all messages up to a sequence are sent, or are not for this reader.
    fn move_to(&mut self, sequence: u64) -> ControlFlow<()> {
        self.after = sequence;
        self.broker.trail().note_examined(sequence);
        self.unless_closed()
    }

    fn unless_closed(&self) -> ControlFlow<()> {
        if self.messages.is_closed() { Break(()) } else { Continue(()) }
    }

    fn batch(&self) -> usize {
        self.messages.max_capacity() / 2
    }

    /// Ends with a gap if the stream is not the one that was read.
    async fn check(&mut self) -> Result<ControlFlow<()>, Refused> {
        let gap = match self.broker.inspect(self.last).await {
            Ok(seen) => same_stream(self.created, self.last, &seen).err(),
            Err(Refused::NotFound) => Some(Gap::Recreated),
            Err(refused) => return Err(refused),
        };
        let Some(gap) = gap else {
            // Only a restart leaves holes that a repair can fill, and each restart leads here. A cache is replaced.
            if self.broker.can_be_refilled() && !self.broker.has_archive() {
                self.empty = Box::pin(self.broker.empty_after(self.after.max(self.last.sequence))).await?;
            }
            return Ok(Continue(()));
        };
        // If nobody takes it, nobody reads any more.
        let _ = self.messages.send(Err(gap)).await;
        Ok(Break(()))
    }

    /// Reads until nobody takes the messages, the next one is evicted, or the consumer does not send what the leader has.
    async fn follow(&mut self, cursor: &mut Cursor) -> Result<(), Refused> {
        let mut is_behind = false;
        if cursor.pending() == 0 && self.broker.first(self.after + 1, Part::Headers).await?.is_none() {
            self.obstacle = None;
        }
        loop {
            // Messages that arrive while the channel is full wait in the client, where they take several times the
            // memory.
            if cursor.will_ask() && self.messages.reserve_many(self.batch()).await.is_err() {
                return Ok(());
            }
            let message = tokio::select! {
                message = cursor.next() => message?,
                () = self.messages.closed() => return Ok(()),
            };
            match message {
                Some(message) => {
                    (self.singly, is_behind) = (1, false);
                    if self.send_stored(message).await?.is_break() {
                        return Ok(());
                    }
                }
                None if self.is_next_evicted().await? => return Ok(()),
                None if is_behind => return Err(Refused::failed("it does not send the messages that the leader has")),
                None => is_behind = self.broker.first(self.after + 1, Part::Headers).await?.is_some(),
            }
        }
    }

    /// Sends a message of the store, unless earlier ones have to come from the archive.
    async fn send_stored(&mut self, message: Message) -> Result<ControlFlow<()>, Refused> {
        if message.position.sequence > self.after + 1 && self.is_next_evicted().await? {
            return Ok(Break(()));
        }
        Ok(self.send(message).await)
    }

    async fn send(&mut self, message: Message) -> ControlFlow<()> {
        let position = message.position;
        self.obstacle = None;
        while let Some(empty) = self.empty.pop_if(|(first, _)| *first < position.sequence) {
            self.broker.trail().pass_over([empty]);
        }
        // For the receiver, a filler is a hole like that of any deleted message.
        if message.is_filler() || !self.wants(&message.subject) {
            return self.move_to(position.sequence);
        }
        let may_wait = CHANNEL_BYTES / (1 + message.size());
        let free = self.messages.max_capacity().saturating_sub(may_wait).max(1);
        let Some(place) = self.messages.reserve_many(free).await.ok().and_then(|mut places| places.next()) else {
            return Break(());
        };
        place.send(Ok((self.convert)(message)));
        self.last = if position.sequence > self.last.sequence { position } else { self.last };
        self.broker.trail().note_sent(position.sequence);
        self.move_to(position.sequence)
    }

    /// The subject is empty if only the id was read.
    fn wants(&self, subject: &str) -> bool {
        let has_filter = |filters: &Vec<String>| filters.iter().any(|filter| covers(filter, subject));
        subject.is_empty() || self.filters.as_ref().is_none_or(has_filter)
    }
}

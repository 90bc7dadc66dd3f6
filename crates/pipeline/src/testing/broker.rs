//! A simulated broker with one stream, for deterministic simulation tests of the pipeline. It loses, delays and rejects
//! messages according to a seed, and its methods let a test restart it, remove messages and inspect the result.
//!
//! No task runs in the background. A sent message waits in `wire` with its arrival time, and is stored when a later
//! call runs `deliver`. The message with sequence `n` is `stream[n - 1]`; a removed message is only flagged.
//!
//! A *generation* is one opening of the stream by a sink, which begins with a *read-back* of the stored events. A
//! *token* numbers the messages of a generation, and a *position* locates an event in the WAL. Messages of other
//! publishers have no position.

mod headers;
mod journal;
mod sink;

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::{Action, Code, Fault};

pub use self::sink::{MAX_IN_FLIGHT, SimulatedSink};
use crate::error::SAME_ID;
use crate::read_back::{MAX_REORDERING, ReadLimits};
use crate::restore::catch_up::{RetainedEvents, RetainedRange};
use crate::{Ack, IdDigest, Rejection, StoredEvent, StreamMark};

/// The probabilities of the broker's faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct BrokerFaults {
    /// The probability that a message is lost.
    pub message_lost: f64,
    /// The probability that an acknowledgement is lost.
    pub ack_lost: f64,
    /// The probability that a connection breaks at a message. The message may still arrive.
    pub disconnect: f64,
    /// The probability that opening the stream fails.
    pub refused: f64,
    /// The probability, per message, that the stream rejects everything for a while.
    pub full: f64,
    /// The probability that another publisher writes to the stream.
    pub other_publisher: f64,
}

/// How the simulated stream keeps the order. Without [`ExpectedSequence`](Self::ExpectedSequence) or an equivalent, the
/// simulation must find violations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    /// Each message names the expected last sequence. Only correct without other publishers.
    ExpectedSequence,
    /// One message at a time. Correct with other publishers, within the duplicate window.
    OneInFlight,
    /// One message of each ordering key at a time. Correct with other publishers, within the duplicate window.
    OnePerKey,
    /// Fast-ingest batches, one at a time. A batch ends at a lost message, and skips duplicates without a report. It
    /// names the expected last sequence, unless the stream is [shared](Broker::share).
    Batches,
    /// Like [`ExpectedSequence`](Self::ExpectedSequence), but the stream is not read back.
    Blind,
    /// Pipelining without protection.
    Missing,
    /// Like [`ExpectedSequence`](Self::ExpectedSequence), in batches that are stored completely or not at all.
    Atomic,
    /// Like [`Atomic`](Self::Atomic), but the messages of a batch before a lost one are stored.
    Torn,
}

/// A broker with one stream.
#[derive(Clone, Debug)]
pub struct Broker(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// How the next generation keeps the order.
    fence: Fence,
    faults: BrokerFaults,
    random: fastrand::Rng,
    /// The limits of a read-back, once events have overtaken each other.
    limits: ReadLimits,
    /// Whether an event was stored after a later one. Besides `lanes` mode, a crash does that to an event that was on
    /// its way to the dead letters.
    has_reordered: bool,
    /// Whether the stream also stores the subjects of other publishers.
    is_shared: bool,
    /// Whether the stream is a work queue.
    removes_consumed: bool,
    duplicate_window: Duration,
    /// A message of a broken connection arrives within this time.
    max_delay: Duration,
    stream: Vec<StoredMessage>,
    /// For deduplication: when each id was stored, and at which sequence.
    seen: HashMap<String, (Instant, u64)>,
    /// The messages on their way to the broker.
    wire: Vec<PendingPublish>,
    /// The responses on their way back, each with its generation and its arrival time.
    acks: Vec<(u64, Instant, Result<Ack, Rejection>)>,
    /// The stream rejects everything until this time.
    full_until: Instant,
    /// The stream rejects everything while it has had this many messages.
    capacity: usize,
    generations: u64,
    /// How many messages all sinks have sent, also those that were lost or rejected.
    sent: usize,
    /// The events that it acknowledged and lost later.
    lost: HashSet<String>,
    /// The last generation before the broker was restarted. It and all earlier ones are disconnected.
    ended: u64,
    /// How often it was restarted.
    restarts: u32,
    /// How many creation times the stream has had. It is the day in the simulated creation time.
    made: u32,
    /// If the stream is marked as the successor of a lost one: the creation time of that one.
    continues: Option<String>,
    /// The events that are too large for the client to send.
    too_large: HashSet<String>,
    /// The events that only the broker rejects.
    refused: HashSet<String>,
    /// The ack floor of its durable consumer, if it has one.
    durable: Option<u64>,
}

#[derive(Clone, Debug)]
struct StoredMessage {
    id: String,
    digest: IdDigest,
    position: Option<Position>,
    commit_time: Timestamp,
    /// Messages that were stored together have the same number.
    batch: u64,
    /// Whether its header says that the transaction was not stored as a whole.
    split: bool,
    /// Whether it is a retried dead letter, whose position is older than those of its neighbours.
    late: bool,
    /// Whether a limit or an operator has removed it. Only the checks of a test still see it.
    removed: bool,
}

#[derive(Debug)]
struct PendingPublish {
    generation: u64,
    fence: Fence,
    /// The token of the last message.
    token: u64,
    /// The last sequence that the stream must have for the messages to be accepted.
    expected: u64,
    arrives: Instant,
    /// One message, or a batch; `None` for a lost one.
    messages: Vec<Option<SimulatedMessage>>,
}

#[derive(Clone, Debug)]
struct SimulatedMessage {
    id: String,
    position: Position,
    commit_time: Timestamp,
    split: bool,
    late: bool,
}

/// Events of one transaction that were stored together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Together {
    /// The ids of the events.
    pub ids: Vec<String>,
    /// Whether their headers say that the transaction was not stored as a whole.
    pub split: bool,
}

impl Broker {
    /// Creates a broker with an empty stream.
    #[must_use]
    pub fn new(fence: Fence, faults: BrokerFaults, duplicate_window: Duration, seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let limits = ReadLimits { max_ids: random.usize(2..60), max_reordering: MAX_REORDERING };
        Self(Arc::new(Mutex::new(State {
            fence,
            faults,
            random,
            limits,
            has_reordered: false,
            is_shared: false,
            removes_consumed: false,
            duplicate_window,
            max_delay: Duration::from_secs(8),
            stream: Vec::new(),
            seen: HashMap::new(),
            wire: Vec::new(),
            acks: Vec::new(),
            full_until: Instant::now(),
            capacity: usize::MAX,
            generations: 0,
            sent: 0,
            lost: HashSet::new(),
            ended: 0,
            restarts: 0,
            made: 1,
            continues: None,
            durable: None,
            too_large: HashSet::new(),
            refused: HashSet::new(),
        })))
    }

    /// Ends all faults.
    pub fn heal(&self) {
        let mut state = self.lock();
        state.faults = BrokerFaults::default();
        (state.full_until, state.capacity) = (Instant::now(), usize::MAX);
    }

    /// Lets one read-back return all events.
    pub fn read_back_at_once(&self) {
        self.lock().limits.max_ids = usize::MAX;
    }

    /// Promises that no relay has a larger window, so that a read-back can end early after `lanes` mode, too.
    pub fn limit_windows(&self, max_events: usize) {
        self.lock().limits.max_reordering = max_events;
    }

    /// Changes the publisher mode, from the next generation on.
    pub fn set_fence(&self, fence: Fence) {
        self.lock().fence = fence;
    }

    /// Makes the stream store the subjects of other publishers, too.
    pub fn share(&self) {
        self.lock().is_shared = true;
    }

    /// Makes the stream a work queue. The test acts as its consumer, and [removes](Self::remove) the messages.
    pub fn remove_consumed(&self) {
        self.lock().removes_consumed = true;
    }

    /// Lets another publisher store a message with this id, unless that is a duplicate. Returns its sequence.
    #[must_use]
    pub fn publish_foreign(&self, id: &str) -> Option<u64> {
        let (mut state, now) = (self.lock(), Instant::now());
        state.deliver();
        state.duplicate_of(id, now).is_none().then(|| {
            state.store_foreign();
            let sequence = state.stream.len() as u64;
            state.seen.insert(id.to_owned(), (now, sequence));
            sequence
        })
    }

    /// Makes the stream reject everything once it has stored this many more messages, until it is
    /// [healed](Self::heal).
    pub fn fill_after(&self, messages: usize) {
        let mut state = self.lock();
        state.capacity = state.stream.len() + messages;
    }

    /// Replaces the probabilities of the faults.
    pub fn set_faults(&self, faults: BrokerFaults) {
        self.lock().faults = faults;
    }

    /// Returns how many messages all sinks have sent, also those that were lost or rejected.
    #[must_use]
    pub fn messages_sent(&self) -> usize {
        self.lock().sent
    }

    /// Returns how often the stream was opened and read back.
    #[must_use]
    pub fn generations(&self) -> u64 {
        self.lock().generations
    }

    /// Loses every message from now on, without a response.
    pub fn lose_all_messages(&self) {
        self.lock().faults.message_lost = 1.0;
    }

    /// Lets no message be held up for longer than the duplicate window, as the guarantees with dead letters require.
    pub fn delay_only_within_duplicate_window(&self) {
        let mut state = self.lock();
        state.max_delay = state.max_delay.min(state.duplicate_window);
    }

    /// Sets which events are too large to be sent.
    pub fn too_large(&self, ids: impl IntoIterator<Item = String>) {
        self.lock().too_large = ids.into_iter().collect();
    }

    /// Sets which events are rejected only by the broker.
    pub fn refuse(&self, ids: impl IntoIterator<Item = String>) {
        self.lock().refused = ids.into_iter().collect();
    }

    /// Accepts an event from now on that was too large, or rejected.
    pub fn accept(&self, id: &str) {
        let mut state = self.lock();
        state.too_large.remove(id);
        state.refused.remove(id);
    }

    /// Makes the stream reject everything for this long.
    pub fn fill_for(&self, time: Duration) {
        self.lock().full_until = Instant::now() + time;
    }

    /// Simulates a power failure: the last `messages` are lost, and another publisher then stores `others` messages.
    pub fn go_back(&self, messages: usize, others: usize) {
        let mut state = self.lock();
        let kept = state.stream.len().saturating_sub(messages);
        state.restart(kept, others);
    }

    /// Deletes the stream, and creates it again. Another publisher then stores `others` messages.
    pub fn recreate(&self, others: usize) {
        let mut state = self.lock();
        state.made += 1;
        state.continues = None;
        state.restart(0, others);
    }

    /// Like [`recreate`](Self::recreate), with the note that `waljet init` writes if there is a journal.
    pub fn recreate_for_refill(&self) {
        let created = self.mark().created;
        let history = self.lock().continues.clone().unwrap_or(created);
        self.recreate(0);
        self.lock().continues = Some(history);
    }

    /// Restarts the broker, which loses nothing but reports another creation time for the stream.
    pub fn change_creation_time(&self) {
        let mut state = self.lock();
        state.made += 1;
        let all = state.stream.len();
        state.restart(all, 0);
    }

    /// Returns the state of the stream.
    #[must_use]
    pub fn mark(&self) -> StreamMark {
        self.lock().mark()
    }

    /// Returns the position of the message at a sequence: `None` if there is no message, `Some(None)` if it is no
    /// event.
    #[must_use]
    pub fn event_at(&self, sequence: u64) -> Option<Option<Position>> {
        self.lock().at(sequence)
    }

    /// Removes messages, as a limit or an operator does. They still count as [stored](Self::stored).
    pub fn remove(&self, sequences: RangeInclusive<u64>) {
        for (record, sequence) in self.lock().stream.iter_mut().zip(1..) {
            record.removed |= sequences.contains(&sequence);
        }
    }

    /// Returns whether the stream has removed none of its messages.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        !self.lock().stream.iter().any(|record| record.removed)
    }

    /// Returns the ids of the events that the stream still has.
    pub(super) fn ids(&self) -> HashSet<IdDigest> {
        let state = self.lock();
        let events = state.stream.iter().filter(|record| record.position.is_some() && !record.removed);
        events.map(|record| record.digest).collect()
    }

    /// Returns what the stream has after the last message that it removed. `published` has the id and the sequence of
    /// each published dead letter.
    pub(super) fn remains(&self, published: &[(String, u64)]) -> RetainedRange {
        let state = self.lock();
        let removed = state.stream.iter().rposition(|record| record.removed).map_or(0, |last| last + 1);
        let remaining = &state.stream[removed..];
        let mut events = RetainedEvents::default();
        for record in remaining.iter().filter(|record| record.position.is_some() && !record.late) {
            events.push(IdDigest::of(&record.id));
        }
        let lost = published
            .iter()
            .filter(|(id, sequence)| *sequence > removed as u64 && !remaining.iter().any(|record| record.id == *id));
        RetainedRange { events, lost_dead_letters: lost.map(|(id, _)| IdDigest::of(id)).collect() }
    }

    /// Returns whether the stream contains an event.
    #[must_use]
    pub fn contains(&self, id: &str) -> bool {
        self.lock().stream.iter().any(|record| record.id == id)
    }

    /// Returns an event at or before a sequence that a position does not confirm, even if the stream has removed it.
    pub(super) fn unconfirmed_up_to(&self, sequence: u64, confirmed: Lsn) -> Option<String> {
        let state = self.lock();
        let is_unconfirmed = |record: &&StoredMessage| record.position.is_some_and(|at| at.commit_lsn >= confirmed);
        state.stream.iter().take(sequence as usize).find(is_unconfirmed).map(|record| record.id.clone())
    }

    /// Returns whether the stream contains an event, or has lost it.
    pub(super) fn has_held(&self, id: &str) -> bool {
        self.contains(id) || self.lock().lost.contains(id)
    }

    /// Returns the ids of the events in the stream in order, without those of other publishers.
    #[must_use]
    pub fn stored(&self) -> Vec<String> {
        let state = self.lock();
        state.stream.iter().filter(|record| record.position.is_some()).map(|record| record.id.clone()).collect()
    }

    /// Returns the id at each sequence of the stream. `None` if there is no message.
    #[must_use]
    pub fn by_sequence(&self) -> Vec<Option<String>> {
        let mut state = self.lock();
        state.deliver();
        state.stream.iter().map(|record| (!record.removed).then(|| record.id.clone())).collect()
    }

    /// Returns the events in the stream, grouped as they were stored.
    #[must_use]
    pub fn stored_together(&self) -> Vec<Together> {
        let state = self.lock();
        let ours: Vec<_> = state.stream.iter().filter(|record| record.position.is_some()).collect();
        let together = ours.chunk_by(|a, b| (a.batch, a.split) == (b.batch, b.split));
        together
            .map(|records| Together {
                ids: records.iter().map(|record| record.id.clone()).collect(),
                split: records.iter().any(|record| record.split),
            })
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn fault(code: &'static str) -> Fault {
    Fault::acting(Code::halt(code), Action::Retry, code)
}

fn refusal() -> Fault {
    Fault::new(Code::dead_letter("message-too-large"), "the broker refuses the message")
}

impl State {
    /// Restarts the broker with only its first `kept` messages, and adds `others` messages of another publisher.
    fn restart(&mut self, kept: usize, others: usize) {
        self.lost.extend(self.stream.drain(kept..).map(|record| record.id));
        self.seen.retain(|_, (_, sequence)| *sequence <= kept as u64);
        (self.wire, self.acks) = (Vec::new(), Vec::new());
        for _ in 0..others {
            self.store_foreign();
        }
        self.ended = self.generations;
        self.restarts += 1;
    }

    /// Stores a message of another publisher.
    fn store_foreign(&mut self) {
        let (id, batch) = (format!("other-{}", self.stream.len()), self.stream.len() as u64);
        let (digest, position, commit_time) = (IdDigest::of(&id), None, Timestamp(0));
        self.stream.push(StoredMessage {
            id,
            digest,
            position,
            commit_time,
            batch,
            split: false,
            late: false,
            removed: false,
        });
    }

    fn mark(&self) -> StreamMark {
        let (stream, created) = ("SIM".to_owned(), format!("2026-01-{:02}T00:00:00Z", self.made));
        StreamMark { stream, created, last_sequence: self.stream.len() as u64, event: self.tail() }
    }

    fn at(&self, sequence: u64) -> Option<Option<Position>> {
        let record = self.stream.get(usize::try_from(sequence).ok()?.checked_sub(1)?)?;
        (!record.removed).then_some(record.position)
    }

    /// Returns the last event with a position.
    fn tail(&self) -> Option<StoredEvent> {
        let numbered = self.stream.iter().enumerate().rev();
        let event = |(before, record): (usize, &StoredMessage)| {
            Some(StoredEvent { sequence: before as u64 + 1, position: record.position? })
        };
        numbered.filter(|(_, record)| !record.late && !record.removed).find_map(event)
    }

    fn chance(&mut self, chance: f64) -> bool {
        chance > 0.0 && self.random.f64() < chance
    }

    /// Delivers all messages that are due, in the order of arrival.
    fn deliver(&mut self) {
        let now = Instant::now();
        self.wire.sort_by_key(|message| (message.arrives, message.generation, message.token));
        let due = self.wire.partition_point(|message| message.arrives <= now);
        let arrived: Vec<_> = self.wire.drain(..due).collect();
        for message in arrived {
            let generation = message.generation;
            // Use the time of arrival, not the current time. Delivery is lazy, so the message may have arrived long
            // ago.
            let arrived = message.arrives;
            let response = self.store(message);
            let lost = self.faults.ack_lost;
            if !self.chance(lost) {
                self.acks.push((generation, arrived + Duration::from_millis(1), response));
            }
            let other_publisher = self.faults.other_publisher;
            if self.chance(other_publisher) {
                self.store_foreign();
            }
        }
    }

    /// Returns the sequence of the message with this id, if that is within the duplicate window.
    fn duplicate_of(&self, id: &str, now: Instant) -> Option<u64> {
        let (at, sequence) = self.seen.get(id)?;
        (now.duration_since(*at) < self.duplicate_window).then_some(*sequence)
    }

    /// Stores a message or a batch that has arrived, and returns the response, as a sink passes it on.
    fn store(&mut self, message: PendingPublish) -> Result<Ack, Rejection> {
        let PendingPublish { fence, token, expected, arrives: now, messages, .. } = message;
        let rejected = |fault| Err(Rejection { token: Some(token), fault });
        if now < self.full_until || self.stream.len() >= self.capacity {
            return rejected(fault("stream-full"));
        }
        let fenced = matches!(fence, Fence::ExpectedSequence | Fence::Blind | Fence::Atomic | Fence::Torn)
            || fence == Fence::Batches && !self.is_shared;
        if fenced && expected != self.stream.len() as u64 {
            return rejected(fault("wrong-last-sequence"));
        }
        let sent = messages.len();
        let arrived: Vec<_> = messages.into_iter().map_while(|message| message).collect();
        let is_torn = arrived.len() < sent;
        if fence == Fence::Batches && sent > 1 {
            return self.store_fast_batch(arrived, (token + 1 - sent as u64, is_torn), now);
        }
        if is_torn && fence != Fence::Torn {
            return rejected(fault("batch-incomplete"));
        }
        if let Some(sequence) = arrived.iter().find_map(|message| self.duplicate_of(&message.id, now)) {
            return match sent {
                // On a shared stream, a sink reads the message that has the id.
                1 if self.is_shared && self.at(sequence) == Some(None) => {
                    rejected(Fault::acting(SAME_ID, Action::DeadLetter, "another publisher has used the id"))
                }
                1 => Ok(Ack { token, sequence, duplicate: true }),
                _ => rejected(fault("batch-duplicate")),
            };
        }
        if arrived.iter().any(|message| self.refused.contains(&message.id)) {
            return rejected(refusal());
        }
        let batch = self.stream.len() as u64;
        arrived.into_iter().for_each(|message| self.append(message, batch, now));
        if is_torn {
            return rejected(fault("batch-incomplete"));
        }
        Ok(Ack { token, sequence: self.stream.len() as u64, duplicate: false })
    }

    /// Stores the messages of a fast-ingest batch one by one. `first` is the token of the first one, and `is_torn` says
    /// that a message after them was lost.
    fn store_fast_batch(
        &mut self,
        messages: Vec<SimulatedMessage>,
        (first, is_torn): (u64, bool),
        now: Instant,
    ) -> Result<Ack, Rejection> {
        let (mut token, mut duplicate) = (first, false);
        for message in messages {
            if self.duplicate_of(&message.id, now).is_some() {
                duplicate = true;
            } else if self.refused.contains(&message.id) {
                return Err(Rejection { token: Some(token), fault: refusal() });
            } else {
                self.append(message, self.stream.len() as u64, now);
            }
            token += 1;
        }
        // On a shared stream, a sink reads each batch back, and fails if an event is missing.
        if is_torn || duplicate && self.is_shared {
            return Err(Rejection { token: None, fault: fault("batch-incomplete") });
        }
        Ok(Ack { token: token - 1, sequence: self.stream.len() as u64, duplicate })
    }

    fn append(&mut self, message: SimulatedMessage, batch: u64, now: Instant) {
        let SimulatedMessage { id, position, commit_time, split, late } = message;
        self.has_reordered |= !late && self.tail().is_some_and(|tail| position.at_or_before(&tail.position));
        let (digest, position) = (IdDigest::of(&id), Some(position));
        self.seen.insert(id.clone(), (now, self.stream.len() as u64 + 1));
        self.stream.push(StoredMessage { id, digest, position, commit_time, batch, split, late, removed: false });
    }

    /// Returns when the next message or acknowledgement is due.
    fn next_event(&self, generation: u64) -> Instant {
        let arrivals = self.wire.iter().map(|message| message.arrives);
        let acks = self.acks.iter().filter(|(of, ..)| *of == generation).map(|(_, at, _)| *at);
        arrivals.chain(acks).min().unwrap_or_else(|| Instant::now() + Duration::from_secs(3600))
    }
}

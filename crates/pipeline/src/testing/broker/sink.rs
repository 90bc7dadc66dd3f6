//! The connection to a simulated broker: a `Sink` whose messages may be lost, delayed or rejected.
//!
//! `send` collects the messages of a batch, and puts the batch on the broker's simulated wire with an arrival time.
//! `ack` lets the broker process what has arrived, and sleeps until the next response or the timeout. Outside `atomic`
//! and `fast` mode, each batch has one message.
//!
//! A *generation* lasts from `open` to the first failure, and a *token* numbers its messages from 0. The broker's
//! `Fence` selects how order is protected, including some deliberately broken ways that the tests must detect.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Position, headers};
use waljet_fault::{Action, Code, Fault};

use super::headers::SimulatedReader;
use super::{Broker, Fence, PendingPublish, SimulatedMessage, State, fault};
use crate::dead_letter::LetterSearch;
use crate::read_back::{self, HeaderReader, Matching, ReadBackScope};
use crate::{
    Ack, IdDigest, LowWatermark, Opened, OutboundMessage, Placement, PublisherMode, ReadBack, Rejection, Sink,
    StoredIds, StreamMark, StreamSample,
};

/// A sink of a [`Broker`].
#[derive(Debug)]
pub struct SimulatedSink {
    broker: Broker,
    matching: Matching,
    /// Where the first generation began. If events are identified by their ids, each read-back begins there.
    first_from: Option<Position>,
    /// How the current generation keeps the order.
    fence: Fence,
    /// Whether it has one message in flight where the broker's fence would allow one for each key.
    keeps_total_order: bool,
    /// Whether the connection broke at the last message.
    is_broken: bool,
    /// In `fast` mode: the messages that wait for the next batch, each with its token.
    queued: VecDeque<(u64, Option<SimulatedMessage>)>,
    /// The number of the current opening of the stream; `None` after a failure.
    generation: Option<u64>,
    /// The stream's last sequence when it was opened.
    last_sequence: u64,
    /// In `fast` mode: the highest sequence that the stream is known to have reached.
    reached: u64,
    /// How many messages, or batches, have no response yet.
    in_flight: usize,
    /// When it last received a response, or began to wait for one.
    heard: Instant,
    /// Messages that wait for the last one of their batch; `None` for one that will be lost.
    batch: Vec<Option<SimulatedMessage>>,
    /// The last batch that was sent.
    last_batch: Vec<Option<SimulatedMessage>>,
    /// Messages that are held until nothing is in flight, each batch with the token of its last message.
    waiting: VecDeque<(u64, Vec<Option<SimulatedMessage>>)>,
    /// How many messages of this generation got no sequence, because they were duplicates.
    duplicates: u64,
    /// Whether the last response reported a duplicate id. Like a real sink, this one then resends a batch message by
    /// message if the broker rejects its ids.
    follows_known_id: bool,
}

/// How many messages may be in flight.
pub const MAX_IN_FLIGHT: usize = 32;

/// How many messages the simulated broker stores together.
const MAX_BATCH: usize = 24;

/// How long a message takes on a working connection.
const LATENCY: Duration = Duration::from_millis(1);

/// How soon a sink detects that its connection was lost.
const DISCONNECT_DETECTION_DELAY: Duration = Duration::from_secs(1);

/// The simulated acknowledgement deadline.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

impl Broker {
    /// Connects a new sink.
    #[must_use]
    pub fn sink(&self) -> SimulatedSink {
        SimulatedSink {
            broker: self.clone(),
            matching: Matching::Position,
            first_from: None,
            fence: Fence::Missing,
            keeps_total_order: false,
            is_broken: false,
            queued: VecDeque::new(),
            generation: None,
            last_sequence: 0,
            reached: 0,
            in_flight: 0,
            heard: Instant::now(),
            batch: Vec::new(),
            last_batch: Vec::new(),
            waiting: VecDeque::new(),
            duplicates: 0,
            follows_known_id: false,
        }
    }

    /// Connects a sink that identifies events by their ids alone, without positions.
    #[must_use]
    pub fn sink_by_id(&self) -> SimulatedSink {
        SimulatedSink { matching: Matching::Id, ..self.sink() }
    }
}

impl SimulatedSink {
    fn deadline(&self) -> Instant {
        let idle = Duration::from_secs(3600);
        self.heard + if self.in_flight > 0 { ACK_TIMEOUT } else { idle }
    }

    /// Sends a message or a batch, which arrives after `delay`. `token` is that of its last message.
    fn transmit(&mut self, state: &mut State, token: u64, messages: Vec<Option<SimulatedMessage>>, delay: Duration) {
        let Some(generation) = self.generation else { return };
        if self.in_flight == 0 {
            self.heard = Instant::now();
        }
        self.in_flight += 1;
        state.sent += messages.len();
        // A batch without its last message is never answered, and never stored.
        if messages.last().is_some_and(Option::is_some) || self.fence == Fence::Torn {
            // The expected last sequence: each earlier message of this generation has added one, except duplicates.
            let expected = self.last_sequence + token + 1 - messages.len() as u64 - self.duplicates;
            self.last_batch.clone_from(&messages);
            state.wire.push(PendingPublish {
                generation,
                fence: self.fence,
                token,
                expected,
                arrives: Instant::now() + delay,
                messages,
            });
        }
    }

    /// In `fast` mode, sends the queued messages as one batch, unless a batch is in flight.
    fn begin_batch(&mut self, state: &mut State, delay: Duration) {
        // The simulated ids are no UUIDs, and a work queue may remove a batch before a sink has read it back.
        let length =
            if state.is_shared && state.removes_consumed { self.queued.len().min(1) } else { self.queued.len() };
        if self.in_flight == 0 && length > 0 {
            let (tokens, messages): (Vec<_>, Vec<_>) = self.queued.drain(..length).unzip();
            self.transmit(state, tokens[length - 1], messages, delay);
        }
    }

    /// Handles a response, and returns it for the caller. Returns `None` if the sink deals with it alone, by resending
    /// a batch with duplicate ids message by message.
    fn handle_response(
        &mut self,
        state: &mut State,
        response: Result<Ack, Rejection>,
    ) -> Option<Result<Ack, Rejection>> {
        self.heard = Instant::now();
        self.in_flight = self.in_flight.saturating_sub(1);
        let is_duplicate = response.as_ref().is_ok_and(|ack| ack.duplicate);
        let refusal = response.as_ref().err().filter(|rejection| rejection.fault.code.name() == "batch-duplicate");
        // The last token of a rejected batch, if that batch is to be resent message by message.
        let resend_through =
            refusal.and_then(|refusal| refusal.token).filter(|_| self.follows_known_id && self.in_flight == 0);
        self.follows_known_id = is_duplicate || refusal.is_some();
        if let Some(last) = resend_through {
            // Push to the front in reverse, so that the messages keep their order and their tokens.
            for (message, token) in std::mem::take(&mut self.last_batch).into_iter().rev().zip((0..=last).rev()) {
                self.waiting
                    .push_front((token, vec![message.map(|message| SimulatedMessage { split: true, ..message })]));
            }
        } else if response.is_err() {
            self.generation = None;
        }
        if let (Ok(ack), Fence::Batches) = (&response, self.fence) {
            self.duplicates = (self.last_sequence + ack.token + 1).saturating_sub(ack.sequence.max(self.reached));
            self.reached = self.reached.max(ack.sequence);
        } else if self.in_flight == 0 {
            self.duplicates += u64::from(is_duplicate);
            if let Some((token, messages)) = self.waiting.pop_front() {
                self.transmit(state, token, messages, LATENCY);
            }
        }
        resend_through.is_none().then_some(response)
    }
}

impl SimulatedSink {
    /// Compares the stream with its last known state, and begins a generation. Returns the present state.
    fn begin_generation(&mut self, seen: Option<&StreamMark>) -> Result<StreamMark, Fault> {
        let mut state = self.broker.lock();
        let refused = state.faults.refused;
        if state.chance(refused) {
            return Err(fault("no-responders"));
        }
        state.deliver();
        let mark = state.mark();
        if let Some(seen) = seen {
            let found = seen.event_to_verify(&mark).and_then(|event| state.at(event.sequence));
            let has_removed = state.stream.iter().any(|record| record.removed);
            seen.check(&StreamSample { now: mark.clone(), found, has_removed })?;
        }
        state.generations += 1;
        let is_serial = self.keeps_total_order && state.fence == Fence::OnePerKey;
        self.fence = if is_serial { Fence::OneInFlight } else { state.fence };
        self.generation = Some(state.generations);
        (self.last_sequence, self.reached) = (mark.last_sequence, mark.last_sequence);
        (self.in_flight, self.duplicates, self.is_broken) = (0, 0, false);
        self.batch.clear();
        self.waiting.clear();
        self.queued.clear();
        self.heard = Instant::now();
        Ok(mark)
    }

    /// Waits for the time of a request, and returns a reader of the stream.
    async fn reader(&self) -> SimulatedReader {
        tokio::time::sleep(Duration::from_millis(5)).await;
        SimulatedReader::new(&self.broker)
    }
}

impl Sink for SimulatedSink {
    async fn open(
        &mut self,
        from: &Position,
        seen: Option<&StreamMark>,
        low_watermark: Option<LowWatermark>,
    ) -> Result<Opened, Fault> {
        self.generation = None;
        let first_from = *self.first_from.get_or_insert(*from);
        let mut reader = self.reader().await;
        let mark = self.begin_generation(seen)?;
        let scope = ReadBackScope {
            from: if self.matching == Matching::Id { first_from } else { *from },
            matching: self.matching,
            tail: mark.event,
            last_candidate: reader.extent().last,
            low_watermark: low_watermark.filter(|_| seen.is_some_and(|seen| seen.created == mark.created)),
            ..ReadBackScope::default()
        };
        let (stored, read_back) = read_back::read_back(&mut reader, scope).await?;
        let state = self.broker.lock();
        Ok(Opened {
            stream: mark.stream,
            created: mark.created,
            mode: match self.fence {
                Fence::Batches => PublisherMode::Fast,
                Fence::OneInFlight => PublisherMode::Serial,
                Fence::OnePerKey => PublisherMode::Lanes,
                Fence::ExpectedSequence | Fence::Blind | Fence::Missing => PublisherMode::Chain,
                Fence::Atomic | Fence::Torn => PublisherMode::Atomic,
            },
            last_sequence: self.last_sequence,
            tail: mark.event,
            stored: if self.fence == Fence::Blind { StoredIds::default() } else { stored },
            read_back: ReadBack {
                tail_commit_time: mark.event.map(|tail| state.stream[tail.sequence as usize - 1].commit_time),
                has_other_publishers: state.is_shared,
                removes_at_once: state.removes_consumed,
                ..read_back
            },
            max_in_flight: if self.fence == Fence::OneInFlight { 1 } else { MAX_IN_FLIGHT },
            max_batch: if matches!(self.fence, Fence::Atomic | Fence::Torn) { MAX_BATCH } else { 1 },
        })
    }

    fn keep_total_order(&mut self) {
        self.keeps_total_order = true;
    }

    fn will_reject(&self, message: &OutboundMessage) -> bool {
        self.broker.lock().too_large.contains(&*message.id)
    }

    async fn send(&mut self, token: u64, message: &Arc<OutboundMessage>, placement: Placement) -> Result<(), Fault> {
        let Some(generation) = self.generation else { return Err(fault("no-generation")) };
        let broker = self.broker.clone();
        let mut state = broker.lock();
        if generation <= state.ended || self.is_broken {
            self.generation = None;
            return Err(fault("disconnected"));
        }
        if state.too_large.contains(&*message.id) {
            return Err(Fault::acting(Code::halt("message-too-large"), Action::DeadLetter, "the message is too large"));
        }
        let faults = state.faults;
        if state.chance(faults.full) {
            let seconds = state.random.u64(1..4);
            state.full_until = Instant::now() + Duration::from_secs(seconds);
        }
        self.is_broken = state.chance(faults.disconnect);
        let Placement { last, whole, .. } = placement;
        let (id, position, commit_time) = (message.id.to_string(), message.position, message.commit_time);
        let arrived = !state.chance(faults.message_lost);
        let late = message.headers.get(headers::DEAD_LETTER).is_some();
        self.batch.push(arrived.then_some(SimulatedMessage { id, position, commit_time, split: !whole, late }));
        if last {
            // Messages that were sent before the connection broke may still arrive, even much later.
            let max_millis = u64::try_from(state.max_delay.as_millis()).unwrap_or(u64::MAX);
            let is_late = self.is_broken && (arrived || self.fence == Fence::Torn);
            let delay = if is_late { Duration::from_millis(state.random.u64(0..max_millis)) } else { LATENCY };
            let messages = std::mem::take(&mut self.batch);
            if self.fence == Fence::Batches {
                self.queued.extend(messages.into_iter().map(|message| (token, message)));
                if self.is_broken {
                    self.begin_batch(&mut state, delay);
                }
            } else if self.waiting.is_empty() {
                self.transmit(&mut state, token, messages, delay);
            } else {
                self.waiting.push_back((token, messages));
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Fault> {
        Ok(())
    }

    async fn find(&mut self, ids: &HashSet<IdDigest>, sequence: u64) -> Result<HashMap<IdDigest, u64>, Fault> {
        read_back::find_after(&mut self.reader().await, ids, sequence).await
    }

    async fn find_dead_letters(&mut self, search: &LetterSearch) -> Result<Vec<(u64, u64)>, Fault> {
        read_back::find_dead_letters(&mut self.reader().await, search).await
    }

    async fn ack(&mut self) -> Result<Ack, Rejection> {
        loop {
            let Some(generation) = self.generation else {
                return Err(Rejection { token: None, fault: fault("no-generation") });
            };
            {
                let broker = self.broker.clone();
                let mut state = broker.lock();
                if generation <= state.ended || self.is_broken {
                    self.generation = None;
                    return Err(Rejection { token: None, fault: fault("disconnected") });
                }
                self.begin_batch(&mut state, LATENCY);
                state.deliver();
                let now = Instant::now();
                state.acks.retain(|(of, _, _)| *of >= generation);
                if let Some(index) = state.acks.iter().position(|(of, at, _)| *of == generation && *at <= now) {
                    let (_, _, response) = state.acks.remove(index);
                    match self.handle_response(&mut state, response) {
                        Some(response) => return response,
                        None => continue,
                    }
                }
            }
            if Instant::now() >= self.deadline() {
                self.generation = None;
                return Err(Rejection { token: None, fault: fault("ack-timeout") });
            }
            let soon = Instant::now() + DISCONNECT_DETECTION_DELAY;
            let wake = self.broker.lock().next_event(generation).min(self.deadline()).min(soon);
            tokio::time::sleep_until(wake).await;
        }
    }
}

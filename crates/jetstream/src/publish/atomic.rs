//! Atomic mode: all events of a transaction are in one batch, which the broker stores completely or not at all (ADR-50,
//! nats-server 2.12.1).
//!
//! ```text
//! send ─► unit: a transaction, or a part of one ─► batch: Nats-Batch-Sequence 1 … len, the last one commits
//!
//! headers         Nats-Batch-Id, Nats-Batch-Sequence, and Nats-Batch-Commit with the last message
//! reply subject   <prefix><token>
//! answers         nothing at all for a message that is held until the commit; { seq, count } for the commit
//! ```
//!
//! A unit of one message needs no batch, because it cannot be stored partly. If the stream has no other publisher,
//! units are sent without waiting for each other: the first message of each one names the expected last sequence of the
//! stream, so that all units after a failed one are refused. With other publishers, only one unit is in flight at a
//! time.
//!
//! Before a batch is sent again, the stream is read back: the broker refuses a batch that it has already stored, but
//! also one with an id of another event. If the broker refuses a batch because of its ids although the stream does not
//! contain its events, they are sent one by one. Directly after a duplicate, this happens without another read-back: a
//! stream that has removed the unconfirmed events causes such a refusal for each of their transactions.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Position, headers};
use waljet_fault::Fault;
use waljet_pipeline::{Ack, OutboundMessage, Placement};

use crate::connect::api::StreamInfo;
use crate::connect::link::Outgoing;
use crate::connect::version::{ATOMIC_SINCE, version};
use crate::error;
use crate::publish::ack::Answer;
use crate::publish::encode;
use crate::publish::in_flight::InFlight;

/// The maximum size of a batch, unless the server is configured for less.
const MOST: usize = 1000;
/// The maximum number of batches in flight. More would not be faster, and the server accepts at most 50 for a stream.
const BATCHES: usize = 4;
/// After this many refusals of a batch because of its ids, with a read-back of the stream in between, its events are
/// sent one by one. The first refusal may be caused by an earlier copy that was still being stored.
const REFUSALS: u32 = 2;

/// The error for a batch with a duplicate id.
const DUPLICATE: u64 = 10201;
/// The error for a batch that is too large.
const TOO_LARGE: u64 = 10199;

/// The maximum size that the headers of a batch, including the one for a split transaction, add to a message.
pub(crate) const ADDED: usize = "Nats-Batch-Id: \r\n".len()
    + 64
    + "Nats-Batch-Sequence: 1000\r\n".len()
    + "Nats-Batch-Commit: 1\r\n".len()
    + "Waljet-Atomic: split\r\n".len();

/// Returns why the stream does not accept atomic batches, and how to fix it; `None` if it does.
pub(crate) fn unsupported(server: &str, info: &StreamInfo, stream: &str) -> Option<(String, String)> {
    let (major, minor, patch) = ATOMIC_SINCE;
    if version(server).is_none_or(|version| version < ATOMIC_SINCE) {
        let why = format!("nats-server is {server}, expected {major}.{minor}.{patch} or newer");
        return Some((why, "upgrade nats-server, or set publisher.mode to auto".to_owned()));
    }
    if !info.config.allow_atomic {
        let why = format!("stream {stream:?} does not allow atomic batches (allow_atomic)");
        return Some((why, error::remedy(error::STREAM_NOT_ATOMIC, stream).unwrap_or_default()));
    }
    None
}

/// What the lane remembers from one generation to the next.
#[derive(Debug)]
pub(crate) struct Memory {
    /// The maximum size of a batch, as far as the server has reported it.
    pub(crate) most: usize,
    /// The first event of a batch that was refused because of its ids, and how often.
    refused: Option<(Position, u32)>,
    /// The last event of a transaction that was not stored as a whole.
    split: Option<Position>,
}

impl Default for Memory {
    fn default() -> Self {
        Self { most: MOST, refused: None, split: None }
    }
}

impl Memory {
    /// Takes the result of a generation.
    pub(crate) fn ended(&mut self, units: &Units) {
        if let Some(most) = units.too_large {
            self.most = most.clamp(1, MOST);
        }
        let Some(position) = units.refused else { return };
        let before = self.refused.filter(|(refused, _)| *refused == position).map_or(0, |(_, times)| times);
        self.refused = Some((position, before + 1));
        if before + 1 == REFUSALS {
            tracing::warn!(
                %position,
                code = %error::BATCH_DUPLICATE,
                "an id in the transaction is already in the stream, or occurs twice in the transaction: its events are \
                 published one by one"
            );
        }
    }

    /// Returns the first event of a transaction that cannot be stored as a whole.
    pub(crate) fn singly(&self) -> Option<Position> {
        self.refused.filter(|(_, times)| *times >= REFUSALS).map(|(position, _)| position)
    }

    /// Counts stored transactions: complete ones, and those in parts.
    pub(crate) fn count(&mut self, stored: StoredUnit) -> (u64, u64) {
        let StoredUnit { last, whole } = stored;
        if whole {
            return (1, 0);
        }
        let known = self.split.is_some_and(|split| split.commit_lsn == last.commit_lsn);
        self.split = Some(last);
        (0, u64::from(!known))
    }
}

/// A stored unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredUnit {
    last: Position,
    whole: bool,
}

/// How units are created and sent.
#[derive(Debug)]
pub(crate) struct Rules {
    /// The prefix of the batch ids, which no other client may use.
    pub(crate) id: String,
    /// Whether others publish to the stream, so that its next sequence cannot be predicted.
    pub(crate) shared: bool,
    /// The unit that begins with this event is sent message by message.
    pub(crate) singly: Option<Position>,
}

/// The consequence of an answer.
#[derive(Debug)]
pub(crate) enum AtomicOutcome {
    /// None.
    On,
    /// A batch is stored.
    Stored(Ack),
    /// Handle it like the answer to a message without a batch.
    Alone,
    /// The batch has failed.
    Failed(Fault),
}

/// The units of one generation.
#[derive(Debug)]
pub(crate) struct Units {
    rules: Rules,
    waiting: VecDeque<Unit>,
    under_way: VecDeque<Sent>,
    /// The token of the next message.
    next: u64,
    begun: u64,
    /// The stream's last sequence, if all sent messages are stored.
    expected: u64,
    /// Whether the last acknowledged message was a duplicate.
    pub(crate) follows_duplicate: bool,
    /// The first event of a batch that was refused because of its ids.
    refused: Option<Position>,
    /// The maximum size of a batch that the server reported when it refused one.
    too_large: Option<usize>,
    stored: Option<StoredUnit>,
}

/// Messages that are stored together.
#[derive(Debug)]
struct Unit {
    /// How many of its messages were not sent. Their tokens follow those of the unit before.
    unsent: usize,
    complete: bool,
    whole: bool,
    /// Whether it is sent message by message.
    singly: bool,
}

/// A unit in flight.
#[derive(Debug)]
struct Sent {
    /// The token of its first message.
    first: u64,
    len: u64,
    /// The position of its first message.
    position: Position,
    stored: StoredUnit,
    /// Whether it is one message of a unit that is sent message by message.
    singly: bool,
    at: Instant,
}

impl Units {
    /// Creates the units of a generation, for a stream whose last sequence is `base`.
    pub(crate) fn new(rules: Rules, base: u64) -> Self {
        Self {
            rules,
            waiting: VecDeque::new(),
            under_way: VecDeque::new(),
            next: 0,
            begun: 0,
            expected: base,
            follows_duplicate: false,
            refused: None,
            too_large: None,
            stored: None,
        }
    }

    /// Notes that the stream has other publishers.
    pub(crate) fn share(&mut self) {
        self.rules.shared = true;
    }

    /// Returns whether units name the expected last sequence of the stream.
    pub(crate) fn is_fenced(&self) -> bool {
        !self.rules.shared
    }

    pub(crate) fn push(&mut self, message: &OutboundMessage, placement: Placement) {
        if placement.first || self.waiting.back().is_none_or(|unit| unit.complete) {
            let singly = self.rules.singly == Some(message.position);
            let unit = Unit { unsent: 0, complete: false, whole: placement.whole && !singly, singly };
            self.waiting.push_back(unit);
        }
        let Some(unit) = self.waiting.back_mut() else { return };
        unit.unsent += 1;
        unit.complete = placement.last;
    }

    /// Passes the messages of all units that can be sent now to `send`.
    pub(crate) fn begin(&mut self, messages: &InFlight, now: Instant, mut send: impl FnMut(Outgoing<'_>)) {
        while let Some(unit) = self.waiting.front_mut().filter(|unit| unit.complete) {
            let batches = self.under_way.iter().filter(|sent| sent.len > 1).count();
            // A single message may be a duplicate, which gets no sequence.
            let alone = self.under_way.back().is_some_and(|sent| sent.singly);
            let free = match (self.rules.shared || unit.singly || alone, unit.unsent) {
                (true, _) => self.under_way.is_empty(),
                (false, 1) => true,
                (false, _) => batches < BATCHES,
            };
            if !free {
                break;
            }
            let len = if unit.singly { 1 } else { unit.unsent };
            unit.unsent -= len;
            let (whole, singly) = (unit.whole, unit.singly);
            if unit.unsent == 0 {
                self.waiting.pop_front();
            }
            let unit: Vec<_> =
                (self.next..).take(len).filter_map(|token| Some(&*messages.get(token)?.message)).collect();
            self.send(&unit, whole, now, &mut send);
            if let Some(sent) = self.under_way.back_mut() {
                sent.singly = singly;
            }
        }
    }

    /// Sends the messages of a unit, with their numbers.
    fn send(&mut self, messages: &[&OutboundMessage], whole: bool, now: Instant, send: &mut impl FnMut(Outgoing<'_>)) {
        let (Some(first), Some(last)) = (messages.first(), messages.last()) else { return };
        let (len, position) = (messages.len(), first.position);
        let stored = StoredUnit { last: last.position, whole };
        self.under_way.push_back(Sent { first: self.next, len: len as u64, position, stored, singly: false, at: now });
        self.begun += 1;
        let id = format!("{}-{}", self.rules.id, self.begun);
        let mut added = String::new();
        for (index, message) in messages.iter().enumerate() {
            added.clear();
            if index == 0 && !self.rules.shared {
                encode::expect(&mut added, self.expected);
            }
            if len > 1 {
                number(&mut added, &id, index + 1, len);
            }
            if !whole {
                encode::header(&mut added, headers::ATOMIC, "split");
            }
            send(Outgoing::event(message, ("", &self.next.to_string()), &added));
            self.next += 1;
        }
        self.expected += len as u64;
    }

    /// Returns when the answer to the oldest unit will be late.
    pub(crate) fn deadline(&self, ack_timeout: Duration) -> Option<Instant> {
        self.under_way.front().map(|sent| sent.at + ack_timeout)
    }

    /// Handles an answer to the message of `token`; `silent` means that the answer is empty.
    pub(crate) fn take(&mut self, token: u64, answer: &Answer, silent: bool, now: Instant) -> AtomicOutcome {
        let oldest = self.under_way.front().map(|sent| sent.first);
        let may_repeat = self.follows_duplicate && self.under_way.len() == 1;
        let Some(sent) = self.under_way.iter_mut().find(|sent| (sent.first..sent.first + sent.len).contains(&token))
        else {
            return AtomicOutcome::Alone;
        };
        let (position, last) = (sent.position, sent.first + sent.len - 1);
        match answer {
            _ if sent.len == 1 => AtomicOutcome::Alone,
            Answer::Unknown if silent && token != last => {
                sent.at = now;
                AtomicOutcome::On
            }
            Answer::BatchOver { count, sequence, .. } if *count == sent.len && token == last => {
                if oldest != Some(sent.first) {
                    let what = "a batch was acknowledged before the one that was sent before it";
                    return AtomicOutcome::Failed(Fault::new(error::ACK_ORDER, what));
                }
                AtomicOutcome::Stored(Ack { token, sequence: *sequence, duplicate: false })
            }
            // A server without atomic batches answers to each message.
            Answer::Stored { .. } => AtomicOutcome::Failed(
                Fault::new(
                    error::STREAM_NOT_ATOMIC,
                    "the server that leads the stream does not support atomic batches",
                )
                .hint("upgrade all nats-servers of the cluster to 2.12.1 or newer, or set publisher.mode to auto"),
            ),
            Answer::Error { err_code: DUPLICATE, .. } if may_repeat && token == last => {
                self.repeat_singly();
                AtomicOutcome::On
            }
            Answer::Error { err_code: DUPLICATE, .. } => {
                self.refused = Some(position);
                AtomicOutcome::Alone
            }
            Answer::Error { err_code: TOO_LARGE, description } => {
                let len = usize::try_from(sent.len).unwrap_or(MOST);
                let limit = description.rsplit(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse().ok());
                self.too_large = Some(limit.filter(|most| *most < len).unwrap_or(len / 2));
                AtomicOutcome::Alone
            }
            _ => AtomicOutcome::Alone,
        }
    }

    /// Takes back the only unit in flight, which the broker has refused, to send it message by message.
    fn repeat_singly(&mut self) {
        let Some(Sent { first, len, .. }) = self.under_way.pop_front() else { return };
        self.next = first;
        self.expected -= len;
        let unsent = usize::try_from(len).unwrap_or(MOST);
        self.waiting.push_front(Unit { unsent, complete: true, whole: false, singly: true });
    }

    /// Removes stored units.
    pub(crate) fn acknowledged(&mut self, token: u64, now: Instant) {
        while self.under_way.front().is_some_and(|sent| sent.first + sent.len <= token + 1) {
            self.stored = self.under_way.pop_front().map(|sent| sent.stored);
        }
        if let Some(next) = self.under_way.front_mut() {
            next.at = next.at.max(now);
        }
    }

    /// Lets the next unit expect the stream's last sequence, if no unit is under way.
    pub(crate) fn realign(&mut self, last_sequence: u64) {
        if self.under_way.is_empty() {
            self.expected = last_sequence;
        }
    }

    /// Returns the last stored unit, once.
    pub(crate) fn take_stored(&mut self) -> Option<StoredUnit> {
        self.stored.take()
    }
}

/// Adds the batch headers to a message.
fn number(added: &mut String, id: &str, n: usize, len: usize) {
    encode::header(added, "Nats-Batch-Id", id);
    encode::header(added, "Nats-Batch-Sequence", n);
    if n == len {
        encode::header(added, "Nats-Batch-Commit", 1);
    }
}

#[cfg(test)]
#[path = "atomic_tests.rs"]
mod tests;

//! Atomic mode: all events of a transaction are in one batch, which the server stores completely or not at all (ADR-50,
//! nats-server 2.12.1).
//!
//! ```text
//! send ─► unit: a transaction, or a part of one ─► batch: Nats-Batch-Sequence 1 … len, the last one commits
//!
//! headers         Nats-Batch-Id, Nats-Batch-Sequence, and Nats-Batch-Commit with the last message
//! reply subject   <prefix><token>
//! responses       nothing at all for a message that is held until the commit; { seq, count } for the commit
//! ```
//!
//! A *unit* is a group of messages that are stored together. A unit of one message needs no batch, because it cannot be
//! stored partially. If the relay is the only publisher, units are pipelined with fencing: the first message of each
//! unit carries the expected last sequence, so the server rejects every unit after a failed one. With other publishers,
//! only one unit is in flight at a time. A *token* is the number of a message within its *generation*, a publishing
//! session that lasts until the first failure.
//!
//! The server rejects a batch that contains a known message id. That happens if the batch is already stored, but also
//! if another event has the same id. So the relay first reads the stream back, and resends only what is missing. If the
//! server still rejects the batch, its events are sent *singly*, one by one.
//!
//! Right after a duplicate, the relay skips the read-back and sends singly at once. The stream may have removed the
//! events that the relay is resending, while it still remembers their ids. It would then reject every one of their
//! transactions, and no read-back would find them.
//!
//! A transaction that is not stored as one unit is *split*, and its messages get the header `Waljet-Atomic: split`.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Position, headers};
use waljet_fault::Fault;
use waljet_pipeline::{Ack, OutboundMessage, Placement};

use crate::connect::api::StreamInfo;
use crate::connect::raw_connection::OutgoingMessage;
use crate::connect::version::{ATOMIC_SINCE, version};
use crate::error;
use crate::publish::ack::PublishResponse;
use crate::publish::encode;
use crate::publish::in_flight::InFlightMessages;

/// The maximum size of a batch, unless the server is configured for less.
const MAX_BATCH_LEN: usize = 1000;
/// The maximum number of batches in flight. More would not be faster, and the server accepts at most 50 for a stream.
const MAX_BATCHES_IN_FLIGHT: usize = 4;
/// After a batch was rejected this many times for duplicate ids, with a read-back in between, its events are sent one
/// by one. The first rejection may be caused by an earlier copy that was still being stored.
const MAX_REJECTIONS: u32 = 2;

/// The error for a batch with a duplicate id.
const DUPLICATE_ID_ERROR: u64 = 10201;
/// The error for a batch that is too large.
const BATCH_TOO_LARGE_ERROR: u64 = 10199;

/// The longest batch id that the server accepts.
const MAX_BATCH_ID_LEN: usize = 64;

/// The maximum size that the headers of a batch, including the one for a split transaction, add to a message.
pub(crate) const ADDED: usize = "Nats-Batch-Id: \r\n".len()
    + MAX_BATCH_ID_LEN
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

/// The state of atomic mode that carries over from one generation to the next.
#[derive(Debug)]
pub(crate) struct AtomicModeState {
    /// The maximum size of a batch, as far as the server has reported it.
    pub(crate) max_batch: usize,
    /// The first event of a batch that was rejected for a duplicate id, and how often that batch was rejected.
    rejected: Option<(Position, u32)>,
    /// The last event of the most recently stored part of a split transaction. Later parts are not counted again.
    split: Option<Position>,
}

impl Default for AtomicModeState {
    fn default() -> Self {
        Self { max_batch: MAX_BATCH_LEN, rejected: None, split: None }
    }
}

impl AtomicModeState {
    /// Records what an ended generation found out: a lower batch size limit, or a batch with duplicate ids.
    pub(crate) fn note_generation_end(&mut self, units: &AtomicUnits) {
        if let Some(max_batch) = units.reported_max_batch {
            self.max_batch = max_batch.clamp(1, MAX_BATCH_LEN);
        }
        // Count the consecutive rejections of the same batch, which is identified by its first event.
        let Some(position) = units.rejected else { return };
        let before = self.rejected.filter(|(rejected, _)| *rejected == position).map_or(0, |(_, times)| times);
        self.rejected = Some((position, before + 1));
        if before + 1 == MAX_REJECTIONS {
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
        self.rejected.filter(|(_, times)| *times >= MAX_REJECTIONS).map(|(position, _)| position)
    }

    /// Returns the increments for the counters of whole and split transactions. A split transaction counts only once.
    pub(crate) fn count(&mut self, stored: StoredUnit) -> (u64, u64) {
        let StoredUnit { last, whole } = stored;
        if whole {
            return (1, 0);
        }
        let is_already_counted = self.split.is_some_and(|split| split.commit_lsn == last.commit_lsn);
        self.split = Some(last);
        (0, u64::from(!is_already_counted))
    }
}

/// A stored unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredUnit {
    /// The position of the unit's last event.
    last: Position,
    /// Whether the unit is an entire transaction.
    whole: bool,
}

/// How units are created and sent.
#[derive(Debug)]
pub(crate) struct AtomicOptions {
    /// The prefix of the batch ids, which no other client may use.
    pub(crate) id: String,
    /// Whether others publish to the stream, so that its next sequence cannot be predicted.
    pub(crate) shared: bool,
    /// The unit that begins with this event is sent message by message.
    pub(crate) singly: Option<Position>,
}

/// What the caller must do after a response.
#[derive(Debug)]
pub(crate) enum AtomicOutcome {
    /// Nothing: keep waiting.
    Continue,
    /// A batch is stored.
    Stored(Ack),
    /// Handle the response as if the message had been sent without a batch.
    Unbatched,
    /// The batch has failed.
    Failed(Fault),
}

/// The units of one generation.
#[derive(Debug)]
pub(crate) struct AtomicUnits {
    options: AtomicOptions,
    /// The units that are not sent yet, oldest first.
    waiting: VecDeque<AtomicUnit>,
    /// The units in flight, oldest first.
    unacked: VecDeque<SentUnit>,
    /// The token of the next message.
    next: u64,
    /// How many units were sent. It numbers the batch ids.
    units_sent: u64,
    /// The fencing value: what the stream's last sequence will be once all sent messages are stored.
    expected: u64,
    /// Whether the last acknowledged message was a duplicate.
    pub(crate) follows_duplicate: bool,
    /// The first event of a batch that was rejected because of its ids.
    rejected: Option<Position>,
    /// The maximum size of a batch that the server reported when it rejected one.
    reported_max_batch: Option<usize>,
    /// The last stored unit, until the sink takes it for its counters.
    stored: Option<StoredUnit>,
}

/// Messages that are stored together.
#[derive(Debug)]
struct AtomicUnit {
    /// How many of its messages were not sent. Their tokens follow those of the unit before.
    unsent: usize,
    /// Whether its last message has been added, so that it can be sent.
    complete: bool,
    /// Whether it is an entire transaction.
    whole: bool,
    /// Whether it is sent message by message.
    singly: bool,
}

/// A unit in flight.
#[derive(Debug)]
struct SentUnit {
    /// The token of its first message.
    first: u64,
    len: u64,
    /// The position of its first message.
    position: Position,
    stored: StoredUnit,
    /// Whether it is one message of a unit that is sent message by message.
    singly: bool,
    /// When its acknowledgement timeout began.
    at: Instant,
}

impl AtomicUnits {
    /// Creates the units of a generation, for a stream whose last sequence is `base`.
    pub(crate) fn new(options: AtomicOptions, base: u64) -> Self {
        Self {
            options,
            waiting: VecDeque::new(),
            unacked: VecDeque::new(),
            next: 0,
            units_sent: 0,
            expected: base,
            follows_duplicate: false,
            rejected: None,
            reported_max_batch: None,
            stored: None,
        }
    }

    /// Turns fencing off, because the stream has other publishers.
    pub(crate) fn disable_fencing(&mut self) {
        self.options.shared = true;
    }

    /// Returns whether fencing is on: each unit carries the expected last sequence of the stream.
    pub(crate) fn is_fenced(&self) -> bool {
        !self.options.shared
    }

    /// Adds a message to the last waiting unit, or begins a new unit with it.
    pub(crate) fn push(&mut self, message: &OutboundMessage, placement: Placement) {
        if placement.first || self.waiting.back().is_none_or(|unit| unit.complete) {
            let singly = self.options.singly == Some(message.position);
            let unit = AtomicUnit { unsent: 0, complete: false, whole: placement.whole && !singly, singly };
            self.waiting.push_back(unit);
        }
        let Some(unit) = self.waiting.back_mut() else { return };
        unit.unsent += 1;
        unit.complete = placement.last;
    }

    /// Passes the messages of all units that can be sent now to `send`.
    pub(crate) fn send_ready(
        &mut self,
        messages: &InFlightMessages,
        now: Instant,
        mut send: impl FnMut(OutgoingMessage<'_>),
    ) {
        while let Some(unit) = self.waiting.front_mut().filter(|unit| unit.complete) {
            let batches = self.unacked.iter().filter(|sent| sent.len > 1).count();
            // A message that was sent singly may be a duplicate, which gets no sequence. So the next expected sequence
            // is unknown until it is acknowledged.
            let follows_single = self.unacked.back().is_some_and(|sent| sent.singly);
            // If the stream's next sequence is unknown, only one unit may be in flight. Otherwise units are pipelined:
            // single messages without limit, and batches up to `MAX_BATCHES_IN_FLIGHT`.
            let may_send = if self.options.shared || unit.singly || follows_single {
                self.unacked.is_empty()
            } else {
                unit.unsent == 1 || batches < MAX_BATCHES_IN_FLIGHT
            };
            if !may_send {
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
            if let Some(sent) = self.unacked.back_mut() {
                sent.singly = singly;
            }
        }
    }

    /// Sends the messages of a unit, with the fencing and batch headers.
    fn send(
        &mut self,
        messages: &[&OutboundMessage],
        whole: bool,
        now: Instant,
        send: &mut impl FnMut(OutgoingMessage<'_>),
    ) {
        let (Some(first), Some(last)) = (messages.first(), messages.last()) else { return };
        let (len, position) = (messages.len(), first.position);
        let stored = StoredUnit { last: last.position, whole };
        self.unacked.push_back(SentUnit {
            first: self.next,
            len: len as u64,
            position,
            stored,
            singly: false,
            at: now,
        });
        self.units_sent += 1;
        let id = format!("{}-{}", self.options.id, self.units_sent);
        let mut added = String::new();
        for (index, message) in messages.iter().enumerate() {
            added.clear();
            if index == 0 && !self.options.shared {
                encode::add_fencing_header(&mut added, self.expected);
            }
            if len > 1 {
                add_batch_headers(&mut added, &id, index + 1, len);
            }
            if !whole {
                encode::add_header(&mut added, headers::ATOMIC, "split");
            }
            send(OutgoingMessage::event(message, ("", &self.next.to_string()), &added));
            self.next += 1;
        }
        self.expected += len as u64;
    }

    /// Returns when the acknowledgement of the oldest unit times out.
    pub(crate) fn deadline(&self, ack_timeout: Duration) -> Option<Instant> {
        self.unacked.front().map(|sent| sent.at + ack_timeout)
    }

    /// Handles the response to the message with `token`. `silent` means that the response has no body.
    pub(crate) fn handle_response(
        &mut self,
        token: u64,
        response: &PublishResponse,
        silent: bool,
        now: Instant,
    ) -> AtomicOutcome {
        let oldest = self.unacked.front().map(|sent| sent.first);
        // Right after a duplicate, a rejected batch is split at once, provided that nothing else is in flight.
        let may_skip_read_back = self.follows_duplicate && self.unacked.len() == 1;
        let Some(sent) = self.unacked.iter_mut().find(|sent| (sent.first..sent.first + sent.len).contains(&token))
        else {
            return AtomicOutcome::Unbatched;
        };
        let (position, last) = (sent.position, sent.first + sent.len - 1);
        match response {
            _ if sent.len == 1 => AtomicOutcome::Unbatched,
            // An empty response means that the server holds this message until the commit. That counts as progress.
            PublishResponse::Unknown if silent && token != last => {
                sent.at = now;
                AtomicOutcome::Continue
            }
            PublishResponse::BatchEnd { count, sequence, .. } if *count == sent.len && token == last => {
                if oldest != Some(sent.first) {
                    let what =
                        "NATS acknowledged two batches out of order, so the relay cannot tell which events are stored";
                    return AtomicOutcome::Failed(Fault::new(error::ACK_ORDER, what));
                }
                AtomicOutcome::Stored(Ack { token, sequence: *sequence, duplicate: false })
            }
            // A server that ignores the batch headers acknowledges each message on its own.
            PublishResponse::Stored { .. } => AtomicOutcome::Failed(
                Fault::new(
                    error::STREAM_NOT_ATOMIC,
                    "the server that leads the stream does not support atomic batches",
                )
                .hint("upgrade all nats-servers of the cluster to 2.12.1 or newer, or set publisher.mode to auto"),
            ),
            PublishResponse::Error { err_code: DUPLICATE_ID_ERROR, .. } if may_skip_read_back && token == last => {
                self.requeue_singly();
                AtomicOutcome::Continue
            }
            PublishResponse::Error { err_code: DUPLICATE_ID_ERROR, .. } => {
                // Remember the batch. The general error handling then ends the generation, and the next one reads back.
                self.rejected = Some(position);
                AtomicOutcome::Unbatched
            }
            PublishResponse::Error { err_code: BATCH_TOO_LARGE_ERROR, description } => {
                let len = usize::try_from(sent.len).unwrap_or(MAX_BATCH_LEN);
                // The last number in the description is the server's limit. Without a usable one, halve the size.
                let limit = description.rsplit(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse().ok());
                self.reported_max_batch = Some(limit.filter(|max_batch| *max_batch < len).unwrap_or(len / 2));
                AtomicOutcome::Unbatched
            }
            _ => AtomicOutcome::Unbatched,
        }
    }

    /// Requeues the only unit in flight, which the server has rejected, to be sent one message at a time.
    fn requeue_singly(&mut self) {
        let Some(SentUnit { first, len, .. }) = self.unacked.pop_front() else { return };
        self.next = first;
        self.expected -= len;
        let unsent = usize::try_from(len).unwrap_or(MAX_BATCH_LEN);
        self.waiting.push_front(AtomicUnit { unsent, complete: true, whole: false, singly: true });
    }

    /// Removes the units that are acknowledged up to `token`, and restarts the timeout of the next one.
    pub(crate) fn acknowledged(&mut self, token: u64, now: Instant) {
        while self.unacked.front().is_some_and(|sent| sent.first + sent.len <= token + 1) {
            self.stored = self.unacked.pop_front().map(|sent| sent.stored);
        }
        if let Some(next) = self.unacked.front_mut() {
            next.at = next.at.max(now);
        }
    }

    /// Resets the expected sequence to the stream's actual last sequence, if no unit is in flight.
    pub(crate) fn reset_expected_sequence(&mut self, last_sequence: u64) {
        if self.unacked.is_empty() {
            self.expected = last_sequence;
        }
    }

    /// Returns the last stored unit, once.
    pub(crate) fn take_stored(&mut self) -> Option<StoredUnit> {
        self.stored.take()
    }
}

/// Adds the batch headers to message `n` (counted from 1) of `len`. The last message commits the batch.
fn add_batch_headers(added: &mut String, id: &str, n: usize, len: usize) {
    encode::add_header(added, "Nats-Batch-Id", id);
    encode::add_header(added, "Nats-Batch-Sequence", n);
    if n == len {
        encode::add_header(added, "Nats-Batch-Commit", 1);
    }
}

#[cfg(test)]
#[path = "atomic_tests.rs"]
mod tests;

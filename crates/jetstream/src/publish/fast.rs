//! Fast mode: JetStream fast-ingest batches, which end at the first lost message (ADR-50, nats-server 2.14).
//!
//! ```text
//! send ─► queue ─► batch: n = 1 … len, the last one commits ─► its end: { seq, count } ─► next batch
//!
//! reply subject   <prefix><batch id>.<flow>.fail.<n>.<op>.$FI
//! op              0 first message, 1 further one, 2 last one, 4 request for the progress
//! responses       ack: number received so far; gap, err: the batch ends; at the end: number received
//! ```
//!
//! The server stores a message of a batch only if it has stored all earlier ones. Batches are independent of each
//! other, so the next batch begins only when the previous one has completed; new messages are queued meanwhile. The
//! length of a batch is fixed when it begins, and its messages are sent as fast as the connection accepts them
//! (backpressure). Every batch ends with a commit, so no batch stays open while idle, and a single message costs one
//! round trip.
//!
//! A *token* is the number of a message within its *generation*, a publishing session that lasts until the first
//! failure.
//!
//! # Fencing
//!
//! A stale batch from an earlier connection may arrive while a newer one is in flight. The server drops its messages as
//! duplicates. If the relay is the only publisher, the stale batch is also fenced off, because the first message of
//! each batch carries the expected last sequence. The rest of a stale batch can arrive only within 10 s, after which
//! the server forgets the batch. If the duplicate window is about that short, every message carries the expected
//! sequence.
//!
//! # When a batch counts as stored
//!
//! In a replicated stream, the server also counts a message as received while an earlier copy of it is still in the
//! Raft log, and that copy can be lost if the leader fails. So only the end of a batch counts as an acknowledgement. If
//! the batch ends at an unexpected sequence, the relay also fetches the message at that sequence. If that is the
//! batch's last message, all the others precede it in the log, and are stored too.
//!
//! A stream that removes consumed messages may no longer contain that last message. So whenever the fetch could be
//! needed on such a stream, each batch has only one message.
//!
//! The server does not report duplicates within a batch; they show only in the number of sequences used. Messages from
//! other publishers can mask that, so on a stream that has other publishers (a *shared* stream), the
//! [verifier](super::verifier) reads the batch back.

use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Position, Subject};
use waljet_fault::{Fault, shell_word};
use waljet_pipeline::{Ack, IdDigest, OutboundMessage};

use crate::connect::api::StreamInfo;
use crate::connect::raw_connection::OutgoingMessage;
use crate::connect::stored::StoredHeaders;
use crate::connect::version::{BATCHES_SINCE, version};
use crate::error;
use crate::publish::ack::PublishResponse;
use crate::publish::encode;
use crate::publish::in_flight::{InFlightMessages, PendingMessage};

/// The largest number of messages between two flow-control acknowledgements that the server accepts.
const MAX_ACK_FREQUENCY: usize = 500;
/// The maximum length that a batch adds to the reply subject, beside its id: number, flow, mode, n and op.
const MAX_REPLY_SUFFIX_LEN: usize = ".-18446744073709551615.500.fail.18446744073709551615.2.$FI".len();
/// The shortest duplicate window that safely outlasts the server's memory of an inactive batch.
const SAFE_DUPLICATE_WINDOW: Duration = Duration::from_secs(30);
/// How long to wait for a response before polling the progress of a batch. A new leader reports missing messages only
/// when it receives another message of the batch.
const PROGRESS_POLL_DELAY: Duration = Duration::from_secs(1);

/// Returns why the stream does not accept batches, and how to fix it; `None` if it does.
pub(crate) fn unsupported(server: &str, info: &StreamInfo, stream: &str) -> Option<(String, String)> {
    let (major, minor, _) = BATCHES_SINCE;
    if version(server).is_none_or(|version| version < BATCHES_SINCE) {
        let why = format!("nats-server is {server}, expected {major}.{minor} or newer");
        return Some((why, "upgrade nats-server, or set publisher.mode to auto".to_owned()));
    }
    if !info.config.allow_batched {
        let why = format!("stream {stream:?} does not allow batches (allow_batched)");
        let hint = format!("nats stream edit {} --allow-fast", shell_word(stream));
        return Some((why, hint));
    }
    let config = &info.config;
    if config.discard_new_per_subject && config.discard == "new" && config.max_msgs_per_subject > 0 {
        // Later messages of the batch on other subjects would be stored nevertheless.
        let why = format!("stream {stream:?} rejects messages per subject (discard_new_per_subject)");
        return Some((why, format!("nats stream edit {} --max-msgs-per-subject=-1", shell_word(stream))));
    }
    None
}

/// How batches are created.
#[derive(Debug)]
pub(crate) struct FastBatchOptions {
    /// The prefix of their ids, which no other client may use.
    pub(crate) id: String,
    /// The maximum number of unacknowledged messages.
    pub(crate) window: usize,
    /// Whether several servers store the stream.
    pub(crate) replicated: bool,
    /// Whether others publish to the stream, so that its next sequence cannot be predicted.
    pub(crate) shared: bool,
    /// How long the server remembers ids.
    pub(crate) duplicate_window: Duration,
}

impl FastBatchOptions {
    /// Returns the maximum size of a batch. On a replicated stream, only the end of a batch acknowledges its messages.
    /// A batch then takes half of the window, so that the next one can fill up while it is in flight.
    fn max_batch_len(&self) -> usize {
        if self.replicated { (self.window / 2).max(1) } else { self.window }
    }

    /// Returns whether the message at this index of a batch carries the fencing header.
    fn has_fencing_header(&self, index: u64) -> bool {
        !self.shared && (index == 0 || self.duplicate_window < SAFE_DUPLICATE_WINDOW)
    }

    /// Returns the number of messages between two acknowledgements within a batch.
    fn ack_frequency(&self) -> usize {
        (self.window / 4).clamp(1, MAX_ACK_FREQUENCY)
    }
}

/// How the relay makes sure that the server has not dropped an event of a batch as a duplicate, on a shared stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    /// No verification is needed. `waljet replay` publishes copies of old events, and a message with the id of such a
    /// copy can only be that same copy.
    None,
    /// The relay reads the batch's sequences back from the stream.
    ReadBack,
    /// The stream may remove the messages before they can be read back. So a batch of several events may contain only
    /// events whose ids are UUIDs, which cannot collide with another publisher's ids.
    Impossible,
}

/// What the caller must do after a response.
#[derive(Debug)]
pub(crate) enum FastOutcome {
    /// Nothing: keep waiting.
    Continue,
    /// Messages up to this one are stored.
    Stored(Ack),
    /// The caller must fetch the message at this sequence, and pass it to `verify_end`.
    VerifyEnd(u64),
    /// The response is not specific to batches. Has the token of the message that it refers to, if known.
    Other(Option<u64>, PublishResponse),
    /// The batch has failed.
    Failed(Fault),
}

/// The batches of one generation.
#[derive(Debug)]
pub(crate) struct FastBatches {
    options: FastBatchOptions,
    /// The token of the first message of the next batch.
    next: u64,
    /// How many batches were begun, which is also the number of the latest one.
    begun: u64,
    /// The batch in flight.
    batch: Option<FastBatch>,
    /// Whether another publisher was detected and has not been reported to the sink yet.
    other_publisher: bool,
    /// Whether the stream removes consumed messages, so that the last message of a batch may no longer exist when it is
    /// read.
    consumed: bool,
    /// Whether an earlier attempt to publish the same messages may still be on its way into the stream.
    doubt: bool,
    verification: Verification,
    /// The last sequence that a stream check has reported. On a shared stream, it may be ahead of the acknowledgements.
    reported_last_sequence: u64,
    /// The stream's last sequence before the latest batch, as far as it was known.
    last_base: u64,
}

/// The batch in flight.
#[derive(Debug)]
struct FastBatch {
    /// The token of its first message.
    first: u64,
    len: u64,
    /// How many of its messages were sent.
    sent: u64,
    /// How many of its messages the server has received.
    count: u64,
    /// The stream's last sequence before the batch, as far as it is known.
    base: u64,
    /// The subject of its last message, to which progress requests are sent.
    subject: Subject,
    /// The position and id of its last message, by which `verify_end` recognizes that message.
    last_position: Position,
    last_id: IdDigest,
    /// The time of its start, or of its last progress.
    at: Instant,
    /// When its progress was last requested.
    requested_at: Option<Instant>,
    /// The last sequence of the batch, while the message at that sequence is being fetched for verification.
    verifying: Option<u64>,
}

impl FastBatches {
    pub(crate) fn new(options: FastBatchOptions) -> Self {
        Self {
            options,
            next: 0,
            begun: 0,
            batch: None,
            other_publisher: false,
            consumed: false,
            doubt: false,
            verification: Verification::None,
            reported_last_sequence: 0,
            last_base: 0,
        }
    }

    pub(crate) fn verified_by(self, verification: Verification) -> Self {
        Self { verification, ..self }
    }

    /// If the latest batch must be read back, returns the sequence that precedes its messages.
    pub(crate) fn read_back_after(&self) -> Option<u64> {
        (self.options.shared && self.verification == Verification::ReadBack).then_some(self.last_base)
    }

    /// Returns whether another publisher could hide a duplicate in a batch, and no read-back would find it.
    pub(crate) fn is_unverifiable(&self) -> bool {
        self.options.shared && self.verification == Verification::Impossible
    }

    /// Returns whether only a batch of its own would show that another publisher has used the id of a message.
    pub(crate) fn must_send_alone(&self, message: &OutboundMessage) -> bool {
        self.is_unverifiable() && !message.has_uuid()
    }

    /// Notes a last sequence that the server has reported. Other publishers move it while the relay is idle.
    pub(crate) fn stream_reached(&mut self, sequence: u64) {
        if self.options.shared && self.batch.is_none() {
            self.reported_last_sequence = sequence;
        }
    }

    /// Returns the maximum length of a reply subject after the generation's prefix.
    pub(crate) fn reply_len(&self) -> usize {
        self.options.id.len() + MAX_REPLY_SUFFIX_LEN
    }

    /// Turns fencing off, because the stream has other publishers.
    pub(crate) fn disable_fencing(&mut self) {
        self.options.shared = true;
    }

    /// Notes that the stream removes consumed messages. `doubt` says that an earlier attempt may still be stored.
    pub(crate) fn note_removes_consumed(&mut self, doubt: bool) {
        self.consumed = true;
        self.doubt = doubt;
    }

    /// Returns the current maximum size of a batch. It is 1 if the end of a batch may have to be verified, but
    /// consumers may remove that message first. A single message is acknowledged only after it was stored, and needs no
    /// check.
    fn max_batch_len(&self) -> usize {
        let cannot_verify_end = self.options.replicated && self.consumed && (self.options.shared || self.doubt);
        if cannot_verify_end { 1 } else { self.options.max_batch_len() }
    }

    /// Returns whether fencing is on: each batch carries the expected last sequence of the stream.
    pub(crate) fn is_fenced(&self) -> bool {
        !self.options.shared
    }

    /// Returns whether there are enough messages to fill a batch.
    pub(crate) fn is_full(&self, messages: &InFlightMessages) -> bool {
        self.waiting(messages) >= self.max_batch_len()
    }

    /// Returns how many messages wait for the next batch.
    fn waiting(&self, messages: &InFlightMessages) -> usize {
        usize::try_from(messages.next_token() - self.next).unwrap_or(usize::MAX)
    }

    /// Returns how many messages of the current batch were not sent yet.
    pub(crate) fn unsent(&self) -> usize {
        self.batch.as_ref().map_or(0, |batch| usize::try_from(batch.len - batch.sent).unwrap_or(0))
    }

    /// Returns whether another publisher was detected since the last call.
    pub(crate) fn take_other_publisher(&mut self) -> bool {
        std::mem::take(&mut self.other_publisher)
    }

    /// Starts a batch of the queued messages if none is in flight, and passes its unsent messages to `send` until
    /// `send` returns `false` (backpressure). `base` is the stream's last sequence.
    pub(crate) fn continue_sending(
        &mut self,
        messages: &InFlightMessages,
        base: u64,
        now: Instant,
        mut send: impl FnMut(OutgoingMessage<'_>) -> bool,
    ) {
        if self.batch.is_none() {
            self.begin(messages, base, now);
        }
        if self.unsent() == 0 {
            return;
        }
        // `fail` tells the server to end the batch at the first lost message.
        let mut reply = format!("{}.{}.fail.", self.id(), self.options.ack_frequency());
        let mut added = String::new();
        let prefix_len = reply.len();
        let Some(batch) = &mut self.batch else { return };
        // Sending counts as progress: on a slow connection, sending a batch can take longer than the ack timeout.
        batch.at = now;
        while batch.sent < batch.len {
            let Some(PendingMessage { message, .. }) = messages.get(batch.first + batch.sent) else { return };
            added.clear();
            if self.options.has_fencing_header(batch.sent) {
                encode::add_fencing_header(&mut added, batch.base + batch.sent);
            }
            batch.sent += 1;
            // The operation in the reply subject: 2 commits the batch, 0 starts it, and 1 appends to it.
            let op = match batch.sent {
                n if n == batch.len => ".2.$FI",
                1 => ".0.$FI",
                _ => ".1.$FI",
            };
            reply.truncate(prefix_len);
            reply.push_str(itoa::Buffer::new().format(batch.sent));
            reply.push_str(op);
            if !send(OutgoingMessage::event(message, ("", &reply), &added)) {
                return;
            }
        }
    }

    /// Begins a batch with as many queued messages as it may have, if there are any.
    fn begin(&mut self, messages: &InFlightMessages, base: u64, now: Instant) {
        let mut len = self.waiting(messages).min(self.max_batch_len()) as u64;
        if self.is_unverifiable() {
            // Take only the leading events that have UUIDs. An event without one is sent alone.
            let has_uuid = |token: &u64| messages.get(*token).is_some_and(|sent| sent.message.has_uuid());
            len = len.min((self.next..self.next + len).take_while(has_uuid).count().max(1) as u64);
        }
        let last = len.checked_sub(1).and_then(|last| messages.get(self.next + last));
        let Some(PendingMessage { message: last, .. }) = last else { return };
        let base = base.max(self.reported_last_sequence);
        self.last_base = base;
        self.batch = Some(FastBatch {
            first: self.next,
            len,
            sent: 0,
            count: 0,
            base,
            subject: last.subject.clone(),
            last_position: last.position,
            last_id: IdDigest::of(&last.id),
            at: now,
            requested_at: None,
            verifying: None,
        });
        self.begun += 1;
        self.next += len;
    }

    /// Returns when the acknowledgement of the batch times out.
    pub(crate) fn deadline(&self, ack_timeout: Duration) -> Option<Instant> {
        self.batch.as_ref().map(|batch| batch.at + ack_timeout)
    }

    /// Returns when to ask for the progress of the batch.
    pub(crate) fn next_progress_poll(&self) -> Option<Instant> {
        let batch = self.batch.as_ref().filter(|batch| batch.verifying.is_none())?;
        Some(batch.requested_at.unwrap_or(batch.at) + PROGRESS_POLL_DELAY)
    }

    /// Creates the message that asks for the progress of the batch: its subject, and its reply subject after the
    /// prefix.
    pub(crate) fn progress_request(&mut self, now: Instant) -> Option<(Subject, String)> {
        let (id, ack_frequency) = (self.id(), self.options.ack_frequency());
        let batch = self.batch.as_mut()?;
        batch.requested_at = Some(now);
        Some((batch.subject.clone(), format!("{id}.{ack_frequency}.fail.{}.4.$FI", batch.sent)))
    }

    /// Handles a response. `reply` is its reply subject without the generation's prefix.
    pub(crate) fn handle_response(&mut self, reply: &str, response: PublishResponse, now: Instant) -> FastOutcome {
        let Some((number, n)) = self.parse_reply_subject(reply) else {
            return FastOutcome::Other(None, PublishResponse::Unknown);
        };
        // Later responses for an ended batch change nothing.
        if number < self.begun || self.batch.is_none() {
            return FastOutcome::Continue;
        }
        // A progress report acknowledges nothing if its messages may still be lost (replicated stream), or if the batch
        // has yet to be verified (shared stream).
        let only_end_counts = self.options.replicated || self.options.shared && self.verification != Verification::None;
        let Some(batch) = self.batch.as_mut().filter(|batch| number == self.begun && n <= batch.len) else {
            return FastOutcome::Other(None, PublishResponse::Unknown);
        };
        match response {
            PublishResponse::BatchProgress { count } if count <= batch.len => {
                if count <= batch.count {
                    return FastOutcome::Continue;
                }
                batch.count = count;
                batch.at = now;
                if only_end_counts {
                    return FastOutcome::Continue;
                }
                // A flow-control acknowledgement has no sequence, so report the last one that is known to be stored.
                FastOutcome::Stored(Ack { token: batch.first + count - 1, sequence: batch.base, duplicate: false })
            }
            PublishResponse::BatchEnd { count, sequence, duplicate } if count == batch.len => {
                self.handle_batch_end(sequence, duplicate, now)
            }
            PublishResponse::BatchEnd { count, .. } if count < batch.len => {
                FastOutcome::Failed(failed(&format!("NATS ended a batch after {count} of {} messages", batch.len)))
            }
            PublishResponse::BatchGap { expected, found } => FastOutcome::Failed(failed(&format!(
                "NATS did not receive messages {expected} to {} of a batch",
                found.saturating_sub(1)
            ))),
            // A server without batches responds to each message, and does not check their order.
            PublishResponse::Stored { .. } => FastOutcome::Failed(
                Fault::new(error::STREAM_NO_BATCHES, "the server that leads the stream does not support batches")
                    .hint("upgrade all nats-servers of the cluster to 2.14 or newer, or set publisher.mode to chain"),
            ),
            other => FastOutcome::Other(Some(batch.first + n - 1), other),
        }
    }

    /// Handles the end of a complete batch.
    fn handle_batch_end(&mut self, sequence: u64, duplicate: bool, now: Instant) -> FastOutcome {
        let Some(batch) = &mut self.batch else { return FastOutcome::Continue };
        // If every message was new and nobody else has published, the batch ends at this sequence.
        let expected_end = batch.base + batch.len;
        let has_expected_end = !self.options.shared && sequence == expected_end;
        if !self.options.shared && sequence > expected_end {
            // More sequences were used than the batch has messages, so someone else publishes. That ends fencing.
            self.other_publisher = true;
            self.options.shared = true;
        }
        // With replicas, an unexpected end may mean that a message counted as a duplicate of a copy that is not safely
        // stored yet. A batch of one message is exempt: it is acknowledged only after it was stored.
        if self.options.replicated && batch.len > 1 && !has_expected_end {
            batch.verifying = Some(sequence);
            batch.at = now;
            return if sequence == 0 { self.verify_end(None) } else { FastOutcome::VerifyEnd(sequence) };
        }
        self.complete_batch(sequence, duplicate)
    }

    /// Completes the batch if `found`, the message at the batch's last sequence, is the batch's last message.
    pub(crate) fn verify_end(&mut self, found: Option<&StoredHeaders>) -> FastOutcome {
        let Some((batch, sequence)) = self.batch.as_ref().and_then(|batch| Some((batch, batch.verifying?))) else {
            return FastOutcome::Continue;
        };
        if found.is_some_and(|found| found.position == Some(batch.last_position) || found.copy == Some(batch.last_id)) {
            return self.complete_batch(sequence, false);
        }
        let what = "NATS reported duplicates in a batch, but the earlier copies may not be stored yet, so \
                    publishing is retried";
        FastOutcome::Failed(Fault::new(error::DUPLICATE_IN_PROCESS, what))
    }

    /// Returns the acknowledgement for the whole batch. A `sequence` of 0 means that no message was newly stored.
    fn complete_batch(&mut self, sequence: u64, duplicate: bool) -> FastOutcome {
        let Some(batch) = self.batch.take() else { return FastOutcome::Continue };
        // The server does not report duplicates in a batch. But duplicates use no sequence, and other publishers can
        // only use up more, so too few sequences imply a duplicate.
        let used_too_few_sequences = sequence < batch.base + batch.len;
        let duplicate = if batch.len == 1 { duplicate } else { used_too_few_sequences };
        // A batch without duplicates shows that no earlier attempt is still arriving.
        self.doubt &= duplicate;
        let sequence = if sequence == 0 { batch.base } else { sequence };
        FastOutcome::Stored(Ack { token: batch.first + batch.len - 1, sequence, duplicate })
    }

    /// Returns the number of the batch and the number of the message within it (from 1) in a reply subject.
    fn parse_reply_subject(&self, reply: &str) -> Option<(u64, u64)> {
        let mut tokens = reply.strip_prefix(self.options.id.as_str())?.strip_prefix('-')?.split('.');
        let number = tokens.next()?.parse().ok()?;
        let n = tokens.nth(2)?.parse().ok()?;
        (n > 0).then_some((number, n))
    }

    /// Returns the id of the latest batch.
    fn id(&self) -> String {
        format!("{}-{}", self.options.id, self.begun)
    }
}

/// Creates the fault for a batch that ended before its last message.
fn failed(what: &str) -> Fault {
    Fault::new(error::BATCH, what)
}

#[cfg(test)]
#[path = "fast_tests.rs"]
mod tests;

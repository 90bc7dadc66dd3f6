//! Fast mode: JetStream fast-ingest batches, which end at the first gap (ADR-50, nats-server 2.14).
//!
//! ```text
//! send ─► queue ─► batch: n = 1 … len, the last one commits ─► its end: { seq, count } ─► next batch
//!
//! reply subject   <prefix><batch id>.<flow>.fail.<n>.<op>.$FI
//! op              0 first message, 1 further one, 2 last one, 4 request for the progress
//! answers         ack: number received so far; gap, err: the batch ends; at the end: number received
//! ```
//!
//! The broker stores a message of a batch only if it has stored all earlier ones. Two batches are independent, so the
//! next one begins only when the last one has ended and is complete; new messages wait in the queue meanwhile. The
//! length of a batch is known when it begins, and its messages are sent as fast as the connection accepts them. A batch
//! ends with a commit, so none is ever idle, and a single message costs one round trip.
//!
//! A batch of an earlier connection may still arrive while a later one is in flight. The broker refuses its messages
//! because of their ids. If the stream has no other publisher, it also refuses them because of the expected last
//! sequence, which the first message of a batch names. The later messages of an old batch arrive within 10 s, because
//! the broker forgets a batch after that time. If the duplicate window is about as short, every message names the
//! expected sequence.
//!
//! In a replicated stream, the broker also counts a message as received while an earlier copy of it is still in the
//! servers' log. If the leader fails, that copy can be lost. So only the end of a batch counts there, and only if the
//! stream contains the last message as this batch has stored it: all others are before it in the log. A stream that
//! removes consumed messages may no longer contain it. If this message would have to be read, each batch has only one
//! message.
//!
//! The broker does not report the duplicates in a batch, and only the number of sequences reveals them. Messages of
//! other publishers can hide that, so the [verifier](super::verifier) then reads the stream.

use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Position, Subject};
use waljet_fault::{Fault, shell_word};
use waljet_pipeline::{Ack, IdDigest};

use crate::connect::api::StreamInfo;
use crate::connect::link::Outgoing;
use crate::connect::stored::StoredHeaders;
use crate::connect::version::{BATCHES_SINCE, version};
use crate::error;
use crate::publish::ack::Answer;
use crate::publish::encode;
use crate::publish::in_flight::{InFlight, Pending};

/// The maximum number of messages between two acknowledgements within a batch: the server does not accept a larger one.
const MOST_FLOW: usize = 500;
/// The maximum length that a batch adds to the reply subject, beside its id: number, flow, mode, n and op.
const SUFFIX: usize = ".-18446744073709551615.500.fail.18446744073709551615.2.$FI".len();
/// The shortest duplicate window that is certainly longer than the broker remembers a silent batch.
const ROOMY_WINDOW: Duration = Duration::from_secs(30);
/// After this time without an answer, the relay asks for the progress of a batch: a new leader reports missing messages
/// only when it receives another one.
const ASK_AFTER: Duration = Duration::from_secs(1);

/// Returns why the stream does not accept batches, and how to fix it; `None` if it does.
pub(crate) fn unsupported(server: &str, info: &StreamInfo, stream: &str) -> Option<(String, String)> {
    let (major, minor, _) = BATCHES_SINCE;
    if version(server).is_none_or(|version| version < BATCHES_SINCE) {
        let why = format!("nats-server is {server}, expected {major}.{minor} or newer");
        return Some((why, "upgrade nats-server, or set publisher.mode to auto".to_owned()));
    }
    if !info.config.allow_batched {
        let why = format!("stream {stream:?} does not allow batches (allow_batched)");
        let hint = format!("nats stream edit {} --interactive, and set allow_batched: true", shell_word(stream));
        return Some((why, hint));
    }
    let config = &info.config;
    if config.discard_new_per_subject && config.discard == "new" && config.max_msgs_per_subject > 0 {
        // Later messages of the batch on other subjects would be stored nevertheless.
        let why = format!("stream {stream:?} refuses messages by their subjects (discard_new_per_subject)");
        return Some((why, format!("nats stream edit {} --max-msgs-per-subject=-1", shell_word(stream))));
    }
    None
}

/// How batches are created.
#[derive(Debug)]
pub(crate) struct Rules {
    /// The prefix of their ids, which no other client may use.
    pub(crate) id: String,
    /// The maximum number of unacknowledged messages.
    pub(crate) window: usize,
    /// Whether several servers store the stream.
    pub(crate) replicated: bool,
    /// Whether others publish to the stream, so that its next sequence cannot be predicted.
    pub(crate) shared: bool,
    /// How long the broker remembers ids.
    pub(crate) duplicate_window: Duration,
}

impl Rules {
    /// Returns the maximum size of a batch. If only its end is an acknowledgement, two batches fill the window: one is
    /// in flight while the next one is created.
    fn most(&self) -> usize {
        if self.replicated { (self.window / 2).max(1) } else { self.window }
    }

    /// Returns whether the message at this index names the expected last sequence.
    fn names_sequence(&self, index: u64) -> bool {
        !self.shared && (index == 0 || self.duplicate_window < ROOMY_WINDOW)
    }

    /// Returns the number of messages between two acknowledgements within a batch.
    fn flow(&self) -> usize {
        (self.window / 4).clamp(1, MOST_FLOW)
    }
}

/// How the relay finds out that a batch had no duplicate, if others publish to the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    /// It need not: a duplicate of a replay's copy is that copy.
    None,
    /// It reads the stream.
    ReadBack,
    /// The stream may remove the messages before they are read. So only events with UUIDs, which no other event has,
    /// are sent together.
    Impossible,
}

/// The consequence of an answer.
#[derive(Debug)]
pub(crate) enum FastOutcome {
    /// None.
    On,
    /// Messages up to this one are stored.
    Stored(Ack),
    /// The relay must check whether the message with this sequence is the last one of the batch.
    Prove(u64),
    /// The answer is not specific to batches; with the message that it concerns.
    Other(Option<u64>, Answer),
    /// The batch has failed.
    Failed(Fault),
}

/// The batches of one generation.
#[derive(Debug)]
pub(crate) struct Batches {
    rules: Rules,
    /// The token of the first message of the next batch.
    next: u64,
    begun: u64,
    batch: Option<Batch>,
    /// Whether messages of another publisher were seen and not reported yet.
    other_publisher: bool,
    /// Whether the stream removes consumed messages, so that the last message of a batch may no longer exist when it is
    /// read.
    consumed: bool,
    /// Whether earlier copies of messages may still arrive in the stream.
    doubt: bool,
    verification: Verification,
    /// A sequence that the stream had reached before the next batch.
    reached: u64,
    /// The stream's last sequence before the latest batch, as far as it was known.
    last_base: u64,
}

/// The batch in flight.
#[derive(Debug)]
struct Batch {
    /// The token of its first message.
    first: u64,
    len: u64,
    /// How many of its messages were sent.
    sent: u64,
    /// How many of its messages the broker has received.
    count: u64,
    /// The stream's last sequence before the batch, as far as it is known.
    base: u64,
    subject: Subject,
    /// The position and id of its last message.
    last: (Position, IdDigest),
    /// The time of its start, or of its last progress.
    at: Instant,
    requested_at: Option<Instant>,
    /// The sequence at its end, while the message there is being read.
    proving: Option<u64>,
}

impl Batches {
    pub(crate) fn new(rules: Rules) -> Self {
        Self {
            rules,
            next: 0,
            begun: 0,
            batch: None,
            other_publisher: false,
            consumed: false,
            doubt: false,
            verification: Verification::None,
            reached: 0,
            last_base: 0,
        }
    }

    pub(crate) fn verified_by(self, verification: Verification) -> Self {
        Self { verification, ..self }
    }

    /// If the latest batch has to be read back: returns the sequence after which its messages are.
    pub(crate) fn read_back_after(&self) -> Option<u64> {
        (self.rules.shared && self.verification == Verification::ReadBack).then_some(self.last_base)
    }

    /// Notes a last sequence that the broker has reported. Other publishers move it while the relay is idle.
    pub(crate) fn stream_reached(&mut self, sequence: u64) {
        if self.rules.shared && self.batch.is_none() {
            self.reached = sequence;
        }
    }

    /// Returns the maximum length of a reply subject after the generation's prefix.
    pub(crate) fn reply_len(&self) -> usize {
        self.rules.id.len() + SUFFIX
    }

    /// Notes that the stream has other publishers.
    pub(crate) fn share(&mut self) {
        self.rules.shared = true;
    }

    /// Notes that the stream removes consumed messages, and whether earlier copies may still arrive.
    pub(crate) fn consumed(&mut self, doubt: bool) {
        (self.consumed, self.doubt) = (true, doubt);
    }

    /// Returns the current maximum size of a batch. A single message is acknowledged only after it was stored, so its
    /// batch needs no check.
    fn most(&self) -> usize {
        let unproven = self.rules.replicated && self.consumed && (self.rules.shared || self.doubt);
        if unproven { 1 } else { self.rules.most() }
    }

    /// Returns whether batches name the expected last sequence of the stream.
    pub(crate) fn is_fenced(&self) -> bool {
        !self.rules.shared
    }

    /// Returns whether there are enough messages to fill a batch.
    pub(crate) fn is_full(&self, messages: &InFlight) -> bool {
        self.waiting(messages) >= self.most()
    }

    /// Returns how many messages wait for the next batch.
    fn waiting(&self, messages: &InFlight) -> usize {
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

    /// Creates a batch of the waiting messages if none is in flight, and passes its messages to `send` until that
    /// returns that there is no more space. `base` is the stream's last sequence.
    pub(crate) fn continue_sending(
        &mut self,
        messages: &InFlight,
        base: u64,
        now: Instant,
        mut send: impl FnMut(Outgoing<'_>) -> bool,
    ) {
        if self.batch.is_none() {
            self.begin(messages, base, now);
        }
        if self.unsent() == 0 {
            return;
        }
        let (mut reply, mut added) = (format!("{}.{}.fail.", self.id(), self.rules.flow()), String::new());
        let place = reply.len();
        let Some(batch) = &mut self.batch else { return };
        // Sending more also counts as progress: on a slow connection, a batch takes longer than an acknowledgement may.
        batch.at = now;
        while batch.sent < batch.len {
            let Some(Pending { message, .. }) = messages.get(batch.first + batch.sent) else { return };
            added.clear();
            if self.rules.names_sequence(batch.sent) {
                encode::expect(&mut added, batch.base + batch.sent);
            }
            batch.sent += 1;
            let op = match batch.sent {
                n if n == batch.len => ".2.$FI",
                1 => ".0.$FI",
                _ => ".1.$FI",
            };
            reply.truncate(place);
            reply.push_str(itoa::Buffer::new().format(batch.sent));
            reply.push_str(op);
            if !send(Outgoing::event(message, ("", &reply), &added)) {
                return;
            }
        }
    }

    fn begin(&mut self, messages: &InFlight, base: u64, now: Instant) {
        let mut len = self.waiting(messages).min(self.most()) as u64;
        if self.rules.shared && self.verification == Verification::Impossible {
            let has_uuid = |token: &u64| messages.get(*token).is_some_and(|sent| sent.message.has_uuid());
            len = len.min((self.next..self.next + len).take_while(has_uuid).count().max(1) as u64);
        }
        let last = len.checked_sub(1).and_then(|last| messages.get(self.next + last));
        let Some(Pending { message: last, .. }) = last else { return };
        let base = base.max(self.reached);
        self.last_base = base;
        self.batch = Some(Batch {
            first: self.next,
            len,
            sent: 0,
            count: 0,
            base,
            subject: last.subject.clone(),
            last: (last.position, IdDigest::of(&last.id)),
            at: now,
            requested_at: None,
            proving: None,
        });
        self.begun += 1;
        self.next += len;
    }

    /// Returns when the answer to the batch will be late.
    pub(crate) fn deadline(&self, ack_timeout: Duration) -> Option<Instant> {
        self.batch.as_ref().map(|batch| batch.at + ack_timeout)
    }

    /// Returns when to ask for the progress of the batch.
    pub(crate) fn ask_at(&self) -> Option<Instant> {
        let batch = self.batch.as_ref().filter(|batch| batch.proving.is_none())?;
        Some(batch.requested_at.unwrap_or(batch.at) + ASK_AFTER)
    }

    /// Creates the message that asks for the progress of the batch: its subject, and its reply subject after the
    /// prefix.
    pub(crate) fn progress_request(&mut self, now: Instant) -> Option<(Subject, String)> {
        let (id, flow) = (self.id(), self.rules.flow());
        let batch = self.batch.as_mut()?;
        batch.requested_at = Some(now);
        Some((batch.subject.clone(), format!("{id}.{flow}.fail.{}.4.$FI", batch.sent)))
    }

    /// Handles an answer to `reply`, a reply subject after the generation's prefix.
    pub(crate) fn take(&mut self, reply: &str, answer: Answer, now: Instant) -> FastOutcome {
        let Some((number, n)) = self.place(reply) else { return FastOutcome::Other(None, Answer::Unknown) };
        // Later answers for an ended batch change nothing.
        if number < self.begun || self.batch.is_none() {
            return FastOutcome::On;
        }
        let only_end_counts = self.rules.replicated || self.rules.shared && self.verification != Verification::None;
        let Some(batch) = self.batch.as_mut().filter(|batch| number == self.begun && n <= batch.len) else {
            return FastOutcome::Other(None, Answer::Unknown);
        };
        match answer {
            Answer::BatchFlow { count } if count <= batch.len => {
                if count <= batch.count {
                    return FastOutcome::On;
                }
                (batch.count, batch.at) = (count, now);
                if only_end_counts {
                    return FastOutcome::On;
                }
                // The answer names no sequence. This one is certainly stored.
                FastOutcome::Stored(Ack { token: batch.first + count - 1, sequence: batch.base, duplicate: false })
            }
            Answer::BatchOver { count, sequence, duplicate } if count == batch.len => {
                self.over(sequence, duplicate, now)
            }
            Answer::BatchOver { count, .. } if count < batch.len => FastOutcome::Failed(failed(&format!(
                "the broker ended a batch after {count} of {} messages",
                batch.len
            ))),
            Answer::BatchGap { expected, found } => FastOutcome::Failed(failed(&format!(
                "the broker did not receive messages {expected} to {} of a batch",
                found.saturating_sub(1)
            ))),
            // A server without batches answers to each message, and does not check their order.
            Answer::Stored { .. } => FastOutcome::Failed(
                Fault::new(error::STREAM_NO_BATCHES, "the server that leads the stream does not support batches")
                    .hint("upgrade all nats-servers of the cluster to 2.14 or newer, or set publisher.mode to chain"),
            ),
            other => FastOutcome::Other(Some(batch.first + n - 1), other),
        }
    }

    /// Handles the end of a complete batch.
    fn over(&mut self, sequence: u64, duplicate: bool, now: Instant) -> FastOutcome {
        let Some(batch) = &mut self.batch else { return FastOutcome::On };
        // Each new message gets one sequence. A duplicate that is alone in its batch is acknowledged only after it was
        // stored.
        let ours = batch.base + batch.len;
        let counted = !self.rules.shared && sequence == ours;
        if !self.rules.shared && sequence > ours {
            (self.other_publisher, self.rules.shared) = (true, true);
        }
        if self.rules.replicated && batch.len > 1 && !counted {
            (batch.proving, batch.at) = (Some(sequence), now);
            return if sequence == 0 { self.prove(None) } else { FastOutcome::Prove(sequence) };
        }
        self.done(sequence, duplicate)
    }

    /// Handles the message that the stream contains at the sequence of the batch's end.
    pub(crate) fn prove(&mut self, found: Option<&StoredHeaders>) -> FastOutcome {
        let Some((batch, sequence)) = self.batch.as_ref().and_then(|batch| Some((batch, batch.proving?))) else {
            return FastOutcome::On;
        };
        let (position, id) = batch.last;
        if found.is_some_and(|found| found.position == Some(position) || found.copy == Some(id)) {
            return self.done(sequence, false);
        }
        let what = "the broker already had copies of some messages of the batch, which are perhaps not stored yet";
        FastOutcome::Failed(Fault::new(error::DUPLICATE_IN_PROCESS, what))
    }

    fn done(&mut self, sequence: u64, duplicate: bool) -> FastOutcome {
        let Some(batch) = self.batch.take() else { return FastOutcome::On };
        // The broker does not report duplicates in a batch. But they get no sequences, and messages of others can only
        // add some.
        let copies = sequence < batch.base + batch.len;
        let duplicate = if batch.len == 1 { duplicate } else { copies };
        self.doubt &= duplicate;
        let sequence = if sequence == 0 { batch.base } else { sequence };
        FastOutcome::Stored(Ack { token: batch.first + batch.len - 1, sequence, duplicate })
    }

    /// Parses the numbers of the batch and of the message in a reply subject.
    fn place(&self, reply: &str) -> Option<(u64, u64)> {
        let mut tokens = reply.strip_prefix(self.rules.id.as_str())?.strip_prefix('-')?.split('.');
        let number = tokens.next()?.parse().ok()?;
        let n = tokens.nth(2)?.parse().ok()?;
        (n > 0).then_some((number, n))
    }

    fn id(&self) -> String {
        format!("{}-{}", self.rules.id, self.begun)
    }
}

/// Creates the fault for a batch that ended before its last message.
fn failed(what: &str) -> Fault {
    Fault::new(error::BATCH, what)
}

#[cfg(test)]
#[path = "fast_tests.rs"]
mod tests;

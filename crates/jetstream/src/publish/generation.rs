//! A *generation* is one publishing session: it begins when the stream is opened, and ends at the first failure.
//!
//! It tracks the messages in flight by *token* (their number within the generation), matches JetStream's responses to
//! them, and records why it ended. Each generation has its own reply subjects, so late responses to an earlier
//! generation are never mistaken for acknowledgements.
//!
//! The publisher mode decides who interprets a response: `batches` in `fast` mode, `units` in `atomic` mode, and this
//! file for single messages. With *fencing*, a message carries the expected last sequence of the stream, so that NATS
//! rejects it if an earlier one was lost. That is impossible if others publish to the stream too. NATS may then also
//! drop an event because another publisher has used its id, which the `verifier` detects by reading the stream.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::Position;
use waljet_fault::Fault;
use waljet_pipeline::{Ack, PublisherMode, StoredEvent};

use crate::connect::api_error::ApiError;
use crate::connect::raw_connection::{InboxMessage, OutgoingMessage, RawConnection};
use crate::connect::stored;
use crate::error;
use crate::publish::ack::PublishResponse;
use crate::publish::atomic::{AtomicOutcome, AtomicUnits};
use crate::publish::diagnosis::{MissingAck, RunningDiagnosis};
use crate::publish::encode::FENCING_HEADER_LEN;
use crate::publish::fast::{FastBatches, FastOutcome};
use crate::publish::in_flight::{InFlightMessages, PendingMessage};
use crate::publish::limits::SizeLimits;
use crate::publish::verifier::{Unverified, Verifier, incomplete_batch};
use crate::publish::{ack, atomic};

/// The reply subject suffix for the request that fetches the last message of a batch.
pub(crate) const BATCH_END_SUFFIX: &str = "proof";

/// The number of digits of the largest token.
const MAX_TOKEN_LEN: usize = u64::MAX.ilog10() as usize + 1;

/// The state of one publishing session, from `open` to the first failure.
#[derive(Debug)]
pub(crate) struct Generation {
    /// The prefix of this generation's reply subjects. No other client or generation uses it.
    pub(crate) prefix: String,
    pub(crate) mode: PublisherMode,
    /// The batches in fast mode.
    pub(crate) batches: Option<FastBatches>,
    /// The units (groups of messages that are stored together) in atomic mode.
    pub(crate) units: Option<AtomicUnits>,
    /// Verifies acknowledgements if there are other publishers. `None` when publishing the copies of a replay.
    pub(crate) verifier: Option<Verifier>,
    /// Whether other publishers were known or expected at the start.
    pub(crate) has_other_publishers: bool,
    /// The stream's last sequence at the start.
    pub(crate) base: u64,
    /// The fencing value in chain mode: what the stream's last sequence will be once all sent messages are stored.
    pub(crate) expected: u64,
    pub(crate) limits: SizeLimits,
    pub(crate) max_in_flight: usize,
    pub(crate) in_flight: InFlightMessages,
    /// How many messages this generation stored, without duplicates.
    pub(crate) stored: u64,
    /// The sequence of the last acknowledgement.
    pub(crate) last_sequence: u64,
    /// The last acknowledged event. The periodic check of the stream fetches it to detect lost messages.
    pub(crate) last_event: Option<StoredEvent>,
    /// Why the generation ended. It is kept here until it is returned, for cancel safety.
    pub(crate) ending: Option<GenerationEnd>,
}

/// Why a generation ended.
#[derive(Debug)]
pub(crate) enum GenerationEnd {
    /// The cause is known. `fault` is taken when it is returned, and `fence` marks a fencing failure.
    Known { token: Option<u64>, fault: Option<Fault>, fence: bool },
    /// An acknowledgement is missing, and the cause has yet to be diagnosed.
    Silent { token: Option<u64>, silence: MissingAck, diagnosis: Option<RunningDiagnosis> },
}

impl GenerationEnd {
    pub(crate) fn known(token: Option<u64>, fault: Fault) -> Self {
        Self::Known { token, fault: Some(fault), fence: false }
    }

    pub(crate) fn silent(token: Option<u64>, silence: MissingAck) -> Self {
        Self::Silent { token, silence, diagnosis: None }
    }
}

/// What the sink must do after a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ResponseOutcome {
    /// Nothing. The response may have ended the generation.
    Nothing,
    /// An acknowledgement.
    Ack(Ack),
    /// The message with this sequence must be read from the stream.
    VerifyEnd(u64),
}

impl Generation {
    /// Returns how many bytes of headers are added to messages in batches, and the maximum length of their reply
    /// subjects; `None` if messages are sent without batches.
    pub(crate) fn batch_overhead(&self) -> Option<(usize, usize)> {
        let prefix = self.prefix.len();
        match (&self.batches, &self.units) {
            (Some(batches), _) => Some((FENCING_HEADER_LEN, prefix + batches.reply_len())),
            (None, Some(_)) => Some((FENCING_HEADER_LEN + atomic::ADDED, prefix + MAX_TOKEN_LEN)),
            (None, None) => None,
        }
    }

    /// Returns whether fencing is on: the server rejects messages unless the stream is at the expected sequence.
    pub(crate) fn is_fenced(&self) -> bool {
        match (&self.batches, &self.units) {
            (Some(batches), _) => batches.is_fenced(),
            (None, Some(units)) => units.is_fenced(),
            (None, None) => self.mode == PublisherMode::Chain,
        }
    }

    /// Returns whether the caller may keep its next message until it has an earlier acknowledgement.
    pub(crate) fn may_wait_for_acks(&self) -> bool {
        matches!(self.mode, PublisherMode::Lanes | PublisherMode::Serial)
            || self.batches.as_ref().is_some_and(FastBatches::is_unverifiable)
    }

    /// In modes without batches, sends the messages that are ready, beginning with the token `next_out`; in mode
    /// `serial`, one at a time.
    pub(crate) fn send_unbatched_queue(&mut self, next_out: &mut u64, raw_connection: &mut RawConnection) {
        let mut digits = itoa::Buffer::new();
        while self.mode != PublisherMode::Serial || *next_out == self.in_flight.first_token() {
            let Some(sent) = self.in_flight.get_mut(*next_out) else { return };
            sent.sent_at = Instant::now();
            raw_connection.publish(&OutgoingMessage::event(
                &sent.message,
                (&self.prefix, digits.format(*next_out)),
                "",
            ));
            *next_out += 1;
        }
    }

    /// Returns when the acknowledgement of the oldest message times out.
    pub(crate) fn deadline(&self, ack_timeout: Duration) -> Option<Instant> {
        match (&self.batches, &self.units) {
            (Some(batches), _) => batches.deadline(ack_timeout),
            (_, Some(units)) => units.deadline(ack_timeout),
            _ => self.in_flight.iter().next().map(|oldest| oldest.sent_at + ack_timeout),
        }
    }

    /// Handles a response: it is an acknowledgement, or it ends the generation.
    pub(crate) fn handle_response(&mut self, message: &InboxMessage, stream: &str) -> ResponseOutcome {
        if self.batches.is_some() {
            return self.handle_batch_response(message, stream);
        }
        let (token, response) = ack::parse_with_token(message, &self.prefix, stream);
        let Some(token) = token.filter(|token| *token < self.in_flight.next_token()) else {
            self.ending =
                Some(GenerationEnd::known(None, unexpected("received a response to a message that was never sent")));
            return ResponseOutcome::Nothing;
        };
        let silent = message.payload.is_empty() && message.status.is_none();
        match self.units.as_mut().map(|units| units.handle_response(token, &response, silent, Instant::now())) {
            None | Some(AtomicOutcome::Unbatched) => {}
            Some(AtomicOutcome::Continue) => return ResponseOutcome::Nothing,
            Some(AtomicOutcome::Stored(ack)) => return self.acknowledged(ack),
            Some(AtomicOutcome::Failed(fault)) => {
                self.ending = Some(GenerationEnd::known(None, fault));
                return ResponseOutcome::Nothing;
            }
        }
        match response {
            // A duplicate at a sequence that was never acknowledged: old clusters respond like this, with a predicted
            // sequence, while an earlier copy is still being stored. That copy may yet be lost.
            PublishResponse::Stored { sequence, duplicate: true } if sequence > self.last_sequence => {
                let what = format!(
                    "could not publish {}: NATS reports a duplicate at sequence {sequence}, but that message may not \
                     be stored yet",
                    self.describe_event(token)
                );
                self.ending = Some(GenerationEnd::known(None, Fault::new(error::DUPLICATE_IN_PROCESS, what)));
            }
            // A new message must get a higher sequence than the stream had when the generation began.
            PublishResponse::Stored { sequence, duplicate: false } if sequence <= self.base => {
                let what = format!(
                    "stream {stream:?} stored a message at sequence {sequence}, but had already reached {}: it may \
                     have lost messages or been recreated",
                    self.base
                );
                self.ending = Some(GenerationEnd::known(None, Fault::new(error::ACK_STREAM, what)));
            }
            PublishResponse::Stored { sequence, duplicate } if self.mode == PublisherMode::Lanes => {
                return self.acknowledged_out_of_order(Ack { token, sequence, duplicate });
            }
            PublishResponse::Stored { sequence, duplicate } if token == self.in_flight.first_token() => {
                return self.acknowledged(Ack { token, sequence, duplicate });
            }
            PublishResponse::Stored { .. } => {
                let fault = Fault::new(
                    error::ACK_ORDER,
                    format!(
                        "NATS acknowledged events out of order: received acknowledgement {token}, expected {}",
                        self.in_flight.first_token()
                    ),
                );
                self.ending = Some(GenerationEnd::known(None, fault));
            }
            other => self.ending = Some(self.end_for_response(Some(token), other, stream)),
        }
        ResponseOutcome::Nothing
    }

    /// Handles a response in fast mode.
    fn handle_batch_response(&mut self, message: &InboxMessage, stream: &str) -> ResponseOutcome {
        let (Some(batches), Some(reply)) = (&mut self.batches, message.subject.strip_prefix(self.prefix.as_str()))
        else {
            self.ending =
                Some(GenerationEnd::known(None, unexpected("received a response to a message that was never sent")));
            return ResponseOutcome::Nothing;
        };
        let outcome = if reply == BATCH_END_SUFFIX {
            match stored::stored(&message.payload) {
                Ok(found) => batches.verify_end(found.as_ref()),
                Err(error) => FastOutcome::Failed(ApiError::from(error).fault("read the end of a batch", stream)),
            }
        } else {
            batches.handle_response(reply, ack::parse_response(message, stream), Instant::now())
        };
        match outcome {
            FastOutcome::Continue => {}
            FastOutcome::Stored(ack) => {
                // On a shared stream, a duplicate among several messages may mean that an event was dropped, because
                // another publisher has used its id. The response does not say which one, so end the generation then.
                let may_hide_collision = self.verifier.is_some() && !batches.is_fenced();
                let covers_several_messages = ack.token > self.in_flight.first_token();
                if !(may_hide_collision && ack.duplicate && covers_several_messages) {
                    return self.acknowledged(ack);
                }
                self.ending = Some(GenerationEnd::known(None, incomplete_batch(stream)));
            }
            FastOutcome::VerifyEnd(sequence) => return ResponseOutcome::VerifyEnd(sequence),
            FastOutcome::Failed(fault) => self.ending = Some(GenerationEnd::known(None, fault)),
            FastOutcome::Other(token, response) => self.ending = Some(self.end_for_response(token, response, stream)),
        }
        ResponseOutcome::Nothing
    }

    /// Converts a response that is not an acknowledgement into the end of the generation.
    fn end_for_response(&self, token: Option<u64>, response: PublishResponse, stream: &str) -> GenerationEnd {
        let event = self.describe_event(token.unwrap_or(self.in_flight.first_token()));
        match response {
            PublishResponse::OtherStream { stream: other } => {
                let fault = Fault::new(
                    error::ACK_STREAM,
                    format!("could not publish {event}: stream {other:?} acknowledged it, expected {stream:?}"),
                );
                GenerationEnd::known(token, fault.hint(error::overlap_hint(&other)))
            }
            PublishResponse::Error { err_code, description } => {
                let fault = error::broker_fault(err_code, &description, &format!("publish {event}"), stream);
                let fence = error::classify(err_code) == error::FENCE;
                GenerationEnd::Known { token, fault: Some(fault), fence }
            }
            PublishResponse::Status(503) => GenerationEnd::silent(token, MissingAck::NoResponders),
            PublishResponse::Status(429) => {
                let fault = Fault::new(error::OVERLOADED, "NATS dropped messages because they arrived too fast");
                GenerationEnd::known(token, fault.hint("lower window.max_events"))
            }
            PublishResponse::Status(status) => {
                GenerationEnd::known(token, unexpected(&format!("NATS responded with status {status}")))
            }
            PublishResponse::Stored { .. }
            | PublishResponse::BatchEnd { .. }
            | PublishResponse::BatchProgress { .. }
            | PublishResponse::BatchGap { .. } => {
                GenerationEnd::known(token, unexpected("the response from NATS belongs to a different publisher mode"))
            }
            PublishResponse::Unknown => GenerationEnd::known(
                token,
                unexpected("the response to a published event is not a JetStream acknowledgement"),
            ),
        }
    }

    /// Returns the position of the first message and the size of the largest, if messages were sent but none was
    /// acknowledged.
    pub(crate) fn unacknowledged(&self) -> Option<(Position, usize)> {
        let size = |sent: &PendingMessage| sent.message.headers.as_str().len() + sent.message.payload.len();
        let first = self.in_flight.get(0)?;
        let largest = self.in_flight.iter().map(size).max()?;
        Some((first.message.position, largest))
    }

    /// Describes the event of a message in flight. This omits its subject, which may contain values of the row.
    pub(crate) fn describe_event(&self, token: u64) -> String {
        let name = |sent: &PendingMessage| format!("event {:?} at {}", &*sent.message.id, sent.message.position);
        self.in_flight.get(token).map_or_else(|| "an event".to_owned(), name)
    }

    /// Resets the fencing value to the stream's actual last sequence, if nothing is in flight. The two differ after a
    /// duplicate, which uses no sequence.
    ///
    /// Call this only after the pipeline has received all acknowledgements. A duplicate may become a dead letter, and
    /// until the pipeline knows that, the outdated fencing value must keep NATS from storing that aggregate's later
    /// events.
    pub(crate) fn reset_expected_sequence(&mut self) {
        if self.in_flight.is_empty() {
            self.expected = self.last_sequence;
        }
        if let Some(units) = &mut self.units {
            units.reset_expected_sequence(self.last_sequence);
        }
    }

    /// Handles a cumulative acknowledgement: removes all messages up to its token.
    fn acknowledged(&mut self, ack: Ack) -> ResponseOutcome {
        // Chain mode is always fenced, so the stream check needs no last event.
        if self.mode != PublisherMode::Chain {
            self.record_last_event(ack);
        }
        self.queue_for_verification(ack);
        let count = self.in_flight.acknowledge_through(ack.token);
        self.stored += if ack.duplicate { 0 } else { count };
        self.last_sequence = self.last_sequence.max(ack.sequence);
        if let Some(units) = &mut self.units {
            units.follows_duplicate = ack.duplicate;
            units.acknowledged(ack.token, Instant::now());
        }
        ResponseOutcome::Ack(ack)
    }

    /// Returns whether acknowledgements wait for their verification.
    pub(crate) fn is_verifying(&self) -> bool {
        self.verifier.as_ref().is_some_and(|verifier| !verifier.is_empty())
    }

    /// Passes an acknowledgement to the verifier, along with what remains to be verified. The acknowledged messages
    /// must still be in flight.
    fn queue_for_verification(&mut self, ack: Ack) {
        let Some(verifier) = &mut self.verifier else { return };
        let event = |token| self.in_flight.get(token).map(|sent| Arc::clone(&sent.message));
        let first = self.in_flight.first_token();
        // Set if the batch has to be read back: the sequence that precedes its messages.
        let base = self.batches.as_ref().and_then(FastBatches::read_back_after);
        // A batch of several events may have to be read back. For a single event, only a duplicate is in question.
        let unverified = match base {
            Some(base) if ack.token > first => {
                Some(Unverified::Batch { base, events: (first..=ack.token).filter_map(event).collect() })
            }
            _ if ack.duplicate && (self.has_other_publishers || base.is_some()) => {
                event(ack.token).map(Unverified::Duplicate)
            }
            _ => None,
        };
        verifier.push(ack, unverified);
    }

    /// Records the last acknowledged event for the stream check, unless its message is too large to fetch: the server
    /// sends it as Base64, and servers on the way may reject a response above `max_payload`.
    fn record_last_event(&mut self, ack: Ack) {
        if !ack.duplicate
            && ack.sequence > self.last_sequence
            && let Some(PendingMessage { message, .. }) = self.in_flight.get(ack.token)
            && message.payload.len() <= self.limits.max_payload / 2
        {
            self.last_event = Some(StoredEvent { sequence: ack.sequence, position: message.position });
        }
    }

    /// Handles an acknowledgement in `lanes` mode: removes one message, even if earlier ones are still in flight.
    fn acknowledged_out_of_order(&mut self, ack: Ack) -> ResponseOutcome {
        self.record_last_event(ack);
        self.queue_for_verification(ack);
        if !self.in_flight.acknowledge(ack.token) {
            self.ending = Some(GenerationEnd::known(None, unexpected("a message was acknowledged twice")));
            return ResponseOutcome::Nothing;
        }
        self.stored += u64::from(!ack.duplicate);
        self.last_sequence = self.last_sequence.max(ack.sequence);
        ResponseOutcome::Ack(ack)
    }
}

/// Creates the fault for a response that JetStream never gives.
fn unexpected(why: &str) -> Fault {
    Fault::new(error::UNEXPECTED_RESPONSE, why).hint(
        "find out which other client responds on the subject: nats stream ls --subject SUBJECT, and \
         nats account report connections",
    )
}

//! A generation: the messages in flight, their acknowledgements in order, and the reason for its end.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::Position;
use waljet_fault::Fault;
use waljet_pipeline::{Ack, PublisherMode, StoredEvent};

use crate::connect::api_error::ApiError;
use crate::connect::link::{Delivery, Link, Outgoing};
use crate::connect::stored;
use crate::error;
use crate::publish::ack::Answer;
use crate::publish::atomic::{AtomicOutcome, Units};
use crate::publish::encode::EXPECTED_ROOM;
use crate::publish::explain::{Explaining, Silence};
use crate::publish::fast::{Batches, FastOutcome};
use crate::publish::in_flight::{InFlight, Pending};
use crate::publish::limits::Limits;
use crate::publish::verifier::{Unverified, Verifier, incomplete_batch};
use crate::publish::{ack, atomic};

/// After the prefix: the subject on which the last message of a batch is received.
pub(crate) const PROOF: &str = "proof";

/// The number of digits of the largest token.
const MAX_TOKEN_LEN: usize = u64::MAX.ilog10() as usize + 1;

/// The messages that were sent since one `open`.
#[derive(Debug)]
pub(crate) struct Generation {
    /// The reply subject up to the token. It receives no answers for other clients, nor for earlier generations.
    pub(crate) prefix: String,
    pub(crate) mode: PublisherMode,
    /// The batches in fast mode.
    pub(crate) batches: Option<Batches>,
    /// The units in atomic mode.
    pub(crate) units: Option<Units>,
    /// Verifies the acknowledgements of events if there are other publishers. The copies of a replay have none.
    pub(crate) verifier: Option<Verifier>,
    /// Whether other publishers were known or expected at the start.
    pub(crate) has_other_publishers: bool,
    /// The stream's last sequence at the start.
    pub(crate) base: u64,
    /// In chain mode: the stream's last sequence if all sent messages are stored.
    pub(crate) expected: u64,
    pub(crate) limits: Limits,
    pub(crate) max_in_flight: usize,
    pub(crate) in_flight: InFlight,
    /// How many messages this generation stored, without duplicates.
    pub(crate) stored: u64,
    /// The sequence of the last acknowledgement.
    pub(crate) last_sequence: u64,
    /// The last acknowledged event, by which the guard finds out whether the stream has lost messages.
    pub(crate) last_event: Option<StoredEvent>,
    /// Why it ended. It is kept until it was returned, so that a cancelled call loses nothing.
    pub(crate) ending: Option<Ending>,
}

/// Why a generation ended.
#[derive(Debug)]
pub(crate) enum Ending {
    /// This fault, which is removed when it is returned.
    Known { token: Option<u64>, fault: Option<Fault>, fence: bool },
    /// The reason must still be determined.
    Silent { token: Option<u64>, silence: Silence, explaining: Option<Explaining> },
}

impl Ending {
    pub(crate) fn known(token: Option<u64>, fault: Fault) -> Self {
        Self::Known { token, fault: Some(fault), fence: false }
    }

    pub(crate) fn silent(token: Option<u64>, silence: Silence) -> Self {
        Self::Silent { token, silence, explaining: None }
    }
}

/// The consequence of an answer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Consequence {
    /// None, or the end of the generation.
    Nothing,
    /// An acknowledgement.
    Ack(Ack),
    /// The message with this sequence must be read from the stream.
    Prove(u64),
}

impl Generation {
    /// Returns how many bytes of headers are added to messages in batches, and the maximum length of their reply
    /// subjects; `None` if messages are sent without batches.
    pub(crate) fn batched(&self) -> Option<(usize, usize)> {
        let prefix = self.prefix.len();
        match (&self.batches, &self.units) {
            (Some(batches), _) => Some((EXPECTED_ROOM, prefix + batches.reply_len())),
            (None, Some(_)) => Some((EXPECTED_ROOM + atomic::ADDED, prefix + MAX_TOKEN_LEN)),
            (None, None) => None,
        }
    }

    /// Returns whether messages are refused if the stream is not at the expected sequence.
    pub(crate) fn is_fenced(&self) -> bool {
        match (&self.batches, &self.units) {
            (Some(batches), _) => batches.is_fenced(),
            (None, Some(units)) => units.is_fenced(),
            (None, None) => self.mode == PublisherMode::Chain,
        }
    }

    /// In modes without batches, sends the messages that are ready, beginning with the token `next_out`; in mode
    /// `serial`, one at a time.
    pub(crate) fn send_singly(&mut self, next_out: &mut u64, link: &mut Link) {
        let mut digits = itoa::Buffer::new();
        while self.mode != PublisherMode::Serial || *next_out == self.in_flight.first_token() {
            let Some(sent) = self.in_flight.get_mut(*next_out) else { return };
            sent.sent_at = Instant::now();
            link.publish(&Outgoing::event(&sent.message, (&self.prefix, digits.format(*next_out)), ""));
            *next_out += 1;
        }
    }

    /// Returns when the answer to the oldest message will be late.
    pub(crate) fn deadline(&self, ack_timeout: Duration) -> Option<Instant> {
        match (&self.batches, &self.units) {
            (Some(batches), _) => batches.deadline(ack_timeout),
            (_, Some(units)) => units.deadline(ack_timeout),
            _ => self.in_flight.iter().next().map(|oldest| oldest.sent_at + ack_timeout),
        }
    }

    /// Handles an answer: it is an acknowledgement, or it ends the generation.
    pub(crate) fn take(&mut self, message: &Delivery, stream: &str) -> Consequence {
        if self.batches.is_some() {
            return self.take_of_batch(message, stream);
        }
        let (token, answer) = ack::read(message, &self.prefix, stream);
        let Some(token) = token.filter(|token| *token < self.in_flight.next_token()) else {
            self.ending = Some(Ending::known(None, unexpected("an answer came for a message that was not sent")));
            return Consequence::Nothing;
        };
        let silent = message.payload.is_empty() && message.status.is_none();
        match self.units.as_mut().map(|units| units.take(token, &answer, silent, Instant::now())) {
            None | Some(AtomicOutcome::Alone) => {}
            Some(AtomicOutcome::On) => return Consequence::Nothing,
            Some(AtomicOutcome::Stored(ack)) => return self.acknowledged(ack),
            Some(AtomicOutcome::Failed(fault)) => {
                self.ending = Some(Ending::known(None, fault));
                return Consequence::Nothing;
            }
        }
        match answer {
            // Old clusters answer like this, with a predicted sequence, for an id that is still being stored.
            Answer::Stored { sequence, duplicate: true } if sequence > self.last_sequence => {
                let what = format!(
                    "could not publish {}: the broker reports its id at sequence {sequence}, but the message is perhaps not \
                     stored yet",
                    self.event(token)
                );
                self.ending = Some(Ending::known(None, Fault::new(error::DUPLICATE_IN_PROCESS, what)));
            }
            Answer::Stored { sequence, duplicate: false } if sequence <= self.base => {
                let what =
                    format!("stream {stream:?} stored a message at {sequence}, and its last one was {}", self.base);
                self.ending = Some(Ending::known(None, Fault::new(error::ACK_STREAM, what)));
            }
            Answer::Stored { sequence, duplicate } if self.mode == PublisherMode::Lanes => {
                return self.acknowledged_alone(Ack { token, sequence, duplicate });
            }
            Answer::Stored { sequence, duplicate } if token == self.in_flight.first_token() => {
                return self.acknowledged(Ack { token, sequence, duplicate });
            }
            Answer::Stored { .. } => {
                let fault = Fault::new(
                    error::ACK_ORDER,
                    format!("received acknowledgement {token}, expected {}", self.in_flight.first_token()),
                );
                self.ending = Some(Ending::known(None, fault));
            }
            other => self.ending = Some(self.ended(Some(token), other, stream)),
        }
        Consequence::Nothing
    }

    /// Handles an answer in fast mode.
    fn take_of_batch(&mut self, message: &Delivery, stream: &str) -> Consequence {
        let (Some(batches), Some(reply)) = (&mut self.batches, message.subject.strip_prefix(self.prefix.as_str()))
        else {
            self.ending = Some(Ending::known(None, unexpected("an answer came for a message that was not sent")));
            return Consequence::Nothing;
        };
        let outcome = if reply == PROOF {
            match stored::stored(&message.payload) {
                Ok(found) => batches.prove(found.as_ref()),
                Err(error) => FastOutcome::Failed(ApiError::from(error).fault("read the end of a batch", stream)),
            }
        } else {
            batches.take(reply, ack::answer(message, stream), Instant::now())
        };
        match outcome {
            FastOutcome::On => {}
            FastOutcome::Stored(ack) => {
                let is_verified = self.verifier.is_some() && !batches.is_fenced();
                if !(is_verified && ack.duplicate && ack.token > self.in_flight.first_token()) {
                    return self.acknowledged(ack);
                }
                self.ending = Some(Ending::known(None, incomplete_batch(stream)));
            }
            FastOutcome::Prove(sequence) => return Consequence::Prove(sequence),
            FastOutcome::Failed(fault) => self.ending = Some(Ending::known(None, fault)),
            FastOutcome::Other(token, answer) => self.ending = Some(self.ended(token, answer, stream)),
        }
        Consequence::Nothing
    }

    /// Converts an answer that is not an acknowledgement into the end of the generation.
    fn ended(&self, token: Option<u64>, answer: Answer, stream: &str) -> Ending {
        let event = self.event(token.unwrap_or(self.in_flight.first_token()));
        match answer {
            Answer::Elsewhere { stream: other } => {
                let fault = Fault::new(
                    error::ACK_STREAM,
                    format!("could not publish {event}: stream {other:?} acknowledged it, expected {stream:?}"),
                );
                Ending::known(token, fault.hint(error::overlap_hint(&other)))
            }
            Answer::Error { err_code, description } => {
                let fault = error::broker_fault(err_code, &description, &format!("publish {event}"), stream);
                let fence = error::classify(err_code) == error::FENCE;
                Ending::Known { token, fault: Some(fault), fence }
            }
            Answer::Status(503) => Ending::silent(token, Silence::NoResponders),
            Answer::Status(429) => {
                let fault = Fault::new(error::OVERLOADED, "the broker dropped messages that came in too fast");
                Ending::known(token, fault.hint("lower window.max_events"))
            }
            Answer::Status(status) => {
                Ending::known(token, unexpected(&format!("the broker answered with status {status}")))
            }
            Answer::Stored { .. } | Answer::BatchOver { .. } | Answer::BatchFlow { .. } | Answer::BatchGap { .. } => {
                Ending::known(token, unexpected("the answer belongs to another publishing mode"))
            }
            Answer::Unknown => Ending::known(token, unexpected("the answer is not an acknowledgement")),
        }
    }

    /// If messages were sent and none was acknowledged: returns the position of the first one, and the size of the
    /// largest one.
    pub(crate) fn unacknowledged(&self) -> Option<(Position, usize)> {
        let size = |sent: &Pending| sent.message.headers.as_str().len() + sent.message.payload.len();
        let first = self.in_flight.get(0)?;
        let largest = self.in_flight.iter().map(size).max()?;
        Some((first.message.position, largest))
    }

    /// Describes the event of a message in flight. This omits its subject, which may contain values of the row.
    pub(crate) fn event(&self, token: u64) -> String {
        let name = |sent: &Pending| format!("event {:?} at {}", &*sent.message.id, sent.message.position);
        self.in_flight.get(token).map_or_else(|| "an event".to_owned(), name)
    }

    /// Lets the next message expect the stream's real last sequence, if nothing is in flight. A duplicate got none.
    ///
    /// Call it only when the pipeline has got all acknowledgements. A duplicate may become a dead letter, and until the
    /// pipeline knows of it, the broker has to refuse the later events of its aggregate.
    pub(crate) fn realign(&mut self) {
        if self.in_flight.is_empty() {
            self.expected = self.last_sequence;
        }
        if let Some(units) = &mut self.units {
            units.realign(self.last_sequence);
        }
    }

    /// Removes stored messages.
    fn acknowledged(&mut self, ack: Ack) -> Consequence {
        // A chain always names the expected sequence.
        if self.mode != PublisherMode::Chain {
            self.remember(ack);
        }
        self.verify(ack);
        let count = self.in_flight.acknowledge_through(ack.token);
        self.stored += if ack.duplicate { 0 } else { count };
        self.last_sequence = self.last_sequence.max(ack.sequence);
        if let Some(units) = &mut self.units {
            units.follows_duplicate = ack.duplicate;
            units.acknowledged(ack.token, Instant::now());
        }
        Consequence::Ack(ack)
    }

    /// Returns whether acknowledgements wait for their verification.
    pub(crate) fn is_verifying(&self) -> bool {
        self.verifier.as_ref().is_some_and(|verifier| !verifier.is_empty())
    }

    /// Passes an acknowledgement to the verifier, with what it leaves open. Its messages must still be in flight.
    fn verify(&mut self, ack: Ack) {
        let Some(verifier) = &mut self.verifier else { return };
        let event = |token| self.in_flight.get(token).map(|sent| Arc::clone(&sent.message));
        let (first, base) = (self.in_flight.first_token(), self.batches.as_ref().and_then(Batches::read_back_after));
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

    /// Remembers the event of an acknowledgement, unless its message is too large to be read: the broker sends it as
    /// Base64, and servers on the way may refuse an answer above `max_payload`.
    fn remember(&mut self, ack: Ack) {
        if !ack.duplicate
            && ack.sequence > self.last_sequence
            && let Some(Pending { message, .. }) = self.in_flight.get(ack.token)
            && message.payload.len() <= self.limits.max_payload / 2
        {
            self.last_event = Some(StoredEvent { sequence: ack.sequence, position: message.position });
        }
    }

    /// Removes one stored message, whatever is before it.
    fn acknowledged_alone(&mut self, ack: Ack) -> Consequence {
        self.remember(ack);
        self.verify(ack);
        if !self.in_flight.acknowledge(ack.token) {
            self.ending = Some(Ending::known(None, unexpected("a message was acknowledged twice")));
            return Consequence::Nothing;
        }
        self.stored += u64::from(!ack.duplicate);
        self.last_sequence = self.last_sequence.max(ack.sequence);
        Consequence::Ack(ack)
    }
}

/// Creates the fault for an answer that JetStream never gives.
fn unexpected(why: &str) -> Fault {
    Fault::new(error::UNEXPECTED_ANSWER, why).hint(
        "find out which other client answers on the subject: nats stream ls --subject SUBJECT, and \
         nats account report connections",
    )
}

//! The publishing half of a *refill*, which restores a stream's lost messages at their old sequences.
//!
//! NATS assigns sequences itself, so the messages must be sent in their old order, and the stream must be advanced past
//! each sequence whose event no longer exists. `refill::walk` reads the journal (the index of published events), and
//! sends these instructions as *steps*. The publisher executes them with pipelining, and stops as soon as an
//! acknowledgement has an unexpected sequence.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::mpsc;
use waljet_event::{Lsn, Position, headers};
use waljet_fault::{Action, Fault};

use crate::error::REFILL;
use crate::journal::{Journal, JournalChange, JournaledStream};
use crate::{Ack, Opened, OutboundMessage, Placement, Sink};

/// The maximum number of bytes in flight, not counting the last message.
const BYTES_IN_FLIGHT: usize = 8 * 1024 * 1024;

/// What to do with the next sequences of the stream.
#[derive(Debug)]
pub(crate) enum RefillStep {
    /// The next sequence gets this message.
    Store(Arc<OutboundMessage>),
    /// Leaves these sequences empty. The number says how many of them had a message that was lost, not deleted.
    LeaveEmpty(RangeInclusive<u64>, u64),
}

/// Why the publisher has ended before the last step.
#[derive(Debug)]
pub(crate) enum Interruption {
    /// A message was permanently rejected, was a duplicate, or got an unexpected sequence.
    NotStored,
    /// The message of this sequence exceeds the stream's limit.
    TooLarge(u64, Box<Fault>),
    /// A fault of a server.
    Fault(Fault),
}

impl From<Fault> for Interruption {
    fn from(fault: Fault) -> Self {
        if fault.action == Action::DeadLetter { Self::NotStored } else { Self::Fault(fault) }
    }
}

/// Opens the stream without reading anything back. A refill needs only the stream's last sequence to know where to
/// continue.
pub(crate) async fn open(sink: &mut impl Sink) -> Result<Opened, Fault> {
    sink.open(&Position { commit_lsn: Lsn(u64::MAX), ..Position::default() }, None, None).await
}

/// Sends steps to a sink, and checks the sequence of each acknowledgement.
pub(crate) struct RefillPublisher<'a, K> {
    sink: &'a mut K,
    stream: &'a dyn JournaledStream,
    /// The last sequence that is stored or empty.
    reached: u64,
    /// The messages that were acknowledged.
    stored: u64,
    /// The sequences that were left empty although nobody had deleted their messages.
    pub(crate) missing: u64,
    /// Whether the stream has no message yet.
    is_empty: bool,
    /// `None` while the sink has to be opened (again) at the right sequence.
    generation: Option<Generation>,
    /// The journal in which to record the sequences that stay empty, and the name under which the status reports them.
    /// `None` on a standby.
    pub(crate) journal: Option<(&'a dyn Journal, String)>,
}

/// The messages in flight since the sink was last opened. Each has a *token*, counted from 0, by which its
/// acknowledgement refers to it. The message with token `n` must get the sequence `base_sequence + n + 1`.
struct Generation {
    /// The sequence before that of token 0.
    base_sequence: u64,
    max_in_flight: usize,
    /// The size of each message in flight.
    sizes: VecDeque<usize>,
    bytes: usize,
}

impl<'a, K: Sink> RefillPublisher<'a, K> {
    pub(crate) fn new(sink: &'a mut K, stream: &'a dyn JournaledStream, last: u64, is_empty: bool) -> Self {
        Self { sink, stream, reached: last, stored: 0, missing: 0, is_empty, generation: None, journal: None }
    }

    /// Counts the refilled messages in a stream that ends at `last`, including those in flight at an interruption.
    pub(crate) fn stored_up_to(&self, last: u64) -> u64 {
        self.stored + last.saturating_sub(self.reached).min(self.in_flight() as u64)
    }

    /// Executes steps until the channel closes and all are done. `on_progress` receives the last finished sequence.
    pub(crate) async fn run(
        &mut self,
        mut steps: mpsc::Receiver<Vec<RefillStep>>,
        mut on_progress: impl FnMut(u64) + Send,
    ) -> Result<(), Interruption> {
        loop {
            let next = tokio::select! {
                biased;
                next = steps.recv() => next,
                ack = self.sink.ack(), if self.in_flight() > 0 => {
                    self.handle_ack(ack.map_err(|rejection| rejection.fault)?)?;
                    continue;
                }
            };
            let Some(next) = next else { return self.drain().await };
            for step in next {
                match step {
                    RefillStep::Store(message) => self.store(&message).await?,
                    RefillStep::LeaveEmpty(range, missing) => self.leave_empty(range, missing).await?,
                }
            }
            if self.in_flight() > 0 {
                self.sink.flush().await?;
            }
            on_progress(self.reached);
        }
    }

    /// Sends the message of the next sequence, once the limits for messages in flight allow it.
    async fn store(&mut self, message: &Arc<OutboundMessage>) -> Result<(), Interruption> {
        if self.generation.is_none() {
            self.open().await?;
        }
        let is_full = |generation: &Generation| {
            generation.sizes.len() >= generation.max_in_flight || generation.bytes >= BYTES_IN_FLIGHT
        };
        while self.generation.as_ref().is_some_and(is_full) {
            self.wait_for_ack().await?;
        }
        let Some(generation) = &mut self.generation else { return Ok(()) };
        let token = self.reached - generation.base_sequence + generation.sizes.len() as u64;
        match self.sink.send(token, message, Placement::ALONE).await {
            // The refill adds a header, which can push a message over the size limit. Retry without that header.
            Err(fault) if fault.action == Action::DeadLetter => {
                let headers = message.headers.iter().filter(|(name, _)| *name != headers::FIRST_STORED).collect();
                let shorter = Arc::new(OutboundMessage { headers, ..OutboundMessage::clone(message) });
                let sent = self.sink.send(token, &shorter, Placement::ALONE).await;
                sent.map_err(|fault| interruption_for_unsent(generation.base_sequence + token + 1, message, fault))?;
            }
            sent => sent?,
        }
        generation.sizes.push_back(message.size());
        generation.bytes += message.size();
        self.is_empty = false;
        Ok(())
    }

    /// Opens the sink. Fails if the stream does not end at the expected sequence.
    async fn open(&mut self) -> Result<(), Interruption> {
        let Opened { last_sequence, max_in_flight, .. } = open(self.sink).await?;
        if last_sequence != self.reached {
            return Err(Interruption::NotStored);
        }
        let max_in_flight = max_in_flight.max(1);
        self.generation =
            Some(Generation { base_sequence: last_sequence, max_in_flight, sizes: VecDeque::new(), bytes: 0 });
        Ok(())
    }

    /// Leaves these sequences empty, after all earlier messages are acknowledged. `missing` is how many of them had a
    /// message that was lost, not deleted.
    async fn leave_empty(&mut self, range: RangeInclusive<u64>, missing: u64) -> Result<(), Interruption> {
        self.drain().await?;
        self.generation = None;
        let last = *range.end();
        // Record this first, so that the relay does not mistake these sequences for new losses if the refill is killed.
        if let Some((journal, gap)) = self.journal.as_ref().filter(|_| missing > 0) {
            journal
                .change(JournalChange::GiveUp { gap: gap.clone(), events: missing, sequences: vec![range.clone()] })
                .await?;
        }
        if self.is_empty {
            self.stream.begin_at(last + 1).await?;
        } else {
            self.stream.leave_empty(range).await?;
        }
        self.reached = last;
        self.missing += missing;
        Ok(())
    }

    async fn drain(&mut self) -> Result<(), Interruption> {
        while self.in_flight() > 0 {
            self.wait_for_ack().await?;
        }
        Ok(())
    }

    async fn wait_for_ack(&mut self) -> Result<(), Interruption> {
        self.sink.flush().await?;
        let ack = self.sink.ack().await.map_err(|rejection| rejection.fault)?;
        self.handle_ack(ack)
    }

    /// Counts the messages up to this acknowledgement as stored. Fails if it has an unexpected sequence.
    fn handle_ack(&mut self, ack: Ack) -> Result<(), Interruption> {
        let Some(generation) = &mut self.generation else { return Ok(()) };
        // Ignore the progress report of a batch that is still running: it repeats the sequence from before the batch.
        if !ack.duplicate && ack.sequence <= self.reached {
            return Ok(());
        }
        if ack.duplicate || ack.sequence != generation.base_sequence + ack.token + 1 {
            return Err(Interruption::NotStored);
        }
        for _ in self.reached..ack.sequence {
            generation.bytes -= generation.sizes.pop_front().unwrap_or_default();
            self.stored += 1;
        }
        self.reached = ack.sequence;
        Ok(())
    }

    fn in_flight(&self) -> usize {
        self.generation.as_ref().map_or(0, |generation| generation.sizes.len())
    }
}

/// Converts the fault of a message that the sink would not send: a permanent rejection means that it is too large.
fn interruption_for_unsent(sequence: u64, message: &OutboundMessage, cause: Fault) -> Interruption {
    if cause.action != Action::DeadLetter {
        return Interruption::Fault(cause);
    }
    let hint = "raise max_payload of the server or max_msg_size of the stream, or shorten the event's row";
    let what = format!("event {:?} does not fit into the stream any more, so it cannot be restored", &*message.id);
    Interruption::TooLarge(sequence, Box::new(Fault::new(REFILL, what).hint(hint).cause(cause)))
}

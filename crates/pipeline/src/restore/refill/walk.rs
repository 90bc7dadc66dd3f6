//! Plans a *refill*, which restores a stream's lost messages at their old sequences. It iterates over these sequences
//! in the *journal* (the index of published events), decides for each whether it gets a message or stays empty, and
//! sends the resulting steps to the publisher.
//!
//! A sequence stays empty if its message was deleted on purpose, or if its event is *missing*: the outbox row no longer
//! exists. Missing events need the operator's consent. After the *checkpoint* (the relay's saved position), the source
//! still has the events, so the walk simply stops at the first sequence that it cannot fill.

use std::sync::Arc;

use tokio::sync::mpsc;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;

use super::{Attempt, RefillBlockReason, RefillPolicy};
use crate::OutboundMessage;
use crate::journal::page::shape;
use crate::journal::{Head, Journal, JournalEntry, JournalPage, JournalReader, Originals, PageSource, StreamState};
use crate::restore::publisher::RefillStep;
use crate::restore::room::Room;

/// The limits of a batch for the publisher, in messages and in bytes.
const BATCH: usize = 256;
const BATCH_BYTES: usize = 512 * 1024;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RefillCounts {
    /// The events that are stored again.
    pub(super) events: u64,
    /// The sequences that stay empty although nobody had deleted their messages.
    pub(super) missing: u64,
    /// Those of them that had an event of this relay, whose row is gone.
    pub(super) without_row: u64,
    /// The events whose subject or headers have changed.
    pub(super) different: u64,
}

/// Why the walk ends before its last sequence.
enum Stop {
    /// A sequence after the checkpoint cannot be filled. That is no failure, since the source resends its event.
    SourceContinues,
    Blocked(RefillBlockReason),
    Fault(Fault),
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// The state of one pass over the journal.
pub(super) struct Walk<'a> {
    /// The journal's metadata.
    head: &'a Head,
    /// The first sequence to restore.
    floor: u64,
    /// Whether the sequences below the floor are known to be obsolete, so that they do not count as missing.
    begins_at_floor: bool,
    attempt: Attempt,
    /// The last sequence for which it is decided whether it gets a message or stays empty.
    decided: u64,
    /// The last sequence for which a step was queued. Those after it, up to `decided`, stay empty.
    queued_to: u64,
    /// How many of the missing events the queued steps already account for.
    queued_missing: u64,
    batch: Vec<RefillStep>,
    batch_bytes: usize,
    /// The channel to the publisher; `None` once it is closed.
    steps: Option<mpsc::Sender<Vec<RefillStep>>>,
    /// The last storage time, cached with its formatted text, because many events share one.
    time: (Timestamp, String),
    pub(super) counts: RefillCounts,
}

impl<'a> Walk<'a> {
    pub(super) fn new(
        head: &'a Head,
        (floor, state): (u64, &StreamState),
        attempt: Attempt,
        steps: mpsc::Sender<Vec<RefillStep>>,
    ) -> Self {
        // An empty stream may begin at the floor if it was recreated, if an earlier refill already went that far, or if
        // the events before the floor have expired.
        let begins_at_floor = state.is_empty() && (attempt.is_new || head.refilled_to >= floor || floor > head.floor);
        Self {
            head,
            floor,
            begins_at_floor,
            attempt,
            decided: state.last,
            queued_to: state.last,
            queued_missing: 0,
            batch: Vec::new(),
            batch_bytes: 0,
            steps: Some(steps),
            time: (Timestamp(i64::MIN), String::new()),
            counts: RefillCounts::default(),
        }
    }

    /// Returns the last sequence that the stream has when all steps are done.
    pub(super) fn reached(&self) -> u64 {
        self.queued_to
    }

    /// Sends the steps up to `end`. Returns what keeps them from reaching the checkpoint, if anything does.
    pub(super) async fn run(
        &mut self,
        journal: &dyn Journal,
        originals: &mut impl Originals,
        plan: Option<JournalPage>,
        end: u64,
    ) -> Result<Option<RefillBlockReason>, Fault> {
        let block_reason = match self.walk(journal, originals, plan, end).await {
            Err(Stop::Fault(fault)) => return Err(fault),
            Err(Stop::Blocked(block_reason)) => Some(block_reason),
            Ok(()) | Err(Stop::SourceContinues) => {
                self.is_only_counting().then_some(RefillBlockReason::MissingRows(self.counts.missing))
            }
        };
        if block_reason.is_none() {
            self.leave_empty_up_to(self.decided);
        }
        self.flush_batch().await;
        self.steps = None;
        Ok(block_reason)
    }

    /// Decides about each sequence up to `end`, and queues the steps.
    async fn walk(
        &mut self,
        journal: &dyn Journal,
        originals: &mut impl Originals,
        plan: Option<JournalPage>,
        end: u64,
    ) -> Result<(), Stop> {
        if self.decided + 1 < self.floor {
            self.counts.missing += if self.begins_at_floor { 0 } else { self.floor - 1 - self.decided };
            self.decided = self.floor - 1;
        }
        let head = self.head;
        let mut reader = JournalReader::for_refill(journal, plan, self.decided + 1..=end);
        let is_kept = |entry: &JournalEntry| !head.is_deleted(entry.sequence);
        while let Some((entry, message)) = reader.next_message(originals, &is_kept).await? {
            let sequence = entry.sequence;
            self.skip_up_to(sequence - 1)?;
            match message.filter(|_| self.attempt.unstorable != Some(sequence)) {
                Some(message) => self.store(&entry, message).await,
                None if self.may_be_of_another_relay(&entry, reader.source(&entry))
                    && !self.is_resent_by_source(sequence) =>
                {
                    return Err(Stop::Blocked(RefillBlockReason::MayBeOfAnotherRelay(sequence)));
                }
                None => {
                    self.skip_up_to(sequence)?;
                    self.counts.without_row += u64::from(!entry.id.is_empty());
                }
            }
        }
        self.skip_up_to(reader.reached())?;
        // The journal has no more entries. That is enough if it reached `end`, or if the source has the rest.
        match self.decided + 1 {
            next if next > end || self.is_resent_by_source(next) => Ok(()),
            next => Err(Stop::Blocked(RefillBlockReason::NotCovered(next))),
        }
    }

    /// Decides that the undecided sequences up to `last` get no message, and counts those that were not deleted as
    /// missing. Stops at the first one whose event the source will resend.
    fn skip_up_to(&mut self, last: u64) -> Result<(), Stop> {
        while self.decided < last {
            let next = self.decided + 1;
            let is_deleted = self.head.is_deleted(next);
            if self.is_resent_by_source(next) && !is_deleted {
                return Err(Stop::SourceContinues);
            }
            self.counts.missing += u64::from(!is_deleted);
            self.decided = next;
        }
        Ok(())
    }

    /// Queues the message of an entry, after a step for the empty sequences before it.
    async fn store(&mut self, entry: &JournalEntry, mut message: OutboundMessage) {
        self.decided = entry.sequence;
        if self.is_only_counting() {
            return;
        }
        self.leave_empty_up_to(entry.sequence - 1);
        self.counts.events += 1;
        self.counts.different += u64::from(entry.shape != 0 && entry.shape != shape(&message));
        if self.attempt.room == Room::AllHeaders {
            if self.time.0 != entry.stored_at {
                self.time = (entry.stored_at, headers::commit_time(entry.stored_at).unwrap_or_default());
            }
            message.headers = message.headers.with(headers::FIRST_STORED, &self.time.1);
        }
        self.batch_bytes += message.size();
        self.batch.push(RefillStep::Store(Arc::new(message)));
        self.queued_to = entry.sequence;
        if self.batch.len() >= BATCH || self.batch_bytes >= BATCH_BYTES {
            self.flush_batch().await;
        }
    }

    /// Queues a step that leaves the sequences after `queued_to` and up to `last` empty.
    fn leave_empty_up_to(&mut self, last: u64) {
        if self.queued_to < last {
            self.batch
                .push(RefillStep::LeaveEmpty(self.queued_to + 1..=last, self.counts.missing - self.queued_missing));
            (self.queued_to, self.queued_missing) = (last, self.counts.missing);
        }
    }

    async fn flush_batch(&mut self) {
        self.batch_bytes = 0;
        if let Some(steps) = self.steps.as_ref().filter(|_| !self.batch.is_empty()) {
            // The publisher ends earlier only if it has failed. Then this future is dropped, too.
            let _ = steps.send(std::mem::take(&mut self.batch)).await;
        }
    }

    /// Returns whether an entry may be another relay's event. That takes a page that was read back from the stream, and
    /// a sign of another relay: its checkpoint, or an entry without an id. The page alone is no evidence, since every
    /// crash and every upgrade leaves such pages.
    fn may_be_of_another_relay(&self, entry: &JournalEntry, source: PageSource) -> bool {
        let has_sign = self.head.sharing.has_other_relay || entry.id.is_empty();
        has_sign && source == PageSource::ReadBack && self.attempt.options.policy != RefillPolicy::OwnBroker
    }

    /// Returns whether the relay's source sends the event of a sequence again.
    fn is_resent_by_source(&self, sequence: u64) -> bool {
        sequence > self.attempt.options.confirmed
    }

    /// Returns whether the walk has stopped storing, because an event is missing and the operator has not agreed to
    /// continue without it. The rest of the journal is then read only to count such events.
    fn is_only_counting(&self) -> bool {
        self.counts.missing > 0 && self.attempt.options.policy == RefillPolicy::None
    }
}

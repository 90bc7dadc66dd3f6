//! The state of one *generation* (epoch) of publishing, which lasts from opening the stream until a failure.
//!
//! When the sink opens the stream, it reads the stream's end to learn which events are already stored (the
//! *read-back*). A generation holds that result and the messages in flight, and selects the next *entry* to send from
//! the *window*, the queue of unacknowledged events. The publisher mode decides how the order is kept:
//!
//! - `serial`: one message is in flight at a time.
//! - `lanes`: one message is in flight for each ordering key.
//! - `chain`: messages are pipelined, and each one names the last sequence that it expects the stream to have.
//! - `atomic`: like `chain`, but each transaction is an atomic batch, also called a *group*.
//! - `fast`: messages are pipelined in JetStream's fast-ingest batches.

use std::collections::VecDeque;

use tokio::time::Instant;
use waljet_event::{Lsn, Position, Timestamp};

use super::in_flight::InFlightMessages;
use super::slow_start::SlowStart;
use crate::delivery::grouping::{Grouping, GroupingInput, Readiness};
use crate::delivery::keys::KeyQueues;
use crate::delivery::window::Window;
use crate::journal::JournalEntry;
use crate::{Missing, Opened, Placement, PublisherMode, StoredIds};

/// The publishing state since the stream was last opened. Between two generations, the old state remains.
#[derive(Debug)]
pub(crate) struct Generation {
    pub(super) mode: PublisherMode,
    /// The maximum number of unacknowledged messages.
    max_in_flight: usize,
    /// Which events the stream held at the start.
    pub(crate) stored: StoredIds,
    /// Set if the stream has removed messages that the read-back needed.
    pub(super) missing: Option<Missing>,
    /// Whether others publish to the stream.
    pub(super) has_other_publishers: bool,
    /// Whether the stream may remove a message before its acknowledgement is verified.
    pub(super) removes_at_once: bool,
    /// Whether the remaining acknowledgements must be received before the generation ends. It is set when NATS reports
    /// an id that another publisher has used.
    pub(super) is_draining: bool,
    /// The stream's last sequence when it was opened. The read-back covers the messages up to it.
    pub(super) opened_at: u64,
    /// The stream's first sequence at the start.
    first_sequence: u64,
    /// The position of the stream's last event at the start.
    tail: Option<Position>,
    /// Whether an event was skipped because it was stored already.
    pub(super) has_skipped: bool,
    /// Whether NATS has stored a message of this generation.
    pub(super) has_stored: bool,
    /// The number of the first entry that was not checked yet.
    cursor: u64,
    /// The entry that was put back because it could not be sent yet. It is tried before all others.
    held: Option<u64>,
    /// The keys with a message in flight; only used in mode `lanes`.
    keys: KeyQueues,
    /// The entries that are stored together; only used in mode `atomic`.
    grouping: Grouping,
    pub(super) in_flight: InFlightMessages,
    /// The token (the number in the order of sending) of the first message of the latest atomic batch.
    last_group_token: u64,
    /// Whether the sink is waiting for the rest of an atomic batch.
    pub(super) is_in_group: bool,
    /// The entries whose future sequences were written to the journal in advance (the *plan*), in sending order.
    pub(super) planned: VecDeque<u64>,
    /// In `lanes` mode, the journal entries of events that were stored ahead of an unacknowledged one.
    pub(super) overtakers: Vec<(JournalEntry, Option<Timestamp>)>,
    /// Whether an entry was sent after the end of the last plan.
    pub(super) is_past_plan: bool,
    /// Whether an event was sent that an earlier generation had already sent: duplicates are expected then.
    pub(super) sent_again: bool,
    pace: Pace,
    /// When the current batch last reported progress; only used in mode `fast`.
    pub(super) batch_at: Option<Instant>,
    /// Whether the generation must end because its assumptions no longer hold.
    pub(crate) is_invalidated: bool,
}

/// Whether messages are pipelined, or sent one at a time (stop-and-wait).
///
/// In `chain` and `atomic` mode, a late message of an earlier generation or process may take the sequence that message
/// A expects. NATS then rejects A, but accepts the next message B, whose expected sequence is right again. Normally
/// that does no harm: events are always sent in the same order, so the late message contains the same event as A.
///
/// Retried dead letters break that assumption, because they join the queue at any time. The late message may then
/// contain another event, and B would overtake A. So a dead letter is sent alone, and so is the first message after a
/// dead letter that may still be on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    /// The next message, or the messages stored together with it, is sent alone.
    Alone,
    /// A message was sent alone, and the others wait for its acknowledgement.
    Waiting,
    /// Messages are pipelined.
    Steady,
}

impl Generation {
    /// Returns the state before the first opening: nothing can be sent.
    pub(super) fn unopened() -> Self {
        Self {
            mode: PublisherMode::Serial,
            max_in_flight: 0,
            stored: StoredIds::default(),
            missing: None,
            has_other_publishers: false,
            removes_at_once: false,
            is_draining: false,
            opened_at: 0,
            first_sequence: 0,
            tail: None,
            has_skipped: false,
            has_stored: false,
            cursor: 0,
            held: None,
            keys: KeyQueues::default(),
            grouping: Grouping::default(),
            in_flight: InFlightMessages::default(),
            last_group_token: 0,
            is_in_group: false,
            planned: VecDeque::new(),
            overtakers: Vec::new(),
            is_past_plan: false,
            sent_again: false,
            pace: Pace::Steady,
            batch_at: None,
            is_invalidated: false,
        }
    }

    /// Creates the state from what the sink found. Everything committed before `checkpoint` is stored, whatever the
    /// stream contains.
    pub(super) fn new(opened: Opened, checkpoint: Option<Lsn>, window: &Window) -> Self {
        let Opened { mode, stored, last_sequence, tail, read_back, max_in_flight, max_batch, .. } = opened;
        let max_in_flight = max_in_flight.max(1);
        let mut stored = StoredIds { before: checkpoint, ..stored };
        // Forget the ids of entries that are already done, so that a second event with the same id is not skipped.
        for entry in (window.front()..window.end()).filter_map(|number| window.get(number)) {
            if entry.done {
                stored.remove(entry);
            }
        }
        let mut generation = Self {
            mode,
            max_in_flight,
            stored,
            missing: read_back.missing,
            has_other_publishers: read_back.has_other_publishers,
            removes_at_once: read_back.removes_at_once,
            is_draining: false,
            opened_at: last_sequence,
            first_sequence: read_back.first_sequence,
            tail: tail.map(|tail| tail.position),
            cursor: window.front(),
            grouping: Grouping::new(max_batch.min(max_in_flight)),
            ..Self::unopened()
        };
        if mode == PublisherMode::Fast {
            // Events leave the window only at the end of their batch. Meanwhile, the window needs space for the next
            // one.
            generation.max_in_flight = max_in_flight.div_ceil(2);
            // Resent events may all be duplicates, and a replicated stream never acknowledges a batch that contains
            // only duplicates. So send the first one alone.
            if window.oldest().is_some_and(|entry| entry.attempts > 0) {
                generation.pace = Pace::Alone;
            }
        }
        generation
    }

    /// Returns whether events wait until they can be stored together.
    pub(crate) fn is_atomic(&self) -> bool {
        self.mode == PublisherMode::Atomic
    }

    /// Returns the next entry to send, if there is one. If it cannot be sent, the caller must call
    /// [`put_back`](Self::put_back).
    pub(super) fn next_to_send(&mut self, window: &Window, slow_start: SlowStart) -> Option<u64> {
        let is_allowed = self.is_in_group || slow_start.permits(self.in_flight.len());
        if !is_allowed || self.in_flight.len() >= self.max_in_flight || self.pace == Pace::Waiting {
            return None;
        }
        if let Some(number) = self.held.take().or_else(|| self.keys.next_ready()) {
            return Some(number);
        }
        // Entries that are already stored leave the window together with their predecessor, so the cursor may lag.
        self.cursor = self.cursor.max(window.front());
        while let Some(entry) = window.get(self.cursor) {
            let number = self.cursor;
            self.cursor += 1;
            // Skip an entry that an earlier generation stored out of order, or that is becoming a dead letter.
            if entry.done || entry.to_dead_letters {
                continue;
            }
            let waits_for_key =
                self.mode == PublisherMode::Lanes && entry.key.is_some_and(|key| !self.keys.offer(key, number));
            if !waits_for_key {
                return Some(number);
            }
        }
        None
    }

    /// Puts back an entry that cannot be sent yet, so that it is the next one again.
    pub(super) fn put_back(&mut self, number: u64) {
        self.held = Some(number);
    }

    /// Returns whether an entry can be sent now, and its position within its atomic batch.
    pub(super) fn readiness(&mut self, number: u64, view: &GroupingInput<'_>) -> Readiness {
        self.grouping.readiness(number, &self.stored, view)
    }

    /// Returns whether an entry was chosen for an atomic batch together with others.
    pub(crate) fn is_grouped(&self, number: u64) -> bool {
        self.grouping.is_grouped(number)
    }

    /// In `atomic` mode, returns the first entry of the transaction whose commit was not received, unless a part of
    /// that transaction was already sent.
    pub(super) fn unfinished_transaction(&self, window: &Window) -> Option<u64> {
        self.is_atomic().then(|| self.grouping.unfinished_transaction(window)).flatten()
    }

    /// Notes that the entries from this number on were removed from the window.
    pub(super) fn handle_withdrawal(&mut self, number: u64) {
        self.held = self.held.filter(|held| *held < number);
        self.cursor = self.cursor.min(number);
    }

    /// Sends the next message alone in the modes whose messages name their expected sequence. See `Pace` for why.
    pub(crate) fn send_next_alone(&mut self) {
        if matches!(self.mode, PublisherMode::Chain | PublisherMode::Atomic) {
            self.pace = Pace::Alone;
        }
    }

    /// Notes that an entry was sent. `again` says that it had been sent before.
    pub(super) fn record_sent(&mut self, number: u64, placement: Placement, again: bool) {
        if self.pace == Pace::Alone && placement.last {
            self.pace = Pace::Waiting;
        }
        if placement.first {
            self.last_group_token = self.in_flight.next_token();
        }
        self.is_in_group = !placement.last;
        self.sent_again |= again;
        self.in_flight.record_sent(number);
    }

    /// Returns whether NATS accepts or rejects each message independently of the previous one.
    pub(super) fn has_independent_messages(&self) -> bool {
        matches!(self.mode, PublisherMode::Lanes | PublisherMode::Serial)
    }

    /// Handles a duplicate, which uses up no sequence. If later messages are in flight, their expected sequences are
    /// one too high and NATS will reject them, so the generation becomes invalid.
    pub(super) fn handle_duplicate(&mut self, token: u64) {
        self.is_invalidated |=
            matches!(self.mode, PublisherMode::Chain | PublisherMode::Atomic) && self.last_group_token > token;
    }

    /// Allows messages to be sent without waiting again, once nothing is in flight.
    pub(super) fn resume_pipelining_if_idle(&mut self) {
        self.in_flight.trim();
        if self.in_flight.is_empty() {
            self.pace = Pace::Steady;
        }
    }

    /// Allows the next event of an entry's key to be sent.
    pub(super) fn free_key(&mut self, number: u64, window: &Window) {
        if self.mode == PublisherMode::Lanes
            && let Some(key) = window.get(number).and_then(|entry| entry.key)
        {
            self.keys.stored(key);
        }
    }

    /// Returns whether a new read-back would also conclude that the event at this position may have been removed. It
    /// might not if the stream now has an earlier event: one that this generation has stored, or has found and skipped.
    pub(super) fn still_may_be_removed(&self, position: &Position) -> bool {
        let is_before_tail = self.tail.is_some_and(|tail| !tail.at_or_before(position));
        self.may_be_removed(position) && !self.has_stored && (!self.has_skipped || is_before_tail)
    }

    /// Returns whether the stream has removed the message with this sequence, which may have been an unconfirmed event.
    /// The positions of the remaining events do not show that, because any earlier relay may have used `lanes` mode.
    pub(super) fn has_removed(&self, sequence: u64) -> bool {
        self.missing.is_some() && sequence < self.first_sequence
    }

    /// Returns whether the stream may have contained an event at this position that was removed later.
    pub(super) fn may_be_removed(&self, position: &Position) -> bool {
        match &self.missing {
            None => false,
            Some(Missing::Before(first)) => !first.at_or_before(position),
            Some(_) => true,
        }
    }
}

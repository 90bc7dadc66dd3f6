//! The state of one generation. It begins when the sink opens the stream; at the next opening, a new value replaces it.

use std::collections::VecDeque;

use tokio::time::Instant;
use waljet_event::{Lsn, Position};

use super::allowance::Allowance;
use super::in_flight::InFlight;
use crate::delivery::grouping::{Grouping, Readiness, View};
use crate::delivery::keys::Keys;
use crate::delivery::window::Window;
use crate::{Missing, Opened, Placement, PublisherMode, StoredIds};

/// The state of the lane since the stream was last opened. Between two generations, the old state stays.
#[derive(Debug)]
pub(crate) struct Generation {
    pub(super) mode: PublisherMode,
    /// The maximum number of unacknowledged messages.
    max_in_flight: usize,
    /// Which events the stream held at the start.
    pub(crate) stored: StoredIds,
    /// Which information about its past the stream no longer has.
    pub(super) missing: Option<Missing>,
    /// Whether others publish to the stream.
    pub(super) has_other_publishers: bool,
    /// Whether the stream may remove a message before its acknowledgement is verified.
    pub(super) removes_at_once: bool,
    /// Whether another publisher has taken an id, so that the remaining acknowledgements are received before the end.
    pub(super) is_draining: bool,
    /// The stream's last sequence at the start: everything that was stored up to there is known.
    pub(super) opened_at: u64,
    /// The stream's first sequence at the start.
    first_sequence: u64,
    /// The position of the stream's last event at the start.
    tail: Option<Position>,
    /// Whether an event was skipped because it was stored already.
    pub(super) has_skipped: bool,
    /// Whether the broker has stored a message of this generation.
    pub(super) has_stored: bool,
    /// The number of the first entry that was not checked yet.
    cursor: u64,
    /// The next entry to send, if it could not be sent yet.
    held: Option<u64>,
    /// The keys with a message in flight; only used in mode `lanes`.
    keys: Keys,
    /// The entries that are stored together; only used in mode `atomic`.
    grouping: Grouping,
    pub(super) in_flight: InFlight,
    /// The token of the last message that was the first of those that are stored together.
    last_group: u64,
    /// Whether the sink waits for the rest of these messages.
    pub(super) is_in_group: bool,
    /// The entries that the journal's plan expects next.
    pub(super) planned: VecDeque<u64>,
    /// Whether an entry was sent after the end of the last plan.
    pub(super) is_past_plan: bool,
    /// Whether an event was sent that an earlier generation had already sent: duplicates are expected then.
    pub(super) sent_again: bool,
    pace: Pace,
    /// When the current batch last reported progress; only used in mode `fast`.
    pub(super) batch_at: Option<Instant>,
    /// Whether the generation must end because its assumptions no longer hold.
    pub(crate) void: bool,
}

/// Whether messages are sent without waiting for each other.
///
/// A message of an earlier generation or process may arrive late, and take the sequence that another message expects.
/// That message is refused. But the one after it is accepted, because it expects exactly the next sequence. As long as
/// events are always sent in the same order, this does no harm: the late message contains the same event as the refused
/// one. But dead letters can return at any time, and then it may contain another event. So a dead letter is sent alone,
/// and so is the first message after one that may still be on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    /// The next message, or the messages stored together with it, is sent alone.
    Alone,
    /// It was sent, and the others wait.
    Waiting,
    /// Messages are sent without waiting.
    Steady,
}

impl Generation {
    /// Returns the state before the first opening: nothing can be sent.
    pub(super) fn none() -> Self {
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
            keys: Keys::default(),
            grouping: Grouping::default(),
            in_flight: InFlight::default(),
            last_group: 0,
            is_in_group: false,
            planned: VecDeque::new(),
            is_past_plan: false,
            sent_again: false,
            pace: Pace::Steady,
            batch_at: None,
            void: false,
        }
    }

    /// Creates the state from what the sink found. Everything committed before `checkpoint` is stored, whatever the
    /// stream contains.
    pub(super) fn new(opened: Opened, checkpoint: Option<Lsn>, window: &Window) -> Self {
        let Opened { mode, stored, last_sequence, tail, read_back, max_in_flight, max_batch, .. } = opened;
        let max_in_flight = max_in_flight.max(1);
        let mut stored = StoredIds { before: checkpoint, ..stored };
        for entry in (window.front()..window.end()).filter_map(|number| window.get(number)) {
            if entry.done {
                stored.take(entry);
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
            ..Self::none()
        };
        if mode == PublisherMode::Fast {
            // Events leave the window only at the end of their batch. Meanwhile, the window needs space for the next
            // one.
            generation.max_in_flight = max_in_flight.div_ceil(2);
            // In a replicated stream, a batch that contains only known ids is never confirmed.
            if window.oldest().is_some_and(|entry| entry.attempts > 0) {
                generation.pace = Pace::Alone;
            }
        }
        generation
    }

    /// Returns whether events wait until they can be stored together.
    pub(crate) fn groups(&self) -> bool {
        self.mode == PublisherMode::Atomic
    }

    /// Returns the next entry to send, if there is one. If it cannot be sent, the caller must return it with
    /// [`hold`](Self::hold).
    pub(super) fn next(&mut self, window: &Window, allowance: Allowance) -> Option<u64> {
        let is_allowed = self.is_in_group || allowance.permits(self.in_flight.len());
        if !is_allowed || self.in_flight.len() >= self.max_in_flight || self.pace == Pace::Waiting {
            return None;
        }
        if let Some(number) = self.held.take().or_else(|| self.keys.next_ready()) {
            return Some(number);
        }
        // StoredIds entries leave the window together with the one before them.
        self.cursor = self.cursor.max(window.front());
        while let Some(entry) = window.get(self.cursor) {
            let number = self.cursor;
            self.cursor += 1;
            // It was stored by an earlier generation, after one that was not; or it is on its way to the dead letters.
            if entry.done || entry.to_dead_letters {
                continue;
            }
            let waits = self.mode == PublisherMode::Lanes && entry.key.is_some_and(|key| !self.keys.offer(key, number));
            if !waits {
                return Some(number);
            }
        }
        None
    }

    /// Takes back an entry that cannot be sent yet. It will be the next one again.
    pub(super) fn hold(&mut self, number: u64) {
        self.held = Some(number);
    }

    /// Returns whether an entry can be sent now, and what it is stored together with.
    pub(super) fn place(&mut self, number: u64, view: &View<'_>) -> Readiness {
        self.grouping.place(number, &self.stored, view)
    }

    /// If transactions are stored as a whole: returns the first entry of the one whose end was not received, unless a
    /// part of it was sent.
    pub(super) fn unfinished(&self, window: &Window) -> Option<u64> {
        self.groups().then(|| self.grouping.unfinished(window)).flatten()
    }

    /// Notes that the entries from this number on were removed from the window.
    pub(super) fn withdrawn(&mut self, number: u64) {
        self.held = self.held.filter(|held| *held < number);
        self.cursor = self.cursor.min(number);
    }

    /// Sends the next message alone, if a later one could otherwise take its sequence in the stream.
    pub(crate) fn go_alone(&mut self) {
        if matches!(self.mode, PublisherMode::Chain | PublisherMode::Atomic) {
            self.pace = Pace::Alone;
        }
    }

    /// Notes that an entry was sent.
    pub(super) fn sent(&mut self, number: u64, placement: Placement, again: bool) {
        if self.pace == Pace::Alone && placement.last {
            self.pace = Pace::Waiting;
        }
        if placement.first {
            self.last_group = self.in_flight.next_token();
        }
        self.is_in_group = !placement.last;
        self.sent_again |= again;
        self.in_flight.sent(number);
    }

    /// Returns whether the broker answers to each message, whatever it has answered to the one before.
    pub(super) fn has_independent_messages(&self) -> bool {
        matches!(self.mode, PublisherMode::Lanes | PublisherMode::Serial)
    }

    /// Notes that a message was a duplicate. It got no sequence, so the broker refuses those in flight that expect one
    /// for it.
    pub(super) fn got_no_sequence(&mut self, token: u64) {
        self.void |= matches!(self.mode, PublisherMode::Chain | PublisherMode::Atomic) && self.last_group > token;
    }

    /// Allows messages to be sent without waiting again, once nothing is in flight.
    pub(super) fn acknowledged(&mut self) {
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

    /// Returns whether a read-back from an event would also find that its message may have been removed. An earlier
    /// event that the stream still has can prove the opposite.
    pub(super) fn still_may_be_removed(&self, position: &Position) -> bool {
        let is_before_tail = self.tail.is_some_and(|tail| !tail.at_or_before(position));
        self.may_be_removed(position) && !self.has_stored && (!self.has_skipped || is_before_tail)
    }

    /// Returns whether the stream has removed the message with this sequence, and that message may have overtaken
    /// earlier events. The events that the stream still has then prove nothing about it.
    pub(super) fn was_removed_out_of_order(&self, sequence: u64) -> bool {
        self.mode == PublisherMode::Lanes && self.missing.is_some() && sequence < self.first_sequence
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

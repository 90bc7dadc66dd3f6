//! An in-memory index of the open (unresolved) dead letters: which ordering keys they block, and which of them can be
//! published now. The sink task, which publishes events to NATS, uses it to keep each aggregate's events in order.
//!
//! A dead letter is an event that cannot be published, and is kept in the dead-letter store. Later events with the same
//! ordering key (the same aggregate) are *parked*: they wait behind it in that store, and have entries in this index,
//! too.
//!
//! After an operator asks for a retry, an entry is read from the store (`release`), enters the *window*, the sink
//! task's queue of events to publish (`enter`), reaches the stream (`stored`), and is *settled* once the store has the
//! result.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::Serialize;
use waljet_event::OrderingKey;

use super::{DeadLetterOrder, DeadLetterState, OpenDeadLetter};

/// The dead letters of a slot that are not settled.
///
/// New events of an ordering key are parked while a dead letter of that key is outside the window. Once the last one is
/// back in the window, new events are queued behind it there.
#[derive(Debug, Default)]
pub(crate) struct OpenLetters {
    order: DeadLetterOrder,
    /// The open dead letters, by number.
    dead_letters: BTreeMap<u64, Open>,
    /// The dead letters of each ordering key.
    queues: HashMap<OrderingKey, KeyQueue>,
    /// Keys whose first dead letters may be ready for the window.
    keys_to_check: BTreeSet<OrderingKey>,
    /// Dead letters without a key that are ready for the window.
    without_key: BTreeSet<u64>,
    /// Used in a catch-up, which republishes lost events from the outbox table. These keys have dead letters whose rows
    /// the catch-up has not reached yet. Until then, their events are older than the dead letters, so they are not
    /// parked.
    ahead: HashSet<OrderingKey>,
    /// How many dead letters are being written to the store.
    being_stored: usize,
    /// How many events wait, by fault code.
    reasons: BTreeMap<String, WaitingCounts>,
    /// How many dead letters are in the window.
    in_window: usize,
    /// The serial number of the last [`Admission`].
    admissions: u64,
}

/// How many events wait for the same reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct WaitingCounts {
    /// Dead letters with this reason, including those that will be retried.
    pub dead: usize,
    /// Events that are parked behind them.
    pub parked: usize,
}

/// An open dead letter in the index.
#[derive(Debug)]
struct Open {
    key: Option<OrderingKey>,
    state: DeadLetterState,
    reason: String,
    size: usize,
    stage: Stage,
}

/// One admission of a dead letter to the window. The serial number is a fencing token: if the dead letter has to wait
/// again, its next admission gets a new number, and the stale copy in the window is not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Admission {
    /// The number of the dead letter.
    pub(crate) dead_letter: u64,
    serial: u64,
}

/// How far a dead letter is on its way back into the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The dead letter is only in the store.
    Waiting,
    /// The dead letter is being read from the store.
    Loading,
    /// The dead letter is in the window, under the admission with this serial number.
    InWindow(u64),
    /// The dead letter is in the stream, but the store does not have that result yet.
    Stored,
}

impl Stage {
    /// Returns whether the dead letter is not yet in the window, so that later events of its key would overtake it.
    fn is_outside(self) -> bool {
        matches!(self, Self::Waiting | Self::Loading)
    }
}

/// The dead letters of one key, in their order.
#[derive(Debug, Default)]
struct KeyQueue {
    numbers: BTreeSet<u64>,
    /// How many are neither in the window nor in the stream.
    outside: usize,
    /// How many are being stored.
    being_stored: usize,
    /// Whether one in state `Dead` has been among them since that count was last zero.
    is_storing_dead: bool,
    /// The number of the window entry of the key's last admitted dead letter. Events of the key that are queued before
    /// that entry are newer than the dead letter, and must be parked.
    last_entry: u64,
    /// The fault code of the key's latest dead letter, which is reported as the reason for its parked events.
    reason: String,
}

impl OpenLetters {
    pub(crate) fn new(order: DeadLetterOrder) -> Self {
        Self { order, ..Self::default() }
    }

    /// Replaces everything by what the store contains.
    pub(crate) fn load(&mut self, open: Vec<OpenDeadLetter>) {
        *self = Self { order: self.order, admissions: self.admissions, ..Self::default() };
        open.into_iter().for_each(|dead_letter| self.insert(dead_letter));
    }

    /// Returns the number of open dead letters, including those that are being stored.
    pub(crate) fn len(&self) -> usize {
        self.dead_letters.len() + self.being_stored
    }

    /// Returns how many events wait, by reason.
    pub(crate) fn reasons(&self) -> &BTreeMap<String, WaitingCounts> {
        &self.reasons
    }

    /// Returns why the event with this key and window entry number must be parked; `None` if it need not be.
    pub(crate) fn park_reason(&self, key: OrderingKey, entry: u64) -> Option<&str> {
        if self.order == DeadLetterOrder::Pass || self.ahead.contains(&key) {
            return None;
        }
        let queue = self.queues.get(&key)?;
        let has_letter_outside_window = queue.outside + queue.being_stored > 0;
        let would_overtake_in_window = entry < queue.last_entry;
        (has_letter_outside_window || would_overtake_in_window).then_some(queue.reason.as_str())
    }

    /// Notes that the rows of a key's dead letters are yet to be read. The key's events are not parked until these rows
    /// are [`reached`](Self::reached).
    pub(crate) fn lie_ahead(&mut self, key: OrderingKey) {
        self.ahead.insert(key);
    }

    /// Notes that a catch-up has reached the rows of a key's dead letters, so that further events of the key are
    /// parked.
    pub(crate) fn reached(&mut self, key: OrderingKey) {
        if self.ahead.remove(&key) {
            self.keys_to_check.insert(key);
        }
    }

    /// Returns whether none of a key's dead letters is in state `Dead`. Then its parked events may have been sent.
    pub(crate) fn is_free(&self, key: OrderingKey) -> bool {
        let dead = |number| {
            self.dead_letters.get(number).is_some_and(|dead_letter| dead_letter.state == DeadLetterState::Dead)
        };
        self.queues.get(&key).is_none_or(|queue| !queue.is_storing_dead && !queue.numbers.iter().any(dead))
    }

    /// Notes that a dead letter is being written to the store. From now on, it blocks its key.
    pub(crate) fn being_stored(&mut self, key: Option<OrderingKey>, state: DeadLetterState, reason: &str) {
        self.being_stored += 1;
        if let Some(key) = key {
            self.reached(key);
            let queue = self.queues.entry(key).or_default();
            queue.being_stored += 1;
            queue.is_storing_dead |= state == DeadLetterState::Dead;
            reason.clone_into(&mut queue.reason);
        }
    }

    /// Notes that a dead letter was written to the store. It may have been there before, and may be settled by now.
    pub(crate) fn was_stored(&mut self, key: Option<OrderingKey>, dead_letter: OpenDeadLetter) {
        self.being_stored = self.being_stored.saturating_sub(1);
        if let Some(queue) = key.and_then(|key| self.queues.get_mut(&key)) {
            queue.being_stored = queue.being_stored.saturating_sub(1);
            queue.is_storing_dead &= queue.being_stored > 0;
        }
        if matches!(dead_letter.state, DeadLetterState::Stored | DeadLetterState::Discarded) {
            self.remove_if_empty(key);
        } else {
            self.insert(dead_letter);
        }
    }

    fn insert(&mut self, dead_letter: OpenDeadLetter) {
        let OpenDeadLetter { number, key, state, reason, size } = dead_letter;
        if self.dead_letters.contains_key(&number) {
            return;
        }
        if let Some(key) = key {
            let queue = self.queues.entry(key).or_default();
            queue.numbers.insert(number);
            queue.outside += 1;
            if state != DeadLetterState::Parked || queue.reason.is_empty() {
                queue.reason.clone_from(&reason);
            }
        }
        self.count(&reason, state, 1);
        self.dead_letters.insert(number, Open { key, state, reason, size, stage: Stage::Waiting });
        self.schedule_readiness_check(number);
    }

    /// Notes that a dead letter, or those behind it, may be ready for the window.
    fn schedule_readiness_check(&mut self, number: u64) {
        match self.dead_letters.get(&number) {
            Some(Open { key: Some(key), .. }) => {
                self.keys_to_check.insert(*key);
            }
            Some(Open { state: DeadLetterState::Retry | DeadLetterState::Parked, .. }) => {
                self.without_key.insert(number);
            }
            _ => {}
        }
    }

    /// Returns the numbers of the dead letters that were already discarded when they were loaded, and are not in the
    /// stream.
    pub(crate) fn discarded(&self) -> impl Iterator<Item = u64> {
        let is_discarded = |open: &Open| open.state == DeadLetterState::Discarded && open.stage == Stage::Waiting;
        self.dead_letters.iter().filter(move |(_, open)| is_discarded(open)).map(|(number, _)| *number)
    }

    /// Applies an operator's decision, unless the dead letter is already being sent. Returns `true` if it is discarded;
    /// the caller must then settle it.
    pub(crate) fn decide(&mut self, dead_letter: OpenDeadLetter) -> bool {
        let (number, wanted, key) = (dead_letter.number, dead_letter.state, dead_letter.key);
        if !self.dead_letters.contains_key(&number) {
            // The previous owner of the slot stored this dead letter while it was stopping.
            self.insert(dead_letter.clone());
        }
        let Some(indexed) = self.dead_letters.get_mut(&number).filter(|indexed| indexed.stage == Stage::Waiting) else {
            return false;
        };
        if wanted == DeadLetterState::Discarded {
            return true;
        }
        if indexed.key == key {
            indexed.state = wanted;
            self.schedule_readiness_check(number);
        } else {
            // An edit has changed its ordering key.
            let Some(old) = self.dead_letters.remove(&number) else { return false };
            self.count(&old.reason, old.state, -1);
            self.leave_queue(old.key, number);
            self.insert(dead_letter);
        }
        false
    }

    /// Selects dead letters that are ready to be sent, up to `max_count` and `bytes`. A larger dead letter is selected
    /// alone.
    pub(crate) fn release(&mut self, max_count: usize, bytes: usize) -> Vec<u64> {
        let mut released = Vec::new();
        let mut bytes_left = bytes;
        let without_key: Vec<u64> = self.without_key.iter().copied().collect();
        for number in without_key {
            if !self.try_release(number, &mut released, max_count, &mut bytes_left) {
                return released;
            }
            self.without_key.remove(&number);
        }
        let keys: Vec<OrderingKey> =
            self.keys_to_check.iter().filter(|key| !self.ahead.contains(key)).copied().collect();
        for key in keys {
            let numbers: Vec<u64> = self.queues.get(&key).map_or_else(Vec::new, |queue| self.ready_numbers(queue));
            for number in numbers {
                if !self.try_release(number, &mut released, max_count, &mut bytes_left) {
                    return released;
                }
            }
            self.keys_to_check.remove(&key);
        }
        released
    }

    /// Returns the dead letters of a key that are ready: first the retried one alone, because the retry may fail; after
    /// that, the events parked behind it.
    fn ready_numbers(&self, queue: &KeyQueue) -> Vec<u64> {
        let mut not_in_stream = queue
            .numbers
            .iter()
            .filter_map(|number| Some((*number, self.dead_letters.get(number)?)))
            .filter(|(_, open)| open.stage != Stage::Stored)
            .peekable();
        let number_if_waiting = |(number, open): (u64, &Open)| (open.stage == Stage::Waiting).then_some(number);
        if self.order == DeadLetterOrder::Pass {
            // Events may overtake a dead letter, so all but the dead ones are ready.
            let not_dead = not_in_stream.filter(|(_, open)| open.state != DeadLetterState::Dead);
            return not_dead.filter_map(number_if_waiting).collect();
        }
        let first_state = not_in_stream.peek().map(|(_, first)| first.state);
        match first_state {
            Some(DeadLetterState::Retry) => not_in_stream.take(1).filter_map(number_if_waiting).collect(),
            Some(DeadLetterState::Parked) => {
                let parked = not_in_stream.take_while(|(_, open)| open.state == DeadLetterState::Parked);
                parked.filter_map(number_if_waiting).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns whether `release` would select any dead letter.
    pub(crate) fn has_ready(&self) -> bool {
        let is_ready = |key| {
            !self.ahead.contains(key) && self.queues.get(key).is_some_and(|queue| !self.ready_numbers(queue).is_empty())
        };
        !self.without_key.is_empty() || self.keys_to_check.iter().any(is_ready)
    }

    /// Adds a dead letter to `released`, and marks it as being read. Returns `false` if that would exceed a limit.
    fn try_release(&mut self, number: u64, released: &mut Vec<u64>, max_count: usize, bytes_left: &mut usize) -> bool {
        let Some(dead_letter) = self.dead_letters.get_mut(&number) else { return true };
        if released.len() >= max_count || (dead_letter.size > *bytes_left && !released.is_empty()) {
            return false;
        }
        dead_letter.stage = Stage::Loading;
        *bytes_left = bytes_left.saturating_sub(dead_letter.size);
        released.push(number);
        true
    }

    /// Notes that a dead letter enters the window as entry number `entry`. Returns `None` if it must not enter, because
    /// it was settled or sent back to waiting while it was read.
    pub(crate) fn enter(&mut self, number: u64, entry: u64) -> Option<Admission> {
        let dead_letter = self.dead_letters.get(&number).filter(|dead_letter| dead_letter.stage == Stage::Loading)?;
        if let Some(queue) = dead_letter.key.and_then(|key| self.queues.get_mut(&key)) {
            queue.last_entry = entry;
        }
        self.admissions += 1;
        self.set_stage(number, Stage::InWindow(self.admissions));
        Some(Admission { dead_letter: number, serial: self.admissions })
    }

    /// Returns whether the dead letter that entered the window by this admission must still be sent.
    pub(crate) fn is_current(&self, admission: Admission) -> bool {
        let dead_letter = self.dead_letters.get(&admission.dead_letter);
        dead_letter.is_some_and(|dead_letter| dead_letter.stage == Stage::InWindow(admission.serial))
    }

    /// Notes that a dead letter is in the stream. It is settled once the store has that result, too.
    pub(crate) fn stored(&mut self, number: u64) {
        self.set_stage(number, Stage::Stored);
    }

    /// Makes all dead letters in the window wait again, which invalidates their entries. Before one is sent again, the
    /// relay checks whether it is already in the stream.
    pub(crate) fn recall(&mut self) {
        let in_window =
            |(number, dead_letter): (&u64, &Open)| matches!(dead_letter.stage, Stage::InWindow(_)).then_some(*number);
        for number in self.dead_letters.iter().filter_map(in_window).collect::<Vec<_>>() {
            self.set_stage(number, Stage::Waiting);
            self.schedule_readiness_check(number);
        }
    }

    /// Returns whether dead letters are in the window.
    pub(crate) fn in_window(&self) -> bool {
        self.in_window > 0
    }

    /// Changes the stage of a dead letter, and updates the counts of its key.
    fn set_stage(&mut self, number: u64, stage: Stage) {
        let Some(dead_letter) = self.dead_letters.get_mut(&number) else { return };
        let before = std::mem::replace(&mut dead_letter.stage, stage);
        self.in_window += usize::from(matches!(stage, Stage::InWindow(_)));
        self.in_window -= usize::from(matches!(before, Stage::InWindow(_)));
        if let Some(queue) = dead_letter.key.and_then(|key| self.queues.get_mut(&key)) {
            queue.outside += usize::from(stage.is_outside());
            queue.outside -= usize::from(before.is_outside());
        }
    }

    /// Notes that a retry failed. The dead letter and those of its key behind it wait again.
    pub(crate) fn refused(&mut self, number: u64, reason: &str) {
        let Some(dead_letter) = self.dead_letters.get_mut(&number) else { return };
        let key = dead_letter.key;
        let old_reason = std::mem::replace(&mut dead_letter.reason, reason.to_owned());
        let old_state = std::mem::replace(&mut dead_letter.state, DeadLetterState::Dead);
        self.count(&old_reason, old_state, -1);
        self.count(reason, DeadLetterState::Dead, 1);
        let mut waiting_again = vec![number];
        if let Some(queue) = key.and_then(|key| self.queues.get_mut(&key)) {
            reason.clone_into(&mut queue.reason);
            if self.order != DeadLetterOrder::Pass {
                waiting_again.extend(queue.numbers.range(number + 1..));
            }
        }
        for number in waiting_again {
            if self.dead_letters.get(&number).is_some_and(|dead_letter| dead_letter.stage != Stage::Stored) {
                self.set_stage(number, Stage::Waiting);
            }
        }
    }

    /// Removes a settled dead letter.
    pub(crate) fn settled(&mut self, number: u64) {
        // Even a discarded one goes through this stage, which takes it out of the `outside` and `in_window` counts.
        self.set_stage(number, Stage::Stored);
        let Some(dead_letter) = self.dead_letters.remove(&number) else { return };
        self.count(&dead_letter.reason, dead_letter.state, -1);
        self.without_key.remove(&number);
        if let Some(queue) = dead_letter.key.and_then(|key| self.queues.get_mut(&key)) {
            queue.numbers.remove(&number);
        }
        self.keys_to_check.extend(dead_letter.key);
        self.remove_if_empty(dead_letter.key);
    }

    /// Removes a dead letter that is outside the window from the list of its key.
    fn leave_queue(&mut self, key: Option<OrderingKey>, number: u64) {
        if let Some(queue) = key.and_then(|key| self.queues.get_mut(&key)) {
            queue.numbers.remove(&number);
            queue.outside -= 1;
        }
        self.keys_to_check.extend(key);
        self.remove_if_empty(key);
    }

    fn remove_if_empty(&mut self, key: Option<OrderingKey>) {
        let Some(key) = key else { return };
        if self.queues.get(&key).is_some_and(|queue| queue.numbers.is_empty() && queue.being_stored == 0) {
            self.queues.remove(&key);
            self.keys_to_check.remove(&key);
        }
    }

    /// Adds `by` to the number of dead or parked events that wait for this reason.
    fn count(&mut self, reason: &str, state: DeadLetterState, by: isize) {
        let waiting = match self.reasons.get_mut(reason) {
            Some(waiting) => waiting,
            None => self.reasons.entry(reason.to_owned()).or_default(),
        };
        let count = if state == DeadLetterState::Parked { &mut waiting.parked } else { &mut waiting.dead };
        *count = count.saturating_add_signed(by);
        if *waiting == WaitingCounts::default() {
            self.reasons.remove(reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(id: &str) -> OrderingKey {
        OrderingKey::of("order", id)
    }

    fn dead_letter(number: u64, id: &str, state: DeadLetterState) -> OpenDeadLetter {
        OpenDeadLetter { number, key: Some(key(id)), state, reason: "too-large".into(), size: 10 }
    }

    /// For one key: dead, parked, dead, parked. For another key: one dead.
    fn example(order: DeadLetterOrder) -> OpenLetters {
        let mut open = OpenLetters::new(order);
        let states = [DeadLetterState::Dead, DeadLetterState::Parked, DeadLetterState::Dead, DeadLetterState::Parked];
        open.load((1..).zip(states).map(|(number, state)| dead_letter(number, "a", state)).collect());
        open.being_stored(Some(key("b")), DeadLetterState::Dead, "too-large");
        open.was_stored(Some(key("b")), dead_letter(5, "b", DeadLetterState::Dead));
        open
    }

    fn enter(open: &mut OpenLetters) -> Vec<Admission> {
        let released: Vec<u64> = open.release(100, 1000);
        released.into_iter().filter_map(|number| open.enter(number, 7)).collect()
    }

    #[test]
    fn parked_events_follow_a_retried_dead_letter_up_to_the_next_dead_one() {
        let mut open = example(DeadLetterOrder::Park);
        assert_eq!(enter(&mut open), []);
        open.decide(dead_letter(1, "a", DeadLetterState::Retry));
        assert!(open.has_ready());
        assert_eq!(enter(&mut open).len(), 1, "the retry may fail");
        assert_eq!(open.park_reason(key("a"), 100), Some("too-large"));
        open.settled(1);
        assert_eq!(enter(&mut open).len(), 1, "the event parked behind it");
        open.settled(2);
        assert_eq!(enter(&mut open), []);
        assert!(open.decide(dead_letter(3, "a", DeadLetterState::Discarded)));
        open.settled(3);
        assert_eq!(enter(&mut open), [Admission { dead_letter: 4, serial: 3 }]);
        assert!(!open.has_ready());
        // Its last dead letter is in the window, and new events follow it there.
        assert_eq!(open.park_reason(key("a"), 100), None);
        assert_eq!(open.park_reason(key("b"), 100), Some("too-large"));
        open.settled(4);
        assert_eq!(open.len(), 1);
    }

    #[test]
    fn a_key_is_blocked_while_its_dead_letter_is_being_stored_or_returned() {
        let mut open = OpenLetters::new(DeadLetterOrder::Park);
        open.being_stored(Some(key("a")), DeadLetterState::Dead, "too-large");
        // Otherwise each retry of the events that are parked now would begin with a search of the stream.
        assert!(!open.is_free(key("a")));
        assert_eq!(open.park_reason(key("a"), 100), Some("too-large"));
        open.was_stored(Some(key("a")), dead_letter(1, "a", DeadLetterState::Dead));
        open.decide(dead_letter(1, "a", DeadLetterState::Retry));
        assert!(open.is_free(key("a")));
        assert_eq!(open.release(100, 1000), [1]);
        assert!(open.park_reason(key("a"), 100).is_some());
        open.enter(1, 7);
        assert!(open.park_reason(key("a"), 8).is_none());
        assert!(open.park_reason(key("a"), 6).is_some(), "it was there before the dead letter returned");
    }

    #[test]
    fn after_a_failed_retry_a_dead_letter_waits_again_with_a_new_admission() {
        let mut open = example(DeadLetterOrder::Park);
        open.decide(dead_letter(1, "a", DeadLetterState::Retry));
        let first = enter(&mut open);
        open.refused(1, "header-invalid");
        assert!(first.iter().all(|admission| !open.is_current(*admission)));
        assert_eq!(open.park_reason(key("a"), 100), Some("header-invalid"));
        assert!(enter(&mut open).is_empty());
        open.decide(dead_letter(1, "a", DeadLetterState::Retry));
        let second = enter(&mut open);
        assert!(second.len() == 1 && second.iter().all(|admission| open.is_current(*admission)));
        assert!(first.iter().all(|admission| !open.is_current(*admission)));
    }

    #[test]
    fn a_dead_letter_whose_key_was_edited_waits_with_the_new_key() {
        let mut open = example(DeadLetterOrder::Park);
        open.decide(dead_letter(1, "b", DeadLetterState::Retry));
        let mut entered: Vec<u64> = enter(&mut open).into_iter().map(|admission| admission.dead_letter).collect();
        entered.sort_unstable();
        assert_eq!(entered, [1, 2], "the dead letter, and the event parked behind it with the old key");
        assert_eq!(open.len(), 5);
    }

    #[test]
    fn with_order_pass_no_key_is_blocked() {
        let mut open = example(DeadLetterOrder::Pass);
        assert_eq!(open.park_reason(key("a"), 100), None);
        assert_eq!(enter(&mut open).len(), 2, "what was parked before");
        open.decide(dead_letter(3, "a", DeadLetterState::Retry));
        assert_eq!(enter(&mut open).len(), 1);
    }

    #[test]
    fn dead_letters_without_a_key_are_released_on_request_within_the_limits() {
        let mut open = OpenLetters::new(DeadLetterOrder::Park);
        let without_key = |number, state| OpenDeadLetter { key: None, ..dead_letter(number, "", state) };
        open.load((1..=5).map(|number| without_key(number, DeadLetterState::Dead)).collect());
        assert!(open.release(9, 99).is_empty());
        for number in 1..=4 {
            open.decide(without_key(number, DeadLetterState::Retry));
        }
        assert_eq!(open.release(9, 25), [1, 2]);
        assert_eq!(open.release(1, 25), [3]);
        assert_eq!(open.release(9, 1), [4], "one larger dead letter is released alone");
    }

    #[test]
    fn reasons_are_counted_while_events_wait() {
        let mut open = example(DeadLetterOrder::Park);
        assert_eq!(open.reasons().get("too-large"), Some(&WaitingCounts { dead: 3, parked: 2 }));
        open.refused(5, "header-invalid");
        assert_eq!(open.reasons().get("header-invalid"), Some(&WaitingCounts { dead: 1, parked: 0 }));
        (1..=5).for_each(|number| open.settled(number));
        assert!(open.reasons().is_empty() && open.queues.is_empty());
    }
}

//! The unfinished events of a target (a webhook endpoint), in one lane (a FIFO queue) for each aggregate. The *key* of
//! an event is its aggregate's type and id.
//!
//! All of these events are in memory, most without their bodies. Their rows in `waljet.target_event` are a copy for the
//! next process.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use waljet_stream::EventKey;

use super::backlog::{Arrival, Summary};
use super::policy::{AfterDeadLetter, Ordering};
use super::retry::RetryState;
use super::tail::Tail;
use super::{Sequence, TargetId, Time};

/// What happens to an event next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    /// The event is sent when it is the first of its aggregate.
    Waiting,
    Sending,
    /// The event has failed, and is retried when it is due.
    Retry,
    Dead,
}

/// The row of an event.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EventRecord {
    pub(crate) target: TargetId,
    pub(crate) sequence: Sequence,
    pub(super) stored_at: Time,
    pub(super) state: Stage,
    pub(super) due: Option<Time>,
    bytes: Option<u32>,
    #[serde(flatten)]
    pub(super) retry_state: RetryState,
    /// Whether this is a resend of an event that the target had finished before.
    #[serde(default)]
    pub(super) is_repeat: bool,
    /// The key, id and type never change, so they are empty after the first save.
    pub(super) key: String,
    event_id: String,
    event_type: String,
}

impl EventRecord {
    /// Returns whether the event has failed, and so may wait for longer than the stream keeps it.
    pub(crate) fn needs_copy(&self) -> bool {
        self.retry_state.reason.is_some()
    }

    pub(super) fn into_repeat(self) -> Self {
        Self { is_repeat: true, ..self }
    }
}

/// An event in a lane.
#[derive(Debug)]
pub(super) struct LaneEntry<B> {
    /// A hash of the aggregate. After a collision, the events of two aggregates merely wait for each other
    /// unnecessarily.
    key: u64,
    pub(super) stored_at: Time,
    pub(super) stage: Stage,
    /// When the event is retried, if its stage is `Retry`.
    due: Time,
    pub(super) retry_state: RetryState,
    pub(super) body: Option<B>,
    /// The memory that a request for the event needs; `None` if its row does not say.
    pub(super) bytes: Option<u32>,
    /// The data for the event's row, until that row is written.
    summary: Option<Arc<Summary>>,
    /// Whether the event is *parked*: it has failed, waits behind a failed event, or waits for the end of a pause. A
    /// parked event has no body in memory, and does not count against the read-ahead window.
    parked: bool,
}

impl<B> LaneEntry<B> {
    fn has_failed(&self) -> bool {
        self.retry_state.reason.is_some()
    }
}

/// Which of the ready events `pop_ready` may choose: all, those that have never failed, or those that have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadyFilter {
    All,
    Untried,
    Failed,
}

#[derive(Debug)]
pub(super) struct Lanes<B> {
    ordering: Ordering,
    entries: BTreeMap<Sequence, Box<LaneEntry<B>>>,
    /// The lanes, as an index by key of the events that block later events of their key.
    by_key: BTreeSet<(u64, Sequence)>,
    /// The waiting events that may be ready to send, as (has failed before, sequence). Entries can be outdated, so
    /// `pop_ready` checks each one with `can_start`.
    ready: BTreeSet<(bool, Sequence)>,
    /// The events in backoff, by the time at which they are due.
    retries: BTreeSet<(Time, Sequence)>,
    /// Events whose rows are outdated.
    changed: BTreeSet<Sequence>,
    /// The number of parked entries.
    parked: usize,
}

fn digest(key: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

impl<B> Lanes<B> {
    pub(super) fn new(ordering: Ordering) -> Self {
        Self {
            ordering,
            entries: BTreeMap::new(),
            by_key: BTreeSet::new(),
            ready: BTreeSet::new(),
            retries: BTreeSet::new(),
            changed: BTreeSet::new(),
            parked: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn parked(&self) -> usize {
        self.parked
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn has_untried(&self) -> bool {
        self.ready.first().is_some_and(|(has_failed, _)| !has_failed)
    }

    pub(super) fn next_retry(&self) -> Option<Time> {
        self.retries.first().map(|(due, _)| *due)
    }

    pub(super) fn contains(&self, sequence: Sequence) -> bool {
        self.entries.contains_key(&sequence)
    }

    pub(super) fn get_mut(&mut self, sequence: Sequence) -> Option<&mut LaneEntry<B>> {
        self.entries.get_mut(&sequence).map(Box::as_mut)
    }

    pub(super) fn set_ordering(&mut self, ordering: Ordering) {
        if std::mem::replace(&mut self.ordering, ordering) != ordering {
            self.ready = self.entries.iter().map(|(sequence, entry)| (entry.has_failed(), *sequence)).collect();
        }
    }

    /// Adds an event, unless it is already here because the target is rereading the stream.
    ///
    /// Returns whether the event needs no row: it has none yet, and does not wait behind a failed event.
    pub(super) fn add(&mut self, Arrival { summary, body }: Arrival<B>) -> bool {
        let (sequence, stored_at, bytes) = (summary.sequence, summary.stored_at, Some(summary.bytes));
        if self.entries.contains_key(&sequence) {
            return false;
        }
        let key = self.lane_key(&summary.key);
        let parked = self.is_blocked(&summary.key);
        // If the sequence is marked as changed already, the row of its first delivery has not been deleted yet. That
        // row is reused, so no summary is needed to write a new one.
        let summary = self.changed.insert(sequence).then_some(summary);
        let needs_no_row = summary.is_some() && !parked;
        let entry = LaneEntry {
            key,
            stored_at,
            stage: Stage::Waiting,
            due: Time::default(),
            retry_state: RetryState::default(),
            body: if parked { None } else { body },
            bytes,
            summary,
            parked,
        };
        self.insert(sequence, entry);
        needs_no_row
    }

    /// Adds an event that will wait for a long time.
    pub(super) fn add_parked(&mut self, arrival: Arrival<B>) {
        let (key, sequence) = (self.lane_key(&arrival.summary.key), arrival.summary.sequence);
        self.add(arrival);
        self.park(key, sequence);
    }

    /// Returns when the first event was stored.
    pub(super) fn since(&self) -> Option<Time> {
        self.entries.values().next().map(|first| first.stored_at)
    }

    /// Adds an event from its row.
    pub(super) fn restore(&mut self, record: &EventRecord, after_dead_letter: AfterDeadLetter) {
        let EventRecord { sequence, stored_at, state: stage, due, bytes, retry_state, .. } = *record;
        let (key, due) = (self.lane_key(&record.key), due.unwrap_or_default());
        let entry =
            LaneEntry { key, stored_at, stage, due, retry_state, body: None, bytes, summary: None, parked: true };
        self.insert(sequence, entry);
        match stage {
            Stage::Retry => drop(self.retries.insert((due, sequence))),
            Stage::Dead if after_dead_letter == AfterDeadLetter::Pass => self.remove_from_lane(key, sequence),
            _ => {}
        }
    }

    fn insert(&mut self, sequence: Sequence, entry: LaneEntry<B>) {
        self.parked += usize::from(entry.parked);
        self.by_key.insert((entry.key, sequence));
        if entry.stage == Stage::Waiting && self.is_first(entry.key, sequence) {
            self.ready.insert((entry.has_failed(), sequence));
        }
        self.entries.insert(sequence, Box::new(entry));
    }

    /// Returns whether a new event of this key would wait for one that has failed.
    pub(super) fn is_blocked(&self, key: &str) -> bool {
        if self.parked == 0 || self.ordering == Ordering::None {
            return false;
        }
        let first = self.lane(self.lane_key(key)).next().and_then(|first| self.entries.get(&first));
        first.is_some_and(|first| first.has_failed())
    }

    /// Returns whether an earlier event of this key has blocked `sequence` the whole time, so that `sequence` cannot
    /// have been delivered. With `AfterDeadLetter::Pass`, a former dead letter does not count, even if it is back in
    /// its lane for a retry: later events could pass it while it was dead.
    pub(super) fn has_held_back(&self, key: &str, sequence: Sequence, after: AfterDeadLetter) -> bool {
        let earlier = self.lane(self.lane_key(key)).take_while(|earlier| *earlier < sequence);
        let mut entries = earlier.filter_map(|earlier| self.entries.get(&earlier));
        self.ordering == Ordering::Aggregate
            && entries.any(|entry| after == AfterDeadLetter::Park || !entry.retry_state.was_dead)
    }

    /// Returns the hash that identifies the lane of a key. An older version truncated long keys. If events still wait
    /// under the truncated key and none under the full one, new events join them, so that their order is kept.
    fn lane_key(&self, key: &str) -> u64 {
        let has_events = |hash: u64| self.lane(hash).next().is_some();
        let full_hash = digest(key);
        match EventKey::cut_off(key).map(digest) {
            Some(truncated_hash) if has_events(truncated_hash) && !has_events(full_hash) => truncated_hash,
            _ => full_hash,
        }
    }

    fn lane(&self, key: u64) -> impl Iterator<Item = Sequence> {
        self.by_key.range((key, Sequence::MIN)..=(key, Sequence::MAX)).map(|(_, sequence)| *sequence)
    }

    fn is_first(&self, key: u64, sequence: Sequence) -> bool {
        self.ordering == Ordering::None || self.lane(key).next() == Some(sequence)
    }

    /// Returns the oldest event that can be sent now.
    pub(super) fn pop_ready(&mut self, among: ReadyFilter, now: Time) -> Option<Sequence> {
        while let Some((_, sequence)) = self.retries.first().copied().filter(|(due, _)| *due <= now) {
            self.release(sequence);
        }
        loop {
            // `ready` sorts the untried events before the failed ones, so each kind has its own oldest event.
            let oldest_untried = self.ready.first().filter(|(has_failed, _)| !has_failed);
            let oldest_failed = self.ready.range((true, Sequence::MIN)..).next();
            let oldest = match among {
                ReadyFilter::Untried => oldest_untried,
                ReadyFilter::Failed => oldest_failed,
                ReadyFilter::All => {
                    oldest_untried.into_iter().chain(oldest_failed).min_by_key(|(_, sequence)| *sequence)
                }
            };
            let (has_failed, sequence) = *oldest?;
            self.ready.remove(&(has_failed, sequence));
            if self.can_start(sequence) {
                return Some(sequence);
            }
        }
    }

    pub(super) fn can_start(&self, sequence: Sequence) -> bool {
        let entry = self.entries.get(&sequence);
        entry.is_some_and(|entry| entry.stage == Stage::Waiting && self.is_first(entry.key, sequence))
    }

    /// Returns the first event after `after` that is at the front of its lane, whether it is due or not.
    pub(super) fn next_key(&self, after: Sequence) -> Option<Sequence> {
        let mut later =
            self.entries.range(after + 1..).filter(|(_, entry)| matches!(entry.stage, Stage::Waiting | Stage::Retry));
        later.find(|(sequence, entry)| self.is_first(entry.key, **sequence)).map(|(sequence, _)| *sequence)
    }

    /// Ends the backoff of the events whose retry state meets a condition.
    pub(super) fn release_if(&mut self, condition: impl Fn(&RetryState) -> bool) {
        for (_, sequence) in self.retries.clone() {
            if self.entries.get(&sequence).is_some_and(|entry| condition(&entry.retry_state)) {
                self.release(sequence);
            }
        }
    }

    /// Lets an event be sent as soon as it is the first of its aggregate.
    pub(super) fn release(&mut self, sequence: Sequence) {
        let Some(key) = self.set_stage(sequence, Stage::Waiting).map(|entry| entry.key) else { return };
        self.by_key.insert((key, sequence));
        self.mark_ready(sequence);
    }

    /// Changes an event's stage, takes it out of `ready` and `retries`, and marks its row as outdated.
    pub(super) fn set_stage(&mut self, sequence: Sequence, stage: Stage) -> Option<&mut LaneEntry<B>> {
        let entry = self.entries.get_mut(&sequence)?;
        if std::mem::replace(&mut entry.stage, stage) == Stage::Retry {
            self.retries.remove(&(entry.due, sequence));
        }
        self.ready.remove(&(entry.has_failed(), sequence));
        self.changed.insert(sequence);
        Some(entry)
    }

    pub(super) fn retry_at(&mut self, sequence: Sequence, due: Time) {
        let Some(entry) = self.set_stage(sequence, Stage::Retry) else { return };
        entry.due = due;
        let key = entry.key;
        self.retries.insert((due, sequence));
        self.park(key, sequence);
    }

    pub(super) fn make_dead_letter(&mut self, sequence: Sequence, after: AfterDeadLetter) {
        let Some(entry) = self.set_stage(sequence, Stage::Dead) else { return };
        entry.retry_state.was_dead = true;
        let key = entry.key;
        self.park(key, sequence);
        if after == AfterDeadLetter::Pass {
            self.remove_from_lane(key, sequence);
        }
    }

    /// Parks an event and the later events of its lane, which drops their bodies.
    fn park(&mut self, key: u64, sequence: Sequence) {
        let last = if self.ordering == Ordering::None { sequence } else { Sequence::MAX };
        for (_, waiting) in self.by_key.range((key, sequence)..=(key, last)) {
            if let Some(entry) = self.entries.get_mut(waiting).filter(|entry| !entry.parked) {
                entry.parked = true;
                entry.body = None;
                self.parked += 1;
            }
        }
    }

    pub(super) fn drop_bodies(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.body = None);
    }

    /// Removes an event that was delivered, was discarded or has expired.
    pub(super) fn remove(&mut self, sequence: Sequence) {
        let Some(entry) = self.entries.remove(&sequence) else { return };
        self.parked -= usize::from(entry.parked);
        self.retries.remove(&(entry.due, sequence));
        self.remove_from_lane(entry.key, sequence);
        // An entry that still has its summary never got a row, which is the usual case. Otherwise the next save must
        // delete the row.
        if entry.summary.is_some() {
            self.changed.remove(&sequence);
        } else {
            self.changed.insert(sequence);
        }
    }

    /// Takes an event out of its lane, so that the next one becomes ready. Its entry stays.
    fn remove_from_lane(&mut self, key: u64, sequence: Sequence) {
        self.by_key.remove(&(key, sequence));
        let next = self.lane(key).next().filter(|_| self.ordering == Ordering::Aggregate);
        if let Some(next) = next {
            self.mark_ready(next);
        }
    }

    pub(super) fn mark_ready(&mut self, sequence: Sequence) {
        self.ready.extend(self.entries.get(&sequence).map(|entry| (entry.has_failed(), sequence)));
    }

    /// Collects the rows to write and those to delete. Events in `tail` get no row yet, and stay marked as changed.
    pub(super) fn take_changes(
        &mut self,
        (target, tail): (TargetId, &Tail),
        written: &mut Vec<EventRecord>,
        deleted: &mut Vec<(TargetId, Sequence)>,
    ) {
        for sequence in std::mem::take(&mut self.changed) {
            if tail.contains(sequence) {
                self.changed.insert(sequence);
                continue;
            }
            let Some(entry) = self.entries.get_mut(&sequence) else {
                deleted.push((target, sequence));
                continue;
            };
            // Only the first save has the summary. Later saves leave these columns as they are.
            let (key, event_id, event_type) = match entry.summary.take() {
                Some(summary) => {
                    (summary.key.to_string(), summary.event_id.to_string(), summary.event_type.to_string())
                }
                None => (String::new(), String::new(), String::new()),
            };
            written.push(EventRecord {
                target,
                sequence,
                stored_at: entry.stored_at,
                state: entry.stage,
                due: (entry.stage == Stage::Retry).then_some(entry.due),
                bytes: entry.bytes,
                retry_state: entry.retry_state,
                is_repeat: false,
                key,
                event_id,
                event_type,
            });
        }
        // An empty tree keeps its last node, which adds up over thousands of idle targets.
        if self.entries.is_empty() {
            *self = Self::new(self.ordering);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_under_a_key_that_was_cut_off_holds_back_its_aggregate() {
        let (old, other) = ("a".repeat(500), "b".repeat(500));
        let mut lanes = Lanes::<()>::new(Ordering::Aggregate);
        for (sequence, key) in (1..).zip([old.clone(), format!("{old}#1"), format!("{other}#1"), format!("{other}#2")])
        {
            let (event_id, event_type, stored_at) = ("1".into(), "a.b".into(), Time::default());
            let summary = Summary { sequence, stored_at, event_id, event_type, key: key.into(), bytes: 1 };
            lanes.add(Arrival { summary: Arc::new(summary), body: None });
        }
        let ready: Vec<_> = std::iter::from_fn(|| lanes.pop_ready(ReadyFilter::All, Time::default())).collect();
        assert_eq!(ready, [1, 3, 4]);
    }
}

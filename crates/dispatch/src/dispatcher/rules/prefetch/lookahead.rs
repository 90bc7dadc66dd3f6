//! Detects head-of-line blocking: an unread event in the stream that could start, behind many events that cannot.
//!
//! The stream is read in order, and only a few thousand events fit into memory. If those are slow, limited or paused,
//! they keep all later events from being read. Moving them into the database helps, but only if a later event could
//! start: an ordinary backlog is better left in the stream. So a second reader, the *lookahead scan*, runs ahead and
//! notes a few events of each type and tenant.
//!
//! A noted event is *blocked* if its handler could take it soon and has nothing else to do. With `fair` (round-robin
//! between tenants) or `per` (per-tenant limits), it is enough that its tenant has nothing else. The same must be true
//! of its unread [`Predecessors`], the earlier events of its aggregate. While any event is blocked,
//! [`Prefetch`](super::Prefetch) keeps reading, and moves the events ahead of it into the database.
//!
//! `watch_progress` detects a stall and starts the scan, `add_lookahead_entry` notes what the scan finds, and
//! `find_blocked_event` searches the notes. `lanes` has the events in memory, and `last_read` is the main reader's
//! position.

use std::collections::BTreeMap;
use std::mem::{replace, take};
use std::sync::Arc;

use waljet_engine::rules::{KeyedScheduler, Tenant};

use super::super::clock::{Clock, Tick};
use super::super::workers::{WorkerState, Workers};
use super::predecessors::{Aggregates, Kinds, Predecessors};

/// How many events are noted for a type and tenant.
const MAX_NOTED: usize = 4;
/// The maximum number of predecessor sets that are kept for events beyond the `MAX_NOTED` ones.
const MAX_SUMMARIZED: usize = 16;
/// The maximum number of type and tenant pairs that are tracked. Beyond it, further tenants share one entry. Beyond
/// twice as many, further types are ignored.
const MAX_TRACKED: usize = 20_000;
/// Busy workers count as slow if they finish fewer events per tick (about a second) than both of these limits: in
/// total, and per unit of concurrency. The events of faster workers are an ordinary backlog, however long it is.
const SLOW_TOTAL_RATE: u64 = 500;
const SLOW_RATE_PER_SLOT: u64 = 25;
/// Only about this many events per tick can be moved into the database. If the workers finish more, moving would not
/// reach a later event any sooner, even if a worker is idle.
const MAX_MOVE_RATE: u64 = 2_000;
/// For how many ticks reading has to stall before the scan starts, unless a limit explains the stall.
const STALL_TICKS: Tick = 3;
/// For how many ticks the scan continues after the stall has ended, since it is usually needed again soon.
const LINGER_TICKS: Tick = 10;
/// After this many failures of servers or workers in a row, no event could start anywhere.
const MAX_UNAVAILABLE_IN_A_ROW: u32 = 3;

/// An event that the lookahead scan has seen.
#[derive(Debug)]
pub(crate) struct LookaheadEntry {
    pub(crate) sequence: u64,
    pub(crate) key: Arc<str>,
    pub(crate) kind: Arc<str>,
    pub(crate) tenant: Tenant,
    /// The event's commit time.
    pub(crate) committed: i64,
}

/// The throughput at one tick, with the conditions that can explain it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThroughputSample {
    /// How many events have succeeded so far.
    pub(crate) succeeded: u64,
    /// How many tasks in a row have failed because of a server or a worker.
    pub(crate) unavailable_in_a_row: u32,
    /// Whether a pause, a limit or an open circuit breaker delays events.
    pub(crate) is_throttled: bool,
    /// Whether a worker has asked for `fair`.
    pub(crate) is_fair: bool,
}

/// An unread event.
#[derive(Debug)]
struct Note {
    sequence: u64,
    key: Arc<str>,
    predecessors: Predecessors,
}

/// What the lookahead scan has seen of one type and tenant.
#[derive(Debug, Default)]
struct Notes {
    /// The last events.
    events: Vec<Note>,
    /// The events that did not fit into `events` and had no earlier event in memory. Only the last one is kept for each
    /// set of predecessor types.
    summarized: Vec<SummarizedNote>,
}

/// What is kept of an evicted [`Note`].
#[derive(Debug)]
struct SummarizedNote {
    predecessor_kinds: Kinds,
    sequence: u64,
}

impl Notes {
    /// Notes an event. If that makes too many, removes one that has to wait anyway, or else summarizes the oldest.
    fn add<M>(&mut self, lanes: &KeyedScheduler<M>, new: Note) {
        let kinds = |note: &Note| note.predecessors.unread_kinds(lanes.last_read());
        // Drop the notes that have been read, and those that the new one makes redundant: earlier events of its
        // aggregate whose predecessors have the same types.
        self.events.retain(|old| old.sequence > lanes.last_read() && (old.key != new.key || kinds(old) != kinds(&new)));
        self.events.push(new);
        if self.events.len() <= MAX_NOTED {
            return;
        }
        // Prefer to remove a note whose aggregate already has events in memory, since it cannot start anyway. The
        // newest note always stays: its aggregate may be free by the time the others are read.
        if let Some(has_to_wait) = self.events.iter().take(MAX_NOTED).position(|note| lanes.has_events_of(&note.key)) {
            self.events.remove(has_to_wait);
            return;
        }
        let oldest = self.events.remove(0);
        let predecessor_kinds = kinds(&oldest);
        self.summarized.retain(|old| old.sequence > lanes.last_read() && old.predecessor_kinds != predecessor_kinds);
        self.summarized.insert(0, SummarizedNote { predecessor_kinds, sequence: oldest.sequence });
        // `Kinds` has one bit per type. The fewer types an event waits for, the more likely it can start.
        self.summarized.sort_by_key(|note| note.predecessor_kinds.count_ones());
        self.summarized.truncate(MAX_SUMMARIZED);
    }

    fn has_unread<M>(&self, lanes: &KeyedScheduler<M>) -> bool {
        self.events.last().is_some_and(|note| note.sequence > lanes.last_read())
    }

    /// Returns the unread events that wait for no event in the keyed scheduler, each as the types of its predecessors.
    fn candidates<M>(&self, lanes: &KeyedScheduler<M>) -> impl Iterator<Item = Kinds> {
        let last_read = lanes.last_read();
        let summarized = self.summarized.iter().filter(move |note| note.sequence > last_read);
        let noted = self.events.iter().filter(move |note| note.sequence > last_read && !lanes.has_events_of(&note.key));
        summarized
            .map(|note| note.predecessor_kinds)
            .chain(noted.map(move |note| note.predecessors.unread_kinds(last_read)))
    }
}

/// The results of the lookahead scan, and whether the scan is needed.
#[derive(Debug, Default)]
pub(super) struct Lookahead {
    notes: BTreeMap<(Arc<str>, Tenant), Notes>,
    aggregates: Aggregates,
    /// The last message that the lookahead scan has seen.
    seen_to: u64,
    /// Whether backpressure has kept the stream from being read since the last tick.
    could_not_read: bool,
    /// For how many ticks reading has been stalled although an event might be able to start.
    stalled_for: Tick,
    /// Whether the stall has lasted long enough to act, and until which tick the scan runs.
    is_needed: bool,
    scans_until: Tick,
    /// How many events had succeeded at the last tick.
    succeeded: u64,
    /// Whether the last search found a blocked event.
    has_blocked_event: bool,
}

impl Lookahead {
    /// Forgets what the lookahead scan has seen.
    pub(super) fn reset(&mut self) {
        *self = Self { succeeded: self.succeeded, ..Self::default() };
    }

    /// Returns how many type and tenant pairs a search for blocked events has to visit.
    pub(super) fn work(&self) -> usize {
        if self.is_needed { self.notes.len() } else { 0 }
    }

    /// Returns whether the last search found a blocked event.
    pub(super) fn has_blocked_event(&self) -> bool {
        self.has_blocked_event
    }

    pub(super) fn note_backpressure(&mut self) {
        self.could_not_read = true;
    }

    /// Returns the sequence after which the scan should start, or `None` if no scan is needed.
    pub(super) fn lookahead_start<M>(&self, lanes: &KeyedScheduler<M>, tick: Tick) -> Option<u64> {
        (tick < self.scans_until).then(|| self.seen_to.max(lanes.last_read()))
    }

    /// Records an event that the scan has found. It is noted only if it is unread and the consumer wants it.
    pub(super) fn add_lookahead_entry<M>(
        &mut self,
        lanes: &KeyedScheduler<M>,
        lookahead_entry: LookaheadEntry,
        is_wanted: bool,
    ) {
        let LookaheadEntry { sequence, key, kind, tenant, .. } = lookahead_entry;
        self.seen_to = sequence;
        if !is_wanted {
            return;
        }
        let predecessors = self.aggregates.add(&key, &kind, sequence, lanes.last_read());
        let mut type_and_tenant = (kind, tenant.filter(|_| lanes.is_by_tenant()));
        // Bound the memory: first merge further tenants into one entry, and then ignore further types.
        if self.notes.len() >= MAX_TRACKED && !self.notes.contains_key(&type_and_tenant) {
            type_and_tenant.1 = None;
            if self.notes.len() >= 2 * MAX_TRACKED && !self.notes.contains_key(&type_and_tenant) {
                return;
            }
        }
        self.notes.entry(type_and_tenant).or_default().add(lanes, Note { sequence, key, predecessors });
    }

    /// Decides whether the lookahead scan is needed. Call it at each tick.
    pub(super) fn watch_progress<M>(
        &mut self,
        lanes: &KeyedScheduler<M>,
        progress: ThroughputSample,
        workers: &Workers,
        clock: Clock,
    ) {
        let finished = progress.succeeded - replace(&mut self.succeeded, progress.succeeded);
        let capacity: usize = workers.running().map(WorkerState::concurrency).sum();
        let has_free_capacity = workers.running().any(|worker| worker.free_capacity(clock) > 0);
        let slow_below =
            if has_free_capacity { MAX_MOVE_RATE } else { SLOW_TOTAL_RATE.min(SLOW_RATE_PER_SLOT * capacity as u64) };
        let is_slow = finished < slow_below;
        let cannot_read = take(&mut self.could_not_read) || self.has_blocked_event;
        let could_start = capacity > 0 && progress.unavailable_in_a_row < MAX_UNAVAILABLE_IN_A_ROW;
        let is_stalled = cannot_read && could_start && (is_slow || progress.is_fair);
        let is_stall_expected = progress.is_fair || progress.is_throttled;

        self.stalled_for = if is_stalled { self.stalled_for + 1 } else { 0 };
        let min_stall_ticks = if is_stall_expected { 1 } else { STALL_TICKS };
        self.is_needed = self.stalled_for >= min_stall_ticks;
        self.has_blocked_event &= self.is_needed;
        if self.is_needed {
            self.scans_until = clock.tick + LINGER_TICKS;
        }
        self.notes.retain(|_, notes| notes.has_unread(lanes));
        if self.notes.is_empty() {
            self.aggregates = Aggregates::default();
        }
    }

    /// Searches for a blocked event. `would_start_soon` says whether an event of a type and tenant would start soon if
    /// it were in memory. Returns whether a blocked event has a type that `may_overtake` accepts.
    pub(super) fn find_blocked_event<M>(
        &mut self,
        lanes: &KeyedScheduler<M>,
        mut would_start_soon: impl FnMut(&Arc<str>, &Tenant) -> bool,
        may_overtake: impl Fn(&Arc<str>) -> bool,
    ) -> bool {
        self.has_blocked_event = false;
        if !self.is_needed {
            return false;
        }
        self.notes.iter().any(|((kind, tenant), notes)| {
            let mut candidates = notes.candidates(lanes).peekable();
            // An event is blocked if it would start soon in memory, and so would each type among its predecessors.
            let is_held_back = candidates.peek().is_some()
                && would_start_soon(kind, tenant)
                && candidates.any(|kinds| self.aggregates.names(kinds).all(|other| would_start_soon(other, tenant)));
            self.has_blocked_event |= is_held_back;
            is_held_back && may_overtake(kind)
        })
    }
}

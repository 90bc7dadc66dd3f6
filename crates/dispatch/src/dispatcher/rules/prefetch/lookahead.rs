//! Finds out whether the stream has an event that could start, behind all those that cannot.
//!
//! The flow reads the stream in order, and has room for a few thousand events. If those are slow, limited or paused,
//! they keep all later events from being read. Moving them into the database helps, but only if a later event could
//! start: a plain backlog is better off in the stream. So a second reader, the *scout*, runs ahead and notes a few
//! events of each type and tenant.
//!
//! A noted event is *held back* if its handler could take it soon and has nothing else to do. With `fair` or `per`,
//! it is enough that its tenant has nothing else. The same must hold for its unread [`Predecessors`]. For as long as
//! one is held back, [`Prefetch`](super::Prefetch) reads on, and moves the events in its way.

use std::collections::BTreeMap;
use std::mem::{replace, take};
use std::sync::Arc;

use waljet_engine::rules::{Flow, Tenant};

use super::super::clock::{Beat, Clock};
use super::super::workers::{Worker, Workers};
use super::predecessors::{Aggregates, Kinds, Predecessors};

/// How many events are noted for a type and tenant.
const NOTED: usize = 4;
/// For how many sets of predecessors it is noted that there are more.
const DROPPED: usize = 16;
/// For how many types and tenants events are noted. Beyond that, further tenants count as one, and beyond twice that,
/// further types are not noticed.
const MOST_NOTED: usize = 20_000;
/// Busy workers are slow if they finish fewer events than this in a beat, in all and for each call that they can run.
/// The events of faster workers are a plain backlog, however long it is.
const SLOW_IN_ALL: u64 = 500;
const SLOW_FOR_EACH_CALL: u64 = 25;
/// Moving events is not much faster than this many in a beat, so it does not pay then even if a worker is idle.
const FAST: u64 = 2_000;
/// For how many beats the flow has to stand still before the scout starts, unless a limit explains it.
const STALLED_FOR: Beat = 3;
/// For how many beats the scout goes on after that, since it is mostly needed again soon.
const LINGER: Beat = 10;
/// After so many failures of servers or workers in a row, no event could start anywhere.
const UNAVAILABLE: u32 = 3;

/// An event that the scout has seen.
#[derive(Debug)]
pub(crate) struct Sighting {
    pub(crate) sequence: u64,
    pub(crate) key: Arc<str>,
    pub(crate) kind: Arc<str>,
    pub(crate) tenant: Tenant,
    /// The time of its commit.
    pub(crate) committed: i64,
}

/// What explains the speed of the flow, at one beat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// How many events have succeeded so far.
    pub(crate) succeeded: u64,
    /// How many tasks in a row have failed because of a server or a worker.
    pub(crate) unavailable_in_a_row: u32,
    /// Whether a pause, a limit or an outage holds events back.
    pub(crate) is_held_back_by_gates: bool,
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

/// What the scout has seen of one type and tenant.
#[derive(Debug, Default)]
struct Notes {
    /// The last events.
    events: Vec<Note>,
    /// The events that had no room there, and no earlier event in the flow: the types of their predecessors, each set
    /// with the sequence of the last such event.
    dropped: Vec<(Kinds, u64)>,
}

impl Notes {
    fn add<M>(&mut self, flow: &Flow<M>, new: Note) {
        let kinds = |note: &Note| note.predecessors.unread_kinds(flow.last_read());
        // An event stands for the earlier ones of its aggregate that wait for the same types.
        self.events.retain(|old| old.sequence > flow.last_read() && (old.key != new.key || kinds(old) != kinds(&new)));
        self.events.push(new);
        if self.events.len() <= NOTED {
            return;
        }
        // The newest note always stays, since its aggregate may be free when all others are read.
        if let Some(has_to_wait) = self.events.iter().take(NOTED).position(|note| flow.has_events_of(&note.key)) {
            self.events.remove(has_to_wait);
            return;
        }
        let oldest = self.events.remove(0);
        self.dropped.retain(|(others, sequence)| *sequence > flow.last_read() && *others != kinds(&oldest));
        self.dropped.insert(0, (kinds(&oldest), oldest.sequence));
        // The fewer types an event waits for, the more likely it can start.
        self.dropped.sort_by_key(|(kinds, _)| kinds.count_ones());
        self.dropped.truncate(DROPPED);
    }

    fn has_unread<M>(&self, flow: &Flow<M>) -> bool {
        self.events.last().is_some_and(|note| note.sequence > flow.last_read())
    }

    /// Returns the unread events that wait for no event in the flow, each as the types of its predecessors.
    fn candidates<M>(&self, flow: &Flow<M>) -> impl Iterator<Item = Kinds> {
        let last_read = flow.last_read();
        let dropped = self.dropped.iter().filter(move |(_, sequence)| *sequence > last_read);
        let noted = self.events.iter().filter(move |note| note.sequence > last_read && !flow.has_events_of(&note.key));
        dropped.map(|(kinds, _)| *kinds).chain(noted.map(move |note| note.predecessors.unread_kinds(last_read)))
    }
}

/// What the scout has seen, and whether it is needed.
#[derive(Debug, Default)]
pub(super) struct Lookahead {
    notes: BTreeMap<(Arc<str>, Tenant), Notes>,
    aggregates: Aggregates,
    /// The last message that the scout has seen.
    seen_to: u64,
    /// Whether a limit has kept the stream from being read since the last beat.
    could_not_read: bool,
    /// For how many beats the flow has stood still although it should not.
    stalled_for: Beat,
    /// Whether that is long enough to act, and until which beat the scout runs.
    is_needed: bool,
    scouts_until: Beat,
    /// How many events had succeeded at the last beat.
    succeeded: u64,
    /// Whether a noted event was held back at the last look.
    holds_back: bool,
}

impl Lookahead {
    /// Forgets what the scout has seen.
    pub(super) fn begin_again(&mut self) {
        *self = Self { succeeded: self.succeeded, ..Self::default() };
    }

    /// Returns how many types and tenants a look has to go through.
    pub(super) fn work(&self) -> usize {
        if self.is_needed { self.notes.len() } else { 0 }
    }

    /// Returns whether a noted event was held back at the last look.
    pub(super) fn holds_back(&self) -> bool {
        self.holds_back
    }

    pub(super) fn note_blocked_reading(&mut self) {
        self.could_not_read = true;
    }

    /// Returns the sequence after which a scout should begin, if one should run.
    pub(super) fn scout_after<M>(&self, flow: &Flow<M>, beat: Beat) -> Option<u64> {
        (beat < self.scouts_until).then(|| self.seen_to.max(flow.last_read()))
    }

    /// Takes what the scout has seen. It is noted only if the event is unread, and the consumer wants it.
    pub(super) fn sight<M>(&mut self, flow: &Flow<M>, sighting: Sighting, is_wanted: bool) {
        let Sighting { sequence, key, kind, tenant, .. } = sighting;
        self.seen_to = sequence;
        if !is_wanted {
            return;
        }
        let predecessors = self.aggregates.add(&key, &kind, sequence, flow.last_read());
        let mut name = (kind, tenant.filter(|_| flow.is_by_tenant()));
        if self.notes.len() >= MOST_NOTED && !self.notes.contains_key(&name) {
            name.1 = None;
            if self.notes.len() >= 2 * MOST_NOTED && !self.notes.contains_key(&name) {
                return;
            }
        }
        self.notes.entry(name).or_default().add(flow, Note { sequence, key, predecessors });
    }

    /// Decides whether the scout is needed. Call it at each beat.
    pub(super) fn watch_progress<M>(&mut self, flow: &Flow<M>, progress: Progress, workers: &Workers, clock: Clock) {
        let finished = progress.succeeded - replace(&mut self.succeeded, progress.succeeded);
        let capacity: usize = workers.running().map(Worker::concurrency).sum();
        let has_free_capacity = workers.running().any(|worker| worker.free_capacity(clock) > 0);
        let is_slow =
            finished < if has_free_capacity { FAST } else { SLOW_IN_ALL.min(SLOW_FOR_EACH_CALL * capacity as u64) };
        let cannot_read = take(&mut self.could_not_read) || self.holds_back;
        let could_start = capacity > 0 && progress.unavailable_in_a_row < UNAVAILABLE;
        let is_stalled = cannot_read && could_start && (is_slow || progress.is_fair);
        let has_reason = progress.is_fair || progress.is_held_back_by_gates;

        self.stalled_for = if is_stalled { self.stalled_for + 1 } else { 0 };
        self.is_needed = self.stalled_for >= if has_reason { 1 } else { STALLED_FOR };
        self.holds_back &= self.is_needed;
        if self.is_needed {
            self.scouts_until = clock.beat + LINGER;
        }
        self.notes.retain(|_, notes| notes.has_unread(flow));
        if self.notes.is_empty() {
            self.aggregates = Aggregates::default();
        }
    }

    /// Finds out whether a noted event is held back. `would_start_soon` says whether an event of a type and tenant
    /// would, if it was in memory. Returns whether one of them has a type that `may_overtake` accepts.
    pub(super) fn look<M>(
        &mut self,
        flow: &Flow<M>,
        mut would_start_soon: impl FnMut(&Arc<str>, &Tenant) -> bool,
        may_overtake: impl Fn(&Arc<str>) -> bool,
    ) -> bool {
        self.holds_back = false;
        if !self.is_needed {
            return false;
        }
        self.notes.iter().any(|((kind, tenant), notes)| {
            let mut candidates = notes.candidates(flow).peekable();
            let is_held_back = candidates.peek().is_some()
                && would_start_soon(kind, tenant)
                && candidates.any(|kinds| self.aggregates.names(kinds).all(|other| would_start_soon(other, tenant)));
            self.holds_back |= is_held_back;
            is_held_back && may_overtake(kind)
        })
    }
}

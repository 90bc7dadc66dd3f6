//! Finds out whether the stream has an event that could start, behind all those that cannot.
//!
//! The flow reads the stream in order, and has room for a few thousand events. If those are slow, limited or paused,
//! they keep all later events from being read. Moving them into the database helps, but only if a later event could
//! start: a plain backlog is better off in the stream. So a second reader, the *scout*, runs ahead and notes a few
//! events of each type and tenant.
//!
//! A noted event is *held back* if its handler could take it soon and has nothing else to do. With `fair` or `per`,
//! it is enough that its tenant has nothing else. For as long as one is held back, [`super::supply`] moves events.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::gate::Gate;
use super::supply::SOON;
use super::{Beat, Dispatch, GateId};
use crate::dispatcher::Hindrance;
use crate::owner::rules::{Flow, Queue, Tenant};

/// How many events are noted for a type and tenant.
const NOTED: usize = 4;
/// For how many types and tenants events are noted. Beyond that, further tenants count as one, and beyond twice that,
/// further types are not noticed.
const MOST_NOTED: usize = 20_000;
/// Busy workers are slow if they finish fewer events than this in a beat, in all and for each call that they can run.
/// The events of faster workers are a plain backlog, however long it is.
const SLOW: (u64, u64) = (500, 25);
/// Moving events is not much faster than this many in a beat, so it does not pay then even if a worker is idle.
const FAST: u64 = 2_000;
/// For how many beats the flow has to stand still before the scout starts, unless a limit explains it.
const PATIENCE: Beat = 3;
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

/// What the scout has seen of one type and tenant.
#[derive(Debug, Default)]
struct Notes {
    /// The sequences and keys of the last events, each of another aggregate.
    events: Vec<(u64, Arc<str>)>,
    /// The sequence of the last event that had no room there, although it could have started.
    last_dropped: u64,
}

impl Notes {
    fn add<M>(&mut self, flow: &Flow<M>, sequence: u64, key: Arc<str>) {
        self.events.retain(|(sequence, _)| *sequence > flow.last_read());
        // Of an aggregate, only the first event can start.
        if self.events.iter().any(|(_, noted)| *noted == key) {
            return;
        }
        self.events.push((sequence, key));
        if self.events.len() > NOTED {
            match self.events.iter().position(|(_, key)| flow.has_events_of(key)) {
                Some(has_to_wait) => drop(self.events.remove(has_to_wait)),
                None => self.last_dropped = self.events.remove(0).0,
            }
        }
    }

    fn has_unread<M>(&self, flow: &Flow<M>) -> bool {
        self.last_dropped > flow.last_read() || self.events.iter().any(|(sequence, _)| *sequence > flow.last_read())
    }

    /// Returns whether one of the unread events does not have to wait for an earlier one of its aggregate.
    fn could_start<M>(&self, flow: &Flow<M>) -> bool {
        let is_free = |(sequence, key): &(u64, Arc<str>)| *sequence > flow.last_read() && !flow.has_events_of(key);
        self.last_dropped > flow.last_read() || self.events.iter().any(is_free)
    }
}

#[derive(Debug, Default)]
pub(super) struct Lookahead {
    notes: BTreeMap<(Arc<str>, Tenant), Notes>,
    /// The last message that the scout has seen.
    seen_to: u64,
    /// Whether a limit has kept the stream from being read since the last beat.
    pub(super) could_not_read: bool,
    /// For how many beats the flow has stood still although it should not.
    stalled_for: Beat,
    /// Whether that is long enough to act, and until which beat the scout runs.
    is_needed: bool,
    scouts_until: Beat,
    /// How many events had succeeded at the last beat.
    succeeded: u64,
    /// Whether a noted event was held back at the last look.
    pub(super) holds_back: bool,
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
}

impl<M> Dispatch<M> {
    /// Returns the sequence after which a scout should begin, if one should run.
    pub(crate) fn scout_after(&self, flow: &Flow<M>) -> Option<u64> {
        (self.beat < self.lookahead.scouts_until).then(|| self.lookahead.seen_to.max(flow.last_read()))
    }

    /// Takes what the scout has seen.
    pub(crate) fn sight(&mut self, flow: &Flow<M>, sighting: Sighting) {
        let Sighting { sequence, key, kind, tenant, committed } = sighting;
        self.lookahead.seen_to = sequence;
        if sequence <= flow.last_read() || !self.intake.is_wanted(&kind, committed) {
            return;
        }
        let all = &mut self.lookahead.notes;
        let mut name = (kind, tenant.filter(|_| flow.is_by_tenant()));
        if all.len() >= MOST_NOTED && !all.contains_key(&name) {
            name.1 = None;
            if all.len() >= 2 * MOST_NOTED && !all.contains_key(&name) {
                return;
            }
        }
        all.entry(name).or_default().add(flow, sequence, key);
    }

    /// Decides whether the scout is needed. Call it at each beat.
    pub(super) fn watch_progress(&mut self, flow: &Flow<M>) {
        let (beat, now) = (self.beat, self.now);
        let finished = self.succeeded - std::mem::replace(&mut self.lookahead.succeeded, self.succeeded);
        let places: usize = self.workers.running().map(|(_, worker)| worker.concurrency).sum();
        let has_free_place = self.workers.running().any(|(_, worker)| worker.has_free_place(beat, now));
        let is_slow = finished < if has_free_place { FAST } else { SLOW.0.min(SLOW.1 * places as u64) };
        let is_hindered = |gate: &Gate| gate.hindrance(now).is_some_and(|why| why != Hindrance::Conflicts);
        let has_reason = self.is_fair || !self.paused_types.is_empty() || self.gates.values().any(is_hindered);
        let cannot_read = std::mem::take(&mut self.lookahead.could_not_read) || self.lookahead.holds_back;
        let could_start = places > 0 && self.unavailable_in_a_row < UNAVAILABLE;

        let lookahead = &mut self.lookahead;
        let is_stalled = cannot_read && could_start && (is_slow || self.is_fair);
        lookahead.stalled_for = if is_stalled { lookahead.stalled_for + 1 } else { 0 };
        lookahead.is_needed = lookahead.stalled_for >= if has_reason { 1 } else { PATIENCE };
        lookahead.holds_back &= lookahead.is_needed;
        if lookahead.is_needed {
            lookahead.scouts_until = beat + LINGER;
        }
        lookahead.notes.retain(|_, notes| notes.has_unread(flow));
    }

    /// Finds out whether a noted event is held back. `busy` are the handlers that have events waiting.
    pub(super) fn look_ahead(&mut self, flow: &Flow<M>, busy: &[GateId]) {
        let notes = std::mem::take(&mut self.lookahead.notes);
        self.lookahead.holds_back = self.lookahead.is_needed
            && notes.iter().any(|((kind, tenant), notes)| {
                notes.could_start(flow) && self.has_nothing_before(flow, kind, tenant, busy)
            });
        self.lookahead.notes = notes;
    }

    /// Returns whether an event of this type and tenant would start soon, if it was in memory.
    fn has_nothing_before(&mut self, flow: &Flow<M>, kind: &Arc<str>, tenant: &Tenant, busy: &[GateId]) -> bool {
        let route = self.route(kind);
        let Some(gate) = route.and_then(|route| self.gates.get(&route.gate)) else { return false };
        if gate.outage.is_down() {
            // A trial takes the newest event, so that bad events do not hide a good one.
            return gate.outage.is_lasting() || !busy.contains(&gate.id);
        }
        let is_first = if self.is_fair || gate.quota.is_per_tenant {
            !flow.is_waiting(&Queue { kind: kind.clone(), is_retry: false }, tenant)
        } else {
            !busy.contains(&gate.id)
        };
        is_first && gate.opens_at(gate.counter_of(tenant), self.now) <= self.now + SOON
    }
}

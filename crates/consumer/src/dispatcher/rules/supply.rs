//! Keeps those events in memory that can start soon, wherever they wait: in the stream or in the database.

use std::cell::Cell;
use std::time::Duration;

use super::gate::{ALL_TENANTS, Gate, Trial};
use super::{Dispatch, GateId};
use crate::owner::rules::{Flow, Queue, Spot, Tenant, Time};

/// An event belongs into memory if its gate opens within this time.
pub(super) const SOON: Duration = Duration::from_secs(1);
/// The time between two reviews: the shortest one, and the one while nothing happens.
const SHORTEST_REST: Duration = Duration::from_millis(5);
const LONGEST_REST: Duration = Duration::from_millis(200);
/// A review goes through the tenants. With many of them, it rests so long for each, and so takes little of the time.
const REST_FOR_EACH_TENANT: Duration = Duration::from_micros(10);

/// When the events in memory are reviewed.
#[derive(Debug, Default)]
pub(super) struct Supply {
    /// Whether something has happened that needs a review.
    pub(super) is_wanted: bool,
    not_before: Time,
    /// When the next review is made even without that, if anything waits for one.
    at_the_latest: Option<Time>,
    /// Up to where the stream was read at the last review.
    read_to: u64,
}

impl Supply {
    pub(super) fn next_review(&self) -> Option<Time> {
        if self.is_wanted { Some(self.not_before) } else { self.at_the_latest }
    }
}

impl<M> Dispatch<M> {
    /// Returns whether the database holds as many events as it may, and should work them off before it gets more.
    pub(super) fn is_move_limit_reached(&self, flow: &Flow<M>) -> bool {
        flow.stored_events() >= self.max_moved_events && flow.has_stored_work()
    }

    /// Notes which limits keep the stream from being read. Each start makes room for a moment, so a beat could not
    /// see that by itself.
    pub(super) fn note_limits(&mut self, flow: &Flow<M>) {
        self.lookahead.could_not_read |= flow.is_nearly_full() || !self.wants_message(flow);
        if self.is_move_limit_reached(flow) {
            self.tally.move_limit_met = Some(self.beat);
        }
    }

    /// Makes a review, if it is time for one. Returns whether it has.
    pub(super) fn review(&mut self, flow: &mut Flow<M>) -> bool {
        if !self.is_review_due(flow) {
            return false;
        }

        let tenants = Cell::new(self.lookahead.work());
        let queues: Vec<_> =
            flow.waiting_queues().into_iter().map(|queue| (queue.clone(), self.route(&queue.kind))).collect();
        let served = || queues.iter().filter_map(|(queue, route)| Some((queue, route.as_ref()?.gate)));
        self.look_ahead(flow, &served().map(|(_, gate)| gate).collect::<Vec<_>>());
        if self.lookahead.holds_back && flow.is_nearly_full() {
            flow.clear_the_way(self.now, self.max_moved_events);
        }
        self.choose_trials(flow, &served().collect::<Vec<_>>(), &tenants);
        for (queue, route) in &queues {
            let gate = route.as_ref().and_then(|route| self.gates.get(&route.gate));
            if queue.is_retry && gate.is_some_and(|gate| gate.outage.is_down() && gate.outage.is_lasting()) {
                // These have failed just before the outage was noticed. Operators see only stored events.
                flow.store_queue(queue);
            }
            let spots = self.spots_to_load(flow, (queue, gate), queues.len(), &tenants);
            flow.prepare(queue, spots, route.as_ref().is_some_and(|route| route.must_store));
        }

        let rest = SHORTEST_REST.max(REST_FOR_EACH_TENANT * tenants.get() as u32);
        self.supply = Supply {
            is_wanted: false,
            not_before: self.now + rest,
            at_the_latest: Some(self.now + LONGEST_REST.max(rest * 3)),
            read_to: flow.last_read(),
        };
        true
    }

    /// Notes what has happened since the last review, and returns whether it is time for the next one.
    fn is_review_due(&mut self, flow: &mut Flow<M>) -> bool {
        let has_read_until_full = flow.is_nearly_full() && flow.last_read() != self.supply.read_to;
        let needs_trials = |gate: &Gate| gate.outage.is_down() && gate.has_workers;
        let has_work = flow.has_backlog()
            || flow.has_loaded_much()
            || self.lookahead.work() > 0
            || self.gates.values().any(needs_trials);
        let supply = &mut self.supply;
        supply.is_wanted |= (flow.take_change() && has_work) || (self.lookahead.holds_back && has_read_until_full);
        supply.at_the_latest = has_work.then(|| supply.at_the_latest.unwrap_or(self.now));
        supply.next_review().is_some_and(|at| at <= self.now)
    }

    /// Returns the spots of a queue whose events belong into memory. The queue shares the memory with `queues` in all.
    fn spots_to_load(
        &self,
        flow: &Flow<M>,
        (queue, gate): (&Queue, Option<&Gate>),
        queues: usize,
        tenants: &Cell<usize>,
    ) -> Vec<Spot> {
        match gate {
            Some(gate) if gate.outage.is_down() => {
                let candidate = gate.outage.candidate.iter().filter(|(chosen, _)| chosen == queue);
                candidate.map(|(_, spot)| spot.clone()).collect()
            }
            Some(gate) if !opens_soon(gate, None, self.now) => Vec::new(),
            Some(gate) => flow.next_spots(queue, queues, |tenant| {
                tenants.set(tenants.get() + 1);
                opens_soon(gate, Some(tenant), self.now)
            }),
            None if self.is_paused(&queue.kind) && self.intake.is_declared(&queue.kind) => Vec::new(),
            // Its type was dropped, or has no handler. That is decided for events in memory.
            None => flow.next_spots(queue, queues, |_| true),
        }
    }

    /// Chooses the lane for the next trial of each handler that is down.
    fn choose_trials(&mut self, flow: &Flow<M>, queues: &[(&Queue, GateId)], tenants: &Cell<usize>) {
        for gate in self.gates.values_mut() {
            if let Some(trial) = gate.outage.wanted().filter(|_| opens_soon(gate, None, self.now)) {
                let own: Vec<_> = queues.iter().filter(|(_, id)| *id == gate.id).map(|(queue, _)| *queue).collect();
                let is_open = |tenant: &Tenant| {
                    tenants.set(tenants.get() + 1);
                    gate.opens_at(gate.counter_of(tenant), self.now) <= self.now.max(gate.outage.next_trial())
                };
                // A choice stays. Its event may need a while to be loaded, and newer ones can keep coming.
                let stays = |(queue, spot): &(Queue, Spot)| {
                    own.contains(&queue) && flow.is_waiting_at(queue, spot) && is_open(&spot.tenant)
                };
                if !gate.outage.candidate.as_ref().is_some_and(stays) {
                    gate.outage.candidate = candidate(flow, trial, &own, &is_open);
                }
            }
        }
    }
}

/// Returns the lane that a trial takes from the queues of its handler.
fn candidate<M>(
    flow: &Flow<M>,
    trial: Trial,
    queues: &[&Queue],
    is_open: &dyn Fn(&Tenant) -> bool,
) -> Option<(Queue, Spot)> {
    let ends = |is_retry| {
        let queues = queues.iter().filter(move |queue| queue.is_retry == is_retry);
        queues.flat_map(|queue| flow.ends(queue, is_open).map(move |spot| (*queue, spot)))
    };
    let by_turn = |(_, spot): &(&Queue, &Spot)| spot.turn;
    let (oldest, repeated) = (|| ends(false).min_by_key(by_turn), || ends(true).min_by_key(by_turn));
    let (queue, spot) = match trial {
        Trial::Newest => ends(false).max_by_key(by_turn).or_else(repeated),
        Trial::Oldest => oldest().or_else(repeated),
        Trial::Repeated => repeated().or_else(oldest),
    }?;
    Some((queue.clone(), spot.clone()))
}

/// Returns whether a gate opens soon for a tenant, or for any.
fn opens_soon(gate: &Gate, tenant: Option<&Tenant>, now: Time) -> bool {
    gate.opens_at(tenant.map_or(ALL_TENANTS, |tenant| gate.counter_of(tenant)), now) <= now + SOON
}

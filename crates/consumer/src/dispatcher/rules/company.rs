//! Which events share a transaction with the one that starts next.
//!
//! A *batch* goes to its handler as a list. In a *group*, the handler is called for one event after the other. Neither
//! waits to be filled. Both take the next events of the same aggregate first, and then those of other aggregates.

use std::sync::Arc;

use super::Dispatch;
use super::workers::{Offer, Route};
use crate::owner::rules::{Flow, Item, Queue, Tenant, Work};

/// For each event that a group may have, so many lanes are searched for its tenant. With many tenants, a search of all
/// lanes would cost more than it saves.
const SEARCHED_FOR_EACH: usize = 32;

impl<M> Dispatch<M> {
    /// Starts the first event of a lane, and the events that join it. Returns them by their lanes.
    pub(super) fn start_runs(
        &self,
        flow: &mut Flow<M>,
        key: &Arc<str>,
        (route, offer): (&Route, &Offer),
        (queues, bytes): (&[Queue], usize),
    ) -> Vec<Vec<Work<M>>> {
        let gate = self.gates.get(&route.gate).filter(|gate| !gate.outage.is_down());
        let (Some(gate), Some(worker), Some(first)) = (gate, self.workers.all.get(&offer.address), flow.first(key))
        else {
            return vec![flow.start_run(key, 1)];
        };
        // During a deployment, another worker may have a limit for the handler. A group would count as one call.
        let is_limited_group = offer.has_groups && gate.quota.is_limited();
        if offer.batch == 1 || is_limited_group || self.starts_singly(flow, key) {
            return vec![flow.start_run(key, 1)];
        }
        // A call counts for one tenant, and the events of a group share the settings of their transaction.
        let (own_tenant, has_one_tenant) = (first.tenant.clone(), gate.quota.is_per_tenant || offer.has_groups);
        let has_tenant = |tenant: &Tenant| !has_one_tenant || *tenant == own_tenant;
        let has_type = |kind: &str| worker.handler(kind) == Some(offer.handler) && !self.is_paused(kind);
        let belongs = |item: &Item<M>| has_type(&item.kind) && has_tenant(&item.tenant);
        let queues: Vec<_> = queues.iter().filter(|queue| has_type(&queue.kind)).collect();
        let (most_lanes, searched) = if offer.has_groups {
            (self.share_of_lanes(flow, route, &queues), SEARCHED_FOR_EACH * offer.batch)
        } else {
            (usize::MAX, usize::MAX)
        };

        let mut room = Room { events: offer.batch, bytes };
        let mut runs = vec![flow.start_run(key, room.take(flow.events_of(key), belongs).max(1))];
        for queue in queues {
            let lanes = flow.ready_lanes_of(queue, |tenant| !flow.is_by_tenant() || has_tenant(tenant)).take(searched);
            let lanes = lanes.filter(|key| flow.first(key).is_some_and(|first| has_tenant(&first.tenant)));
            let lanes = lanes.filter(|key| !self.starts_singly(flow, key)).take(most_lanes.saturating_sub(runs.len()));
            let lanes = lanes.take_while(|key| !route.must_store || flow.first(key).is_some_and(Item::is_stored));
            let taken = lanes.map(|key| (key.clone(), room.take(flow.events_of(key), belongs)));
            for (key, events) in taken.take_while(|(_, events)| *events > 0).collect::<Vec<_>>() {
                runs.push(flow.start_run(&key, events));
            }
        }
        runs
    }

    fn starts_singly(&self, flow: &Flow<M>, key: &str) -> bool {
        self.failure_histories.contains_key(key) || flow.first(key).is_none_or(|first| first.is_single)
    }

    /// Returns how many lanes of these queues one group may take.
    ///
    /// The events of a group wait for each other. So the lanes are spread over the free places of the workers, and
    /// share a transaction only if they would have to wait anyway.
    fn share_of_lanes(&self, flow: &Flow<M>, route: &Route, queues: &[&Queue]) -> usize {
        let workers = route.offers.iter().filter_map(|offer| self.workers.all.get(&offer.address));
        let usable = workers.filter(|worker| !worker.is_ailing());
        let places: usize = usable.map(|worker| worker.free_places(self.beat, self.now)).sum();
        queues.iter().map(|queue| flow.ready_lanes_in(queue)).sum::<usize>().div_ceil(places.max(1))
    }
}

/// What still fits into a task.
struct Room {
    events: usize,
    bytes: usize,
}

impl Room {
    /// Returns how many of the first events of a lane join the task.
    fn take<'a, M: 'a>(
        &mut self,
        events: impl Iterator<Item = &'a Item<M>>,
        belongs: impl Fn(&Item<M>) -> bool,
    ) -> usize {
        let mut taken = 0;
        for item in events.take(self.events) {
            if item.size > self.bytes {
                // Nothing else fits beside an event that is too large.
                self.events = 0;
                return taken;
            }
            if item.is_single || !belongs(item) {
                break;
            }
            self.bytes -= item.size;
            taken += 1;
        }
        self.events -= taken;
        taken
    }
}

//! Which lane shows whether a handler that is down works again.

use std::collections::BTreeSet;

use waljet_engine::rules::{Queue, QueuePosition, Schedule, Tenant, Time};

use super::super::gates::{Attempt, Gate, Gates, Trial};
use super::super::handler::GateId;
use super::opens_soon;

/// The events of one handler that an outage holds back. The gate treats each of them like a retry.
pub(super) struct Candidates<'a, M> {
    schedule: &'a Schedule<'a, M>,
    gate: GateId,
    queues: Vec<&'a Queue>,
    now: Time,
}

impl<'a, M> Candidates<'a, M> {
    /// `served` has the queues with waiting events, and their handlers.
    pub(super) fn new(schedule: &'a Schedule<'a, M>, gate: &Gate, served: &[(&'a Queue, GateId)], now: Time) -> Self {
        let own = served.iter().filter(|(_, id)| *id == gate.id()).map(|(queue, _)| *queue);
        let queues = own.filter(|queue| gate.outage_holds_back(Attempt::of(queue))).collect();
        Self { schedule, gate: gate.id(), queues, now }
    }

    /// Chooses a lane for each outage of the handler whose next trial is near. Returns how many tenants it has visited.
    pub(super) fn choose_lanes(&self, gates: &mut Gates) -> usize {
        let tenants: BTreeSet<_> = self.queues.iter().flat_map(|queue| self.schedule.tenants_in(queue)).collect();
        let tenants = Vec::from_iter(tenants);
        if gates.get(self.gate).is_some_and(Gate::is_down) {
            if opens_soon(gates, self.gate, Attempt::Retry, None, self.now) {
                self.choose(gates, &tenants);
            }
            return tenants.len();
        }
        for tenant in &tenants {
            let is_down = gates.get(self.gate).is_some_and(|gate| gate.is_down_for(tenant));
            if is_down && opens_soon(gates, self.gate, Attempt::Retry, Some(tenant), self.now) {
                self.choose(gates, &[tenant]);
            }
        }
        tenants.len()
    }

    /// Chooses the lane for the next trial in the outage that holds back these tenants, which are sorted.
    fn choose(&self, gates: &mut Gates, tenants: &[&Tenant]) {
        let Some(any) = tenants.first() else { return };
        let Some(outage) = gates.get(self.gate).and_then(|gate| gate.outage_for(any)) else { return };
        let Some(trial) = outage.wanted() else { return };
        let (chosen, trial_time) = (outage.candidate.clone(), outage.next_trial().max(self.now));
        let (behind, ahead) = tenants.split_at(tenants.partition_point(|tenant| !outage.is_ahead(tenant)));
        let mut is_open =
            |tenant: &Tenant| gates.earliest_start(self.gate, Attempt::Retry, Some(tenant), self.now) <= trial_time;
        // A choice stays. Its event may need a while to be loaded, and newer ones can keep coming.
        let stays = chosen.is_some_and(|(queue, position)| {
            self.queues.contains(&&queue) && self.schedule.is_waiting_at(&queue, &position) && is_open(&position.tenant)
        });
        if stays {
            return;
        }
        let in_turn: Vec<_> = ahead.iter().chain(behind).filter(|tenant| is_open(tenant)).collect();
        let lane = if trial == Trial::Repeated {
            let find = |trial| in_turn.iter().find_map(|tenant| self.find(trial, tenant));
            find(trial).or_else(|| find(Trial::Oldest))
        } else {
            in_turn.first().and_then(|tenant| self.find(trial, tenant).or_else(|| self.find(Trial::Repeated, tenant)))
        };
        gates.set_trial_lane(self.gate, any, lane);
    }

    /// Returns the lane of a tenant that such a trial takes.
    fn find(&self, trial: Trial, tenant: &Tenant) -> Option<(Queue, QueuePosition)> {
        let queues = self.queues.iter().filter(|queue| queue.is_retry == (trial == Trial::Repeated));
        let ends = queues.filter_map(|queue| Some((*queue, self.schedule.ends(queue, tenant)?)));
        let (queue, position) = if trial == Trial::Newest {
            ends.map(|(queue, (_, newest))| (queue, newest)).max_by_key(|(_, position)| position.turn)?
        } else {
            ends.map(|(queue, (oldest, _))| (queue, oldest)).min_by_key(|(_, position)| position.turn)?
        };
        Some((queue.clone(), position.clone()))
    }
}

//! Chooses the lane for the next half-open probe of a circuit breaker, which tests whether the handler has recovered.
//!
//! A *lane* is the FIFO queue of one aggregate's events. The choice is made ahead of time, so that the lane's first
//! event can be loaded from the database. Probes rotate through the tenants. Within a tenant, the breaker says whether
//! it wants the newest event, the oldest one, or one that has failed before.

use std::collections::BTreeSet;

use waljet_engine::rules::{QueueId, QueuePosition, SchedulerView, Tenant, Time};

use super::super::admission::{AdmissionController, Attempt, HalfOpenProbe, HandlerAdmission};
use super::super::handler::HandlerId;
use super::opens_soon;

/// The events of one handler that an open circuit breaker blocks. Admission checks treat each of them like a retry.
pub(super) struct Candidates<'a, M> {
    schedule: &'a SchedulerView<'a, M>,
    handler_id: HandlerId,
    queues: Vec<&'a QueueId>,
    now: Time,
}

impl<'a, M> Candidates<'a, M> {
    /// `served` has the queues with waiting events, and their handlers.
    pub(super) fn new(
        schedule: &'a SchedulerView<'a, M>,
        admission: &HandlerAdmission,
        served: &[(&'a QueueId, HandlerId)],
        now: Time,
    ) -> Self {
        let own = served.iter().filter(|(_, id)| *id == admission.id()).map(|(queue, _)| *queue);
        let queues = own.filter(|queue| admission.breaker_applies_to(Attempt::of(queue))).collect();
        Self { schedule, handler_id: admission.id(), queues, now }
    }

    /// Chooses a lane for each open breaker whose next probe is due soon. Returns how many tenants were visited.
    pub(super) fn choose_lanes(&self, admissions: &mut AdmissionController) -> usize {
        let tenants: BTreeSet<_> = self.queues.iter().flat_map(|queue| self.schedule.tenants_in(queue)).collect();
        let tenants = Vec::from_iter(tenants);
        // One breaker for all tenants needs one probe. Otherwise, each tenant with an open breaker needs its own.
        if admissions.get(self.handler_id).is_some_and(HandlerAdmission::is_down) {
            if opens_soon(admissions, self.handler_id, Attempt::Retry, None, self.now) {
                self.choose(admissions, &tenants);
            }
            return tenants.len();
        }
        for tenant in &tenants {
            let is_down = admissions.get(self.handler_id).is_some_and(|admission| admission.is_down_for(tenant));
            if is_down && opens_soon(admissions, self.handler_id, Attempt::Retry, Some(tenant), self.now) {
                self.choose(admissions, &[tenant]);
            }
        }
        tenants.len()
    }

    /// Chooses the lane for the next probe of the circuit breaker that blocks these tenants, which must be sorted.
    fn choose(&self, admissions: &mut AdmissionController, tenants: &[&Tenant]) {
        // All these tenants share one breaker, so any of them serves to look it up.
        let Some(any_tenant) = tenants.first() else { return };
        let Some(breaker) =
            admissions.get(self.handler_id).and_then(|admission| admission.open_breaker_for(any_tenant))
        else {
            return;
        };
        let Some(probe) = breaker.wanted() else { return };
        let earlier_choice = breaker.candidate.clone();
        let probe_time = breaker.next_probe().max(self.now);
        // The rotation continues after the tenant of the last probe.
        let next_in_rotation = tenants.partition_point(|tenant| !breaker.is_ahead(tenant));
        let (behind, ahead) = tenants.split_at(next_in_rotation);
        let mut is_admitted = |tenant: &Tenant| {
            admissions.earliest_start(self.handler_id, Attempt::Retry, Some(tenant), self.now) <= probe_time
        };
        // Keep an earlier choice: its event may take a while to load, and newer events can keep arriving.
        let keeps_earlier_choice = earlier_choice.is_some_and(|(queue, position)| {
            self.queues.contains(&&queue)
                && self.schedule.is_waiting_at(&queue, &position)
                && is_admitted(&position.tenant)
        });
        if keeps_earlier_choice {
            return;
        }
        let round_robin: Vec<_> = ahead.iter().chain(behind).filter(|tenant| is_admitted(tenant)).collect();
        // If no event of the wanted kind waits, fall back from retries to first attempts, or the other way round.
        let lane = if probe == HalfOpenProbe::Repeated {
            let find = |probe| round_robin.iter().find_map(|tenant| self.find(probe, tenant));
            find(probe).or_else(|| find(HalfOpenProbe::Oldest))
        } else {
            round_robin
                .first()
                .and_then(|tenant| self.find(probe, tenant).or_else(|| self.find(HalfOpenProbe::Repeated, tenant)))
        };
        admissions.set_probe_lane(self.handler_id, any_tenant, lane);
    }

    /// Returns the tenant's lane for this kind of probe.
    fn find(&self, probe: HalfOpenProbe, tenant: &Tenant) -> Option<(QueueId, QueuePosition)> {
        let wants_retry = probe == HalfOpenProbe::Repeated;
        let queues = self.queues.iter().filter(|queue| queue.is_retry == wants_retry);
        // Each queue with the tenant's oldest and newest lane in it. `turn` orders lanes across queues.
        let ends = queues.filter_map(|queue| Some((*queue, self.schedule.ends(queue, tenant)?)));
        let (queue, position) = if probe == HalfOpenProbe::Newest {
            ends.map(|(queue, (_, newest))| (queue, newest)).max_by_key(|(_, position)| position.turn)?
        } else {
            ends.map(|(queue, (oldest, _))| (queue, oldest)).min_by_key(|(_, position)| position.turn)?
        };
        Some((queue.clone(), position.clone()))
    }
}

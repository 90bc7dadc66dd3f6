//! Keeps the gates and the rules for retries in step with the workers, and with what operators say.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use waljet_event::{matches_pattern, patterns_overlap};

use super::gate::Gate;
use super::{Dispatch, GateId, Quota, WorkerAddress, stable_hash};
use crate::owner::database::OperatorPauses;
use crate::owner::rules::{Flow, Hurry};

/// New workers make the failed events of a handler due at most once in this time.
const BETWEEN_DEPLOYMENTS: Duration = Duration::from_secs(60);
/// The limits and the outage of a handler without a worker are kept for so long.
const KEPT_WITHOUT_WORKER: Duration = Duration::from_secs(600);

/// For how long a worker wants failing events to be tried, and at most how often.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Patience {
    pub(crate) retry_for: Duration,
    pub(crate) attempts: u32,
}

impl<M> Dispatch<M> {
    /// Applies what the running workers ask for, if they have changed.
    pub(super) fn follow_workers(&mut self, flow: &mut Flow<M>) {
        if !self.workers.take_change() {
            return;
        }
        let mut handlers = BTreeMap::<GateId, (Vec<String>, Vec<Quota>)>::new();
        for handler in self.workers.running().flat_map(|(_, worker)| &worker.options.handlers) {
            let (types, quotas) = handlers.entry(handler.gate).or_default();
            types.extend_from_slice(&handler.types);
            quotas.push(handler.quota);
        }
        self.gates.values_mut().for_each(|gate| gate.has_workers = false);
        for (id, (mut types, quotas)) in handlers {
            types.sort_unstable();
            types.dedup();
            let gate = self.gates.entry(id).or_insert_with(|| Gate::new(id));
            (gate.types, gate.has_workers) = (types, true);
            gate.set_quota(Quota::strictest(&quotas), self.now);
        }
        // Without a worker, the last settings stay: the event that has ended all workers is judged by them.
        if self.workers.running().next().is_some() {
            self.is_fair = self.workers.running().any(|(_, worker)| worker.options.is_fair);
            // During a deployment, an old worker must not make dead letters of events that a new one would still try.
            self.patience = self.workers.running().filter_map(|(_, worker)| worker.options.patience).max();
            self.set_retries(flow);
            self.is_by_tenant = self.is_fair || self.gates.values().any(|gate| gate.quota.is_per_tenant);
        }
        if self.is_by_tenant && !flow.is_by_tenant() {
            flow.tell_tenants_apart();
            self.lookahead.begin_again();
        }
        self.handover.is_outdated = true;
    }

    pub(super) fn set_retries(&self, flow: &mut Flow<M>) {
        let retries = &mut flow.limits.retries;
        retries.retry_for = self.patience.map(|patience| patience.retry_for);
        retries.attempts = self.patience.map_or(self.declared_attempts, |patience| patience.attempts);
    }

    /// A worker has sent its first request. If it has just started, it may have corrected handlers.
    pub(super) fn welcome(&mut self, flow: &mut Flow<M>, address: &WorkerAddress) {
        let Some(worker) = self.workers.all.get(address).filter(|worker| worker.is_running()) else { return };
        if self.handover.former_workers.contains(&stable_hash(address)) || !flow.may_have_failed() {
            return;
        }
        for handler in &worker.options.handlers {
            self.gates.entry(handler.gate).and_modify(|gate| gate.is_deployed = true);
        }
        self.follow_deployments(flow);
    }

    /// Makes the failed events of the handlers due that have got a new worker.
    fn follow_deployments(&mut self, flow: &mut Flow<M>) {
        let mut types = Vec::new();
        for gate in self.gates.values_mut().filter(|gate| gate.next_deployment <= self.now) {
            if take(&mut gate.is_deployed) {
                gate.next_deployment = self.now + BETWEEN_DEPLOYMENTS;
                gate.outage.try_now();
                types.extend_from_slice(&gate.types);
            }
        }
        if !types.is_empty() {
            flow.hurry(Hurry { types, is_after_outage: false });
        }
    }

    /// Takes the pauses of operators, and acts on a run of `waljet consumers resume`.
    pub(super) fn follow_operator(&mut self, flow: &mut Flow<M>, pauses: OperatorPauses) {
        let OperatorPauses { paused_types, resumes, resumed_type } = pauses;
        self.paused_types = paused_types;
        if resumes == self.resumes {
            return;
        }
        // Only the pattern of the last run is known.
        let resumed = if resumes == self.resumes.wrapping_add(1) { resumed_type } else { "*".to_owned() };
        let overlaps = |pattern: &String| patterns_overlap(pattern, &resumed);
        let is_meant = |gate: &&mut Gate| gate.types.is_empty() || gate.types.iter().any(overlaps);
        self.gates.values_mut().filter(is_meant).for_each(Gate::resume);
        flow.hurry(Hurry { types: vec![resumed], is_after_outage: false });
        (self.resumes, self.handover.is_outdated) = (resumes, true);
    }

    /// Returns whether an operator has paused a type.
    pub(super) fn is_paused(&self, kind: &str) -> bool {
        self.paused_types.iter().any(|pattern| matches_pattern(pattern, kind))
    }

    /// Counts the limited calls that workers run, but that are no open tasks of this dispatcher.
    pub(super) fn count_inherited_calls(&mut self) {
        self.inherited.clear();
        for label in self.workers.all.values().flat_map(|worker| &worker.inherited) {
            *self.inherited.entry(*label).or_default() += 1;
        }
    }

    /// Does for the gates what needs no exact time. Call it at each beat.
    pub(super) fn tend_gates(&mut self, flow: &mut Flow<M>) {
        let (now, is_idle) = (self.now, flow.running() == 0 && flow.next_resumption().is_none());
        self.gates.retain(|_, gate| {
            gate.tidy(now);
            if gate.has_workers {
                gate.last_served = now;
            }
            if is_idle && flow.ready_lanes() == 0 {
                gate.contention.end();
            }
            !gate.counters.is_empty() || now - gate.last_served < KEPT_WITHOUT_WORKER
        });
        self.count_inherited_calls();
        self.follow_deployments(flow);
    }
}

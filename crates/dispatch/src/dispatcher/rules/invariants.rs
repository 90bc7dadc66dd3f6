//! What holds between any two calls of the rules. The simulations and the fuzz target check it.

use waljet_engine::rules::Flow;

use super::Dispatch;

impl<M> Dispatch<M> {
    /// Panics unless each counter and each index agrees with what it counts or lists.
    pub(crate) fn check_invariants(&self, flow: &Flow<M>) {
        let at_workers: Vec<_> = self.tasks.all_open().map(|task| (&task.address, task.suspicion)).collect();
        let at_gates: Vec<_> = self.tasks.all_open().map(|task| task.pass).collect();
        let without_verdict: Vec<_> = self.tasks.all().map(|task| task.pass).collect();
        flow.check_invariants();
        self.tasks.check_invariants(flow, self.jobs.held_events());
        self.declared.check_invariants();
        self.workers.check_invariants(&at_workers, self.clock);
        self.gates.check_tasks(&at_gates, &without_verdict);
        self.gates.check_workers(self.workers.handlers(), self.workers.inherited_calls().chain(self.jobs.labels()));
    }

    /// Panics if the last [`Dispatch::assign`] has left an event that can start, because the scheduler has not heard of
    /// a change. It asks a new scheduler, which looks at all queues.
    pub(crate) fn check_nothing_can_start(&mut self, flow: &mut Flow<M>) {
        if self.scheduler.is_resting(self.clock.now) {
            return;
        }
        let (scheduler, ready_lanes) = (std::mem::take(&mut self.scheduler), flow.ready_lanes());
        self.assign_ready(flow, usize::MAX);
        assert_eq!(flow.ready_lanes(), ready_lanes, "the scheduler has overlooked a lane: {scheduler:#?}");
        self.scheduler = scheduler;
    }
}

//! The invariants that hold between any two calls of the rules. The simulations and the fuzz target check them.

use waljet_engine::rules::KeyedScheduler;

use super::Dispatch;

impl<M> Dispatch<M> {
    /// Panics unless each counter and each index agrees with what it counts or lists.
    pub(crate) fn check_invariants(&self, lanes: &KeyedScheduler<M>) {
        let at_workers: Vec<_> = self.tasks.all_open().map(|task| (&task.address, task.crash_count)).collect();
        let permits: Vec<_> = self.tasks.all_open().map(|task| task.permit).collect();
        let undecided: Vec<_> = self.tasks.all().map(|task| task.permit).collect();
        lanes.check_invariants();
        self.tasks.check_invariants(lanes, self.jobs.held_events());
        self.declared.check_invariants();
        self.workers.check_invariants(&at_workers, self.clock);
        self.admissions.check_tasks(&permits, &undecided);
        self.admissions
            .check_workers(self.workers.handlers(), self.workers.inherited_calls().chain(self.jobs.labels()));
    }

    /// Panics if the last [`Dispatch::assign`] left an event that can start, because the scheduler was not notified of
    /// a change. The check runs a fresh scheduler, which examines all queues.
    pub(crate) fn check_nothing_can_start(&mut self, lanes: &mut KeyedScheduler<M>) {
        if self.scheduler.has_deferred_queues(self.clock.now) {
            return;
        }
        let (scheduler, ready_lanes) = (std::mem::take(&mut self.scheduler), lanes.ready_lanes());
        self.assign_ready(lanes, usize::MAX);
        assert_eq!(lanes.ready_lanes(), ready_lanes, "the scheduler has overlooked a lane: {scheduler:#?}");
        self.scheduler = scheduler;
    }
}

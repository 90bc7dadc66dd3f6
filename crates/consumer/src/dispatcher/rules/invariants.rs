//! What holds between any two calls of the rules. The simulations and the fuzz target check it.

use super::Dispatch;
use crate::owner::rules::Flow;

impl<M> Dispatch<M> {
    /// Panics unless each counter and each index agrees with what it counts or lists.
    pub(crate) fn check_invariants(&self, flow: &Flow<M>) {
        let open = self.tasks.all_open();
        flow.check_invariants();
        self.tasks.check_invariants(flow);
        self.declared.check_invariants();
        self.workers.check_invariants(open.clone().map(|task| (&task.address, task.is_suspect)));
        self.gates.check_tasks(open.map(|task| task.pass), self.tasks.all().map(|task| task.pass));
        self.gates.check_workers(self.workers.handlers(), self.workers.inherited_calls());
    }
}

//! Tracks what each replica of a worker is doing, and injects faults as its tasks and responses pass through the proxy.
//!
//! The test *arms* one fault at a time. It fires at the next replica that gets a task or responds to one.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;

use crate::database::DatabaseFaults;
use crate::injector::WorkTime;
use crate::processes::ProcessGroup;
use crate::proxy::{FaultHook, ObservedTask, ProxyAction, TaskResponse};
use crate::report::FaultCounts;

/// A fault that is injected into a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkerFault {
    Kill(Moment),
    /// Stopped until other replicas have done its tasks.
    Stop(Moment),
    /// The database is unavailable for all replicas.
    Outage,
    /// A connection to the database is lost when the handler has returned.
    FailedCommit,
}

/// When a replica is killed or stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    /// The task is being delivered, and its transaction has not begun.
    BeforeTransaction,
    AtWork,
    /// The replica has committed, but the dispatcher does not get its response.
    BeforeResponse,
}

/// Returns the faults of a test, in their order.
pub(super) fn plan(kills: u32, random: &mut fastrand::Rng) -> Vec<WorkerFault> {
    let moments = [Moment::BeforeTransaction, Moment::AtWork, Moment::BeforeResponse];
    let mut faults = moments.map(WorkerFault::Kill).repeat(kills as usize);
    faults.extend([WorkerFault::Outage, WorkerFault::FailedCommit].repeat(kills.div_ceil(2) as usize));
    faults.extend([Moment::BeforeTransaction, Moment::AtWork].map(WorkerFault::Stop));
    random.shuffle(&mut faults);
    faults
}

/// All replicas.
#[derive(Debug)]
pub(super) struct Replicas {
    state: Mutex<ReplicaStates>,
    /// Notified when a fault becomes due in the middle of the work.
    due: Notify,
    database: Arc<DatabaseFaults>,
}

#[derive(Debug, Default)]
pub(super) struct ReplicaStates {
    replicas: Vec<Replica>,
    /// The next fault, until a replica is chosen for it.
    armed: Option<WorkerFault>,
    /// The fault that comes in the middle of the work: when, and to which replica.
    at_work: Option<(Instant, usize, WorkerFault)>,
    /// The replica that is stopped, and since when.
    stopped: Option<(usize, Instant)>,
    /// The events whose worker was killed or suspended. Each such fault costs an attempt, and too many make a dead
    /// letter.
    faulted_events: HashSet<String>,
    /// The events that a worker has reported as done.
    pub(super) done: HashSet<String>,
    pub(super) counts: FaultCounts,
    work_time: WorkTime,
}

#[derive(Debug, Default)]
struct Replica {
    group: Option<ProcessGroup>,
    /// Whether the replica has sent a request since it was started or resumed.
    is_polling: bool,
    is_killed: bool,
    /// The tasks that it has not responded to, by id, and when it got them.
    open: HashMap<String, (ObservedTask, Instant)>,
}

/// The end of a replica's process.
pub(super) struct ReplicaExit {
    pub(super) replica: usize,
    pub(super) was_killed: bool,
}

impl Replicas {
    pub(super) fn new(count: usize, database: Arc<DatabaseFaults>) -> Self {
        let state =
            ReplicaStates { replicas: (0..count).map(|_| Replica::default()).collect(), ..ReplicaStates::default() };
        Self { state: Mutex::new(state), due: Notify::new(), database }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ReplicaStates> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the hook through which a replica's proxy reports its traffic.
    pub(super) fn observer(self: &Arc<Self>, number: usize) -> Arc<dyn FaultHook> {
        Arc::new(Observer { replicas: self.clone(), number })
    }

    /// Waits for a fault that comes in the middle of the work, and injects it.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    pub(super) async fn inject_at_work(&self) {
        let at_work = self.state().at_work;
        let Some((at, number, fault)) = at_work else { return self.due.notified().await };
        tokio::time::sleep_until(at.into()).await;
        let mut state = self.state();
        state.at_work = None;
        state.inject(number, fault);
    }
}

impl ReplicaStates {
    pub(super) fn started(&mut self, number: usize, group: ProcessGroup) {
        self.replicas[number] = Replica { group: Some(group), ..Replica::default() };
    }

    /// Records that a process has exited, and resets its replica. `None` if it is no replica's.
    pub(super) fn ended(&mut self, group: ProcessGroup) -> Option<ReplicaExit> {
        let replica = self.replicas.iter().position(|replica| replica.group == Some(group))?;
        Some(ReplicaExit { replica, was_killed: std::mem::take(&mut self.replicas[replica]).is_killed })
    }

    /// Returns whether each replica is alive, and has asked the dispatcher for tasks.
    pub(super) fn are_all_polling(&self) -> bool {
        self.replicas.iter().all(|replica| replica.is_polling && !replica.is_killed)
    }

    /// Arms a fault, which is injected at the next opportunity. `None` arms nothing.
    pub(super) fn arm(&mut self, fault: Option<WorkerFault>) {
        self.armed = fault;
    }

    /// Returns whether no fault is armed or scheduled any more.
    pub(super) fn has_fired(&self) -> bool {
        self.armed.is_none() && self.at_work.is_none()
    }

    /// Cancels an armed fault, injects a scheduled one at once, and returns since when a replica is suspended, if one
    /// is.
    pub(super) fn disarm(&mut self) -> Option<Instant> {
        self.armed = None;
        if let Some((_, number, fault)) = self.at_work.take() {
            self.inject(number, fault);
        }
        self.stopped.map(|(_, since)| since)
    }

    /// Resumes the suspended replica, if there is one.
    pub(super) fn wake(&mut self) {
        if let Some((number, _)) = self.stopped.take() {
            self.replicas[number].is_polling = false;
            self.replicas[number].group.into_iter().for_each(ProcessGroup::wake);
        }
    }

    /// Takes the armed fault if it fits, and if none of the replica's events has had a fault.
    fn take_armed_fault(&mut self, number: usize, fits: impl Fn(WorkerFault) -> bool) -> Option<WorkerFault> {
        let replica = &self.replicas[number];
        let is_spared = replica.is_killed || replica.events().any(|id| self.faulted_events.contains(id));
        self.armed.take_if(|fault| !is_spared && fits(*fault))
    }

    /// Kills or stops a replica.
    fn inject(&mut self, number: usize, fault: WorkerFault) {
        let replica = &mut self.replicas[number];
        self.faulted_events.extend(replica.events().cloned());
        if matches!(fault, WorkerFault::Stop(_)) {
            replica.group.into_iter().for_each(ProcessGroup::stop);
            self.stopped = Some((number, Instant::now()));
        } else {
            replica.group.into_iter().for_each(ProcessGroup::kill);
            replica.is_killed = true;
            self.counts.killed += 1;
        }
    }
}

impl Replica {
    /// Returns the ids of the events that it works on.
    fn events(&self) -> impl Iterator<Item = &String> {
        self.open.values().flat_map(|(task, _)| &task.events).map(|event| &event.id)
    }
}

/// Observes the connection of one replica.
struct Observer {
    replicas: Arc<Replicas>,
    number: usize,
}

impl FaultHook for Observer {
    fn assigned(&self, tasks: Vec<ObservedTask>) {
        let (mut state, now) = (self.replicas.state(), Instant::now());
        for task in tasks {
            state.counts.delivered += task.events.len() as u64;
            state.replicas[self.number].open.insert(task.id.clone(), (task, now));
        }
        let Some(fault) =
            state.take_armed_fault(self.number, |fault| fault != WorkerFault::Kill(Moment::BeforeResponse))
        else {
            return;
        };
        match fault {
            WorkerFault::Outage => self.replicas.database.begin_outage(),
            WorkerFault::FailedCommit => self.replicas.database.fail_next_commit(),
            WorkerFault::Kill(Moment::AtWork) | WorkerFault::Stop(Moment::AtWork) => {
                state.at_work = Some((now + state.work_time.next_moment(), self.number, fault));
                self.replicas.due.notify_one();
            }
            WorkerFault::Kill(_) | WorkerFault::Stop(_) => state.inject(self.number, fault),
        }
    }

    fn requested(&self, _: &str, responses: &[TaskResponse]) -> ProxyAction {
        let mut state = self.replicas.state();
        state.replicas[self.number].is_polling = true;
        let has_committed = responses.iter().any(TaskResponse::is_done);
        let kill = state
            .take_armed_fault(self.number, |fault| has_committed && fault == WorkerFault::Kill(Moment::BeforeResponse));
        if let Some(kill) = kill {
            state.inject(self.number, kill);
        }
        for response in responses {
            let task = state.replicas[self.number].open.remove(&response.task);
            if let Some((task, since)) = task.filter(|_| response.is_done()) {
                // The time of a task whose worker was stopped says nothing about the handler.
                if !task.events.iter().any(|event| state.faulted_events.contains(&event.id)) {
                    state.work_time.record(since.elapsed());
                }
                state.done.extend(task.events.into_iter().map(|event| event.id));
            }
        }
        if kill.is_some() { ProxyAction::Withhold } else { ProxyAction::Pass }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn task(id: &str, event: &str) -> Vec<ObservedTask> {
        from_value(json!({ "id": id, "events": [{ "id": event }] })).into_iter().collect()
    }

    #[test]
    fn no_event_gets_a_second_fault() {
        let replicas = Arc::new(Replicas::new(3, Arc::default()));
        let kill = Some(WorkerFault::Kill(Moment::BeforeTransaction));
        replicas.state().arm(kill);
        replicas.observer(0).assigned(task("1", "a"));
        assert!(replicas.state().has_fired());
        replicas.state().arm(kill);
        replicas.observer(1).assigned(task("2", "a"));
        assert!(!replicas.state().has_fired());
        replicas.observer(2).assigned(task("3", "b"));
        assert_eq!(replicas.state().counts.killed, 2);
    }

    #[test]
    fn the_answer_that_is_withheld_is_that_of_a_commit() {
        let replicas = Arc::new(Replicas::new(1, Arc::default()));
        let worker = replicas.observer(0);
        replicas.state().arm(Some(WorkerFault::Kill(Moment::BeforeResponse)));
        for (id, outcome, expected) in [("1", "failed", ProxyAction::Pass), ("2", "done", ProxyAction::Withhold)] {
            worker.assigned(task(id, id));
            assert_eq!(worker.requested("", &[TaskResponse { task: id.into(), outcome: outcome.into() }]), expected);
        }
        assert_eq!(replicas.state().done, HashSet::from(["2".to_owned()]));
    }
}

//! What each replica of a worker is doing, and the faults that come as its tasks and answers pass by.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;

use crate::database::DatabaseFaults;
use crate::injector::WorkTime;
use crate::processes::Group;
use crate::proxy::{Answer, Interference, Task, TaskAnswer};
use crate::report::FaultCounts;

/// What is done to a replica.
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
    /// Its ticket is on the way, and its transaction has not begun.
    BeforeTransaction,
    AtWork,
    /// It has committed, and the dispatcher does not get its answer.
    BeforeAnswer,
}

/// Returns the faults of a test, in their order.
pub(super) fn plan(kills: u32, random: &mut fastrand::Rng) -> Vec<WorkerFault> {
    let moments = [Moment::BeforeTransaction, Moment::AtWork, Moment::BeforeAnswer];
    let mut faults = moments.map(WorkerFault::Kill).repeat(kills as usize);
    faults.extend([WorkerFault::Outage, WorkerFault::FailedCommit].repeat(kills.div_ceil(2) as usize));
    faults.extend([Moment::BeforeTransaction, Moment::AtWork].map(WorkerFault::Stop));
    random.shuffle(&mut faults);
    faults
}

/// All replicas.
#[derive(Debug)]
pub(super) struct Replicas {
    state: Mutex<State>,
    /// Notified when a fault becomes due in the middle of the work.
    due: Notify,
    database: Arc<DatabaseFaults>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    replicas: Vec<Replica>,
    /// The next fault, until a replica is chosen for it.
    armed: Option<WorkerFault>,
    /// The fault that comes in the middle of the work: when, and to which replica.
    at_work: Option<(Instant, usize, WorkerFault)>,
    /// The replica that is stopped, and since when.
    stopped: Option<(usize, Instant)>,
    /// The events whose worker was killed or stopped. Each such fault is an attempt, and too many make a dead letter.
    hit: HashSet<String>,
    /// The events of which a worker has said that they are done.
    pub(super) done: HashSet<String>,
    pub(super) counts: FaultCounts,
    work: WorkTime,
}

#[derive(Debug, Default)]
struct Replica {
    group: Option<Group>,
    /// Whether it has sent a request since it was started or woken.
    asks: bool,
    is_killed: bool,
    /// The tasks that it has not answered, by id, and when it got them.
    open: HashMap<String, (Task, Instant)>,
}

/// The end of a replica's process.
pub(super) struct End {
    pub(super) replica: usize,
    pub(super) was_killed: bool,
}

impl Replicas {
    pub(super) fn new(count: usize, database: Arc<DatabaseFaults>) -> Self {
        let state = State { replicas: (0..count).map(|_| Replica::default()).collect(), ..State::default() };
        Self { state: Mutex::new(state), due: Notify::new(), database }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what the proxy of a replica tells about its connection.
    pub(super) fn observer(self: &Arc<Self>, number: usize) -> Arc<dyn Interference> {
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

impl State {
    pub(super) fn started(&mut self, number: usize, group: Group) {
        self.replicas[number] = Replica { group: Some(group), ..Replica::default() };
    }

    pub(super) fn ended(&mut self, group: Group) -> Option<End> {
        let replica = self.replicas.iter().position(|replica| replica.group == Some(group))?;
        Some(End { replica, was_killed: std::mem::take(&mut self.replicas[replica]).is_killed })
    }

    pub(super) fn all_ask(&self) -> bool {
        self.replicas.iter().all(|replica| replica.asks && !replica.is_killed)
    }

    /// Lets the fault come at the next opportunity.
    pub(super) fn arm(&mut self, fault: Option<WorkerFault>) {
        self.armed = fault;
    }

    pub(super) fn has_fired(&self) -> bool {
        self.armed.is_none() && self.at_work.is_none()
    }

    /// Ends the time of a fault, and returns since when a replica is stopped. One that is due comes at once.
    pub(super) fn disarm(&mut self) -> Option<Instant> {
        self.armed = None;
        if let Some((_, number, fault)) = self.at_work.take() {
            self.inject(number, fault);
        }
        self.stopped.map(|(_, since)| since)
    }

    pub(super) fn wake(&mut self) {
        if let Some((number, _)) = self.stopped.take() {
            self.replicas[number].asks = false;
            self.replicas[number].group.into_iter().for_each(Group::wake);
        }
    }

    /// Takes the armed fault if it fits, and if none of the replica's events has had a fault.
    fn take(&mut self, number: usize, fits: impl Fn(WorkerFault) -> bool) -> Option<WorkerFault> {
        let replica = &self.replicas[number];
        let is_spared = replica.is_killed || replica.events().any(|id| self.hit.contains(id));
        self.armed.take_if(|fault| !is_spared && fits(*fault))
    }

    /// Kills or stops a replica.
    fn inject(&mut self, number: usize, fault: WorkerFault) {
        let replica = &mut self.replicas[number];
        self.hit.extend(replica.events().cloned());
        if matches!(fault, WorkerFault::Stop(_)) {
            replica.group.into_iter().for_each(Group::stop);
            self.stopped = Some((number, Instant::now()));
        } else {
            replica.group.into_iter().for_each(Group::kill);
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

/// Sees the connection of one replica.
struct Observer {
    replicas: Arc<Replicas>,
    number: usize,
}

impl Interference for Observer {
    fn assigned(&self, tasks: Vec<Task>) {
        let (mut state, now) = (self.replicas.state(), Instant::now());
        for task in tasks {
            state.counts.delivered += task.events.len() as u64;
            state.replicas[self.number].open.insert(task.id.clone(), (task, now));
        }
        let Some(fault) = state.take(self.number, |fault| fault != WorkerFault::Kill(Moment::BeforeAnswer)) else {
            return;
        };
        match fault {
            WorkerFault::Outage => self.replicas.database.begin_outage(),
            WorkerFault::FailedCommit => self.replicas.database.fail_next_commit(),
            WorkerFault::Kill(Moment::AtWork) | WorkerFault::Stop(Moment::AtWork) => {
                state.at_work = Some((now + state.work.next_moment(), self.number, fault));
                self.replicas.due.notify_one();
            }
            WorkerFault::Kill(_) | WorkerFault::Stop(_) => state.inject(self.number, fault),
        }
    }

    fn requested(&self, _: &str, answers: &[TaskAnswer]) -> Answer {
        let mut state = self.replicas.state();
        state.replicas[self.number].asks = true;
        let has_committed = answers.iter().any(TaskAnswer::is_done);
        let kill = state.take(self.number, |fault| has_committed && fault == WorkerFault::Kill(Moment::BeforeAnswer));
        if let Some(kill) = kill {
            state.inject(self.number, kill);
        }
        for answer in answers {
            let task = state.replicas[self.number].open.remove(&answer.task);
            if let Some((task, since)) = task.filter(|_| answer.is_done()) {
                // The time of a task whose worker was stopped says nothing about the handler.
                if !task.events.iter().any(|event| state.hit.contains(&event.id)) {
                    state.work.learn(since.elapsed());
                }
                state.done.extend(task.events.into_iter().map(|event| event.id));
            }
        }
        if kill.is_some() { Answer::Withhold } else { Answer::Pass }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn task(id: &str, event: &str) -> Vec<Task> {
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
        replicas.state().arm(Some(WorkerFault::Kill(Moment::BeforeAnswer)));
        for (id, outcome, expected) in [("1", "failed", Answer::Pass), ("2", "done", Answer::Withhold)] {
            worker.assigned(task(id, id));
            assert_eq!(worker.requested("", &[TaskAnswer { task: id.into(), outcome: outcome.into() }]), expected);
        }
        assert_eq!(replicas.state().done, HashSet::from(["2".to_owned()]));
    }
}

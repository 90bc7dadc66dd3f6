//! Simulated workers that crash, freeze, time out, respond falsely or lack handlers, and a NATS server that loses their
//! messages.

use std::mem::take;
use std::time::Duration;

use fastrand::Rng;
use waljet_engine::rules::{FailureKind, OnDead};

use super::database::{ClaimResult, SimDatabase, SimTransaction, ticket};
use super::stream::SimMessage;
use crate::dispatcher::rules::{
    Assignment, HandlerSpec, Label, ListedTask, Quota, RetryPolicy, TaskResponse, WorkerAddress, WorkerOptions,
    WorkerRequest, WorkerResponse,
};

const WORKERS: usize = 3;

/// The situations that must each occur at least once across all seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Incident {
    Died,
    FrozeBeforeClaim,
    FrozeAfterClaim,
    WokeUpWithUnreadTasks,
    FalseDone,
    FalseFailure,
    CommittedAfterTimeout,
    CommittedBatch,
    CommittedGroup,
    RefusedAsDone,
    RefusedAsStale,
    TransactionEnded,
    AskedForLaterTry,
    Conflict,
    Recalled,
    LostMessage,
    /// Only with deployments, so it is not in [`Incident::COUNT`].
    CommittedAfterHandover,
}

impl Incident {
    pub(super) const COUNT: usize = Self::LostMessage as usize + 1;
}

#[derive(Debug)]
struct SimTask {
    /// The epoch of the task's owner, and the task's number.
    id: (u64, u64),
    label: Option<Label>,
    topic: u64,
    claims: Vec<SimTransaction>,
    /// Each event as its aggregate, and its number within that aggregate.
    events: Vec<(usize, u32)>,
    is_group: bool,
    is_claimed: bool,
    /// Whether the task has timed out and was reported as failed, although its thread still runs.
    is_abandoned: bool,
}

#[derive(Debug)]
struct SimWorker {
    address: WorkerAddress,
    concurrency: usize,
    options: WorkerOptions,
    tasks: Vec<SimTask>,
    /// The tasks that arrived while the worker was frozen. It reads them after its next request.
    unread: Vec<SimTask>,
    /// The responses for the next request, each with the `id` of its task.
    responses: Vec<((u64, u64), TaskResponse)>,
    is_frozen: bool,
}

#[derive(Debug)]
pub(super) struct SimWorkerSet {
    workers: Vec<SimWorker>,
    /// How many workers have been started, which gives each a new address.
    started: usize,
    /// Whether the faults have ended.
    pub(super) is_calm: bool,
    /// Whether all tasks are long jobs, and dispatchers stop again and again.
    pub(super) has_deployments: bool,
    /// Whether handlers can have `on_dead` and `backoff`.
    has_jobs: bool,
    pub(super) incidents: Vec<Incident>,
}

impl SimWorkerSet {
    pub(super) fn new(random: &mut Rng) -> Self {
        let mut worker_set = Self {
            workers: Vec::new(),
            started: 0,
            is_calm: false,
            has_deployments: false,
            has_jobs: false,
            incidents: Vec::new(),
        };
        (0..WORKERS).for_each(|_| worker_set.start_any(random));
        worker_set
    }

    pub(super) fn begin_deployments(&mut self, random: &mut Rng) {
        self.has_deployments = true;
        self.workers.clear();
        (0..WORKERS).for_each(|_| self.start_any(random));
    }

    pub(super) fn begin_jobs(&mut self, random: &mut Rng) {
        self.has_jobs = true;
        self.workers.clear();
        (0..WORKERS).for_each(|_| self.start_any(random));
    }

    /// Stops injecting faults, and starts a worker that has a handler for each type.
    pub(super) fn end_faults(&mut self, database: &SimDatabase) {
        self.is_calm = true;
        self.workers.iter_mut().for_each(|worker| worker.is_frozen = false);
        self.start_for_all_types(database);
    }

    /// A step of a rolling deployment: a worker dies, and one with all declared types starts.
    pub(super) fn replace_oldest(&mut self, database: &mut SimDatabase) {
        let tasks = self.workers.remove(0).tasks;
        tasks.iter().flat_map(|task| &task.claims).for_each(|claim| _ = database.roll_back(*claim));
        self.start_for_all_types(database);
    }

    /// Rolls back a release: only workers with this type are left.
    pub(super) fn roll_back_to(&mut self, pattern: &str, database: &mut SimDatabase) {
        for worker in take(&mut self.workers) {
            worker.tasks.iter().flat_map(|task| &task.claims).for_each(|claim| _ = database.roll_back(*claim));
            let handlers = vec![HandlerSpec::new(vec![pattern.to_owned()], Duration::from_secs(30), 1)].into();
            self.start(2, WorkerOptions { handlers, ..WorkerOptions::default() });
        }
    }

    pub(super) fn start_for_all_types(&mut self, database: &SimDatabase) {
        let patterns = database.types.iter().map(|declared| vec![declared.range.pattern.clone()]);
        let handlers =
            patterns.map(|types| HandlerSpec::new(types, Duration::from_secs(30), 1)).collect::<Vec<_>>().into();
        self.start(2, WorkerOptions { handlers, ..WorkerOptions::default() });
    }

    /// Starts a worker with random handlers and options.
    fn start_any(&mut self, random: &mut Rng) {
        let mut handlers = Vec::new();
        for pattern in ["order.paid", "order.*", "user.created", "late"] {
            let timeout = Duration::from_secs(if random.u8(..12) == 0 || self.has_deployments { 600 } else { 5 });
            let quota = Quota {
                rate: (random.u8(..6) == 0).then(|| ["30/m", "20/s"][random.usize(..2)].parse().unwrap()),
                burst: (random.u8(..3) == 0).then_some(3),
                max_running: (random.u8(..6) == 0).then(|| random.usize(1..3)),
                is_per_tenant: random.u8(..8) == 0,
            };
            // Each release may give a handler another type.
            let types = [pattern].into_iter().chain((random.u8(..4) == 0).then_some("user.created"));
            let mut handler = HandlerSpec {
                quota,
                has_groups: !quota.is_limited() && random.bool(),
                limit: (random.u8(..5) == 0).then(|| "shared".to_owned()),
                retry_policy: (random.u8(..6) == 0).then_some(RetryPolicy { retry_for: None, attempts: 3 }),
                ..HandlerSpec::new(types.map(str::to_owned).collect(), timeout, random.usize(1..5))
            };
            if self.has_jobs && random.u8(..4) > 0 {
                handler.on_dead = OnDead::Pass;
                handler.backoff = random.bool().then_some(Duration::from_millis(300));
                handler.retry_policy = Some(RetryPolicy { retry_for: None, attempts: random.u32(1..3) });
            }
            handlers.extend((random.u8(..5) < 3).then_some(handler));
        }
        let max_silence = Duration::from_secs([6, 6, 6, 20, 20, 60][random.usize(..6)]);
        let retry_policy =
            random.bool().then(|| RetryPolicy { retry_for: Some(Duration::from_secs(random.u64(1..20))), attempts: 9 });
        let options =
            WorkerOptions { handlers: handlers.into(), max_silence, is_fair: random.u8(..8) == 0, retry_policy };
        self.start(random.usize(1..4), options);
    }

    fn start(&mut self, concurrency: usize, options: WorkerOptions) {
        self.started += 1;
        let address = self.started.to_string().into();
        let tasks = Vec::new();
        let unread = Vec::new();
        let responses = Vec::new();
        self.workers.push(SimWorker { address, concurrency, options, tasks, unread, responses, is_frozen: false });
    }

    /// A worker returns the tasks that it has not started.
    pub(super) fn recall(&mut self, address: &WorkerAddress) {
        for worker in self.workers.iter_mut().filter(|worker| worker.address == *address && !worker.is_frozen) {
            for task in worker.tasks.extract_if(.., |task| !task.is_claimed && !task.is_abandoned) {
                worker.responses.push((task.id, TaskResponse::Returned));
                self.incidents.push(Incident::Recalled);
            }
        }
    }

    /// Kills, freezes, resizes or unfreezes a random worker.
    pub(super) fn inject_random_event(&mut self, database: &mut SimDatabase, random: &mut Rng) {
        let index = random.usize(..self.workers.len());
        let worker = &mut self.workers[index];
        match random.u8(..10) {
            0 | 1 => {
                let tasks = self.workers.swap_remove(index).tasks;
                tasks.iter().flat_map(|task| &task.claims).for_each(|claim| _ = database.roll_back(*claim));
                self.incidents.push(Incident::Died);
                self.start_any(random);
            }
            2..5 => {
                worker.is_frozen = true;
                let incident = |task: &SimTask| {
                    if task.is_claimed { Incident::FrozeAfterClaim } else { Incident::FrozeBeforeClaim }
                };
                self.incidents.extend(worker.tasks.iter().map(incident));
            }
            5 => worker.concurrency = random.usize(..3),
            _ => worker.is_frozen = false,
        }
    }

    /// Returns the requests that reach the owner with this epoch.
    pub(super) fn requests(&mut self, epoch: u64, random: &mut Rng) -> Vec<(WorkerAddress, WorkerRequest)> {
        // A task of this owner is listed by its number, and one of another owner by its ticket.
        let number = |(owner, number): (u64, u64)| (owner == epoch).then_some(number);
        let former = |(owner, number): (u64, u64)| (owner != epoch).then(|| ticket(owner, number).into());
        let listed = |task: &SimTask| ListedTask {
            number: number(task.id),
            id: former(task.id),
            label: task.label,
            topic: Some(task.topic),
        };
        let mut requests = Vec::new();
        for worker in self.workers.iter_mut().filter(|worker| !worker.is_frozen) {
            // The event that a response names may be the wrong one, or none of its task.
            let worker_response = |(id, response)| {
                Some(WorkerResponse {
                    task: number(id)?,
                    response,
                    event: random.bool().then(|| random.usize(..4)),
                    stack: None,
                })
            };
            let former_responses = worker
                .responses
                .iter()
                .filter_map(|(id, response)| Some((former(*id)?, response.clone().into())))
                .collect();
            let responses = take(&mut worker.responses).into_iter().filter_map(worker_response);
            let request = WorkerRequest {
                concurrency: worker.concurrency,
                options: worker.options.clone(),
                working: worker.tasks.iter().filter(|task| !task.is_abandoned).map(listed).collect(),
                responses: responses.collect(),
                former_responses,
            };
            self.incidents.extend((!worker.unread.is_empty()).then_some(Incident::WokeUpWithUnreadTasks));
            worker.tasks.append(&mut worker.unread);
            // One request in 30 is lost, together with its responses.
            if self.is_calm || random.u8(..30) > 0 {
                requests.push((worker.address.clone(), request));
            }
        }
        requests
    }

    /// Delivers a task to its worker. Returns false if NATS reports "no responders", which it does for only half of the
    /// tasks for a dead worker.
    pub(super) fn receive(&mut self, epoch: u64, assignment: &Assignment<SimMessage>, random: &mut Rng) -> bool {
        let Some(worker) = self.workers.iter_mut().find(|worker| worker.address == assignment.address) else {
            return random.bool();
        };
        let Assignment { task, events, .. } = assignment;
        let handler = &worker.options.handlers[assignment.handler];
        assert!(events.len() <= handler.batch);
        assert!(!handler.has_groups || events.iter().all(|work| work.message.tenant == events[0].message.tenant));
        let is_handled = |kind: &str| handler.types.iter().any(|pattern| waljet_event::matches_pattern(pattern, kind));
        assert!(events.iter().all(|work| is_handled(&work.kind)));
        if !self.is_calm && random.u8(..40) == 0 {
            self.incidents.push(Incident::LostMessage);
            return true;
        }
        let tasks = if worker.is_frozen { &mut worker.unread } else { &mut worker.tasks };
        tasks.push(SimTask {
            id: (epoch, *task),
            label: assignment.label,
            topic: assignment.topic,
            claims: events.iter().map(|work| SimTransaction { epoch, task: *task, location: work.location }).collect(),
            events: events.iter().filter_map(|work| work.message.event).collect(),
            is_group: handler.has_groups,
            is_claimed: false,
            is_abandoned: false,
        });
        true
    }

    /// Takes one task a step further.
    pub(super) fn step(&mut self, database: &mut SimDatabase, random: &mut Rng) {
        let index = random.usize(..self.workers.len());
        let worker = &mut self.workers[index];
        if worker.is_frozen || worker.tasks.is_empty() {
            return;
        }
        let index = random.usize(..worker.tasks.len());
        let task = &mut worker.tasks[index];
        // The roll decides the task's fate: 2 is a timeout, and `SimTask::step` has the others. `u8::MAX` is no fault.
        let dice = if self.is_calm { u8::MAX } else { random.u8(..30) };
        let is_slow = (task.is_abandoned && dice > 1) || (self.has_deployments && random.u8(..8) > 0);
        if is_slow && !self.is_calm {
            return;
        }
        if dice == 2 {
            task.is_abandoned = true;
            return worker.responses.push((task.id, TaskResponse::Failed(FailureKind::TimedOut, String::new())));
        }
        let Some(response) = task.step(database, dice, &mut self.incidents) else { return };
        let task = worker.tasks.swap_remove(index);
        worker.responses.extend((!task.is_abandoned).then_some((task.id, response)));
    }
}

impl SimTask {
    /// Claims, fails or commits. Returns the response if the task has ended.
    ///
    /// Before the claim, a `dice` of 3 returns the task. After it, 3 reports success without a commit, 7 reports a
    /// failure after a commit, and 4 to 6 and 8 to 10 are honest failures of different kinds.
    fn step(&mut self, database: &mut SimDatabase, dice: u8, incidents: &mut Vec<Incident>) -> Option<TaskResponse> {
        let failed = |failure| Some(TaskResponse::Failed(failure, String::new()));
        if !self.is_claimed {
            if dice == 3 {
                return Some(TaskResponse::Returned);
            }
            let claim = database.claim(&self.claims);
            self.is_claimed = claim == ClaimResult::New;
            incidents.push(match claim {
                ClaimResult::New | ClaimResult::Waits => return None,
                ClaimResult::Done => Incident::RefusedAsDone,
                ClaimResult::TakenOver => Incident::RefusedAsStale,
            });
            return failed(FailureKind::Worker);
        }
        // One event in seven cannot be processed until the chaos is over.
        let is_poison =
            dice < u8::MAX && self.events.iter().any(|event| (event.0 + event.1 as usize).is_multiple_of(7));
        if is_poison || (3..7).contains(&dice) || (8..11).contains(&dice) {
            self.claims.iter().for_each(|claim| _ = database.roll_back(*claim));
            incidents.extend((dice == 3).then_some(Incident::FalseDone));
            incidents.extend((dice == 8).then_some(Incident::Conflict));
            incidents.extend((dice == 9).then_some(Incident::AskedForLaterTry));
            return match dice {
                3 => Some(TaskResponse::Done),
                4 => failed(FailureKind::Server),
                5 => failed(FailureKind::Rejected),
                8 => failed(FailureKind::Conflict),
                9 | 10 => failed(FailureKind::RetryLater { after: Duration::from_millis(300), pause: dice == 10 }),
                _ => failed(FailureKind::Event),
            };
        }
        if !self.claims.iter().zip(&self.events).all(|(claim, event)| database.commit(*claim, *event)) {
            incidents.push(Incident::TransactionEnded);
            return failed(FailureKind::Server);
        }
        incidents.extend(self.is_abandoned.then_some(Incident::CommittedAfterTimeout));
        incidents.extend((self.id.0 < database.epoch).then_some(Incident::CommittedAfterHandover));
        let kind = if self.is_group { Incident::CommittedGroup } else { Incident::CommittedBatch };
        incidents.extend((self.events.len() > 1).then_some(kind));
        incidents.extend((dice == 7).then_some(Incident::FalseFailure));
        if dice == 7 { failed(FailureKind::Rejected) } else { Some(TaskResponse::Done) }
    }
}

//! A service with workers that follow the protocol, and a clock that is fine enough for rates.
//!
//! The other simulations show that no fault loses or repeats an event. This one shows *when* events start: it records
//! each call that a provider gets, also across takeovers. The limits of memory are the real ones.

mod backlogs;
mod deployments;
mod fairness;
mod jobs;
mod limits;
mod neighbours;
mod outages;
mod quotas;
mod releases;
mod sharing;
mod skipping;

use std::collections::VecDeque;
use std::time::Duration;

use waljet_engine::database::{OwnerStatus, TypeState};
use waljet_engine::rules::{Failure, Flow, Limits, Retries, Time, Work};

use super::database::{Claim, Database, Transaction, ticket};
use super::stream::{Message, Stream};
use crate::dispatcher::rules::{
    Answer, Answered, Assignment, Dispatch, Handler, Listed, Quota, Request, RetryPolicy, RunningJobs, Stop,
    WorkerAddress, WorkerOptions,
};

const STEP: Duration = Duration::from_millis(10);
const STEPS_IN_A_SECOND: u32 = 100;
/// The time from the death of a dispatcher until another one is the owner.
const TAKEOVER: Duration = Duration::from_millis(300);
/// How many messages the scout reads in a step, and how many commands the database does.
const SCOUTED: usize = 500;
const COMMANDS: usize = 2;
const THREE_DAYS: Duration = Duration::from_secs(3 * 86_400);

/// A call of a handler.
#[derive(Clone, Debug)]
struct Call {
    at: Time,
    message: Message,
    attempt: u32,
    is_last_attempt: bool,
    /// The aggregates of all its events.
    aggregates: Vec<usize>,
    /// How many calls for the same type run at that moment, with this one, and how many of them have its tenant.
    running: usize,
    running_for_tenant: usize,
}

/// Says for a call how long it takes, and how it fails if it does.
type Provider = Box<dyn FnMut(&Call) -> (Duration, Option<Failure>)>;

struct Task {
    epoch: u64,
    assignment: Assignment<Message>,
    /// Once it has started: when it ends, and how it fails.
    end: Option<(Time, Option<Failure>)>,
}

impl Task {
    fn claims(&self) -> Vec<Transaction> {
        let claim = |location| Transaction { epoch: self.epoch, task: self.assignment.task, location };
        self.assignment.events.iter().map(|work| claim(work.location)).collect()
    }

    fn message(&self) -> &Message {
        &self.assignment.events[0].message
    }
}

struct Worker {
    address: WorkerAddress,
    concurrency: usize,
    options: WorkerOptions,
    running: Vec<Task>,
    queue: VecDeque<Task>,
    answers: Vec<(u64, u64, Answer)>,
    next_request: Time,
    server: u32,
}

impl Worker {
    /// Returns its next request as the owner with this epoch reads it, if it is time for one.
    fn request(&mut self, owner: Option<u64>, now: Time) -> Option<Request> {
        if self.answers.is_empty() && now < self.next_request {
            return None;
        }
        self.next_request = now + seconds(2);
        let listed = |Task { epoch, assignment, .. }: &Task| Listed {
            number: (Some(*epoch) == owner).then_some(assignment.task),
            id: (Some(*epoch) != owner).then(|| ticket(*epoch, assignment.task).into()),
            label: assignment.label,
            topic: Some(assignment.topic),
        };
        let working = self.running.iter().chain(&self.queue).map(listed).collect();
        let (mut answers, mut former_answers) = (Vec::new(), Vec::new());
        for (epoch, task, answer) in self.answers.drain(..) {
            if Some(epoch) == owner {
                answers.push(Answered { task, answer, event: None, stack: None });
            } else {
                former_answers.push((ticket(epoch, task).into(), answer.into()));
            }
        }
        Some(Request { concurrency: self.concurrency, options: self.options.clone(), working, answers, former_answers })
    }

    fn return_queue(&mut self) {
        self.answers.extend(self.queue.drain(..).map(|task| (task.epoch, task.assignment.task, Answer::Returned)));
    }
}

struct Owner {
    epoch: u64,
    flow: Flow<Message>,
    rules: Dispatch<Message>,
    read: u64,
    is_stopping: bool,
}

struct Service {
    now: Time,
    steps: u32,
    stream: Stream,
    database: Database,
    owner: Option<Owner>,
    next_owner: Time,
    /// The NATS server of the owner and of new workers.
    server: u32,
    /// The dispatchers that only report about their long jobs, with their servers.
    former_owners: Vec<(u32, RunningJobs)>,
    /// The type whose handler claims its ticket only at its end.
    without_transaction: Option<&'static str>,
    workers: Vec<Worker>,
    started_workers: u32,
    provider: Provider,
    calls: Vec<Call>,
    /// The most events that were in the database at once.
    most_stored: usize,
    /// How often events have come back from the database.
    loads: usize,
}

fn handler(pattern: &str) -> Handler {
    Handler::new(vec![pattern.to_owned()], Duration::from_secs(30), 1)
}

fn limited(pattern: &str, rate: Option<&str>, max_running: Option<usize>, is_per_tenant: bool) -> Handler {
    Handler {
        quota: Quota { rate: rate.map(|rate| rate.parse().unwrap()), burst: None, max_running, is_per_tenant },
        ..handler(pattern)
    }
}

/// Returns the options of a library's worker with these handlers.
fn options(handlers: &[Handler]) -> WorkerOptions {
    let retry_policy = Some(RetryPolicy { retry_for: Some(THREE_DAYS), attempts: u32::MAX });
    WorkerOptions { handlers: handlers.to_vec().into(), retry_policy, ..WorkerOptions::default() }
}

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

impl Service {
    /// Returns one with two workers, each of which runs eight tasks at once.
    fn new(options: &WorkerOptions, provider: impl FnMut(&Call) -> (Duration, Option<Failure>) + 'static) -> Self {
        let mut database = Database::new(1);
        database.types = vec![TypeState::new("*", None)];
        database.attempts = 15;
        let mut service = Self {
            now: Time::ZERO,
            steps: 0,
            stream: Stream::new(0),
            database,
            owner: None,
            next_owner: Time::ZERO,
            server: 0,
            former_owners: Vec::new(),
            without_transaction: None,
            workers: Vec::new(),
            started_workers: 0,
            provider: Box::new(provider),
            calls: Vec::new(),
            most_stored: 0,
            loads: 0,
        };
        (0..2).for_each(|_| service.start_worker(8, options));
        service.pass(seconds(3));
        service
    }

    fn start_worker(&mut self, concurrency: usize, options: &WorkerOptions) {
        self.started_workers += 1;
        self.workers.push(Worker {
            address: self.started_workers.to_string().into(),
            concurrency,
            options: options.clone(),
            running: Vec::new(),
            queue: VecDeque::new(),
            answers: Vec::new(),
            // The workers do not send their heartbeats at the same moment.
            next_request: self.now + ms(u64::from(self.started_workers) * 700 % 2000),
            server: self.server,
        });
    }

    fn publish(&mut self, kind: &'static str, tenant: Option<usize>, aggregates: impl IntoIterator<Item = usize>) {
        aggregates.into_iter().for_each(|aggregate| self.stream.publish_as(aggregate, kind, tenant));
    }

    fn kill_dispatcher(&mut self) {
        self.owner = None;
        self.next_owner = self.now + TAKEOVER;
    }

    fn stop_dispatcher(&mut self, stop: Stop) {
        let owner = self.owner.as_mut().unwrap();
        owner.is_stopping = true;
        owner.rules.stop(stop, self.now);
    }

    /// Ends the process of a worker, with its transactions.
    fn kill_worker(&mut self, index: usize) -> Worker {
        let dead = self.workers.remove(index);
        dead.running.iter().flat_map(Task::claims).for_each(|claim| _ = self.database.roll_back(claim));
        dead
    }

    fn status(&self) -> OwnerStatus {
        self.owner.as_ref().unwrap().rules.status()
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// Returns how long it takes until a condition holds.
    fn until(&mut self, holds: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        while !holds(self) {
            assert!(self.now - start < seconds(3600), "it does not happen: {:?}", self.status());
            self.step();
        }
        self.now - start
    }

    /// Returns how long it takes until an aggregate has had a call.
    fn until_called(&mut self, aggregate: usize) -> Duration {
        let is_for_it = |call: &Call| call.message.event.is_some_and(|event| event.0 == aggregate);
        self.until(|service| service.calls.iter().rev().take_while(|call| call.at == service.now).any(is_for_it))
    }

    /// Returns how long it takes until all events are done, and checks that each has one effect, in order.
    fn finish(&mut self) -> Duration {
        let events = self.stream.messages.len();
        let took = self.until(|service| service.database.effects.len() >= events);
        let mut last = vec![0; self.stream.events.len()];
        for (aggregate, event) in &self.database.effects {
            last[*aggregate] += 1;
            assert_eq!(last[*aggregate], *event, "an effect of aggregate {aggregate}");
        }
        took
    }

    /// Returns the most of some calls that have begun within one window.
    fn most_calls_in(&self, window: Duration, counts: impl Fn(&Call) -> bool) -> usize {
        let times: Vec<_> = self.calls.iter().filter(|call| counts(call)).map(|call| call.at).collect();
        let from = |(index, start): (usize, &Time)| times.partition_point(|time| *time < *start + window) - index;
        times.iter().enumerate().map(from).max().unwrap_or_default()
    }

    fn step(&mut self) {
        self.now += STEP;
        self.steps += 1;
        self.end_calls();
        if self.owner.is_none() && self.now >= self.next_owner {
            let (epoch, opened) = self.database.take_over();
            let read = opened.done_to.sequence;
            let mut flow = Flow::new(opened, Limits::new(usize::MAX, Retries::default()));
            let rules = Dispatch::new(&mut flow, self.database.beginning(self.now));
            self.owner = Some(Owner { epoch, flow, rules, read, is_stopping: false });
        }
        self.report_jobs();
        if let Some(mut owner) = self.owner.take() {
            self.hear(&mut owner);
            self.dispatch(&mut owner);
            self.owner = Some(owner);
        }
        if let Some(owner) = self.owner.take_if(|owner| owner.is_stopping && owner.rules.is_drained()) {
            let (handover, jobs) = owner.rules.leave(self.now);
            self.database.hand_over(owner.epoch, handover, self.now);
            self.former_owners.push((self.server, jobs));
            self.next_owner = self.now + TAKEOVER;
        }
        self.begin_calls();
        self.most_stored = self.most_stored.max(self.database.stored());
    }

    fn end_calls(&mut self) {
        for worker in &mut self.workers {
            let has_ended = |task: &mut Task| task.end.is_some_and(|(at, _)| at <= self.now);
            for task in worker.running.extract_if(.., has_ended).collect::<Vec<_>>() {
                let events = task.assignment.events.iter().filter_map(|work| work.message.event);
                if self.without_transaction == Some(task.message().kind) {
                    self.database.claim(&task.claims());
                }
                let answer = if let Some((_, Some(failure))) = task.end {
                    task.claims().into_iter().for_each(|claim| _ = self.database.roll_back(claim));
                    Answer::Failed(failure, "it has failed".to_owned())
                } else if task.claims().into_iter().zip(events).all(|(claim, event)| self.database.commit(claim, event))
                {
                    Answer::Done
                } else {
                    Answer::Failed(Failure::Server, "its transaction was ended".to_owned())
                };
                worker.answers.push((task.epoch, task.assignment.task, answer));
            }
        }
    }

    fn hear(&mut self, owner: &mut Owner) {
        for worker in self.workers.iter_mut().filter(|worker| worker.server == self.server) {
            if let Some(request) = worker.request(Some(owner.epoch), self.now) {
                owner.rules.hear(&mut owner.flow, &worker.address, request, self.now);
            }
        }
    }

    fn report_jobs(&mut self) {
        for (server, jobs) in &mut self.former_owners {
            for worker in self.workers.iter_mut().filter(|worker| worker.server == *server) {
                if let Some(request) = worker.request(None, self.now) {
                    jobs.hear(&worker.address, &request);
                }
            }
            if self.steps.is_multiple_of(STEPS_IN_A_SECOND) {
                jobs.beat();
                self.database.report_jobs(jobs.take_reports());
            }
        }
    }

    fn dispatch(&mut self, Owner { epoch, flow, rules, read, is_stopping }: &mut Owner) {
        let now = self.now;
        let database = &mut self.database;
        if self.steps.is_multiple_of(STEPS_IN_A_SECOND) {
            // With the real limits of memory, a check after each step would take most of the time.
            rules.check_invariants(flow);
            rules.beat(flow, now);
            database.digest.add_report(rules);
            rules.declared(flow, database.declaration());
            database.due(*epoch, now).iter().for_each(|key| flow.due(key));
            flow.counted(database.stored());
            database.heartbeat(*epoch, flow.done_to(), &rules.rows_to_keep(flow.done_to().sequence));
        }
        super::dispatcher::search(rules, &self.stream, || 200);
        if let Some(change) = rules.next_coverage_change(flow) {
            rules.declared(flow, database.change_coverage(*epoch, change, self.stream.clock));
        }
        if let Some(changes) = rules.begin_job_sync() {
            rules.finish_job_sync(flow, database.sync_jobs(*epoch, changes));
        }
        if let Some(locations) = rules.begin_check(flow) {
            let committed = database.committed(&locations);
            rules.finish_check(flow, &committed, now);
        }
        if let Some(handover) = rules.take_handover(now) {
            rules.note_wait_log(database.hand_over(*epoch, handover, now));
        }
        while flow.make_room(now)
            && rules.wants_message(flow)
            && let Some(message) = self.stream.next(*read)
        {
            *read = message.position.sequence;
            rules.read(flow, message.arrived(), message.position.stored_at);
        }
        for _ in 0..SCOUTED {
            let Some(message) = rules.scout_after(flow).and_then(|after| self.stream.next(after)) else { break };
            rules.sight(flow, message.sighting());
        }
        for _ in 0..COMMANDS {
            let Some(command) = flow.command() else { break };
            let ready_lanes = flow.ready_lanes();
            database.answer(*epoch, &command, flow, now);
            self.loads += usize::from(flow.ready_lanes() > ready_lanes);
        }
        let recalled = rules.take_recalls();
        self.workers.iter_mut().filter(|worker| recalled.contains(&worker.address)).for_each(Worker::return_queue);
        let assignments = if *is_stopping { Vec::new() } else { rules.assign(flow, now, usize::MAX) };
        if assignments.iter().any(|assignment| assignment.is_watched) {
            database.hand_over(*epoch, rules.take_handover(now).unwrap(), now);
        }
        database.digest.add(&recalled);
        database.digest.add_assignments(&assignments);
        database.digest.add_plans(rules, flow);
        for assignment in assignments {
            match self.workers.iter_mut().find(|worker| worker.address == assignment.address) {
                Some(worker) => worker.queue.push_back(Task { epoch: *epoch, assignment, end: None }),
                None => rules.undelivered(assignment.task),
            }
        }
    }

    fn begin_calls(&mut self) {
        for index in 0..self.workers.len() {
            while self.workers[index].running.len() < self.workers[index].concurrency
                && let Some(mut task) = self.workers[index].queue.pop_front()
            {
                if self.database.claim(&task.claims()) != Claim::New {
                    self.workers[index].answers.push((task.epoch, task.assignment.task, Answer::Returned));
                    continue;
                }
                let message = task.message().clone();
                if self.without_transaction == Some(message.kind) {
                    task.claims().into_iter().for_each(|claim| _ = self.database.roll_back(claim));
                }
                let all = self.workers.iter().flat_map(|worker| &worker.running).map(Task::message);
                let of_type: Vec<_> = all.filter(|other| other.kind == message.kind).collect();
                let running_for_tenant = 1 + of_type.iter().filter(|other| other.tenant == message.tenant).count();
                let Work { attempt, is_last_attempt, .. } = task.assignment.events[0];
                let aggregates = task.assignment.events.iter().filter_map(|work| Some(work.message.event?.0)).collect();
                let (at, running) = (self.now, 1 + of_type.len());
                let call = Call { at, message, attempt, is_last_attempt, aggregates, running, running_for_tenant };
                let (takes, failure) = (self.provider)(&call);
                task.end = Some((self.now + takes, failure));
                self.calls.push(call);
                self.workers[index].running.push(task);
            }
        }
    }
}

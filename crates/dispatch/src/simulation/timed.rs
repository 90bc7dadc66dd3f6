//! A simulated service with well-behaved workers, and a clock that is fine enough to test rate limits.
//!
//! The other simulations show that no fault loses or repeats an event. This one checks *when* events start: it records
//! each call that reaches a *provider*, the external service behind a handler, also across takeovers. It uses the real
//! memory limits.
//!
//! Tests use this notation. `publish(type, tenant, aggregates)` publishes one event per listed aggregate. A provider
//! returns how long a call takes, and its failure, if any. An event is `(aggregate, number)`, with numbers from 1.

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
use waljet_engine::rules::{FailureKind, KeyedScheduler, Retries, SchedulerLimits, Time, Work};

use super::database::{ClaimResult, SimDatabase, SimTransaction, ticket};
use super::stream::{SimMessage, SimStream};
use crate::dispatcher::rules::{
    Assignment, Dispatch, HandlerSpec, ListedTask, Quota, RetryPolicy, RunningJobs, Stop, TaskResponse, WorkerAddress,
    WorkerOptions, WorkerRequest, WorkerResponse,
};

const STEP_DURATION: Duration = Duration::from_millis(10);
const STEPS_IN_A_SECOND: u32 = 100;
/// The time from the death of a dispatcher until another one is the owner.
const TAKEOVER_DELAY: Duration = Duration::from_millis(300);
/// How many messages the lookahead scan reads in a step, and how many commands the database executes in a step.
const LOOKAHEAD_PER_STEP: usize = 500;
const COMMANDS_PER_STEP: usize = 2;
const RETRY_PERIOD: Duration = Duration::from_secs(3 * 86_400);

/// A call of a handler.
#[derive(Clone, Debug)]
struct Call {
    at: Time,
    message: SimMessage,
    attempt: u32,
    is_last_attempt: bool,
    /// The aggregates of all events of the call.
    aggregates: Vec<usize>,
    /// How many calls for the same type run at that moment, with this one, and how many of them have its tenant.
    running: usize,
    running_for_tenant: usize,
}

/// Returns how long a call takes, and its failure if it fails.
type Provider = Box<dyn FnMut(&Call) -> (Duration, Option<FailureKind>)>;

struct TimedTask {
    epoch: u64,
    assignment: Assignment<SimMessage>,
    /// Set once the task has started: when it ends, and its failure if it fails.
    end: Option<(Time, Option<FailureKind>)>,
}

impl TimedTask {
    fn claims(&self) -> Vec<SimTransaction> {
        let claim = |location| SimTransaction { epoch: self.epoch, task: self.assignment.task, location };
        self.assignment.events.iter().map(|work| claim(work.location)).collect()
    }

    fn message(&self) -> &SimMessage {
        &self.assignment.events[0].message
    }
}

struct TimedWorker {
    address: WorkerAddress,
    concurrency: usize,
    options: WorkerOptions,
    running: Vec<TimedTask>,
    queue: VecDeque<TimedTask>,
    /// The responses for the next request, each with the epoch of its task's owner and the task's number.
    responses: Vec<(u64, u64, TaskResponse)>,
    next_request: Time,
    /// The NATS server to which the worker is connected. Only a dispatcher on that server gets its requests.
    server: u32,
}

impl TimedWorker {
    /// Returns the worker's next request, if one is due. `owner` is the epoch of the dispatcher that parses it, or
    /// `None` for one that has released the consumer.
    fn request(&mut self, owner: Option<u64>, now: Time) -> Option<WorkerRequest> {
        if self.responses.is_empty() && now < self.next_request {
            return None;
        }
        self.next_request = now + seconds(2);
        let listed = |TimedTask { epoch, assignment, .. }: &TimedTask| ListedTask {
            number: (Some(*epoch) == owner).then_some(assignment.task),
            id: (Some(*epoch) != owner).then(|| ticket(*epoch, assignment.task).into()),
            label: assignment.label,
            topic: Some(assignment.topic),
        };
        let working = self.running.iter().chain(&self.queue).map(listed).collect();
        let (mut responses, mut former_responses) = (Vec::new(), Vec::new());
        for (epoch, task, response) in self.responses.drain(..) {
            if Some(epoch) == owner {
                responses.push(WorkerResponse { task, response, event: None, stack: None });
            } else {
                former_responses.push((ticket(epoch, task).into(), response.into()));
            }
        }
        Some(WorkerRequest {
            concurrency: self.concurrency,
            options: self.options.clone(),
            working,
            responses,
            former_responses,
        })
    }

    fn return_queue(&mut self) {
        self.responses
            .extend(self.queue.drain(..).map(|task| (task.epoch, task.assignment.task, TaskResponse::Returned)));
    }
}

struct TimedOwner {
    epoch: u64,
    lanes: KeyedScheduler<SimMessage>,
    rules: Dispatch<SimMessage>,
    /// The sequence of the last message that was read.
    read: u64,
    is_stopping: bool,
}

struct TimedService {
    now: Time,
    steps: u32,
    stream: SimStream,
    database: SimDatabase,
    owner: Option<TimedOwner>,
    /// When the next dispatcher takes over, if there is no owner.
    next_owner: Time,
    /// The NATS server of the owner and of new workers.
    server: u32,
    /// The dispatchers that only report about their long jobs, with their servers.
    former_owners: Vec<(u32, RunningJobs)>,
    /// The type whose handler claims its ticket only at its end.
    without_transaction: Option<&'static str>,
    workers: Vec<TimedWorker>,
    started_workers: u32,
    provider: Provider,
    calls: Vec<Call>,
    /// The peak number of events in the database.
    max_stored: usize,
    /// How often events have come back from the database.
    loads: usize,
}

/// Returns a handler without limits or batches, with a timeout of 30 s.
fn handler(pattern: &str) -> HandlerSpec {
    HandlerSpec::new(vec![pattern.to_owned()], Duration::from_secs(30), 1)
}

/// Returns a handler with a `rate` and `max_running`, which count for each tenant or for all together.
fn limited(pattern: &str, rate: Option<&str>, max_running: Option<usize>, is_per_tenant: bool) -> HandlerSpec {
    HandlerSpec {
        quota: Quota { rate: rate.map(|rate| rate.parse().unwrap()), burst: None, max_running, is_per_tenant },
        ..handler(pattern)
    }
}

/// Returns the options of a worker with these handlers, which retries for `RETRY_PERIOD` without a limit on attempts.
fn options(handlers: &[HandlerSpec]) -> WorkerOptions {
    let retry_policy = Some(RetryPolicy { retry_for: Some(RETRY_PERIOD), attempts: u32::MAX });
    WorkerOptions { handlers: handlers.to_vec().into(), retry_policy, ..WorkerOptions::default() }
}

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

impl TimedService {
    /// Returns a service with two workers, each of which runs eight tasks at once. Its clock is then at three seconds.
    fn new(options: &WorkerOptions, provider: impl FnMut(&Call) -> (Duration, Option<FailureKind>) + 'static) -> Self {
        let mut database = SimDatabase::new(1);
        database.types = vec![TypeState::new("*", None)];
        database.attempts = 15;
        let mut service = Self {
            now: Time::ZERO,
            steps: 0,
            stream: SimStream::new(0),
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
            max_stored: 0,
            loads: 0,
        };
        (0..2).for_each(|_| service.start_worker(8, options));
        service.advance(seconds(3));
        service
    }

    fn start_worker(&mut self, concurrency: usize, options: &WorkerOptions) {
        self.started_workers += 1;
        self.workers.push(TimedWorker {
            address: self.started_workers.to_string().into(),
            concurrency,
            options: options.clone(),
            running: Vec::new(),
            queue: VecDeque::new(),
            responses: Vec::new(),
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
        self.next_owner = self.now + TAKEOVER_DELAY;
    }

    fn stop_dispatcher(&mut self, stop: Stop) {
        let owner = self.owner.as_mut().unwrap();
        owner.is_stopping = true;
        owner.rules.stop(stop, self.now);
    }

    /// Ends the process of a worker, with its transactions.
    fn kill_worker(&mut self, index: usize) -> TimedWorker {
        let dead = self.workers.remove(index);
        dead.running.iter().flat_map(TimedTask::claims).for_each(|claim| _ = self.database.roll_back(claim));
        dead
    }

    fn status(&self) -> OwnerStatus {
        self.owner.as_ref().unwrap().rules.status()
    }

    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// Advances the time until a condition holds, and returns how long that took. Fails after an hour.
    fn until(&mut self, condition: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        while !condition(self) {
            assert!(self.now - start < seconds(3600), "it does not happen: {:?}", self.status());
            self.step();
        }
        self.now - start
    }

    /// Advances the time until the next call for an aggregate starts, and returns how long that took.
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

    /// Returns the highest number of matching calls that started within any one window.
    fn max_calls_in(&self, window: Duration, counts: impl Fn(&Call) -> bool) -> usize {
        let times: Vec<_> = self.calls.iter().filter(|call| counts(call)).map(|call| call.at).collect();
        let from = |(index, start): (usize, &Time)| times.partition_point(|time| *time < *start + window) - index;
        times.iter().enumerate().map(from).max().unwrap_or_default()
    }

    fn step(&mut self) {
        self.now += STEP_DURATION;
        self.steps += 1;
        self.end_calls();
        if self.owner.is_none() && self.now >= self.next_owner {
            let (epoch, opened) = self.database.take_over();
            let read = opened.done_to.sequence;
            let mut lanes = KeyedScheduler::new(opened, SchedulerLimits::new(usize::MAX, Retries::default()));
            let rules = Dispatch::new(&mut lanes, self.database.initial_state(self.now));
            self.owner = Some(TimedOwner { epoch, lanes, rules, read, is_stopping: false });
        }
        self.report_jobs();
        if let Some(mut owner) = self.owner.take() {
            self.handle_request(&mut owner);
            self.dispatch(&mut owner);
            self.owner = Some(owner);
        }
        if let Some(owner) = self.owner.take_if(|owner| owner.is_stopping && owner.rules.is_drained()) {
            let (handover, jobs) = owner.rules.release(self.now);
            self.database.hand_over(owner.epoch, handover, self.now);
            self.former_owners.push((self.server, jobs));
            self.next_owner = self.now + TAKEOVER_DELAY;
        }
        self.begin_calls();
        self.max_stored = self.max_stored.max(self.database.stored());
    }

    /// Commits or rolls back the calls whose time is over, and queues their responses.
    fn end_calls(&mut self) {
        for worker in &mut self.workers {
            let has_ended = |task: &mut TimedTask| task.end.is_some_and(|(at, _)| at <= self.now);
            for task in worker.running.extract_if(.., has_ended).collect::<Vec<_>>() {
                let events = task.assignment.events.iter().filter_map(|work| work.message.event);
                if self.without_transaction == Some(task.message().kind) {
                    self.database.claim(&task.claims());
                }
                let response = if let Some((_, Some(failure))) = task.end {
                    task.claims().into_iter().for_each(|claim| _ = self.database.roll_back(claim));
                    TaskResponse::Failed(failure, "it has failed".to_owned())
                } else if task.claims().into_iter().zip(events).all(|(claim, event)| self.database.commit(claim, event))
                {
                    TaskResponse::Done
                } else {
                    TaskResponse::Failed(FailureKind::Server, "its transaction was ended".to_owned())
                };
                worker.responses.push((task.epoch, task.assignment.task, response));
            }
        }
    }

    fn handle_request(&mut self, owner: &mut TimedOwner) {
        for worker in self.workers.iter_mut().filter(|worker| worker.server == self.server) {
            if let Some(request) = worker.request(Some(owner.epoch), self.now) {
                owner.rules.handle_request(&mut owner.lanes, &worker.address, request, self.now);
            }
        }
    }

    /// Lets the former owners receive the heartbeats of their long jobs, and report them each second.
    fn report_jobs(&mut self) {
        for (server, jobs) in &mut self.former_owners {
            for worker in self.workers.iter_mut().filter(|worker| worker.server == *server) {
                if let Some(request) = worker.request(None, self.now) {
                    jobs.handle_request(&worker.address, &request);
                }
            }
            if self.steps.is_multiple_of(STEPS_IN_A_SECOND) {
                jobs.tick();
                self.database.report_jobs(jobs.take_reports());
            }
        }
    }

    /// Does the owner's work of one step: the tick if it is due, the database jobs, reading, and assigning tasks.
    fn dispatch(&mut self, TimedOwner { epoch, lanes, rules, read, is_stopping }: &mut TimedOwner) {
        let now = self.now;
        let database = &mut self.database;
        if self.steps.is_multiple_of(STEPS_IN_A_SECOND) {
            // With the real limits of memory, a check after each step would take most of the time.
            rules.check_invariants(lanes);
            rules.tick(lanes, now);
            database.digest.add_report(rules);
            rules.apply_declaration(lanes, database.declaration());
            database.due(*epoch, now).iter().for_each(|key| lanes.mark_due(key));
            lanes.set_stored_count(database.stored());
            database.heartbeat(*epoch, lanes.done_to(), &rules.rows_to_keep(lanes.done_to().sequence));
        }
        super::dispatcher::search(rules, &self.stream, || 200);
        if let Some(change) = rules.next_coverage_change(lanes) {
            rules.apply_declaration(lanes, database.change_coverage(*epoch, change, self.stream.clock));
        }
        if let Some(changes) = rules.begin_job_sync() {
            rules.finish_job_sync(lanes, database.sync_jobs(*epoch, changes));
        }
        if let Some(locations) = rules.begin_check(lanes) {
            let committed = database.committed(&locations);
            rules.finish_check(lanes, &committed, now);
        }
        if let Some(handover) = rules.take_handover(now) {
            rules.note_wait_log(database.hand_over(*epoch, handover, now));
        }
        while lanes.try_free_capacity(now)
            && rules.wants_message(lanes)
            && let Some(message) = self.stream.next(*read)
        {
            *read = message.position.sequence;
            rules.read(lanes, message.arrived(), message.position.stored_at);
        }
        for _ in 0..LOOKAHEAD_PER_STEP {
            let Some(message) = rules.lookahead_start(lanes).and_then(|after| self.stream.next(after)) else { break };
            rules.add_lookahead_entry(lanes, message.lookahead_entry());
        }
        for _ in 0..COMMANDS_PER_STEP {
            let Some(command) = lanes.next_command() else { break };
            let ready_lanes = lanes.ready_lanes();
            database.respond(*epoch, &command, lanes, now);
            self.loads += usize::from(lanes.ready_lanes() > ready_lanes);
        }
        let recalled = rules.take_recalls();
        self.workers.iter_mut().filter(|worker| recalled.contains(&worker.address)).for_each(TimedWorker::return_queue);
        let assignments = if *is_stopping { Vec::new() } else { rules.assign(lanes, now, usize::MAX) };
        if assignments.iter().any(|assignment| assignment.is_watched) {
            database.hand_over(*epoch, rules.take_handover(now).unwrap(), now);
        }
        database.digest.add(&recalled);
        database.digest.add_assignments(&assignments);
        database.digest.add_plans(rules, lanes);
        for assignment in assignments {
            match self.workers.iter_mut().find(|worker| worker.address == assignment.address) {
                Some(worker) => worker.queue.push_back(TimedTask { epoch: *epoch, assignment, end: None }),
                None => rules.undelivered(assignment.task),
            }
        }
    }

    /// Lets the workers claim their queued tasks and call the provider, as far as they have free slots.
    fn begin_calls(&mut self) {
        for index in 0..self.workers.len() {
            while self.workers[index].running.len() < self.workers[index].concurrency
                && let Some(mut task) = self.workers[index].queue.pop_front()
            {
                if self.database.claim(&task.claims()) != ClaimResult::New {
                    self.workers[index].responses.push((task.epoch, task.assignment.task, TaskResponse::Returned));
                    continue;
                }
                let message = task.message().clone();
                // A handler without a transaction holds no claim while it runs. It claims again in `end_calls`.
                if self.without_transaction == Some(message.kind) {
                    task.claims().into_iter().for_each(|claim| _ = self.database.roll_back(claim));
                }
                let all = self.workers.iter().flat_map(|worker| &worker.running).map(TimedTask::message);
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

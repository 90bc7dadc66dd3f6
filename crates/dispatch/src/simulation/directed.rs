//! Hand-written scenarios with workers: cases that random runs rarely reach, or that check more than "once and in
//! order".
//!
//! Tests publish events by listing their aggregates, so `[0, 0, 1]` is two events of aggregate 0 and one of
//! aggregate 1. An event is written as `(aggregate, number)`, with numbers from 1. A worker is
//! `(address, concurrency, handler)`.

mod groups;
mod silence;

use std::ops::Range;
use std::time::Duration;

use waljet_engine::database::TypeState;
use waljet_engine::protocol::DEFAULT_SILENCE_TIMEOUT;
use waljet_engine::rules::{FailedTry, FailureKind, KeyedScheduler, Retries, SchedulerLimits, Time};

use super::database::{ClaimResult, SimDatabase, SimTransaction};
use super::stream::{SimMessage, SimStream};
use crate::dispatcher::rules::{
    Assignment, Dispatch, HandlerSpec, ListedTask, TaskResponse, WorkerOptions, WorkerRequest,
};

/// One dispatcher whose servers respond at once.
struct Scene {
    stream: SimStream,
    /// The sequence of the last message that was read.
    read: u64,
    database: SimDatabase,
    lanes: KeyedScheduler<SimMessage>,
    rules: Dispatch<SimMessage>,
    /// The workers that send requests, each with its concurrency.
    workers: Vec<(&'static str, usize, HandlerSpec)>,
    /// What these workers ask for.
    max_silence: Duration,
    /// The assigned tasks that the test has not yet taken with `next_task`.
    given: Vec<Assignment<SimMessage>>,
    /// The tasks that workers list as unfinished, each as the worker's address and the task's number.
    pending: Vec<(String, u64)>,
    now: Time,
    /// Whether rows of `waljet.consumer_done` are kept for old tickets. One test turns that off, to show why they are.
    keeps_rows: bool,
}

/// Returns a handler that takes up to `batch` events at once, with a timeout of this many seconds.
fn handler(pattern: &str, batch: usize, seconds: u64) -> HandlerSpec {
    HandlerSpec::new(vec![pattern.to_owned()], Duration::from_secs(seconds), batch)
}

fn failure() -> TaskResponse {
    TaskResponse::Failed(FailureKind::Event, "no".to_owned())
}

impl Scene {
    /// Returns a scene in which each event has this many attempts, and 100 events fit into memory.
    fn new(attempts: u32, workers: &[(&'static str, usize, HandlerSpec)]) -> Self {
        let mut database = SimDatabase::new(1);
        let limits =
            SchedulerLimits { queued: 100, window: 200, ..SchedulerLimits::new(usize::MAX, Retries::default()) };
        let mut lanes = KeyedScheduler::new(database.take_over().1, limits);
        database.types = vec![TypeState::new("*", None)];
        database.attempts = attempts;
        Self {
            rules: Dispatch::new(&mut lanes, database.initial_state(Time::ZERO)),
            stream: SimStream::new(300),
            read: 0,
            database,
            lanes,
            workers: workers.to_vec(),
            max_silence: DEFAULT_SILENCE_TIMEOUT,
            given: Vec::new(),
            pending: Vec::new(),
            now: Time::ZERO,
            keeps_rows: true,
        }
    }

    fn publish(&mut self, aggregates: impl IntoIterator<Item = usize>) {
        aggregates.into_iter().for_each(|aggregate| self.stream.publish(aggregate));
    }

    /// Advances the time by this many seconds.
    fn advance(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.rules.tick(&mut self.lanes, self.now);
            self.database.digest.add_report(&self.rules);
            self.database.due(1, self.now).iter().for_each(|key| self.lanes.mark_due(key));
            (0..10).for_each(|_| self.step());
            let position = self.lanes.done_to();
            let keep = if self.keeps_rows { self.rules.rows_to_keep(position.sequence) } else { Vec::new() };
            assert!(self.database.heartbeat(1, position, &keep));
        }
    }

    /// Advances by 100 ms: each worker sends a request, and the dispatcher checks commits, reads and assigns tasks.
    fn step(&mut self) {
        self.now += Time::from_millis(100);
        for (address, concurrency, handler) in self.workers.clone() {
            let working = self.pending.iter().filter(|task| task.0 == address);
            let working = working.map(|task| ListedTask { number: Some(task.1), ..ListedTask::default() }).collect();
            let options =
                WorkerOptions { handlers: vec![handler].into(), max_silence: self.max_silence, ..Default::default() };
            let request = WorkerRequest { concurrency, options, working, ..WorkerRequest::default() };
            self.rules.handle_request(&mut self.lanes, &address.into(), request, self.now);
        }
        if let Some(locations) = self.rules.begin_check(&self.lanes) {
            let committed = self.database.committed(&locations);
            self.rules.finish_check(&mut self.lanes, &committed, self.now);
        }
        while self.lanes.try_free_capacity(self.now)
            && self.rules.wants_message(&self.lanes)
            && let Some(message) = self.stream.next(self.read)
        {
            self.read = message.position.sequence;
            self.rules.read(&mut self.lanes, message.arrived(), 0);
        }
        while let Some(message) = self.rules.lookahead_start(&self.lanes).and_then(|after| self.stream.next(after)) {
            self.rules.add_lookahead_entry(&self.lanes, message.lookahead_entry());
        }
        while let Some(command) = self.lanes.next_command() {
            self.database.respond(1, &command, &mut self.lanes, self.now);
        }
        let given = self.rules.assign(&mut self.lanes, self.now, usize::MAX);
        self.rules.check_nothing_can_start(&mut self.lanes);
        self.rules.check_invariants(&self.lanes);
        self.database.digest.add_assignments(&given);
        self.database.digest.add_plans(&self.rules, &self.lanes);
        self.pending.extend(given.iter().map(|task| (task.address.to_string(), task.task)));
        self.given.extend(given);
    }

    /// Waits for the next task.
    fn next_task(&mut self) -> Assignment<SimMessage> {
        for _ in 0..60 {
            if !self.given.is_empty() {
                return self.given.remove(0);
            }
            self.advance(1);
        }
        panic!("no task came");
    }

    /// Claims and commits. Returns whether the claim has succeeded.
    fn commit(&mut self, task: &Assignment<SimMessage>) -> bool {
        let claim = |location| SimTransaction { epoch: 1, task: task.task, location };
        let claims: Vec<_> = task.events.iter().map(|work| claim(work.location)).collect();
        self.database.claim(&claims) == ClaimResult::New
            && claims.iter().zip(events(task)).all(|(claim, event)| self.database.commit(*claim, event))
    }

    fn respond(&mut self, task: &Assignment<SimMessage>, response: TaskResponse) {
        self.pending.retain(|(_, number)| *number != task.task);
        self.rules.end(task.task, response);
    }

    fn succeed(&mut self, task: &Assignment<SimMessage>) {
        assert!(self.commit(task));
        self.respond(task, TaskResponse::Done);
    }

    /// For this many seconds, the events of some aggregates break their database connections, and all others succeed.
    fn interrupt(&mut self, aggregates: Range<usize>, seconds: u32) {
        for _ in 0..seconds {
            self.advance(1);
            for task in std::mem::take(&mut self.given) {
                if aggregates.contains(&events(&task)[0].0) {
                    self.respond(&task, TaskResponse::Failed(FailureKind::Server, "interrupted".to_owned()));
                } else {
                    self.succeed(&task);
                }
            }
        }
    }

    /// Lets this many events of each aggregate wait in the database for a worker.
    fn store(&mut self, aggregates: Range<usize>, events: usize) {
        let stored = self.database.stored() + aggregates.len() * events;
        self.workers = vec![("old", 1, handler("other", 1, 30))];
        (0..events).for_each(|_| self.publish(aggregates.clone()));
        self.advance(10);
        assert_eq!(self.database.stored(), stored);
    }
}

/// Returns the events of a task, each as `(aggregate, number)`.
fn events(task: &Assignment<SimMessage>) -> Vec<(usize, u32)> {
    task.events.iter().filter_map(|work| work.message.event).collect()
}

/// A task is lost or returned, and a second one commits its event. Only the lost task's ticket could still be claimed.
#[test]
fn a_row_is_kept_for_the_ticket_of_a_lost_task_but_not_for_that_of_a_returned_one() {
    for (response, is_kept) in [(TaskResponse::Lost, true), (TaskResponse::Returned, false)] {
        let mut scene = Scene::new(3, &[("one", 1, handler("*", 1, 30))]);
        scene.publish([0]);
        let first = scene.next_task();
        scene.respond(&first, response);
        let second = scene.next_task();
        scene.succeed(&second);
        scene.advance(2);
        assert_eq!(scene.database.is_done(first.events[0].location), is_kept);
    }
}

/// The only worker is busy, and 30 more events of the same aggregate precede the event of another one.
#[test]
fn little_is_read_ahead_until_a_worker_has_free_capacity() {
    let mut scene = Scene::new(3, &[("one", 1, handler("*", 1, 30))]);
    scene.publish([0]);
    scene.next_task();
    scene.publish([0; 30].into_iter().chain([1]));
    scene.advance(2);
    assert_eq!(scene.read, 1 + 12, "the task, and an eighth of the memory");
    scene.workers.push(("two", 1, handler("*", 1, 30)));
    assert_eq!(events(&scene.next_task())[0].0, 1, "it gets the event behind the long lane");
}

/// One worker finishes 20 independent events. Each commit check covers fewer tasks as fewer events are left.
#[test]
fn answers_share_a_query_only_while_the_workers_have_other_events() {
    let mut scene = Scene::new(3, &[("one", 1, handler("*", 1, 30))]);
    scene.publish(0..20);
    scene.advance(1);
    let mut queries = Vec::new();
    while let Some(task) = scene.given.pop() {
        scene.succeed(&task);
        scene.given = scene.rules.assign(&mut scene.lanes, scene.now, usize::MAX);
        if let Some(locations) = scene.rules.begin_check(&scene.lanes) {
            queries.push(locations.len());
            scene.rules.finish_check(&mut scene.lanes, &locations.into_iter().collect(), scene.now);
        }
    }
    assert_eq!(queries, [1, 4, 3, 3, 2, 2, 1, 1, 1, 1, 1]);
}

/// A worker freezes, another one commits its event, and then the first one tries to commit, too.
#[test]
fn a_worker_that_wakes_up_after_the_position_has_passed_its_event_has_no_effect() {
    let effects = |keeps_rows| {
        let mut scene = Scene { keeps_rows, ..Scene::new(3, &[("frozen", 1, handler("*", 1, 30))]) };
        scene.publish([0]);
        let old = scene.next_task();
        scene.workers = vec![("other", 1, handler("*", 1, 30))];
        let new = scene.next_task();
        scene.succeed(&new);
        scene.advance(2);
        assert_eq!(scene.database.position.sequence, 1);
        scene.commit(&old);
        scene.database.effects.len()
    };
    assert_eq!((effects(true), effects(false)), (1, 2), "with the rows that are kept, and without");
}

/// The worker says "done" without committing, and the event comes again. Then it commits but reports a failure, and the
/// next event comes.
#[test]
fn the_database_decides_against_the_answer() {
    let mut scene = Scene::new(3, &[("a", 1, handler("*", 1, 30))]);
    scene.publish([0, 0]);
    let first = scene.next_task();
    scene.respond(&first, TaskResponse::Done);
    let again = scene.next_task();
    assert_eq!((events(&again), again.events[0].attempt), (vec![(0, 1)], 2));
    assert!(scene.commit(&again));
    scene.respond(&again, TaskResponse::Failed(FailureKind::Rejected, "no".to_owned()));
    assert_eq!(events(&scene.next_task()), [(0, 2)]);
}

/// One worker fails every task, and another one none, for 90 events of 30 aggregates.
#[test]
fn a_broken_worker_makes_no_dead_letters_and_gets_few_events() {
    for attempts in [1, 2] {
        let mut scene = Scene::new(attempts, &[("broken", 1, handler("*", 1, 30)), ("good", 8, handler("*", 1, 30))]);
        scene.publish((0..90).map(|event| event % 30));
        let mut failures = 0;
        while scene.database.effects.len() < 90 {
            let task = scene.next_task();
            if &*task.address == "good" {
                scene.succeed(&task);
            } else {
                failures += 1;
                scene.respond(&task, failure());
            }
        }
        assert!((1..20).contains(&failures) && scene.database.dead_letters().is_empty(), "{failures}");
    }
}

/// A batch of four events fails. After that, the first event of aggregate 0 always fails, and aggregate 1 succeeds.
#[test]
fn the_events_of_a_failed_batch_come_singly_and_only_that_counts() {
    let mut scene = Scene::new(2, &[("a", 1, handler("*", 100, 30))]);
    scene.publish([0, 1, 0, 1]);
    let batch = scene.next_task();
    assert_eq!(events(&batch), [(0, 1), (0, 2), (1, 1), (1, 2)]);
    scene.respond(&batch, failure());
    let mut attempts = Vec::new();
    while attempts.len() < 2 || scene.database.effects.len() < 2 {
        let task = scene.next_task();
        assert_eq!(task.events.len(), 1);
        if events(&task)[0].0 == 0 {
            attempts.push(task.events[0].attempt);
            scene.respond(&task, failure());
        } else {
            scene.succeed(&task);
        }
    }
    scene.advance(2);
    assert_eq!((attempts, scene.database.dead_letters()), (vec![1, 2], vec![2]));
}

/// Six workers run one after the other, and each dies when it gets the event of aggregate 0. Four other events succeed.
#[test]
fn an_event_that_ends_each_worker_is_a_dead_letter_and_those_beside_it_are_not() {
    let mut scene = Scene::new(2, &[]);
    scene.publish(0..5);
    for address in ["a", "b", "c", "d", "e", "f"] {
        scene.workers = vec![(address, 8, handler("*", 1, 30))];
        for _ in 0..20 {
            scene.advance(1);
            let tasks = std::mem::take(&mut scene.given);
            if tasks.iter().any(|task| events(task) == [(0, 1)]) {
                break;
            }
            tasks.iter().for_each(|task| scene.succeed(task));
        }
        scene.workers.clear();
        scene.advance(10);
        scene.given.clear();
    }
    assert_eq!((scene.database.dead_letters().len(), scene.database.effects.len()), (1, 4));
}

/// The event of aggregate 1 follows 500 events of aggregate 0, five times as many as fit into memory.
#[test]
fn a_long_aggregate_does_not_keep_others_from_being_read() {
    let mut scene = Scene::new(3, &[("a", 2, handler("*", 1, 30))]);
    scene.publish([0; 500].into_iter().chain([1]));
    while !scene.database.effects.contains(&(1, 1)) {
        let task = scene.next_task();
        scene.succeed(&task);
    }
    assert!(scene.database.effects.len() < 10, "{:?}", scene.database.effects);
}

/// 500 events, of one aggregate or of 20, always break their database connection. The event after them has to succeed.
#[test]
fn events_that_always_end_their_connection_do_not_keep_others_from_being_read() {
    for aggregates in [1, 20] {
        let mut scene = Scene::new(3, &[("a", 100, handler("*", 1, 30))]);
        scene.publish((0..500).map(|event| event % aggregates).chain([20]));
        scene.interrupt(0..20, 60);
        assert_eq!(scene.database.effects, [(20, 1)], "behind {aggregates} aggregates");
    }
}

/// Like the previous test, but without a dispatcher: the keyed scheduler alone has to read all 501 messages.
#[test]
fn nor_do_they_with_handlers_in_the_same_process() {
    let mut scene = Scene::new(3, &[]);
    scene.publish([0; 500].into_iter().chain([1]));
    let Scene { stream, mut read, mut lanes, .. } = scene;
    for now in (0..60).map(Time::from_secs) {
        while lanes.try_free_capacity(now)
            && let Some(message) = stream.next(read)
        {
            read = message.position.sequence;
            lanes.accept_message(message.arrived());
        }
        while lanes.next_command().is_some() {
            lanes.on_stored();
        }
        while let Some(work) = lanes.start_next(now) {
            lanes.record_failure(&work.key, FailedTry::new(FailureKind::Server, String::new()), now);
        }
    }
    assert_eq!(read, 501);
}

/// Every task fails with a server error for a minute. Nothing could overtake, so the stream is not read to its end.
#[test]
fn in_an_outage_of_all_workers_most_events_stay_in_the_stream() {
    let mut scene = Scene::new(3, &[("a", 100, handler("*", 1, 30))]);
    scene.publish(0..300);
    scene.interrupt(0..300, 60);
    assert!(scene.read < 300 && scene.database.dead_letters().is_empty(), "{}", scene.read);
}

/// 200 aggregates have three events each in the database, and the only worker runs one task at a time.
#[test]
fn stored_events_are_loaded_only_as_far_as_there_is_room() {
    let mut scene = Scene::new(3, &[]);
    scene.store(0..200, 3);
    scene.workers = vec![("a", 1, handler("*", 1, 30))];
    scene.next_task();
    assert!(scene.lanes.ready_lanes() <= 50, "{} are in memory", scene.lanes.ready_lanes());
}

/// 200 aggregates wait in the database, twice as many as fit into memory. Each gets a task, although no task ends.
#[test]
fn stored_events_behind_slow_handlers_leave_the_room_to_other_aggregates() {
    let mut scene = Scene::new(3, &[]);
    scene.store(0..200, 3);
    scene.workers = vec![("a", 200, handler("*", 1, 600))];
    scene.advance(30);
    assert_eq!(scene.given.len(), 200);
}

/// The stored events of 60 aggregates always break their connection. One more stored event and a new one succeed.
#[test]
fn stored_events_that_always_end_their_connection_leave_the_room_to_other_aggregates() {
    let mut scene = Scene::new(3, &[]);
    scene.store(0..60, 2);
    scene.store(60..61, 1);
    scene.workers = vec![("a", 100, handler("*", 1, 30))];
    scene.publish([61]);
    scene.interrupt(0..60, 60);
    scene.database.effects.sort_unstable();
    assert_eq!(scene.database.effects, [(60, 1), (61, 1)]);
}

/// A task with a timeout of 600 s runs for 590 s. Its event is stored first, so the position does not wait for it.
#[test]
fn the_position_passes_an_event_whose_handler_may_take_long() {
    let mut scene = Scene::new(3, &[("a", 2, handler("*", 1, 600))]);
    scene.publish([0]);
    let task = scene.next_task();
    scene.advance(590);
    assert_eq!((scene.database.position.sequence, scene.given.len()), (1, 0));
    scene.succeed(&task);
}

/// An event with a single attempt finds no worker, then one without its handler, and finally one with it.
#[test]
fn an_event_without_a_handler_waits_in_the_database_and_that_is_no_attempt() {
    let mut scene = Scene::new(1, &[]);
    scene.publish([0]);
    scene.advance(60);
    assert_eq!(scene.database.stored(), 0, "without any worker, it stays in the stream");
    scene.workers.push(("old", 1, handler("other", 1, 30)));
    scene.advance(60);
    assert_eq!((scene.database.position.sequence, scene.database.stored()), (1, 1));
    assert_eq!(scene.rules.status().unserved_types, ["*"]);
    scene.workers.push(("new", 1, handler("*", 1, 30)));
    let task = scene.next_task();
    assert_eq!((&*task.address, task.events[0].attempt), ("new", 1));
}

/// An `order.created` without a handler blocks an `order.paid`, until the declared `*` is narrowed to `order.paid`.
#[test]
fn the_waiting_events_of_a_dropped_type_let_their_aggregate_continue() {
    let mut scene = Scene::new(1, &[("a", 1, handler("order.paid", 1, 30))]);
    scene.publish([0, 0]);
    scene.advance(10);
    assert_eq!((scene.database.stored(), scene.given.len()), (2, 0));
    scene.database.types[0].range.pattern = "order.paid".to_owned();
    scene.rules.apply_declaration(&mut scene.lanes, scene.database.declaration());
    assert_eq!((events(&scene.next_task()), scene.database.stored()), (vec![(0, 2)], 1));
}

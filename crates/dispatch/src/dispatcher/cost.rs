//! A benchmark test which checks that the dispatcher's CPU cost per event does not grow with the size of a service.
//!
//! Valgrind counts the instructions spent in the rules and in parsing requests. So the test also catches a linear
//! search that somebody adds later, and does not depend on the speed of the machine.

#![allow(clippy::print_stdout, reason = "a test reports by printing")]

use std::collections::VecDeque;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use waljet_engine::database::{Declaration, Subscription, TypeState};
use waljet_engine::rules::{Arrived, KeyedScheduler, Opened, Position, Retries, SchedulerLimits, Time};

use super::known_handlers::KnownHandlers;
use super::rules::{Dispatch, InitialState, WorkerAddress};
use super::transport::read_request;

const TEST: &str = "dispatcher::cost::long::the_work_for_an_event_does_not_grow_with_the_service";
/// Names the shape that a process under valgrind runs.
const SHAPE_VARIABLE: &str = "WALJET_COST_SHAPE";
/// The events before the count begins, and those that are counted.
const WARM_UP: u64 = 2_000;
const COUNTED: u64 = 2_000;
/// The time between two requests, and the maximum number of tasks that each one responds to.
const REQUEST_INTERVAL: Duration = Duration::from_micros(800);
const RESPONSES: usize = 4;
/// Sorted collections make a large service somewhat more expensive. A search of all types costs ten times as much.
const MAX_GROWTH: f64 = 2.0;

/// The size of a simulated service.
#[derive(Clone, Copy)]
struct Shape {
    name: &'static str,
    types: u64,
    /// Whether each type has a handler of its own. Otherwise, there is one for `*`.
    has_handlers: bool,
    /// The number of tenants. With more than one, they are served round-robin.
    tenants: u64,
    workers: usize,
    /// The events that wait all the time, behind the rate of another handler.
    waiting: u64,
    batch: usize,
}

const PLAIN: Shape =
    Shape { name: "plain", types: 1, has_handlers: false, tenants: 1, workers: 2, waiting: 0, batch: 1 };
const SHAPES: [Shape; 7] = [
    PLAIN,
    Shape { name: "1,000 types", types: 1_000, ..PLAIN },
    Shape { name: "1,000 types in batches", types: 1_000, batch: 2, ..PLAIN },
    Shape { name: "1,000 handlers", types: 999, has_handlers: true, ..PLAIN },
    Shape { name: "10,000 tenants", tenants: 10_000, ..PLAIN },
    Shape { name: "500 workers", workers: 500, ..PLAIN },
    Shape { name: "1,200 waiting events", waiting: 1_200, ..PLAIN },
];

struct FakeWorker {
    address: WorkerAddress,
    tasks: VecDeque<u64>,
}

/// A dispatcher with an endless backlog, whose servers respond at once.
struct CostScenario {
    shape: Shape,
    lanes: KeyedScheduler<()>,
    rules: Dispatch<()>,
    known_handlers: KnownHandlers,
    /// The list of handlers, as JSON.
    handlers: String,
    workers: Vec<FakeWorker>,
    /// How many requests were processed, how many events were read, and how many of those are done.
    steps: u32,
    read: u64,
    done: u64,
}

impl CostScenario {
    fn new(shape: Shape) -> Self {
        let patterns: Vec<_> =
            if shape.has_handlers { (0..shape.types).map(kind).collect() } else { vec!["*".to_owned()] };
        let handlers_by_pattern = patterns.iter().map(|pattern| json!({ "types": [pattern], "batch": shape.batch }));
        let handlers: Vec<_> =
            [json!({ "types": ["limited"], "rate": "1/h" })].into_iter().chain(handlers_by_pattern).collect();
        let types = patterns.into_iter().chain(["limited".to_owned()]).map(|one| TypeState::new(one, None)).collect();
        let declaration = Declaration {
            subscription: Subscription { types, ..Subscription::default() }.into(),
            attempts: 3,
            ..Declaration::default()
        };
        let mut lanes = KeyedScheduler::new(Opened::default(), SchedulerLimits::new(usize::MAX, Retries::default()));
        // Busy workers get an eighth of the memory. There is no database here that could take the waiting events.
        lanes.limits.queued += 8 * shape.waiting as usize;
        let initial_state = InitialState {
            declaration,
            handover: None,
            jobs: Vec::new(),
            owner_lock: 0,
            max_moved_events: 0,
            now: Time::ZERO,
        };
        let worker = |number: usize| FakeWorker { address: number.to_string().into(), tasks: VecDeque::new() };
        Self {
            shape,
            rules: Dispatch::new(&mut lanes, initial_state),
            lanes,
            known_handlers: KnownHandlers::default(),
            handlers: json!(handlers).to_string(),
            workers: (0..shape.workers).map(worker).collect(),
            steps: 0,
            read: 0,
            done: 0,
        }
    }

    /// Processes requests until this many more events are done.
    fn process(&mut self, events: u64) {
        let end = self.done + events;
        while self.done < end {
            assert!(self.steps < 10_000, "only {} events are done", self.done);
            self.steps += 1;
            let (address, request) = self.next_request();
            let tasks = count_these_instructions(self, &address, request.as_bytes());
            for (address, task) in tasks {
                self.workers[address.parse::<usize>().unwrap()].tasks.push_back(task);
            }
        }
    }

    /// Returns the next request. The workers send theirs round-robin.
    fn next_request(&mut self) -> (WorkerAddress, String) {
        let FakeWorker { address, tasks } = &mut self.workers[self.steps as usize % self.shape.workers];
        let done = tasks.drain(..tasks.len().min(RESPONSES));
        let responses: Vec<_> = done.map(|task| format!(r#"{{"task":"t-{task}","outcome":"done"}}"#)).collect();
        let working: Vec<_> = tasks.iter().map(|task| format!(r#""t-{task}""#)).collect();
        let (responses, working, fair) = (responses.join(","), working.join(","), self.shape.tenants > 1);
        let handlers = &self.handlers;
        let request = format!(
            r#"{{"concurrency":8,"fair":{fair},"handlers":{handlers},"working":[{working}],"answers":[{responses}]}}"#
        );
        (address.clone(), request)
    }

    fn arrived(&self, sequence: u64) -> Arrived<()> {
        let Shape { types, tenants, waiting, .. } = self.shape;
        Arrived {
            position: Position::new(sequence, 0),
            id: sequence.to_string().into(),
            key: sequence.to_string().into(),
            short_key: None,
            kind: if sequence <= waiting { "limited".into() } else { kind(sequence % types).into() },
            tenant: Some((sequence % tenants).to_string().into()),
            ignored: false,
            size: 1,
            message: Arc::new(()),
        }
    }
}

fn kind(number: u64) -> String {
    format!("thing{number}.changed")
}

/// Does what a dispatcher does after a request. Returns the new tasks, with their workers.
#[inline(never)]
fn count_these_instructions(
    service: &mut CostScenario,
    worker: &WorkerAddress,
    body: &[u8],
) -> Vec<(WorkerAddress, u64)> {
    let now = REQUEST_INTERVAL * service.steps;
    let (_, request) = read_request(body, &mut service.known_handlers, "t-").unwrap();
    service.rules.handle_request(&mut service.lanes, worker, request, now);
    if let Some(events) = service.rules.begin_check(&service.lanes) {
        service.rules.finish_check(&mut service.lanes, &events.into_iter().collect(), now);
        service.done = service.read - (service.lanes.waiting_from_stream() + service.lanes.running()) as u64;
    }
    while service.lanes.try_free_capacity(now) && service.rules.wants_message(&service.lanes) {
        service.read += 1;
        let arrived = service.arrived(service.read);
        service.rules.read(&mut service.lanes, arrived, 0);
    }
    let tasks = service.rules.assign(&mut service.lanes, now, usize::MAX);
    tasks.into_iter().map(|task| (task.address, task.task)).collect()
}

/// Processes the counted events. Valgrind resets its count on entering this function, which excludes the warm-up.
#[inline(never)]
fn count_from_here(service: &mut CostScenario) {
    let before = service.done;
    service.process(COUNTED);
    println!("events: {}", service.done - before);
}

/// Runs this test again under valgrind, and returns the instructions for an event.
fn instructions(shape: Shape) -> f64 {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .args(["--toggle-collect=*count_these_instructions*", "--zero-before=*count_from_here*"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", TEST, "--ignored", "--nocapture"])
        .env(SHAPE_VARIABLE, shape.name)
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let number = |label: &str| text.split_once(label)?.1.split_whitespace().next()?.parse::<f64>().ok();
    let counts = number("Collected :").zip(number("events:")).filter(|(instructions, _)| *instructions > 0.0);
    let (instructions, events) = counts.unwrap_or_else(|| panic!("{}: nothing was counted: {text}", shape.name));
    println!("{}: {:.0} instructions for an event", shape.name, instructions / events);
    instructions / events
}

mod long {
    use super::*;

    /// Runs itself under valgrind once per shape, and compares each count with that of the plain shape.
    #[test]
    #[ignore = "needs valgrind"]
    fn the_work_for_an_event_does_not_grow_with_the_service() {
        if let Ok(name) = std::env::var(SHAPE_VARIABLE) {
            let mut service = CostScenario::new(SHAPES.into_iter().find(|shape| shape.name == name).unwrap());
            service.process(WARM_UP);
            return count_from_here(&mut service);
        }
        let counts = SHAPES.map(instructions);
        let too_costly = SHAPES.iter().zip(counts).filter(|(_, count)| *count > MAX_GROWTH * counts[0]);
        let names: Vec<_> = too_costly.map(|(shape, _)| shape.name).collect();
        assert!(
            names.is_empty(),
            "an event costs more than {MAX_GROWTH} times as much as in the plain shape: {names:?}"
        );
    }
}

//! Property checks that must hold for any sequence of worker requests. The fuzz target `requests` also calls [`check`].
//!
//! `check` runs the dispatcher's rules on a small fixed stream, with a set of committed events in place of the
//! database. It asserts that an event is finished only after its commit, that the events of an aggregate start in
//! order, and that each task matches a handler of its worker.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::database::{Declaration, Subscription};
use waljet_engine::rules::{Arrived, EventLocation, KeyedScheduler, Opened, Position, Retries, SchedulerLimits, Time};
use waljet_event::matches_pattern;

use super::known_handlers::KnownHandlers;
use super::rules::{Assignment, Dispatch, HandlerSpec, InitialState, WorkerAddress, WorkerRequest};
use super::transport::read_request;

/// The number of events in the stream. Each event's message is its sequence, and the aggregates alternate.
const EVENTS: u64 = 12;
const AGGREGATES: u64 = 3;

/// Feeds requests to a dispatcher, one per line. Returns the position up to which all events are done.
///
/// The first byte of a line selects which of four workers sends the rest of it. With `4` to `7`, that worker first
/// commits its tasks. An empty line advances the time by a second. The ids of the tasks are `t-1`, `t-2`, and so on.
#[cfg_attr(not(feature = "fuzzing"), allow(unreachable_pub, reason = "only the fuzz target needs it from outside"))]
pub fn check(lines: &[u8]) -> u64 {
    let mut lanes = KeyedScheduler::new(Opened::default(), SchedulerLimits::new(usize::MAX, Retries::default()));
    let subscription = Subscription::of_types(["*"]).into();
    let declaration = Declaration { subscription, attempts: 3, ..Declaration::default() };
    let initial_state = InitialState {
        declaration,
        handover: None,
        jobs: Vec::new(),
        owner_lock: 0,
        max_moved_events: usize::MAX,
        now: Time::ZERO,
    };
    let mut rules = Dispatch::new(&mut lanes, initial_state);
    (1..=EVENTS).for_each(|sequence| _ = rules.read(&mut lanes, arrived(sequence), 0));
    let mut now = Time::ZERO;
    let mut handlers = HashMap::new();
    let mut known_handlers = KnownHandlers::default();
    let mut sent = Vec::<Assignment<u64>>::new();
    let mut committed = HashSet::new();

    for line in lines.split(|byte| *byte == b'\n') {
        if let Some((choice, body)) = line.split_first() {
            let address = WorkerAddress::from((choice % 4).to_string());
            let commits_first = choice & 4 != 0;
            for task in sent.extract_if(.., |task| commits_first && task.address == address) {
                // Like `waljet.claim`, this takes all events of a task or none.
                if task.events.iter().all(|work| !committed.contains(&work.location)) {
                    committed.extend(task.events.iter().map(|work| work.location));
                }
            }
            let Ok((_, request)) = read_request(body, &mut known_handlers, "t-") else {
                continue;
            };
            check_limits(&request);
            handlers.insert(
                address.clone(),
                if request.concurrency > 0 { request.options.handlers.to_vec() } else { Vec::new() },
            );
            rules.handle_request(&mut lanes, &address, request, now);
        } else {
            now += Duration::from_secs(1);
            rules.tick(&mut lanes, now);
        }
        if let Some(asked) = rules.begin_check(&lanes) {
            rules.finish_check(&mut lanes, &asked.into_iter().filter(|event| committed.contains(event)).collect(), now);
        }
        let is_committed = |sequence| committed.contains(&EventLocation::Stream(Position::new(sequence, 0)));
        assert!((1..=lanes.done_to().sequence).all(is_committed), "a response alone has finished an event");
        for task in rules.assign(&mut lanes, now, usize::MAX) {
            check_task(&task, &handlers[&task.address], is_committed);
            sent.push(task);
        }
        rules.check_nothing_can_start(&mut lanes);
        rules.check_invariants(&lanes);
    }
    lanes.done_to().sequence
}

fn arrived(sequence: u64) -> Arrived<u64> {
    Arrived {
        position: Position::new(sequence, 0),
        id: sequence.to_string().into(),
        key: (sequence % AGGREGATES).to_string().into(),
        short_key: None,
        kind: if sequence.is_multiple_of(4) { "user.deleted" } else { "order.paid" }.into(),
        tenant: Some((sequence % 2).to_string().into()),
        ignored: false,
        size: 1,
        message: Arc::new(sequence),
    }
}

/// Checks the limits that `docs/contributing/worker-protocol.md` states.
fn check_limits(request: &WorkerRequest) {
    assert!(request.concurrency <= 1000);
    assert!((6000..=3_600_000).contains(&request.options.max_silence.as_millis()));
    for HandlerSpec { timeout, batch, .. } in request.options.handlers.iter() {
        assert!(!timeout.is_zero() && *timeout <= Duration::from_secs(24 * 3600) && (1..=1000).contains(batch));
    }
}

/// Checks that a task is what its worker has asked for, and that none of its events overtakes another one.
fn check_task(task: &Assignment<u64>, handlers: &[HandlerSpec], is_committed: impl Fn(u64) -> bool) {
    let HandlerSpec { timeout, batch, .. } = handlers[task.handler];
    assert!(task.timeout == timeout && (1..=batch).contains(&task.events.len()), "{task:?}");
    for (index, work) in task.events.iter().enumerate() {
        let takes_it = |handler: &HandlerSpec| handler.types.iter().any(|pattern| matches_pattern(pattern, &work.kind));
        assert_eq!(handlers.iter().position(takes_it), Some(task.handler), "{task:?}");
        // The previous event of the same aggregate, or 0 if there is none.
        let before = work.message.saturating_sub(AGGREGATES);
        let is_in_task = task.events[..index].iter().any(|earlier| *earlier.message == before);
        assert!(before == 0 || is_in_task || is_committed(before), "{task:?}");
    }
}

/// One worker gets all events in one batch, and responds "done". With choice 0 it has not committed, and with 4 it has.
#[test]
fn the_answer_done_finishes_events_only_if_their_worker_has_committed() {
    let asks = r#""concurrency": 1, "handlers": [{"types": ["*"], "batch": 100}]"#;
    let responses = r#""answers": [{"task": "t-1", "outcome": "done"}]"#;
    let done_to = |choice: u8| check(format!("0{{{asks}}}\n{choice}{{{asks}, {responses}}}").as_bytes());
    assert_eq!((done_to(0), done_to(4)), (0, EVENTS));
}

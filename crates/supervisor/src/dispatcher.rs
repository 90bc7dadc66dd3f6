//! Derives the health probes and the Prometheus metrics of the dispatcher from its status.
//!
//! The *dispatcher* hands the stream's events to *workers*, which are the user's processes. A *consumer* is a named
//! group of workers with one position in the stream, and a *task* is a piece of work that was sent to one worker.
//! Several processes can run a dispatcher. The one that holds a consumer's lease is its *owner*.
//!
//! Each table below describes the metrics that share a set of labels, as (name, help text, function that returns the
//! value).

pub(crate) mod beside_relay;

use std::collections::BTreeSet;

use waljet_dispatch::{
    AttemptCounts, ConsumerState, ConsumerStatus, DispatchStatusTracker, DispatcherStatus, Failures,
};
use waljet_ops::consumers::HandlerSummary;
use waljet_ops::metrics::{Families, Histogram, Metric};
use waljet_postgres::error::SCHEMA_OLDER;

use crate::health::{Health, with_hint};

const PROCESS_METRICS: [Metric<DispatcherStatus>; 1] =
    [("waljet_dispatch_ready", "1 if all servers are reachable and no consumer has stopped.", |sample| {
        Some(sample.ready.into())
    })];

const DATABASE_METRICS: [Metric<bool>; 1] =
    [("waljet_dispatch_database_readable", "1 if the consumers of a database can be read.", |is| Some((*is).into()))];

const CONSUMER_METRICS: [Metric<ConsumerStatus>; 10] = [
    ("waljet_dispatch_active", "1 if this process gives the consumer's events to workers.", |sample| {
        Some((sample.state == ConsumerState::Owner).into())
    }),
    ("waljet_dispatch_workers", "Workers that ask for events.", |sample| if_owner(sample, sample.workers as f64)),
    ("waljet_dispatch_idle_workers", "Workers without a task.", |sample| if_owner(sample, sample.idle_workers as f64)),
    ("waljet_dispatch_tasks", "Tasks for which workers have not replied yet.", |sample| {
        if_owner(sample, sample.tasks as f64)
    }),
    ("waljet_dispatch_events_total", "Events that were processed successfully.", |sample| {
        if_owner(sample, sample.succeeded as f64)
    }),
    ("waljet_dispatch_failed_tasks_total", "Tasks that have failed.", |sample| if_owner(sample, sample.failed as f64)),
    // A per-type counter first appears with the value 1, and PromQL's `increase` misses that first failure. So there
    // are also these two totals, which start at 0.
    ("waljet_dispatch_failures_total", "Attempts in which a handler has failed.", |sample| {
        if_owner(sample, sample.failures.values().map(|counts| counts.failed).sum::<u64>() as f64)
    }),
    ("waljet_dispatch_dead_letters_total", "Events that have become dead letters.", |sample| {
        if_owner(sample, sample.failures.values().map(|counts| counts.dead_letters).sum::<u64>() as f64)
    }),
    ("waljet_dispatch_tasks_returned", "1 while the workers return their tasks instead of running them.", |sample| {
        if_owner(sample, sample.report.returning.is_some().into())
    }),
    ("waljet_dispatch_move_limit_reached", "1 if the database holds dispatch.max_moved_events.", |sample| {
        if_owner(sample, sample.report.is_move_limit_reached.into())
    }),
];

const FAILING_TYPE_METRICS: [Metric<Failures>; 2] = [
    ("waljet_dispatch_type_failures_total", "Failed attempts, by event type.", |sample| Some(sample.failed as f64)),
    ("waljet_dispatch_type_dead_letters_total", "New dead letters, by their type.", |sample| {
        Some(sample.dead_letters as f64)
    }),
];

const UNSERVED_TYPE_METRICS: [Metric<()>; 1] =
    [("waljet_dispatch_unserved_type", "1 if no worker has a handler for this declared type.", |()| Some(1.0))];

const PAUSED_TYPE_METRICS: [Metric<()>; 1] =
    [("waljet_dispatch_paused_type", "1 if an operator or waljet copy has paused the type or pattern.", |()| {
        Some(1.0)
    })];

const HANDLER_METRICS: [Metric<()>; 1] =
    [("waljet_dispatch_handler_state", "1 for the state that a handler is in.", |()| Some(1.0))];

/// Returns `value` only in the process that holds the consumer's lease, since only that one knows the workers.
fn if_owner(consumer: &ConsumerStatus, value: f64) -> Option<f64> {
    (consumer.state == ConsumerState::Owner).then_some(value)
}

pub(crate) fn health(tracker: &DispatchStatusTracker) -> Health {
    let status = tracker.status();
    let consumer_problems = status.consumers.iter().filter_map(|consumer| consumer.problem.as_ref());
    let problem = status.problems.iter().chain(consumer_problems).next();
    let reason = problem.map_or("starting".into(), |problem| with_hint(&problem.message, problem.hint.as_ref()));
    Health {
        dead: (!tracker.is_alive()).then_some("the dispatcher does not respond"),
        not_ready: (!status.ready).then_some(reason),
        code: problem.map(|problem| problem.code.clone()),
        standby: false,
    }
}

/// Returns whether the dispatcher can reach NATS and at least one database. Other databases may be down, and consumers
/// may have stopped. No database may be outdated: the previous release can still serve it, so a rolling deployment must
/// not replace that release.
pub(crate) fn can_serve(tracker: &DispatchStatusTracker) -> bool {
    let DispatcherStatus { databases, problems, .. } = tracker.status();
    let unreadable = databases.values().filter(|is_readable| !**is_readable).count();
    let has_outdated = problems.iter().any(|problem| problem.code == SCHEMA_OLDER.name());
    // Each unreadable database has one problem, so any additional problem is about NATS.
    !has_outdated && unreadable < databases.len() && problems.len() == unreadable
}

/// Appends all metrics of the dispatcher to `text`, in Prometheus' format.
pub(crate) fn write_metrics(tracker: &DispatchStatusTracker, text: &mut String) {
    let status = tracker.status();
    let (mut process, mut consumers) = (Families::new(&PROCESS_METRICS), Families::new(&CONSUMER_METRICS));
    let (mut failing, mut handlers) = (Families::new(&FAILING_TYPE_METRICS), Families::new(&HANDLER_METRICS));
    let (mut unserved, mut paused) = (Families::new(&UNSERVED_TYPE_METRICS), Families::new(&PAUSED_TYPE_METRICS));
    let mut databases = Families::new(&DATABASE_METRICS);
    let mut attempts =
        Histogram::new("waljet_dispatch_event_attempts", "The number of attempts that events needed to succeed.");
    process.add(&[], &status);
    status.databases.iter().for_each(|(name, is_readable)| databases.add(&[("database", name)], is_readable));
    for consumer in &status.consumers {
        let (name, database) = (("consumer", &*consumer.name), ("database", &*consumer.database));
        consumers.add(&[name, database], consumer);
        if consumer.state == ConsumerState::Owner {
            let AttemptCounts { at_most, events, attempts: sum } = consumer.attempts;
            attempts.add(&[name, database], AttemptCounts::BOUNDS.into_iter().zip(at_most), (events, sum));
        }
        consumer.failures.iter().for_each(|(kind, counts)| failing.add(&[name, database, ("type", kind)], counts));
        consumer.unserved_types.iter().for_each(|pattern| unserved.add(&[name, database, ("type", pattern)], &()));
        consumer.report.paused_types.iter().for_each(|pattern| paused.add(&[name, database, ("type", pattern)], &()));
        // During a deployment, two handlers can have the same types. Prometheus rejects duplicate series.
        let states: BTreeSet<(String, &str)> = HandlerSummary::all(&consumer.report)
            .iter()
            .map(|handler| (handler.name(), handler.state.into()))
            .collect();
        for (handler, state) in &states {
            handlers.add(&[name, database, ("handler", handler), ("state", state)], &());
        }
    }
    process.write(text);
    databases.write(text);
    consumers.write(text);
    attempts.write(text);
    failing.write(text);
    unserved.write(text);
    paused.write(text);
    handlers.write(text);
}

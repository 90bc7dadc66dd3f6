//! The health, the metrics and the checks of the dispatcher.

use waljet_config::Config;
use waljet_dispatch::{ConsumerState, ConsumerStatus, Monitor, Status};
use waljet_fault::Check;

use crate::health::Health;
use crate::metrics::{Families, Metric};

const OF_PROCESS: [Metric<Status>; 1] =
    [("waljet_dispatch_ready", "1 if no server is missing and no consumer has stopped.", |of| Some(of.ready.into()))];

const OF_CONSUMER: [Metric<ConsumerStatus>; 6] = [
    ("waljet_dispatch_active", "1 if this process gives the consumer's events to workers.", |of| {
        Some((of.state == ConsumerState::Owner).into())
    }),
    ("waljet_dispatch_workers", "Workers that ask for events.", |of| of_owner(of, of.workers as f64)),
    ("waljet_dispatch_idle_workers", "Workers without a task.", |of| of_owner(of, of.idle_workers as f64)),
    ("waljet_dispatch_tasks", "Tasks that workers have not answered.", |of| of_owner(of, of.tasks as f64)),
    ("waljet_dispatch_events_total", "Events that have taken effect.", |of| of_owner(of, of.succeeded as f64)),
    ("waljet_dispatch_failed_tasks_total", "Tasks that have failed.", |of| of_owner(of, of.failed as f64)),
];

const OF_TYPE: [Metric<()>; 1] =
    [("waljet_dispatch_unserved_type", "1 if no worker has a handler for this declared type.", |()| Some(1.0))];

/// Only the owner knows the workers.
fn of_owner(consumer: &ConsumerStatus, value: f64) -> Option<f64> {
    (consumer.state == ConsumerState::Owner).then_some(value)
}

pub(crate) fn health(monitor: &Monitor) -> Health {
    let status = monitor.status();
    let of_consumers = status.consumers.iter().filter_map(|consumer| consumer.problem.as_ref());
    let problem = status.problems.iter().chain(of_consumers).next();
    let reason = problem.map_or("starting".to_owned(), |problem| match &problem.hint {
        Some(hint) => format!("{}; {hint}", problem.message),
        None => problem.message.clone(),
    });
    Health {
        dead: (!monitor.is_alive()).then_some("the dispatcher does not respond"),
        not_ready: (!status.ready).then_some(reason),
        code: problem.map(|problem| problem.code.clone()),
        standby: false,
    }
}

pub(crate) fn write_metrics(monitor: &Monitor, text: &mut String) {
    let status = monitor.status();
    let (mut process, mut consumers, mut types) =
        (Families::new(&OF_PROCESS), Families::new(&OF_CONSUMER), Families::new(&OF_TYPE));
    process.add(&[], &status);
    for consumer in &status.consumers {
        let (name, database) = (("consumer", &*consumer.name), ("database", &*consumer.database));
        consumers.add(&[name, database], consumer);
        consumer.unserved_types.iter().for_each(|unserved| types.add(&[name, database, ("type", unserved)], &()));
    }
    process.write(text);
    consumers.write(text);
    types.write(text);
}

/// Checks each database of `dispatch.databases`, or else that of `postgres.url` if workers have declared anything
/// there.
pub(crate) async fn check(config: &Config) -> Vec<Check> {
    let mut checks = Vec::new();
    for database in &config.dispatch.options.databases {
        checks.extend(match waljet_postgres::check_dispatcher(database).await {
            Ok((check, is_used)) if is_used || config.dispatch.names_databases => Some(check),
            Err(fault) if config.dispatch.names_databases => Some(Check::fault("dispatcher", fault)),
            // The checks of the relay report the faults of its database.
            Ok(_) | Err(_) => None,
        });
    }
    checks
}

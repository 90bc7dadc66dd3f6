//! The checks of `waljet check` for the dispatcher, which hands the stream's events to workers.
//!
//! The dispatcher keeps its state in the workers' databases. In each, it needs a direct connection, its tables, and the
//! privileges on them and on the relay's journal (the index of published events).

use futures_util::future::join_all;
use waljet_config::Config;
use waljet_deliver::AfterDeadLetter;
use waljet_dispatch::error::{POOLER, TABLES};
use waljet_fault::{Check, Fault};
use waljet_postgres::{Duty, check_dispatcher, check_journal_reader, dispatcher_grants};

/// Checks each database in `dispatch.databases`, whose roles always run the dispatcher. If that key is not set, checks
/// the database of `postgres.url`; `duty` says whether its role is known to run the dispatcher.
pub(super) async fn check(config: &Config, duty: Duty) -> Vec<Check> {
    let has_own_database_list = config.dispatch.names_databases;
    let duty = if has_own_database_list { Duty::Certain } else { duty };
    let mut checks = Vec::new();
    let databases = config.dispatch.options.databases.iter();
    let results = join_all(databases.clone().map(|database| check_dispatcher(database, duty, TABLES))).await;
    for (database, found) in databases.zip(results) {
        let uses_dispatcher = matches!(found, Ok(Some(_)));
        checks.extend(match found {
            Ok(check) => check,
            // The dispatcher needs a direct connection. A polling relay does not, so the relay's checks miss this.
            Err(fault) if fault.code == waljet_postgres::error::POOLER && duty == Duty::Certain => {
                let (address, name) = (database.addresses(), database.dbname());
                let what = format!("database {address}/{name} is behind a pooler, expected a direct connection");
                let fault = Fault::new(POOLER, what)
                    .hint("set dispatch.databases to a URL that connects directly to PostgreSQL");
                Some(Check::fault("dispatcher", fault))
            }
            // Without `dispatch.databases`, this is the relay's database, and the relay's checks report the fault.
            Err(fault) => has_own_database_list.then(|| Check::fault("dispatcher", fault)),
        });
        if uses_dispatcher {
            checks.extend(Box::pin(check_journal_reader(database, &dispatcher_grants())).await.unwrap_or_default());
        }
    }
    if !checks.is_empty() && config.deliver.options.limits.after_dead_letter == AfterDeadLetter::Pass {
        let what = "dead_letter.order = \"pass\" applies to the relay and to webhooks, but not to workers";
        checks.push(Check::warning("dead letters", what, "give the worker or its handler the option on_dead=\"pass\""));
    }
    checks
}

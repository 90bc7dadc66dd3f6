//! Stops a command before it creates tables that a PostgreSQL subscriber lacks, and writes the SQL for both sides.

use waljet_config::{Config, ProcessCommand};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::Failure;
use waljet_postgres::{ConnectOptions, TableName, provision, subscribers};

use super::{InitRequest, Parts, timers};
use crate::schema;

/// One table of each part, which shows whether the part is installed.
const OF_CONSUMERS: [&str; 2] = ["inbox", "consumer"];
const OF_WEBHOOKS: &str = "target";
const OF_TIMERS: &str = "timer";

/// Checks all tables that the setup of a relay creates, including those that `waljet serve` and `waljet dev` add later.
pub(super) async fn check(config: &Config, request: &InitRequest) -> Result<(), Failure> {
    let (relay, process) = (&config.relay, config.servers.process.filter(|_| config.servers.found.is_empty()));
    let with = Parts {
        dispatch: request.with.dispatch || process == Some(ProcessCommand::Dev),
        deliver: request.with.deliver || config.deliver.is_used() || process == Some(ProcessCommand::Serve),
    };
    let own = OF_CONSUMERS.into_iter().filter(|_| with.dispatch).chain(with.deliver.then_some(OF_WEBHOOKS));
    let own = own.chain(timers::outbox(relay).map(|_| OF_TIMERS)).map(own_table);
    let tables: Vec<_> = provision::tables(&request.options(relay)?).into_iter().chain(own).collect();
    let flags = InitRequest { partitioned: request.partitioned, with, ..InitRequest::default() }.flags(None);
    // `waljet serve` may have chosen polling by itself.
    let source = if relay.polls() { "WALJET_POSTGRES__SOURCE=poll " } else { "" };
    let print = hint!("{source}{}", command(format!("init --print --tables-only {flags}")));
    Ok(subscribers::check(&relay.source.connect, &tables, Some(&relay.source.slot), print).await?)
}

/// Checks the tables for consumers.
///
/// # Errors
///
/// A subscriber may lack them, or any fault of the database.
pub async fn check_consumer(database: &ConnectOptions, own_slot: Option<&str>) -> Result<(), Fault> {
    subscribers::check(database, &OF_CONSUMERS.map(own_table), own_slot, command("schema consumer")).await
}

/// Checks the tables for webhooks.
///
/// # Errors
///
/// A subscriber may lack them, or any fault of the database.
pub async fn check_webhooks(config: &Config) -> Result<(), Fault> {
    let (source, print) = (&config.relay.source, command("schema webhooks"));
    subscribers::check(&source.connect, &[own_table(OF_WEBHOOKS)], Some(&source.slot), print).await
}

/// Writes the SQL that creates or upgrades the tables, without publication, slot and grants.
///
/// # Errors
///
/// The request does not fit the configuration.
pub fn tables_sql(config: &Config, request: &InitRequest) -> Result<String, Failure> {
    let mut text = provision::tables_sql(&request.options(&config.relay)?) + &timers::part_sql(&config.relay);
    if request.with.dispatch {
        text.push_str(&schema::of_consumer());
    }
    if request.with.deliver || config.deliver.is_used() {
        text.push_str(&schema::of_webhooks());
    }
    Ok(text)
}

fn own_table(name: &str) -> TableName {
    TableName::new("waljet", name)
}

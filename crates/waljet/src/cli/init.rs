//! `waljet init`: creates what is missing, or prints the SQL for it.

use clap::Args;
use waljet_config::{Config, Inputs, typed_database};
use waljet_fault::Remedy::StartDeliverer;
use waljet_job::{Exit, Failure};
use waljet_ops::admission;
use waljet_ops::init::{self, InitRequest, Roles, first_start};
use waljet_ops::servers::Choice;
use waljet_ops::slot::reporting_waits;

use super::run::Part;
use super::{Global, read_quietly, until_stopped, wait};
use crate::render::{note, verbatim};

/// Create what is missing.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// Only print the SQL, and the settings of the stream as comments; connect to no server. To print grants, the
    /// command needs the name of the database from `postgres.url`
    #[arg(long)]
    print: bool,
    /// Create the outbox as a table that is partitioned by `created_at`
    #[arg(long)]
    partitioned: bool,
    /// Let standbys copy the slot (PostgreSQL 17 and later)
    #[arg(long)]
    failover: bool,
    /// Also publish the rows that are already in the outbox table
    #[arg(long, conflicts_with = "print")]
    backfill: bool,
    /// With `--backfill`: publish only the rows that meet this condition of SQL, such as `published_at IS NULL`. It
    /// applies to each outbox table, and times without an offset are UTC. The other rows are never published, not even
    /// by a repair
    #[arg(long = "where", value_name = "CONDITION", requires = "backfill", conflicts_with_all = ["print", "deliver", "consumer"])]
    condition: Option<String>,
    /// Also create what these parts of `waljet run --with` need. The role in `--grant-to` then also gets the
    /// privileges of these parts. The role in `--producer` may then run workers (with `dispatch`) and manage targets
    /// (with `deliver`). So for workers in the database of the outbox, `--with dispatch --producer ROLE` is enough
    #[arg(long, value_name = "PARTS", value_delimiter = ',', conflicts_with_all = ["deliver", "consumer"])]
    pub(super) with: Vec<Part>,
    /// Create only the tables for webhooks, and nothing for the relay. Without this flag, these tables are created
    /// together with everything else if you give `--with deliver`, or if `deliver.master_key_file` is set
    #[arg(long, conflicts_with_all = ["partitioned", "failover", "backfill", "consumer"])]
    deliver: bool,
    /// Create only the tables and SQL functions for a service that consumes events, with or without workers
    #[arg(long, conflicts_with_all = ["partitioned", "failover", "backfill", "producer"])]
    consumer: bool,
    /// With `--consumer`: the database of the consuming service, as a URL [default: postgres.url]
    #[arg(long, value_name = "URL", requires = "consumer")]
    database: Option<String>,
    /// Grant this role exactly the privileges that a relay with this configuration needs. With `--consumer`, grant the
    /// privileges of a consumer instead, and with `--deliver` the privileges of the deliverer
    #[arg(long, value_name = "ROLE")]
    grant_to: Option<String>,
    /// Allow this role to insert events and to set timers; use it for the role of your service. If the command also
    /// sets up webhooks (see `--deliver`), the role may manage their targets, too
    #[arg(long, value_name = "ROLE")]
    producer: Option<String>,
    /// With `--consumer`: grant this role the privileges that waljet dispatch needs
    #[arg(long, value_name = "ROLE", requires = "consumer")]
    dispatcher: Option<String>,
    /// With `--consumer`: let this role see the state of consumers, but not their events. Use it for the role of a
    /// relay that runs no dispatcher
    #[arg(long, value_name = "ROLE", requires = "consumer")]
    watcher: Option<String>,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Init) -> Result<Exit, Failure> {
    let roles = Roles {
        grant_to: args.grant_to.clone(),
        producer: args.producer.clone(),
        dispatcher: args.dispatcher.clone(),
        watcher: args.watcher.clone(),
    };
    if args.consumer {
        return consumer(global, args, &roles).map(|()| Exit::Done);
    }
    let choice = read_quietly(inputs(global, args))?;
    let needs_nats = args.print || args.backfill || choice.names_nats();
    let config = if args.print { choice.config } else { wait(admitted(global, choice))? };
    let Init { partitioned, failover, backfill, .. } = *args;
    if backfill && args.condition.is_none() && wait(first_start::publish_unsent(&config.relay, &global.terminal()))? {
        return Ok(Exit::Done);
    }
    let with = Part::all(&args.with);
    let without_stream = !needs_nats && wait(async { Ok(init::is_stream_built_in(&config.relay).await) })?;
    let request = InitRequest {
        partitioned,
        failover,
        backfill,
        condition: args.condition.clone(),
        without_stream,
        keeps_position: without_stream,
        is_command: true,
        with,
        roles,
        ..InitRequest::default()
    };
    let terminal = &global.terminal();
    match (args.deliver, args.print) {
        (true, true) => verbatim(&init::webhooks_sql(&config, &request.roles))?,
        (false, true) => verbatim(&init::sql(&config, &request)?)?,
        (true, false) => {
            wait(init::warn_of_subscribers(&config.relay.source.connect, None, terminal))?;
            wait(reporting_waits(terminal, init::webhooks(&config, &request.roles, terminal)))
                .map(|()| note(&format!("next: {}", global.invocation().remedy(StartDeliverer))))?;
        }
        (false, false) => wait(reporting_waits(terminal, init::init(&config, &request, terminal)))?,
    }
    if backfill {
        return until_stopped(async |shutdown| {
            reporting_waits(terminal, init::backfill(&config.relay, &request, shutdown, terminal)).await
        });
    }
    Ok(Exit::Done)
}

/// Chooses the servers, and refuses a database that belongs to another installation.
async fn admitted(global: &Global, choice: Choice) -> Result<Config, Failure> {
    let config = Box::pin(global.settle(choice)).await?.config;
    admission::objection(&config).await.map_or(Ok(config), |refusal| Err(refusal.into()))
}

/// Only grants name the database in printed SQL. Without them, placeholders stand for a database that is not configured.
fn inputs(global: &Global, args: &Init) -> Inputs {
    let mut inputs = global.inputs();
    if args.print && args.grant_to.is_none() && args.producer.is_none() {
        let (given, _) = waljet_config::read(&inputs);
        let is_missing = |key: &&str| !given.is_set("postgres.url") && !given.is_set(key);
        let missing = ["postgres.host", "postgres.user"].into_iter().filter(is_missing);
        inputs.flags.extend(missing.map(|key| (key, "--print", "unused".to_owned())));
    }
    inputs
}

/// Needs no configuration, if it only prints or if the database is named.
fn consumer(global: &Global, args: &Init, roles: &Roles) -> Result<(), Failure> {
    let database = match &args.database {
        _ if args.print => return verbatim(&init::consumer_sql(roles)),
        Some(url) => typed_database(url).map_err(|fault| Failure::usage([fault]))?,
        None => global.load_quietly()?.relay.source.connect,
    };
    let terminal = &global.terminal();
    wait(async {
        init::warn_of_subscribers(&database, None, terminal).await?;
        reporting_waits(terminal, init::consumer(&database, roles, terminal)).await
    })
}

//! `waljet init`: creates what is missing, or prints the SQL for it. By default, it sets up the relay. With
//! `--consumer` or `--deliver`, it sets up only the tables of a consumer or of webhooks.

use clap::Args;
use waljet_config::{AbsentSecrets, Config, Inputs, typed_database};
use waljet_fault::Remedy::StartDeliverer;
use waljet_job::{Exit, Failure, Reporter};
use waljet_ops::admission;
use waljet_ops::init::{self, AddedRows, InitRequest, Roles, Start, first_start};
use waljet_ops::servers::Choice;
use waljet_ops::slot::reporting_waits;
use waljet_ops::targets::exempt_targets;

use super::run::CompanionPart;
use super::{Global, block_on, read_quietly, until_stopped};
use crate::render::{print_note, print_verbatim};

/// Create what is missing.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// Print the SQL, with the stream settings as comments, without connecting to any server. Printing grants requires
    /// the database name from `postgres.url`
    #[arg(long)]
    print: bool,
    /// With `--print`: print only the SQL that creates or upgrades tables, to run on a database and on its PostgreSQL
    /// subscribers
    #[arg(long, requires = "print", conflicts_with_all = ["deliver", "consumer", "grant_to", "producer", "failover"])]
    tables_only: bool,
    /// Create the outbox table partitioned by `created_at`
    #[arg(long)]
    partitioned: bool,
    /// Create a failover slot, which is synchronized to standby servers (PostgreSQL 17 and later). This is the default if
    /// `synchronized_standby_slots` is set on a primary without Patroni
    #[arg(long)]
    failover: bool,
    /// Publish the rows that are already in the outbox table, in addition to new rows. The exit code is 3 if some
    /// become dead letters
    #[arg(long, conflicts_with = "print")]
    backfill: bool,
    /// With `--backfill`: publish only the rows that match this SQL condition, such as `published_at IS NULL`. The
    /// condition applies to every outbox table, and times without an offset are UTC. The other rows are never
    /// published, not even by a repair
    #[arg(long = "where", value_name = "CONDITION", requires = "backfill", conflicts_with_all = ["print", "deliver", "consumer"])]
    condition: Option<String>,
    /// Never publish the rows that are already in the outbox table. A table with rows needs this flag or `--backfill`,
    /// unless they were all written since `waljet schema outbox` created it
    #[arg(long, conflicts_with_all = ["backfill", "deliver", "consumer", "tables_only"])]
    skip_existing: bool,
    /// Grant the `--grant-to` and `--producer` roles the privileges for timers. This is the default with
    /// `outbox.timers = true`
    #[arg(long, conflicts_with_all = ["deliver", "consumer", "tables_only"])]
    timers: bool,
    /// Set up these `waljet run --with` components too, and grant their privileges to the `--grant-to` role. The
    /// `--producer` role can then run workers (with `dispatch`) and manage webhook targets (with `deliver`). If your
    /// workers use the outbox database, `--with dispatch --producer ROLE` is all you need
    #[arg(long, value_name = "PARTS", value_delimiter = ',', conflicts_with_all = ["deliver", "consumer"])]
    pub(super) with: Vec<CompanionPart>,
    /// Create only the webhook tables, and nothing for the relay. Without this flag, the webhook tables are created
    /// along with everything else if you specify `--with deliver` or set `deliver.master_key_file`
    #[arg(long, conflicts_with_all = ["partitioned", "failover", "backfill", "consumer"])]
    deliver: bool,
    /// Create only the tables and SQL functions for a service that consumes events, with or without workers
    #[arg(long, conflicts_with_all = ["partitioned", "failover", "backfill", "producer"])]
    pub(super) consumer: bool,
    /// With `--consumer`: the URL of the consuming service's database [default: postgres.url]
    #[arg(long, value_name = "URL", requires = "consumer")]
    database: Option<String>,
    /// Grant this role exactly the privileges that a relay with this configuration needs. With `--consumer` or
    /// `--deliver`, grant the privileges of a consumer or of the deliverer instead
    #[arg(long, value_name = "ROLE")]
    grant_to: Option<String>,
    /// Allow this role, typically your service's, to insert events. If the command also sets up webhooks
    /// (see `--deliver`), the role can manage webhook targets too
    #[arg(long, value_name = "ROLE")]
    producer: Option<String>,
    /// With `--consumer`: grant this role the privileges that waljet dispatch needs
    #[arg(long, value_name = "ROLE", requires = "consumer")]
    dispatcher: Option<String>,
    /// With `--consumer`: allow this role to read the state of consumers, but not their events. Use this for the role
    /// of a relay that does not run the dispatcher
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
    let choice = read_quietly(inputs(global, args)?)?;
    let Init { partitioned, failover, backfill, skip_existing, timers, .. } = *args;
    let (condition, with) = (args.condition.clone(), CompanionPart::all(&args.with));
    let mut request = InitRequest {
        partitioned,
        failover,
        backfill,
        condition,
        skip_existing,
        timers,
        is_command: true,
        with,
        roles,
        ..InitRequest::default()
    };
    let terminal = &global.terminal();
    // Set up either the webhook tables alone (`--deliver`) or the relay. With `--print`, only print the SQL.
    match (args.deliver, args.print) {
        (true, true) => print_verbatim(&init::webhooks_sql(&choice.config, &request.roles))?,
        (false, true) if args.tables_only => print_verbatim(&init::subscribers::tables_sql(&choice.config, &request)?)?,
        (false, true) => print_verbatim(&init::sql(&choice.config, &request)?)?,
        (true, false) => {
            let config = block_on(resolve_own_database(global, choice))?;
            block_on(async { Ok::<_, Failure>(init::subscribers::check_webhooks(&config).await?) })?;
            block_on(reporting_waits(terminal, init::webhooks(&config, &request.roles, terminal)))?;
            block_on(async {
                list_exempt_targets(global, &config).await;
                Ok::<_, Failure>(())
            })?;
            print_note(&format!("next: {}", global.invocation().remedy(StartDeliverer)));
        }
        (false, false) => {
            if let Some(config) = block_on(reporting_waits(terminal, relay(global, choice, &mut request)))? {
                return until_stopped(async |shutdown| {
                    let publish = if request.backfill { init::backfill } else { init::publish_existing };
                    reporting_waits(terminal, publish(&config.relay, &request, shutdown, terminal)).await
                });
            }
        }
    }
    Ok(Exit::Done)
}

/// Upgrades the schema, and sets up the relay. Returns the configuration if a backfill has to follow.
async fn relay(global: &Global, choice: Choice, request: &mut InitRequest) -> Result<Option<Config>, Failure> {
    let (terminal, names_nats) = (&global.terminal(), choice.names_nats());
    Box::pin(init::upgrade_own_database(&choice.config, terminal)).await?;
    let mut config = Box::pin(resolve_own_database(global, choice)).await?;
    let added_rows = AddedRows::take(&mut config.relay, request).await?;
    list_exempt_targets(global, &config).await;
    if (!names_nats || config.relay.has_own_broker) && init::record_for_serve(&config, request, terminal).await? {
        return Ok(None);
    }
    // The first start of `waljet serve` may have left existing rows unpublished. A backfill without `--where` then
    // publishes only those, and nothing else needs to be set up.
    let backfills_all = request.backfill && request.condition.is_none();
    if backfills_all && Box::pin(first_start::publish_unsent(&config.relay, terminal)).await? {
        return Ok(None);
    }
    // If the installation uses the built-in NATS server of `waljet serve`, that process creates the stream.
    request.without_stream =
        !request.backfill && !names_nats && Box::pin(init::is_stream_built_in(&config.relay)).await;
    // A gap must not fail a deployment, whose relay may be about to repair it.
    request.keeps_position =
        request.without_stream || !request.backfill && Box::pin(init::has_invalidated_slot(&config.relay)).await;
    let start = init::init(&config, request, terminal).await?;
    if let Some(added_rows) = added_rows {
        added_rows.record(&config.relay, terminal).await?;
    }
    Ok((request.backfill || matches!(start, Start::Publish)).then_some(config))
}

async fn list_exempt_targets(global: &Global, config: &Config) {
    if let Some(targets) = Box::pin(exempt_targets(&config.relay.source.connect)).await {
        global.terminal().warn(&targets);
    }
}

/// Resolves the servers, and rejects a database that belongs to another installation.
async fn resolve_own_database(global: &Global, choice: Choice) -> Result<Config, Failure> {
    let config = Box::pin(global.resolve_with_all_tables(choice)).await?.config;
    Box::pin(admission::objection_to_init(&config)).await.map_or(Ok(config), |refusal| Err(refusal.into()))
}

/// Returns the configuration inputs. Printed SQL needs no secrets, and needs the database name only for grants. So
/// `--print` without grants fills in placeholders for a database that is not configured.
fn inputs(global: &Global, args: &Init) -> Result<Inputs, Failure> {
    if !args.print {
        return Ok(global.inputs());
    }
    let mut inputs = Inputs { absent_secrets: AbsentSecrets::Allow, ..global.inputs() };
    let (given, _) = waljet_config::read(&inputs);
    if args.grant_to.is_none() && args.producer.is_none() {
        let is_missing = |key: &&str| !given.is_set("postgres.url") && !given.is_set(key);
        let missing = ["postgres.host", "postgres.user"].into_iter().filter(is_missing);
        inputs.flags.extend(missing.map(|key| (key, "--print", "unused".to_owned())));
    } else if let Some(fault) = given.needed_secret("postgres.url", "the grants need the database name from it") {
        let hint = "set WALJET_POSTGRES__URL instead, to a URL without a password such as postgres://relay@db/shop";
        return Err(Failure::usage([fault.hint(hint)]));
    }
    Ok(inputs)
}

/// Runs `init --consumer`, which needs no configuration with `--print` or `--database`.
fn consumer(global: &Global, args: &Init, roles: &Roles) -> Result<(), Failure> {
    let database = match &args.database {
        _ if args.print => return print_verbatim(&init::consumer_sql(roles)),
        Some(url) => typed_database(url).map_err(|fault| Failure::usage([fault]))?,
        None => global.load_quietly()?.relay.source.connect,
    };
    let terminal = &global.terminal();
    block_on(async {
        init::subscribers::check_consumer(&database, None).await?;
        reporting_waits(terminal, init::consumer(&database, roles, terminal)).await
    })
}

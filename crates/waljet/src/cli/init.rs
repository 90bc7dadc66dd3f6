//! `waljet init`: checks that everything can be created, then creates what is missing, in an order in which no row is skipped.

mod consumer;
mod deliver;
mod roles;

use clap::Args;
use serde_json::json;
use waljet_fault::{Action, Fault};
use waljet_pipeline::poll::Compare;
use waljet_pipeline::{Checkpoints, Columns, OutboxTable};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::provision::TableForm;
use waljet_postgres::{
    Done, ExistingRows, Failover, MANY_ROWS, Outcome, ProvisionOptions, ProvisionTable, SharedControl, TableName,
};

use self::roles::Roles;
use super::{Global, runtime};
use crate::error::OUTPUT;
use crate::progress::Progress;
use crate::render::{data, note, verbatim};
use crate::signal;
use waljet_config::Config;
use waljet_config::error::CONFIG_CONFLICT;
use waljet_job::halt;
use waljet_job::{Exit, Failure};
use waljet_relay::catch_up::Policy;
use waljet_relay::checkpoint::Store;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::drive::Ended;
use waljet_relay::new_slot::BeforeNewSlot;
use waljet_relay::process_state::ProcessState;
use waljet_relay::{CheckpointStore, DeadLetterStore};
use waljet_relay::{catch_up, gap};

/// Create what is missing.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// Print the SQL, and the settings of the stream as comments, without connecting to a server
    #[arg(long)]
    print: bool,
    /// Create the table partitioned by `created_at`
    #[arg(long)]
    partitioned: bool,
    /// Let standbys copy the slot (PostgreSQL 17 and later)
    #[arg(long)]
    failover: bool,
    /// Also publish the rows that are in the table already
    #[arg(long, conflicts_with = "print")]
    backfill: bool,
    /// Create only the tables of webhooks; without this flag, they are created with the rest if deliver.master_key_file is set
    #[arg(long, conflicts_with_all = ["partitioned", "failover", "backfill", "wanted"])]
    deliver: bool,
    #[command(flatten)]
    consumer: consumer::Consumer,
    /// Who gets privileges.
    #[command(flatten)]
    roles: Roles,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Init) -> Result<Exit, Failure> {
    if args.consumer.wanted {
        return args.consumer.run(global, args.print, args.roles.grant_to.as_deref());
    }
    let config = global.load_quietly()?;
    if args.failover && config.polls() {
        let fault = halt(CONFIG_CONFLICT, "--failover is about the slot, and postgres.source is \"poll\"");
        return Err(Failure::usage([fault.hint("leave it out: standbys get the checkpoint with the tables")]));
    }
    let options = options(&config, args);
    if args.print {
        if !args.deliver {
            verbatim(&printed(&config, &options, &args.roles)?)?;
        }
        if args.deliver || config.deliver.is_used() {
            verbatim(&deliver::sql(&config, &args.roles))?;
        }
        return Ok(Exit::Done);
    }
    runtime()?.block_on(async {
        if args.deliver {
            Box::pin(deliver::create(&config, &args.roles)).await?;
            note("next: waljet deliver");
            return Ok(Exit::Done);
        }
        let options = ProvisionOptions { create_slot: !args.backfill, ..options };
        let flags = superuser_flags(global, args, options.connect.user());
        create(&config, &options, &args.roles, &flags).await?;
        if args.backfill {
            return backfill(&config, options.failover).await;
        }
        match &args.roles.grant_to {
            Some(role) if role != config.source.connect.user() => {
                note(&format!("next, as role {role:?}: waljet check"));
            }
            _ => note("next: waljet check"),
        }
        Ok(Exit::Done)
    })
}

/// Returns the flags with which a superuser does what `caller` asked for. Without `--grant-to`, the caller is the relay's role.
fn superuser_flags(global: &Global, args: &Init, caller: &str) -> String {
    let with_value = |flag: &str, value: &str| waljet_fault::shell_option(flag, value);
    let flags = [
        global.config.as_ref().map(|file| with_value("--config", &file.to_string_lossy())),
        args.partitioned.then(|| "--partitioned".to_owned()),
        args.failover.then(|| "--failover".to_owned()),
        args.backfill.then(|| "--backfill".to_owned()),
        Some(with_value("--grant-to", args.roles.grant_to.as_deref().unwrap_or(caller))),
        args.roles.producer.as_deref().map(|role| with_value("--producer", role)),
    ];
    flags.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// Returns what must exist in the database.
fn options(config: &Config, args: &Init) -> ProvisionOptions {
    let source = &config.source;
    let form = if args.partitioned { TableForm::Partitioned } else { TableForm::Plain };
    let own = Columns::waljet();
    let has = |column: &str| own.required().any(|name| name == column);
    let table = |(table, name): (&OutboxTable, &TableName)| {
        let ours = table.columns.required().all(has);
        ProvisionTable { name: name.clone(), form: ours.then_some(form) }
    };
    let tables = config.tables().map(table).collect();
    let options = ProvisionOptions::new(source.connect.clone(), tables, &source.publication, &source.slot);
    ProvisionOptions {
        message_prefix: config.outbox.message_prefix.clone(),
        polled: source.polled.clone(),
        failover: if args.failover { Failover::On } else { Failover::Off },
        checkpoint: config.checkpoint.store == CheckpointStore::Postgres,
        dead_letters: config.dead_letter_store == DeadLetterStore::Postgres,
        ..options
    }
}

/// Checks that everything can be created, then creates it. Each step is reported as soon as it is done.
async fn create(config: &Config, options: &ProvisionOptions, roles: &Roles, flags: &str) -> Result<(), Failure> {
    let unsent = check(config, options, roles, flags).await?;
    let mut new_slot = false;
    let created = create_all(config, options, roles, &mut new_slot).await;
    if created.as_ref().is_err_and(|failure| !failure.faults.is_empty()) {
        note(
            "stopped: the steps above are done; fix the error below, then repeat the command, which continues \
             from here",
        );
    }
    created?;
    if config.polls() {
        let gap = if options.create_slot { Box::pin(gap::moved(config)).await } else { None };
        return warn_of_polling(config, roles, if new_slot && gap.is_none() { &unsent } else { &[] }, gap).await;
    }
    if !new_slot {
        if options.failover == Failover::On
            && let Some(slot) = waljet_postgres::slot::show(&options.connect, &options.slot).await?
            && let Some(remedy) = slot.failover_remedy()
        {
            note(&format!(
                "warning: slot {:?} was created without --failover, so a failover loses it; {remedy}",
                options.slot
            ));
        }
        return Ok(());
    }
    if let Some(last) = gap::last_stored(config).await {
        note(&format!(
            "warning: slot {:?} is new, and the last event in stream {:?} is at {last}: events that were \
             committed in between are in no slot; compare the ids in the table with Nats-Msg-Id in the stream",
            options.slot, config.stream.stream
        ));
    } else {
        let backfill = if options.failover == Failover::On { "--backfill --failover" } else { "--backfill" };
        for ExistingRows { table, count } in unsent {
            let (rows, why) = match count {
                Ok(rows) if rows < MANY_ROWS => (format!("had {rows} rows"), String::new()),
                Ok(rows) => (format!("had {rows} or more rows"), String::new()),
                Err(fault) => ("may have rows from".to_owned(), format!(" ({})", fault.summary())),
            };
            note(&format!(
                "warning: {table} {rows} before slot {:?} was created{why}: they will not be published; to publish them, too: \
                 waljet slot drop --yes, then waljet init {backfill}",
                options.slot
            ));
        }
    }
    Ok(())
}

/// Says what keeps a polling relay from starting, and which rows it will not publish.
async fn warn_of_polling(
    config: &Config,
    roles: &Roles,
    unsent: &[ExistingRows],
    gap: Option<Fault>,
) -> Result<(), Failure> {
    let faults = waljet_postgres::polling_faults(&config.source, roles.grant_to.as_deref()).await?;
    for fault in faults.into_iter().chain(gap) {
        let Fault { message, code, hint, .. } = fault;
        note(&format!("warning: the relay will not start: {message} [{code}]; {}", hint.unwrap_or_default()));
    }
    for ExistingRows { table, .. } in unsent {
        note(&format!(
            "warning: the rows that {table} has now will not be published; to publish them, too: waljet init --backfill"
        ));
    }
    Ok(())
}

/// Checks that everything can be created, and changes nothing. Returns the tables with rows that a new slot will not send.
async fn check(
    config: &Config,
    options: &ProvisionOptions,
    roles: &Roles,
    flags: &str,
) -> Result<Vec<ExistingRows>, Failure> {
    let grantees = roles.grantees(config, options);
    let (postgres, nats) = tokio::join!(
        Box::pin(waljet_postgres::check_init(options, &grantees, flags)),
        Box::pin(waljet_jetstream::check_init(&config.nats, &config.stream))
    );
    let (rows, mut faults) = match postgres {
        Ok(rows) => (rows, Vec::new()),
        Err(faults) => (Vec::new(), faults),
    };
    faults.extend(nats.err());
    if faults.is_empty() {
        return Ok(rows);
    }
    note("nothing was created or changed; fix this first, then repeat the command:");
    let gap = faults.iter().any(|fault| fault.action == Action::Gap);
    Err(Failure { exit: if gap { Exit::Gap } else { Exit::Failed }, faults })
}

/// Creates everything. The stream comes first: only the broker knows whether it can be created, and an empty stream harms nobody.
async fn create_all(
    config: &Config,
    options: &ProvisionOptions,
    roles: &Roles,
    new_slot: &mut bool,
) -> Result<(), Failure> {
    let print_done =
        |done: &waljet_jetstream::Done| print_step(done.outcome == waljet_jetstream::Outcome::Created, &done.what);
    for done in waljet_jetstream::init(&config.nats, &config.stream).await? {
        print_done(&done)?;
    }
    let mut had_bucket = false;
    if let Store::Nats(bucket) = Store::new(config, SharedControl::default()) {
        let done = bucket.init(&config.stream).await?;
        had_bucket = done.outcome != waljet_jetstream::Outcome::Created;
        print_done(&done)?;
    }
    if let RelayDeadLetters::Nats(bucket) = RelayDeadLetters::new(config) {
        let bucket = bucket.store();
        print_done(&bucket.init(&config.stream).await?)?;
    }
    let last_stored = if config.polls() { Box::pin(gap::read_last_stored(config)).await? } else { None };
    let options = &ProvisionOptions { last_stored, ..options.clone() };
    let (mut written, mut new_tables) = (Ok(()), Vec::new());
    let each = |done: &Done| {
        // The slot is created last. Otherwise it would skip rows that were written before both the table and the publication exist.
        *new_slot = options.create_slot && done.outcome == Outcome::Created;
        let is_new = |name: &&TableName| done.outcome == Outcome::Created && done.what == format!("table {name}");
        new_tables.extend(config.tables().map(|(_, name)| name).filter(is_new));
        if written.is_ok() {
            written = print_outcome(done);
        }
    };
    // A new bucket has no checkpoint, and the user of `init` need not be allowed to read it.
    let before =
        if had_bucket && options.create_slot { Some(Box::pin(BeforeNewSlot::read(config)).await) } else { None };
    let created = Box::pin(waljet_postgres::init(options, each)).await;
    if let Some(before) = before.filter(|_| *new_slot && created.is_ok()) {
        Box::pin(before.compare(config, &crate::progress::Terminal)).await;
    }
    written?;
    created?;
    roles.grant(config, options).await?;
    let owner = options.connect.user();
    if config.polls() && roles.grant_to.as_ref().is_some_and(|relay| relay != owner) {
        for table in new_tables {
            if waljet_postgres::give_up_deleting(&config.source, table).await? {
                data(&format!("revoked  DELETE, TRUNCATE on table {table} from {owner}\n"))?;
            }
        }
    }
    if config.deliver.is_used() { Box::pin(deliver::create(config, roles)).await } else { Ok(()) }
}

/// Publishes what is in the table, and creates the slot that continues from there.
async fn backfill(config: &Config, failover: Failover) -> Result<Exit, Failure> {
    let name = &config.source.slot;
    let unfinished = match Store::new(config, SharedControl::default()).load().await? {
        Some(stored) => stored.gap.is_some_and(|gap| gap.ends_with(&format!("[{CATCH_UP}]"))),
        None => false,
    };
    if !config.polls() && waljet_postgres::slot::show(&config.source.connect, name).await?.is_some() && !unfinished {
        let what = format!("slot {name:?} exists: it sends what was committed since it was created");
        return Err(halt(CATCH_UP, what)
            .hint("if no relay has ever read from it: waljet slot drop --yes, then waljet init --backfill")
            .into());
    }
    let (mut shutdown, _signals) = signal::listen()?;
    let Some(prepared) =
        Box::pin(catch_up::prepare(config, failover, (Policy::Any, Compare::All), &ProcessState::default())).await?
    else {
        note("nothing is missing in the stream");
        return Ok(Exit::Done);
    };
    let progress = Progress::with_writer("backfill", |what, settled, rows| {
        note(&format!("{what}: {settled} of {rows} rows are in the stream"));
    });
    Ok(match Box::pin(prepared.run(&mut shutdown, Box::new(progress))).await? {
        Ended::Done => {
            print_step(true, &format!("{} {name}", if config.polls() { "checkpoint" } else { "slot" }))?;
            Exit::Done
        }
        Ended::Stopped => {
            note("stopped; waljet init --backfill continues, and publishes nothing twice");
            Exit::Failed
        }
    })
}

/// Writes one line about one step in the database.
fn print_outcome(done: &Done) -> Result<(), Failure> {
    match done.outcome {
        Outcome::Replaced => data(&format!("replaced  {}\n", done.what)),
        outcome => print_step(outcome == Outcome::Created, &done.what),
    }
}

/// Writes one line about one step.
fn print_step(created: bool, what: &str) -> Result<(), Failure> {
    data(&format!("{}  {what}\n", if created { "created" } else { "exists " }))
}

/// Writes all steps as SQL. The stream's settings are comments, so that psql can run the whole text.
fn printed(config: &Config, options: &ProvisionOptions, roles: &Roles) -> Result<String, Fault> {
    let mut text = String::new();
    for statement in waljet_postgres::plan(options) {
        text.push_str(&format!("-- {}\n{}\n\n", statement.what, statement.sql.trim_end()));
    }
    text.push_str(&roles.sql(config, options));
    let settings = waljet_jetstream::plan(&config.stream, None);
    let settings =
        serde_json::to_value(&settings).map_err(|error| halt(OUTPUT, "write the stream's settings").cause(error))?;
    let name = &config.stream.stream;
    text.push_str(&format!("-- stream {}, as a file for nats stream add {name} --config FILE:\n", json!(name)));
    for line in format!("{settings:#}").lines() {
        text.push_str(&format!("-- {line}\n"));
    }
    Ok(text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;
    use waljet_config::parsed;

    #[test]
    fn what_is_printed_is_sql_with_the_stream_in_comments() {
        let config = parsed("[postgres]\nurl = \"postgres://a@b/c\"\n");
        let (consumer, roles) = (consumer::Consumer::default(), Roles::default());
        let args =
            Init { deliver: false, print: true, partitioned: false, failover: false, backfill: false, consumer, roles };
        let text = printed(&config, &options(&config, &args), &args.roles).unwrap();
        let order = [
            "-- schema public\n",
            "-- table public.outbox\n",
            "-- table waljet.checkpoint\n",
            "-- table waljet.dead_letter\n",
            "-- publication waljet\n",
            "-- slot waljet\n",
            "-- stream \"OUTBOX\"",
        ];
        let places: Vec<usize> = order.iter().map(|start| text.find(start).unwrap()).collect();
        assert!(places.is_sorted(), "{text}");
        let stream = &text[places[6]..];
        assert!(stream.lines().all(|line| line.starts_with("-- ")), "{stream}");
        assert!(stream.contains("\"outbox.>\""), "{stream}");
    }
}

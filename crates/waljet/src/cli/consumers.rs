//! `waljet consumers`: list, rewind and remove the consumers of the crate `waljet-consumer`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use waljet_event::Timestamp;
use waljet_postgres::ConnectOptions;

use super::{Global, confirmed, load_quietly, runtime, time};
use crate::consumers::{Reader, Report, database_name, find, gap, stream_of};
use crate::error::CONSUMER;
use crate::render::{data, json_text, note, plain_text, table};
use waljet_config::{Config, typed_database};
use waljet_job::halt;
use waljet_job::{Exit, Failure};

/// Lists consumers, unless a command follows.
#[derive(Debug, Args)]
pub(crate) struct Consumers {
    /// The database of the consumers, as a URL [default: consumers.databases, or else postgres.url]
    #[arg(long, global = true, value_name = "URL")]
    database: Option<String>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Move a consumer's position back, so that the effects of events happen again; its service can keep running
    Rewind(Rewind),
    /// Remove a consumer with its position, its waiting events and its dead letters
    Remove(Named),
}

#[derive(Debug, Args)]
struct Rewind {
    /// Process the events again that the stream has stored since this time: RFC 3339, or how long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Timestamp,
    #[command(flatten)]
    consumer: Named,
}

#[derive(Debug, Args)]
struct Named {
    /// The name of the consumer
    #[arg(value_name = "NAME")]
    name: String,
    /// Do it; without this flag, the command only shows what it would do
    #[arg(long)]
    yes: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Consumers) -> Result<Exit, Failure> {
    let (config, databases) = load(global, args.database.as_deref())?;
    runtime()?.block_on(async {
        match &args.command {
            None => list(&config, &databases, args).await,
            Some(Command::Rewind(wanted)) => Box::pin(rewind(&config, &databases, wanted, args)).await,
            Some(Command::Remove(wanted)) => remove(&databases, wanted, args).await,
        }
    })?;
    Ok(Exit::Done)
}

/// Returns the configuration and the databases of consumers. With `--database`, the configuration needs no database of its own.
pub(super) fn load(global: &Global, database: Option<&str>) -> Result<(Config, Vec<ConnectOptions>), Failure> {
    let mut inputs = global.inputs();
    let Some(url) = database else {
        let config = load_quietly(&inputs)?;
        let mut databases = config.consumer_databases.clone();
        if databases.is_empty() {
            databases.push(config.source.connect.clone());
        }
        return Ok((config, databases));
    };
    let database = typed_database(url).map_err(|fault| Failure::usage([fault]))?;
    let config = load_quietly(&inputs).or_else(|_| {
        inputs.flags.push(("postgres.url", "--database", url.to_owned()));
        load_quietly(&inputs)
    })?;
    Ok((config, vec![database]))
}

/// Prints what can be read, even if a server does not answer.
async fn list(config: &Config, databases: &[ConnectOptions], args: &Consumers) -> Result<(), Failure> {
    let (mut reports, mut faults) = (Vec::new(), Vec::new());
    for database in databases {
        let (found, fault) = Reader::new(database, &config.nats).read().await;
        if found.is_empty() && fault.is_none() {
            let database = plain_text(&database_name(database));
            note(&format!(
                "{database} has no consumers of the crate waljet-consumer; --database URL names another database"
            ));
        }
        reports.extend(found);
        faults.extend(fault);
    }
    let head = ["consumer", "database", "stream", "owner", "position", "lag", "waiting", "dead letters"];
    let head = (!reports.is_empty()).then(|| head.map(str::to_owned).to_vec());
    args.print(&json!(reports), &head.into_iter().chain(reports.iter().map(row)).collect::<Vec<_>>())?;
    if reports.iter().any(|report| report.dead_letters > 0) {
        note("waljet dead-letters list --consumer NAME shows the dead letters");
    }
    if faults.is_empty() { Ok(()) } else { Err(Failure { exit: Exit::Failed, faults }) }
}

fn row(report: &Report) -> Vec<String> {
    let lag = match (report.gap, report.lag_messages.zip(report.lag_seconds)) {
        (Some(code), _) => format!("events may be missing [{code}]"),
        (None, Some((0, _))) => "0".to_owned(),
        (None, Some((messages, seconds))) => format!("{messages} messages, {seconds:.0} s"),
        (None, None) => "-".to_owned(),
    };
    let owner = report.owner.as_deref().unwrap_or("not running");
    let mut row = [&report.name, &report.database, &report.stream, owner].map(plain_text).to_vec();
    row.extend([report.position.to_string(), lag, report.waiting.to_string(), report.dead_letters.to_string()]);
    row
}

async fn rewind(
    config: &Config,
    databases: &[ConnectOptions],
    wanted: &Rewind,
    args: &Consumers,
) -> Result<(), Failure> {
    let Named { name, yes } = &wanted.consumer;
    let (tables, consumer) = find(databases, name).await?;
    let client = waljet_jetstream::connect(&config.nats).await?;
    let stream = stream_of(&client, &config.nats, &consumer).await?;
    // A new position would hide the gap.
    if let Some(code) = gap(&consumer, &stream).await? {
        let what =
            format!("stream {:?} does not continue at the position of consumer {name:?} ({code})", consumer.stream);
        let hint =
            "check that nats.url names the consumer's server; if so, start the service: its error says how to continue";
        return Err(halt(CONSUMER, what).hint(hint).into());
    }
    let after = stream.last_before(wanted.since).await?;
    if after > 0 && after < stream.first {
        note(&format!(
            "the stream has no messages before sequence {}; waljet replay publishes older events. If more messages expire \
             before the consumer has read them again, it stops at a gap, and its waiting events and dead letters among them are lost",
            stream.first
        ));
    }
    if *yes {
        tables.rewind(&consumer, after, stream.stored_at(after).await?).await?;
    }
    let (from, to) = (consumer.position, after.min(consumer.position));
    let verb = if *yes { "moved" } else { "would move" };
    args.print(
        &json!({ "name": name, "stream": consumer.stream, "from": from, "to": to, "messages": from - to, "rewound": yes }),
        &[
            line("consumer", name),
            line("stream", &consumer.stream),
            line("position", &format!("{verb} from {from} to {to}")),
            line("messages", &format!("{} to read again, including those of other subjects", from - to)),
        ],
    )?;
    confirmed(*yes, &format!("consumer {name:?} would repeat the effects of its events after sequence {after}"))
}

async fn remove(databases: &[ConnectOptions], Named { name, yes }: &Named, args: &Consumers) -> Result<(), Failure> {
    let (tables, consumer) = find(databases, name).await?;
    if *yes {
        tables.remove(&consumer).await?;
    }
    let (owner, waiting, dead_letters) = (consumer.owner, consumer.waiting, consumer.dead_letters);
    args.print(
        &json!({ "name": name, "owner": owner, "waiting": waiting, "dead_letters": dead_letters, "removed": yes }),
        &[
            line(if *yes { "removed" } else { "consumer" }, name),
            line("owner", owner.as_deref().unwrap_or("not running")),
            line("waiting", &waiting.to_string()),
            line("dead letters", &dead_letters.to_string()),
        ],
    )?;
    note("if the service starts after the removal, it is a new consumer and processes the events of the stream again");
    confirmed(*yes, &format!("consumer {name:?} would be removed with {} unprocessed events", waiting + dead_letters))
}

impl Consumers {
    fn print(&self, value: &Value, rows: &[Vec<String>]) -> Result<(), Failure> {
        data(&if self.json { json_text(value) } else { table(rows) })
    }
}

fn line(name: &str, value: &str) -> Vec<String> {
    vec![name.to_owned(), plain_text(value)]
}

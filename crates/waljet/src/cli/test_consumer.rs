//! `waljet test-consumer`: checks that a consumer has one effect for each event, in order, while it is killed and stopped.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use waljet_fault::Fault;
use waljet_jetstream::trial::TrialStream;
use waljet_postgres::{ConnectOptions, SqlSession};

use super::{Global, consumers, runtime};
use crate::render::{data, note, table};
use crate::signal;
use waljet_config::Config;
use waljet_consumer_test::error::CONSUMER_TEST;
use waljet_consumer_test::{Events, Kind, Report, Test};
use waljet_job::error::ABORTED;
use waljet_job::halt;
use waljet_job::{Exit, Failure};
use waljet_ops::json_text;

/// Test a consumer.
#[derive(Debug, Args)]
#[command(after_help = ENVIRONMENT)]
pub(crate) struct TestConsumer {
    /// A query that returns the event id of each effect, in the order of the effects: SELECT event_id FROM invoice ORDER BY n
    #[arg(long, value_name = "SQL")]
    effects: String,
    /// The database of the consumer, as a URL [default: postgres.url]
    #[arg(long, value_name = "URL")]
    database: Option<String>,
    /// How many events
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    events: u32,
    /// How many aggregates the events are about
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    keys: u32,
    /// How often the consumer is killed at work, how often before its acknowledgement arrives, and how often right after
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(0..=1000))]
    kills: u32,
    /// Repeat the faults and the order of keys of another test, which printed this number
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The aggregate type of the events
    #[arg(long, value_name = "TYPE", default_value = "order")]
    aggregate_type: String,
    /// The event type of the events
    #[arg(long, value_name = "TYPE", default_value = "created")]
    event_type: String,
    /// The payload of each event
    #[arg(long, value_name = "TEXT", default_value = "{\"total\": 99.5}")]
    payload: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// The command that starts the consumer, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Shown after the help of the command.
const ENVIRONMENT: &str = "Use test servers, not those of production. The command finds them by the variables NATS_URL, NATS_STREAM, \
DATABASE_URL, PGHOST, PGPORT, PGUSER, PGPASSWORD and PGDATABASE. Exit codes: 0 the consumer is right, 3 it is not, 1 it could not be tested.";

/// How many ids are shown of each kind.
const SHOWN: usize = 3;

/// Runs the command.
pub(crate) fn run(global: &Global, args: &TestConsumer) -> Result<Exit, Failure> {
    let (config, mut consumers) = consumers::load(global, args.database.as_deref())?;
    // Never a database of `consumers.databases`: those have the effects of real events.
    let connect = consumers
        .databases
        .pop()
        .filter(|_| args.database.is_some())
        .unwrap_or_else(|| config.relay.source.connect.clone());
    if args.keys > args.events {
        let what = format!("--keys {}: expected at most as many as --events, which is {}", args.keys, args.events);
        return Err(Failure::usage([halt(CONSUMER_TEST, what)]));
    }
    let seed = args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
    let report = runtime()?.block_on(Box::pin(test(&config, &connect, args, seed)))?;
    let passed = report.differences.is_empty();
    let value = value(&report, args, seed);
    data(&if args.json { json_text(&value) } else { text(&report, args, seed) })?;
    Ok(if passed { Exit::Done } else { Exit::CheckFault })
}

/// Runs the test, and removes its stream in any case.
async fn test(config: &Config, connect: &ConnectOptions, args: &TestConsumer, seed: u64) -> Result<Report, Fault> {
    let mut shutdown = signal::listen()?;
    let kind = Kind {
        aggregate_type: args.aggregate_type.clone(),
        event_type: args.event_type.clone(),
        payload: args.payload.clone(),
    };
    let mut random = fastrand::Rng::with_seed(seed);
    let events = Events::new(&config.relay.making(), &kind, args.events, args.keys, &mut random)?;
    let database = SqlSession::read_only(connect).await?;
    // An invalid query must be reported before anything starts.
    database.first_column("run the query of --effects", &args.effects).await?;
    let stream =
        TrialStream::create(&config.relay.nats, &config.relay.stream.stream, &config.relay.stream.subject_space)
            .await?;
    let test = Test {
        reporter: &crate::progress::Terminal,
        command: &args.command,
        environment: environment(connect)?,
        stream: &stream,
        messages: &events.messages,
        given: &events.given,
        database: &database,
        effects: &args.effects,
        kills: args.kills,
        seed,
    };
    let outcome = tokio::select! {
        outcome = test.run() => outcome,
        () = shutdown.draining() => Err(halt(ABORTED, "a signal ended the test")),
    };
    let name = stream.name().to_owned();
    if let Err(fault) = stream.remove().await {
        note(&format!("warning: stream {name:?} of this test is still there: {}", fault.summary()));
    }
    outcome
}

/// The characters that need no encoding in a part of a URL.
const PART: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Returns the variables by which the consumer finds its database: those of libpq, and a URL for clients that take one.
fn environment(connect: &ConnectOptions) -> Result<Vec<(String, String)>, Fault> {
    let mut variables = connect.environment()?;
    let part = |name: &str| {
        let value = variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_str());
        utf8_percent_encode(value.unwrap_or_default(), PART).to_string()
    };
    let [user, password, host, port, database] = ["PGUSER", "PGPASSWORD", "PGHOST", "PGPORT", "PGDATABASE"].map(part);
    let password = if password.is_empty() { password } else { format!(":{password}") };
    let url = format!("postgres://{user}{password}@{host}:{port}/{database}");
    variables.push(("DATABASE_URL", url));
    Ok(variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}

/// Returns the result as a JSON object. Other programs rely on its keys.
fn value(report: &Report, args: &TestConsumer, seed: u64) -> Value {
    let findings = report.findings.iter().map(|finding| {
        json!({ "rule": finding.rule, "what": finding.what, "fix": finding.fix, "events": finding.events.len() })
    });
    json!({
        "passed": report.differences.is_empty(),
        "events": args.events,
        "keys": args.keys,
        "delivered": report.delivered,
        "killed": report.killed,
        "stopped_seconds": report.stopped.map(|stopped| stopped.as_secs()),
        "seed": seed,
        "lost": report.differences.lost,
        "duplicated": report.differences.duplicated,
        "reordered": report.differences.reordered,
        "unprocessed": report.left,
        "findings": findings.collect::<Vec<_>>(),
    })
}

fn text(report: &Report, args: &TestConsumer, seed: u64) -> String {
    let line = |name: &str, value: String| vec![name.to_owned(), value];
    let ids = |ids: &[String]| {
        let shown = ids.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
        let more = if ids.len() > SHOWN { ", …" } else { "" };
        if ids.is_empty() { "0".to_owned() } else { format!("{}: {shown}{more}", ids.len()) }
    };
    let differences = &report.differences;
    let stopped = report.stopped.unwrap_or(Duration::ZERO).as_secs();
    let mut text = table(&[
        line(
            "events",
            format!("{} of {} aggregates, delivered {} times in all", args.events, args.keys, report.delivered),
        ),
        line(
            "faults",
            format!("killed {} times, stopped once for {stopped} s; --seed {seed} repeats them", report.killed),
        ),
        line("lost", ids(&differences.lost)),
        line("duplicated", ids(&differences.duplicated)),
        line("reordered", ids(&differences.reordered)),
    ]);
    for finding in &report.findings {
        text.push_str(&format!("\n{}\n  fix: {}\n", finding.what, finding.fix));
    }
    if report.findings.is_empty() {
        text.push_str("\nEach event took effect once, and those of each aggregate in order.\n");
    }
    text
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};
    use waljet_consumer_test::{Differences, Finding};

    fn typed(line: &str) -> TestConsumer {
        match Cli::try_parse_from(line.split(' ')).unwrap().command {
            Command::TestConsumer(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_follows_two_dashes_is_the_command_with_its_own_flags() {
        let args = typed("waljet test-consumer --effects q -- python billing.py --json 0");
        assert_eq!((args.command.len(), args.json), (4, false));
        assert!(Cli::try_parse_from("waljet test-consumer --effects q".split(' ')).is_err());
    }

    #[test]
    fn the_url_says_the_same_as_the_variables() {
        let connect = ConnectOptions::parse("postgres://us%40er:p%2Fw@db.example:5433/my%20shop").unwrap();
        let variables = environment(&connect).unwrap();
        let url = &variables.iter().find(|(name, _)| name == "DATABASE_URL").unwrap().1;
        assert_eq!(url, "postgres://us%40er:p%2Fw@db.example:5433/my%20shop");
        assert_eq!(ConnectOptions::parse(url).unwrap().environment().unwrap(), connect.environment().unwrap());
    }

    #[test]
    fn a_person_sees_what_is_wrong_and_how_to_fix_it() {
        let args = typed("waljet test-consumer --effects q --events 4 --keys 1 -- billing");
        let ids = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let differences = Differences { lost: ids("a b c d"), ..Differences::default() };
        let finding = Finding { rule: "r", what: "4 events lost".into(), fix: "do this", events: ids("a b c d") };
        let mut report =
            Report { differences, findings: vec![finding], delivered: 8, killed: 1, stopped: None, left: 0 };
        let wrong = text(&report, &args, 7);
        for expected in ["lost        4: a, b, c, …\n", "--seed 7", "4 events lost\n  fix: do this\n"] {
            assert!(wrong.contains(expected), "{expected}: {wrong}");
        }
        assert_eq!(value(&report, &args, 7)["passed"], false);
        (report.differences, report.findings) = (Differences::default(), Vec::new());
        assert!(text(&report, &args, 7).ends_with("in order.\n"));
    }
}

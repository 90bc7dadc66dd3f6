//! `waljet test-consumer`: injects failures, and checks that a consumer still processes each event once and in order.

use std::ffi::OsString;

use clap::{Args, value_parser};
use waljet_consumer_test::{Kind, Report, Request, test_consumer};
use waljet_job::{Exit, Failure};
use waljet_ops::OperationOutcome;

use super::{Global, consumers, until_stopped};
use crate::render::labelled_lines;

/// Test a consumer or a worker.
#[derive(Debug, Args)]
#[command(after_help = ENVIRONMENT)]
pub(crate) struct TestConsumer {
    /// A query that returns the event id of each row that the consumer wrote, in the order written, such as `SELECT
    /// event_id FROM invoice ORDER BY n`
    #[arg(long, value_name = "SQL")]
    effects: String,
    /// The URL of the consumer's database [default: postgres.url]
    #[arg(long, value_name = "URL")]
    database: Option<String>,
    /// The number of events to send
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    events: u32,
    /// The number of aggregates to spread the events over
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = value_parser!(u32).range(1..=1_000_000))]
    keys: u32,
    /// How many times to kill the consumer at each of three points: while processing, before acknowledging, and after
    /// acknowledging. Its database connection is cut about as often
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u32).range(0..=1000))]
    kills: u32,
    /// The number of instances to run, if your program is a worker
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(2..=32))]
    replicas: u32,
    /// The random seed that an earlier test printed, to repeat its failures and its order of aggregates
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
const ENVIRONMENT: &str = "Use test servers, never production servers. The command finds them through the variables \
    NATS_URL, NATS_STREAM, DATABASE_URL, PGHOST, PGPORT, PGUSER, PGPASSWORD and PGDATABASE. Exit codes: 0 if the \
    consumer passed, 3 if it failed, 1 if it could not be tested.";

/// The maximum number of event ids listed for each kind of difference.
const MAX_LISTED_IDS: usize = 3;

/// Runs the command.
pub(crate) fn run(global: &Global, args: &TestConsumer) -> Result<Exit, Failure> {
    let (config, mut consumers) = consumers::load(global, args.database.as_deref())?;
    // Take a database from this list only if it is that of `--database`. Otherwise the list comes from the
    // configuration, and its databases hold the effects of real events.
    let named_database = consumers.databases.pop().filter(|_| args.database.is_some());
    let program = std::env::current_exe().unwrap_or_else(|_| "waljet".into());
    let file = global.config.iter().flat_map(|file| ["--config".into(), file.into()]);
    let TestConsumer { events, keys, kills, replicas, seed, .. } = *args;
    let request = Request {
        command: args.command.clone(),
        dispatcher: [program.into(), "dispatch".into()].into_iter().chain(file).collect(),
        database: named_database.unwrap_or_else(|| config.relay.source.connect.clone()),
        effects: args.effects.clone(),
        kind: Kind {
            aggregate_type: args.aggregate_type.clone(),
            event_type: args.event_type.clone(),
            payload: args.payload.clone(),
        },
        events,
        keys,
        kills,
        replicas,
        seed,
    };
    let report =
        until_stopped(async |shutdown| test_consumer(&config.relay, &request, &global.terminal(), shutdown).await)?;
    let has_failed = !report.passed;
    global.print(OperationOutcome::of(report).shows_fault(has_failed), args.json, text)
}

fn text(report: &Report) -> String {
    let Report { events, keys, faults, seed, differences, .. } = report;
    let ids = |ids: &[String]| {
        let shown = ids[..ids.len().min(MAX_LISTED_IDS)].join(", ");
        let more = if ids.len() > MAX_LISTED_IDS { ", …" } else { "" };
        if ids.is_empty() { "0".to_owned() } else { format!("{}: {shown}{more}", ids.len()) }
    };
    let workers_text = report.replicas.map(|replicas| format!(" to {replicas} workers")).unwrap_or_default();
    let (killed, stopped, failed) = (faults.killed, faults.stopped_seconds.unwrap_or(0), faults.database_failures);
    let mut text = labelled_lines([
        ("events", format!("{events} of {keys} aggregates, delivered {} times in all{workers_text}", faults.delivered)),
        ("faults", format!("killed {killed} times, stopped for {stopped} s, the database failed {failed} times")),
        ("repeat", format!("--seed {seed}")),
        ("lost", ids(&differences.lost)),
        ("duplicated", ids(&differences.duplicated)),
        ("reordered", ids(&differences.reordered)),
    ]);
    text.extend(report.findings.iter().map(|finding| format!("\n{}\n  fix: {}\n", finding.what, finding.fix)));
    if report.passed {
        text.push_str("\nEach event took effect once, and those of each aggregate in order.\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use waljet_consumer_test::{Differences, Finding};

    use super::*;
    use crate::cli::{Cli, Command};

    #[test]
    fn what_follows_two_dashes_is_the_command_with_its_own_flags() {
        let typed = |line: &str| Cli::try_parse_from(line.split(' ')).map(|cli| cli.command);
        let command = typed("waljet test-consumer --effects q -- python billing.py --json 0");
        assert!(matches!(command, Ok(Command::TestConsumer(args)) if args.command.len() == 4 && !args.json));
        assert!(typed("waljet test-consumer --effects q").is_err());
    }

    #[test]
    fn a_person_sees_what_is_wrong_and_how_to_fix_it() {
        let events: Vec<String> = ["a", "b", "c", "d"].map(str::to_owned).into();
        let differences = Differences { lost: events.clone(), ..Differences::default() };
        let findings = vec![Finding { rule: "r", what: "4 events lost".into(), fix: "do this", events }];
        let wrong = text(&Report { differences, findings, seed: 7, ..Report::default() });
        for expected in ["lost        4: a, b, c, …\n", "--seed 7", "4 events lost\n  fix: do this\n"] {
            assert!(wrong.contains(expected), "{expected}: {wrong}");
        }
        assert!(text(&Report { passed: true, ..Report::default() }).ends_with("in order.\n"));
    }
}

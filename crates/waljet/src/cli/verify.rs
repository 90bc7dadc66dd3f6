//! `waljet verify`: compares the outbox tables with the stream.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use waljet_event::Timestamp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::{Exit, Failure, halt, now};
use waljet_ops::OperationOutcome;
use waljet_verify::dump::Dump;
use waljet_verify::error::VERIFY;
use waljet_verify::report::{EventDifference, VerifyReport};
use waljet_verify::run::{Against, VerifyOptions, verify};
use waljet_verify::schemas::Schemas;

use super::{Global, duration, time};
use crate::render::{labelled_lines, table_of, value_text};

/// Compare the outbox tables with the stream.
#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// Only rows that were written at or after this time: RFC 3339, or how long ago, such as 24h [default: all rows]
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only rows that were written before this time
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// Compare the rows with another relay's output: stream:NAME, or the path of a JSON Lines file
    #[arg(long, value_name = "OUTPUT")]
    against: Option<String>,
    /// Validate the stored payloads too, against the JSON Schemas in DIR/AGGREGATE_TYPE/EVENT_TYPE/VERSION.json
    #[arg(long, value_name = "DIR")]
    schemas: Option<PathBuf>,
    /// How long to wait for events that the relay is still publishing
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = duration)]
    wait: Duration,
    /// Count an event as missing if it has been waiting for the relay longer than this
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = duration)]
    max_lag: Duration,
    /// List at most this many differences of each kind; all are counted
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(..=100_000))]
    limit: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Verify) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let Verify { since, until, wait, max_lag, limit, .. } = *args;
    let usage = |fault| Failure::usage([fault]);
    // Without `--since`, this is false, because `None` sorts before any `Some`.
    if since >= Some(until.unwrap_or_else(now)) {
        let fault = halt(VERIFY, "the time span is empty: --since must be in the past, and before --until");
        return Err(usage(fault.hint(hint!("for example: {}", command("verify --since 24h --until 1h")))));
    }
    let against = against(args.against.as_deref()).map_err(usage)?;
    let schemas = args.schemas.as_deref().map(Schemas::load).transpose().map_err(usage)?;
    let options = VerifyOptions { since, until, wait, max_lag, limit };
    let report = super::block_on(verify(&config.relay, against, schemas, options, &global.terminal()))?;
    let json = global.invocation().printing(|| report.json());
    global.print(OperationOutcome::of(json).shows_fault(!report.is_ok()), args.json, |_| text(&report))
}

/// Parses `--against`: `stream:NAME`, or else the path of a file, which is opened.
fn against(argument: Option<&str>) -> Result<Against, Fault> {
    let Some(argument) = argument else { return Ok(Against::Own) };
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c);
    match argument.strip_prefix("stream:") {
        None => Dump::open(Path::new(argument)).map(Against::File),
        Some(name) if name.is_empty() || name.len() > 255 || name.contains(is_forbidden) => {
            Err(halt(VERIFY, format!("{name:?} is not a valid stream name"))
                .hint("for example: --against stream:SHADOW"))
        }
        Some(name) => Ok(Against::Stream(name.to_owned())),
    }
}

fn text(report: &VerifyReport) -> String {
    let mut text = labelled_lines(report.summary().into_iter().filter(|(_, value)| !value.is_empty()));
    let listed = report.listed();
    if !listed.is_empty() {
        let row = |EventDifference { kind, id, table, sequence, detail }: &&EventDifference| {
            let table = table.as_ref().map(|table| format!(" (table {table})")).unwrap_or_default();
            [(*kind).to_owned(), id.clone(), value_text(sequence), format!("{detail}{table}")]
        };
        text = format!("{text}\n{}", table_of(["difference", "event", "at", ""], &listed, row));
    }
    if let more @ 1.. = report.differences() - listed.len() as u64 {
        text.push_str(&format!("{more} more are not listed; --limit sets how many are\n"));
    }
    report.hints().fold(text, |text, hint| format!("{text}hint: {}\n", hint.printed()))
}

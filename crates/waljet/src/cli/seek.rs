//! `waljet seek`: finds the stream sequence for an LSN or a time, and lets a consumer start there.

use clap::{ArgGroup, Args};
use serde_json::{Value, json};
use waljet_event::{Lsn, Timestamp, headers};
use waljet_jetstream::{Found, SeekTarget};

use super::{Global, confirmed, runtime, time};
use crate::render::{data, table};
use waljet_job::{Exit, Failure};

/// Find the first event at or after an LSN or a time.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("place").required(true).args(["lsn", "time"]))]
pub(crate) struct Seek {
    /// Find the first event that was committed at this LSN or later
    #[arg(long, value_name = "LSN")]
    lsn: Option<Lsn>,
    /// Find the first event that was committed at this time or later: RFC 3339, or how long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = time)]
    time: Option<Timestamp>,
    /// Let this durable consumer begin there: it is created, or moved with `--yes`
    #[arg(long, value_name = "NAME", value_parser = consumer_name)]
    consumer: Option<String>,
    /// Move a consumer that exists: it then receives some messages again, or skips some
    #[arg(long, requires = "consumer")]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Reads the name of a consumer, which is part of subjects.
fn consumer_name(text: &str) -> Result<String, String> {
    let odd = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '.' | '*' | '>' | '/' | '\\');
    if text.is_empty() || text.contains(odd) {
        return Err("expected a name without spaces, '.', '*', '>', '/' and '\\'".to_owned());
    }
    Ok(text.to_owned())
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Seek) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let place = args.lsn.map(SeekTarget::Lsn).or(args.time.map(SeekTarget::Time));
    // clap requires one of the two flags.
    let place = place.unwrap_or(SeekTarget::Lsn(Lsn::ZERO));
    runtime()?.block_on(async {
        let (stream, space) = (config.stream.stream.as_str(), config.stream.subject_space.as_str());
        let client = waljet_jetstream::connect(&config.nats).await?;
        let found = waljet_jetstream::seek(&client, &config.nats, stream, space, place).await?;
        let mut report = report(stream, &found);
        let Some(name) = &args.consumer else {
            data(&shown(&report, args.json))?;
            return Ok(Exit::Done);
        };
        let before = waljet_jetstream::consumer(&client, &config.nats, stream, name).await?;
        report["consumer"] = json!({
            "name": name,
            "stood_at": before.as_ref().map(|before| before.acknowledged),
            "placed": false,
        });
        if let Some(before) = before.as_ref().filter(|_| !args.yes) {
            data(&shown(&report, args.json))?;
            let (at, to) = (before.acknowledged, found.sequence);
            let what = if to <= at {
                format!("would get the messages from sequence {to} to {at} again")
            } else {
                format!("would never get the messages between sequence {at} and {to}")
            };
            confirmed(args.yes, &format!("consumer {name:?} {what}, and its clients would have to bind again"))?;
        }
        let place = (stream, space);
        waljet_jetstream::place_consumer(&client, &config.nats, place, name, before.as_ref(), found.sequence).await?;
        report["consumer"]["placed"] = json!(true);
        data(&shown(&report, args.json))?;
        Ok(Exit::Done)
    })
}

/// Returns the result as JSON. Scripts rely on the member names.
fn report(stream: &str, found: &Found) -> Value {
    json!({
        "stream": stream,
        "sequence": found.sequence,
        "position": found.position.map(|position| position.to_string()),
        "commit_time": found.commit_time.and_then(headers::commit_time),
        "messages": (found.last_sequence + 1).saturating_sub(found.sequence),
    })
}

fn shown(report: &Value, json: bool) -> String {
    if json {
        return format!("{report:#}\n");
    }
    let line = |name: &str, value: String| vec![name.to_owned(), value];
    let event = match (report["position"].as_str(), report["commit_time"].as_str()) {
        (Some(position), Some(time)) => format!("{position}, committed {time}"),
        (Some(position), None) => position.to_owned(),
        (None, _) => "none: this is after the last event".to_owned(),
    };
    let mut rows = vec![
        line("stream", report["stream"].as_str().unwrap_or_default().to_owned()),
        line("sequence", report["sequence"].to_string()),
        line("event", event),
        line("messages", format!("{} from there on", report["messages"])),
    ];
    if let Some(name) = report["consumer"]["name"].as_str() {
        let text = match (report["consumer"]["stood_at"].as_u64(), report["consumer"]["placed"] == true) {
            (None, _) => format!("{name}, new, begins there"),
            (Some(at), true) => format!("{name}, acknowledged up to {at}, begins there again"),
            (Some(at), false) => format!("{name}, acknowledged up to {at}, stays as it is"),
        };
        rows.push(line("consumer", text));
    }
    table(&rows)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn a_consumer_has_a_name_that_fits_into_a_subject() {
        assert_eq!(consumer_name("orders-2").unwrap(), "orders-2");
        for odd in ["", "a b", "a.b", "*", "a>", "a\r\n"] {
            assert!(consumer_name(odd).is_err(), "{odd:?}");
        }
    }

    #[test]
    fn one_position_is_looked_for() {
        let typed = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
        assert!(typed("waljet seek --lsn 0/1") && typed("waljet seek --time 5m --consumer a --yes"));
        assert!(
            !typed("waljet seek") && !typed("waljet seek --lsn 0/1 --time 5m") && !typed("waljet seek --consumer a")
        );
    }

    #[test]
    fn a_position_past_the_last_event_is_the_end_of_the_stream() {
        let found = Found { sequence: 8, last_sequence: 7, ..Found::default() };
        let report = report("OUTBOX", &found);
        assert_eq!(report["messages"], 0);
        assert!(shown(&report, false).contains("after the last event"));
    }
}

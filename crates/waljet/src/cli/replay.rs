//! `waljet replay`: publishes events of a range again, while the relay runs.

use std::num::NonZeroU32;
use std::time::Instant;

use clap::{ArgGroup, Args};
use serde_json::{Value, json};
use waljet_event::{Lsn, Timestamp, headers};
use waljet_pipeline::Survey;

use super::{Global, confirmed, runtime, time};
use crate::progress::Progress;
use crate::render::{data, note, table};
use crate::signal;
use waljet_job::Progress as _;
use waljet_job::units::human_bytes;
use waljet_job::{Exit, Failure};
use waljet_relay::drive::Ended;
use waljet_relay::replay;
use waljet_relay::replay::{Asked, From, Prepared};

/// Publish events of a range once more, as copies.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("range").required(true).multiple(true)
    .args(["from_lsn", "to_lsn", "since", "until", "ids", "aggregates"]))]
pub(crate) struct Replay {
    /// Select events committed at this LSN or later
    #[arg(long, value_name = "LSN")]
    from_lsn: Option<Lsn>,
    /// Select events committed before this LSN
    #[arg(long, value_name = "LSN")]
    to_lsn: Option<Lsn>,
    /// Select events committed at this time or later: RFC 3339, or how long ago, such as 10m. For the table, the time in the row counts
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Select events committed before this time. For the table, the time in the row counts
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// Select the event with this id; may be given several times
    #[arg(long = "id", value_name = "ID")]
    ids: Vec<String>,
    /// Select the events of this aggregate, such as order/42; may be given several times
    #[arg(long = "aggregate", value_name = "TYPE/ID", value_parser = aggregate)]
    aggregates: Vec<(String, String)>,
    /// Read from the WAL that the slot holds, or from the outbox table
    #[arg(long, value_enum, default_value = "auto", value_name = "SOURCE")]
    from: Origin,
    /// Publish to subjects of this template instead of `route.subject`
    #[arg(long, value_name = "TEMPLATE")]
    subject: Option<String>,
    /// Fail unless the subjects of `--subject` belong to this stream
    #[arg(long, value_name = "NAME", requires = "subject")]
    stream: Option<String>,
    /// Publish at most this many events a second
    #[arg(long, value_name = "EVENTS")]
    rate: Option<NonZeroU32>,
    /// Continue a replay that ended early, with the range that it printed: nothing is published twice
    #[arg(long, value_name = "RUN")]
    run: Option<String>,
    /// Publish the events; without this flag, only their number is shown
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Reads an ordering key.
fn aggregate(text: &str) -> Result<(String, String), String> {
    let (kind, id) = text.split_once('/').ok_or("expected the aggregate type, a slash and the aggregate id")?;
    Ok((kind.to_owned(), id.to_owned()))
}

/// The values of `--from`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Origin {
    /// The WAL if it has the whole range, otherwise the table
    Auto,
    /// The WAL that the slot holds
    Wal,
    /// The outbox table
    Table,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Replay) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let asked = Asked {
        from_lsn: args.from_lsn,
        to_lsn: args.to_lsn,
        since: args.since,
        until: args.until,
        ids: args.ids.clone(),
        aggregates: args.aggregates.clone(),
        from: match args.from {
            Origin::Auto => From::Auto,
            Origin::Wal => From::Wal,
            Origin::Table => From::Table,
        },
        subject: args.subject.clone(),
        stream: args.stream.clone(),
        rate: args.rate,
        run: args.run.clone(),
        publish: args.yes,
    };
    runtime()?.block_on(async {
        let (mut shutdown, _signals) = signal::listen()?;
        let mut counting = Progress::new("counting");
        let mut first = None;
        let on_progress = |at: Lsn, to: Lsn| {
            let first = *first.get_or_insert(at);
            counting.show(at.bytes_since(first).min(to.bytes_since(first)), to.bytes_since(first));
        };
        let prepared = tokio::select! {
            biased;
            () = shutdown.draining() => return Ok(Exit::Failed),
            prepared = Box::pin(replay::prepare(&config, asked, on_progress)) => prepared?,
        };
        drop(counting);
        let mut report = report(&prepared);
        let events = prepared.survey.events;
        if events == 0 || !args.yes {
            data(&if args.json { format!("{report:#}\n") } else { text(&prepared) })?;
            if events == 0 {
                let removed =
                    if prepared.is_from_wal() { "" } else { ": the table has no such rows, or they were removed" };
                note(&format!("there is nothing to publish{removed}"));
                return Ok(Exit::Done);
            }
            if let Some(fault) = &prepared.hindrance {
                note(&format!(
                    "not possible while the relay runs: {}; {}",
                    fault.message,
                    fault.hint.as_deref().unwrap_or_default()
                ));
            }
            let stream = prepared.destination().0;
            confirmed(args.yes, &format!("{events} events would be published to stream {stream:?} once more"))?;
        }
        if !args.json {
            data(&text(&prepared))?;
        }
        let (run, again, began) = (prepared.run().to_owned(), prepared.again(), Instant::now());
        let mut progress = Box::new(Progress::new("replay"));
        let published = Box::pin(prepared.publish(&mut shutdown, |views| {
            progress.show(views.settled().min(events), events);
            progress.waits_for(views.reason());
        }));
        let show_how_to_continue = || note(&format!("to continue without duplicates: waljet replay {again} --yes"));
        let (ended, views) = match published.await {
            Ok(published) => published,
            Err(failure) => {
                show_how_to_continue();
                return Err(failure);
            }
        };
        drop(progress);
        let (counts, settled) = (views.events(), views.settled());
        report["published"] = json!(counts.stored);
        report["already_published"] = json!(counts.duplicate + counts.skipped);
        report["seconds"] = json!(began.elapsed().as_secs_f64());
        if args.json {
            data(&format!("{report:#}\n"))?;
        }
        let there = counts.duplicate + counts.skipped;
        let seconds = began.elapsed().as_secs_f64();
        note(&format!(
            "run {run}: published {} events in {seconds:.1} s; {there} were published already",
            counts.stored
        ));
        match ended {
            Ended::Done if settled < events => {
                note(&format!("{} events could not be published; the log says why", events - settled));
                Ok(Exit::Failed)
            }
            Ended::Done => Ok(Exit::Done),
            Ended::Stopped => {
                show_how_to_continue();
                Ok(Exit::Failed)
            }
        }
    })
}

/// Returns the result as JSON. Scripts rely on the member names.
fn report(prepared: &Prepared) -> Value {
    let Survey { events, bytes, first, last, refused } = &prepared.survey;
    let (stream, subjects) = prepared.destination();
    let wal = prepared.is_from_wal();
    let position = |position: &Option<(Lsn, Timestamp)>| {
        position.map(|(lsn, time)| json!({ "commit_lsn": lsn.to_string(), "commit_time": headers::commit_time(time) }))
    };
    json!({
        "run": prepared.run(),
        "from": if wal { "wal" } else { "table" },
        "events": events,
        "bytes": wal.then_some(bytes),
        "first": position(first),
        "last": position(last),
        "again": prepared.again(),
        "refused": refused,
        // The estimated number of events in the range that only the stream has, because their rows were removed.
        "removed": prepared.removed.and_then(|removed| removed.events),
        // Also true if their number is not known.
        "rows_removed": prepared.removed.is_some(),
        "hindrance": prepared.hindrance.as_ref().map(|fault| &fault.message),
        "stream": stream,
        "subjects": subjects,
        "rate": prepared.rate(),
    })
}

/// Formats the result as text.
fn text(prepared: &Prepared) -> String {
    let survey = &prepared.survey;
    let (stream, subjects) = prepared.destination();
    let line = |name: &str, value: String| vec![name.to_owned(), value];
    let size = if prepared.is_from_wal() { format!(" ({})", human_bytes(survey.bytes)) } else { String::new() };
    let mut rows = vec![
        line("run", prepared.run().to_owned()),
        line("from", if prepared.is_from_wal() { "the WAL" } else { "the table" }.to_owned()),
        line("events", format!("{}{size}", survey.events)),
    ];
    let position = |(lsn, time): (Lsn, Timestamp)| {
        format!("{lsn}, committed {}", headers::commit_time(time).unwrap_or_else(|| "at an unknown time".to_owned()))
    };
    rows.extend(survey.first.map(|first| line("first", position(first))));
    rows.extend(survey.last.map(|last| line("last", position(last))));
    if survey.refused > 0 {
        rows.push(line("left out", format!("{} rows that can never be published", survey.refused)));
    }
    rows.extend(prepared.removed.map(|removed| {
        let events = removed.events.map_or_else(|| "an unknown number of".to_owned(), |events| format!("about {events}"));
        let what = format!(
            "{events} events of that time: their rows were removed, and only the stream has them; a consumer can read them again: \
             waljet seek --time TIME --consumer NAME"
        );
        line("not included", what)
    }));
    rows.push(line("to", format!("stream {stream}, subjects {subjects}")));
    let limit = prepared.rate().map_or_else(|| "no limit".to_owned(), |rate| format!("{rate} events a second"));
    rows.push(line("rate", limit));
    table(&rows)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn an_ordering_key_has_two_halves_and_the_second_may_hold_slashes() {
        assert_eq!(aggregate("order/7/a").unwrap(), ("order".to_owned(), "7/a".to_owned()));
        assert!(aggregate("order").is_err());
    }

    #[test]
    fn without_a_range_nothing_is_replayed() {
        let typed = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
        assert!(!typed("waljet replay") && !typed("waljet replay --yes"));
        assert!(typed("waljet replay --id a --id b") && typed("waljet replay --from-lsn 0/1 --until 5m"));
        assert!(!typed("waljet replay --id a --stream S") && !typed("waljet replay --since yesterday"));
    }
}

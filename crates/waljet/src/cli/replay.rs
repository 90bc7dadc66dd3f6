//! `waljet replay`: republishes a range of past events, while the relay keeps running. It first counts the events and
//! prints that plan. Only with `--yes` does it then publish them.

use std::num::NonZeroU32;

use clap::{ArgGroup, Args};
use waljet_event::Timestamp;
use waljet_fault::counted;
use waljet_job::units::human_bytes;
use waljet_job::{Exit, Failure};
use waljet_ops::replay::{self, Commit, ReplayPlan};
use waljet_pipeline::locate::Bound;
use waljet_relay::replay::{CopyIds, From, ReplayRequest};

use super::{Global, time, until_stopped};
use crate::render::{labelled_lines, print_data, printed, value_text};

/// Publish events of a range once more, as copies.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("range").required(true).multiple(true)
    .args(["from_lsn", "to_lsn", "since", "until", "ids", "aggregates"]))]
pub(crate) struct Replay {
    /// Select events committed at or after this LSN; also accepts a full `Waljet-Position` header value
    #[arg(long, value_name = "LSN", value_parser = super::pasted::<Bound>)]
    from_lsn: Option<Bound>,
    /// Select events committed before this LSN or `Waljet-Position`
    #[arg(long, value_name = "LSN", value_parser = super::pasted::<Bound>)]
    to_lsn: Option<Bound>,
    /// Select events committed at or after this time: RFC 3339, or how long ago, such as 10m. A replay from the table
    /// uses the `created_at` column
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Select events committed before this time; can be combined with `--since`. A replay from the table uses the
    /// `created_at` column
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// Select the event with this id; may be repeated
    #[arg(long = "id", value_name = "ID")]
    ids: Vec<String>,
    /// Select the events of this aggregate, such as order/42, or 42 for aggregates of all types; may be repeated
    #[arg(long = "aggregate", value_name = "TYPE/ID")]
    aggregates: Vec<String>,
    /// Where to read the events from. `auto` uses the WAL if `replay.window` has retained the whole range. Otherwise it
    /// uses the journal (the relay's record of published events) for LSNs, and the outbox table for times, ids and
    /// aggregates
    #[arg(long, value_enum, default_value = "auto", value_name = "SOURCE")]
    from: ReplaySource,
    /// Use this subject template instead of `route.subject`
    #[arg(long, value_name = "TEMPLATE")]
    subject: Option<String>,
    /// Fail unless the subjects of `--subject` belong to this stream
    #[arg(long, value_name = "NAME", requires = "subject")]
    stream: Option<String>,
    /// Publish the copies with their original `Nats-Msg-Id`, so that consumers that deduplicate by id recognize them.
    /// Only events that the relay has already published are copied. NATS drops a copy that falls within the stream's
    /// duplicate window
    #[arg(long)]
    keep_ids: bool,
    /// Publish at most this many events per second
    #[arg(long, value_name = "EVENTS")]
    rate: Option<NonZeroU32>,
    /// The name of this replay, generated and printed if omitted. To resume an interrupted replay without duplicates,
    /// specify the name and the range that it printed
    #[arg(long, value_name = "RUN")]
    run: Option<String>,
    /// Exit with code 3 also if events of the range only may be missing, as after a period without a slot. The
    /// remaining events are still published
    #[arg(long)]
    strict: bool,
    /// Publish the events; without this flag, a dry run counts them
    #[arg(long)]
    pub(super) yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The values of `--from`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ReplaySource {
    /// Whichever source covers the range
    Auto,
    /// The relay's record of published events, joined with the outbox rows
    Journal,
    /// The WAL that the slot retains
    Wal,
    /// The outbox table
    Table,
}

impl Replay {
    /// Returns whether the replay connects to NATS. A dry run that reads only the table or the WAL does not.
    pub(super) fn needs_nats(&self) -> bool {
        self.yes
            || self.keep_ids
            || self.subject.is_some()
            || self.from_lsn.is_some() && !matches!(self.from, ReplaySource::Wal)
    }
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Replay) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let request = ReplayRequest {
        from_lsn: args.from_lsn,
        to_lsn: args.to_lsn,
        since: args.since,
        until: args.until,
        ids: args.ids.clone(),
        aggregates: args.aggregates.clone(),
        from: match args.from {
            ReplaySource::Auto => From::Auto,
            ReplaySource::Journal => From::Journal,
            ReplaySource::Wal => From::Wal,
            ReplaySource::Table => From::Table,
        },
        subject: args.subject.clone(),
        stream: args.stream.clone(),
        rate: args.rate,
        run: args.run.clone(),
        publish: args.yes,
        is_strict: args.strict,
    };
    let ids = if args.keep_ids { CopyIds::Original } else { CopyIds::New };
    let terminal = global.terminal();
    until_stopped(async |mut shutdown| {
        let replay = tokio::select! {
            biased;
            () = shutdown.draining() => return Ok(Exit::Failed),
            replay = replay::prepare(&config.relay, request, ids, &terminal) => replay?,
        };
        if !args.yes || replay.plan.events == 0 {
            // Without --run, the real replay generates a different name, so the dry run shows none.
            let name_placeholder = if args.yes { "none" } else { "gets its name with --yes" };
            return global.print(replay.dry_run(), args.json, |plan| {
                text(plan, args.run.as_deref().unwrap_or(name_placeholder))
            });
        }
        // Print the plan first, so that the user can read it while the replay runs.
        if !args.json {
            print_data(&global.invocation().printing(|| text(&replay.plan, &replay.plan.run)))?;
        }
        let result =
            |plan: &ReplayPlan| plan.shortfall().map(|what| labelled_lines([("partial", what)])).unwrap_or_default();
        global.print(replay.publish(&mut shutdown, &terminal).await?, args.json, result)
    })
}

/// Formats the plan. `run` is the name to show for this replay.
fn text(plan: &ReplayPlan, run: &str) -> String {
    let size = match plan.bytes {
        Some(bytes) => format!(" ({})", human_bytes(bytes)),
        // A plan from the journal has no size, because the rows are read only when they are published.
        None if plan.from == From::Journal && plan.events > 0 => " (fewer if rows are gone)".to_owned(),
        None => String::new(),
    };
    let source = match plan.from {
        From::Journal => "the journal",
        From::Wal => "the WAL",
        From::Table | From::Auto => "the table",
    };
    let mut rows =
        vec![("run", run.to_owned()), ("from", source.to_owned()), ("events", format!("{}{size}", plan.events))];
    let commit =
        |Commit { commit_lsn, commit_time }: &Commit| format!("{commit_lsn}, committed {}", value_text(commit_time));
    let early_start_note =
        if plan.precedes_stream { " (the range begins before the stream's first event)" } else { "" };
    rows.extend(plan.first.as_ref().map(|first| ("first", commit(first) + early_start_note)));
    rows.extend(plan.last.as_ref().map(|last| ("last", commit(last))));
    if plan.refused > 0 {
        rows.push(("left out", format!("{} that can never be published", counted(plan.refused, "row"))));
    }
    rows.extend(plan.omissions().iter().map(|what| ("not included", printed(what))));
    rows.push(("to", format!("stream {}, subjects {}", plan.stream, plan.subjects)));
    rows.extend(plan.copied_to.iter().map(|copier| ("and to", copier.to_string())));
    rows.push((
        "rate",
        plan.rate.map_or_else(|| "no limit".to_owned(), |rate| format!("{} a second", counted(rate, "event"))),
    ));
    labelled_lines(rows)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use clap::Parser;

    use crate::cli::Cli;

    #[test]
    fn without_a_range_nothing_is_replayed() {
        let typed = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
        assert!(!typed("waljet replay") && !typed("waljet replay --yes"));
        assert!(typed("waljet replay --id a --id b") && typed("waljet replay --from-lsn 0/1 --until 5m"));
        assert!(!typed("waljet replay --id a --stream S") && !typed("waljet replay --since yesterday"));
    }
}

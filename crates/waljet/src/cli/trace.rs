//! `waljet trace`: where one event is, from the table to the stream.

use clap::Args;
use waljet_event::Timestamp;
use waljet_job::{Exit, Failure};
use waljet_ops::timers::Timer;
use waljet_ops::trace::{self, Letter};

use super::{Global, time, wait};
use crate::render::{lines, print, word};

/// Show where an event is.
#[derive(Debug, Args)]
pub(crate) struct Trace {
    /// The event id
    #[arg(value_name = "ID")]
    id: String,
    /// Search the stream from this time on, if the row is deleted: RFC 3339, or how long ago, such as 2h
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Trace) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    print(wait(trace::trace(&config, &args.id, args.since))?, args.json, text)
}

fn text(
    trace::Trace { id, state, meaning, timer, table, stream, relay, dead_letter, consumers, targets, .. }: &trace::Trace,
) -> String {
    let row = match (table.committed, table.written_at) {
        (Some(true), Some(time)) => format!("{}, written {}", table.name, word(&time)),
        (Some(true), None) => format!("{}, there", table.name),
        (Some(false), _) => format!("{}, no committed row of this id, or it was cleaned up", table.name),
        (None, _) => format!("not read: {}; hint: {}", word(&table.fault), word(&table.hint)),
    };
    let mut rows = vec![("event", id.clone()), ("state", format!("{}: {meaning}", word(state)))];
    if let Some(Timer { due_at, refusal, paused }) = timer {
        rows.push(("due", word(due_at)));
        rows.extend(refusal.as_ref().map(|error| ("refused", format!("{error}; the relay tries it again"))));
        rows.extend(paused.then(|| ("paused", "this database is a copy; hint: waljet timers resume".to_owned())));
    }
    if *state != trace::State::Scheduled {
        rows.push(("table", row));
    }
    if let Some(sequence) = stream.sequence {
        rows.push(("stream", format!("{}, sequence {sequence}, subject {}", stream.name, word(&stream.subject))));
        rows.push(("committed", format!("{}, at {}", word(&stream.commit_time), word(&stream.position))));
        rows.push(("stored", word(&stream.stored_at)));
    }
    if let Some(Letter { letter, state, reason, error }) = dead_letter {
        rows.push(("dead letter", format!("{letter}, {}: {error} [{reason}]", word(state))));
        rows.push(("hint", format!("waljet dead-letters show {letter}")));
    }
    if let Some(relay) = relay {
        let answer = match &relay.readiness {
            Some(readiness) if readiness.ready => "ready: the event will be published soon".to_owned(),
            _ => format!("not ready: {}", relay.reason.as_deref().unwrap_or("it does not say why")),
        };
        rows.push(("relay", answer));
        rows.extend(relay.readiness.as_ref().and_then(|readiness| readiness.hint.clone()).map(|hint| ("hint", hint)));
    }
    for (part, steps) in [("consumer", consumers), ("target", targets)] {
        for step in steps {
            rows.push((part, format!("{}: {}: {}", step.name, word(&step.state), step.what)));
            rows.extend(step.hint.clone().map(|hint| ("hint", hint)));
        }
    }
    lines(rows)
}

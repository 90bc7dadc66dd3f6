//! `waljet trace`: where one event is, from the table to the stream.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;
use waljet_jetstream::StoredEvent;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::{Checkpoints, DeadLetterState};
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{EventRow, RowOptions, ServerError, SharedControl, event_row};

use super::{Global, runtime, time};
use crate::admin::client;
use crate::render::{data, table};
use waljet_config::Config;
use waljet_job::now;
use waljet_job::{Exit, Failure};
use waljet_relay::checkpoint::Store;
use waljet_relay::dead_letters::RelayDeadLetters;

/// How much earlier than the row's time the search starts: that time is not the commit time, and clocks can be adjusted.
const MARGIN: Duration = Duration::from_secs(60);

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

/// Where an event is. Scripts rely on the names of these states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// In the stream.
    Stored,
    /// A dead letter: it cannot be published, or waits for an earlier event that cannot.
    DeadLettered,
    /// Committed, and not published yet.
    Pending,
    /// Committed, and not in the stream, although it may have been there earlier.
    Missing,
    /// Neither in the table nor in the stream.
    Unknown,
}

impl State {
    fn word(self) -> &'static str {
        match self {
            Self::Stored => "stored",
            Self::DeadLettered => "dead-lettered",
            Self::Pending => "pending",
            Self::Missing => "missing",
            Self::Unknown => "unknown",
        }
    }

    fn exit(self) -> Exit {
        match self {
            Self::Stored | Self::Pending => Exit::Done,
            Self::DeadLettered | Self::Missing | Self::Unknown => Exit::CheckFault,
        }
    }
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Trace) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    runtime()?.block_on(async {
        let config = Config { relay: config.fitted().await?, ..config.clone() };
        // Without the privilege to read the table, the stream can still be searched.
        let (found, unread) = match Box::pin(look_up(&config, &args.id)).await {
            Ok(found) => (found, None),
            Err(fault) if fault.code == PRIVILEGE => (None, Some(fault)),
            Err(fault) => return Err(fault.into()),
        };
        // Use the event's exact id, which may differ from what the user typed.
        let id = found.as_ref().map_or_else(|| args.id.clone(), |found| found.event_id.clone());
        let (table, row) = found.map(|found| (found.table, found.row)).unzip();
        let table = table.unwrap_or_else(|| config.table_names());
        let written = row.as_ref().and_then(|row| row.created_at).filter(|at| *at <= now()).map(earlier);
        let mut stored = find(&config, &id, args.since.or(written)).await?;
        let settled = row.as_ref().and_then(|row| row.stored);
        if stored.is_none() && written.is_some() && args.since.is_none() {
            // The application may have set the row's time to any value, so search the whole stream.
            stored = find(&config, &id, None).await?;
        }
        // If the stream has the event, an open dead letter is a different event with the same id.
        let letter = letter(&config, &id).await.filter(|found| stored.is_none() || waits(found));
        // A dead letter that was published later does not count: its message was removed from the stream.
        let aside = letter.as_ref().filter(|found| found.letter.state != DeadLetterState::Stored);
        let state = match (&stored, aside, &row, settled) {
            (Some(_), ..) => State::Stored,
            (None, Some(_), ..) => State::DeadLettered,
            (None, None, Some(_), Some(false)) => State::Pending,
            (None, None, Some(_), _) => State::Missing,
            (None, None, None, _) => State::Unknown,
        };
        let relay = if state == State::Pending { relay(&config).await } else { Value::Null };
        let mut report = report(&config, args, (state, &table), row.as_ref(), stored.as_ref(), unread.as_ref(), &relay);
        report["dead_letter"] = letter.map_or(Value::Null, |letter| {
            let DeadLetterRecord { number, letter, .. } = letter;
            json!({ "letter": number, "state": letter.state, "reason": letter.reason, "error": letter.error })
        });
        data(&if args.json { format!("{report:#}\n") } else { text(&report) })?;
        Ok(state.exit())
    })
}

fn earlier(time: Timestamp) -> Timestamp {
    Timestamp(time.0.saturating_sub(i64::try_from(MARGIN.as_micros()).unwrap_or(0)))
}

/// A row, and the id of its event.
struct Found {
    table: String,
    event_id: String,
    row: EventRow,
}

/// Finds the row of an event by the event id or the row's id, and whether it is stored according to the checkpoint.
async fn look_up(config: &Config, id: &str) -> Result<Option<Found>, Fault> {
    let stored = Store::new(config, SharedControl::default()).load().await.ok().flatten();
    let visible = stored.and_then(|stored| stored.visible);
    for (table, name) in config.tables() {
        let options = RowOptions {
            connect: config.source.connect.clone(),
            table: name.clone(),
            id: table.columns.id.clone(),
            created_at: table.columns.created_at.clone(),
            stored: table.columns.xid.clone().zip(visible.clone()),
        };
        let ids = config.outbox.event_ids(table);
        match event_row(&options, ids.row_id(id).unwrap_or(id)).await {
            Ok(Some(row)) => {
                let event_id = ids.event_id(&row.id).into_owned();
                return Ok(Some(Found { table: name.to_string(), event_id, row }));
            }
            Ok(None) => {}
            // The ids of another table may be of another type.
            Err(fault) if config.outbox.tables.len() > 1 && ServerError::is_behind(&fault, "22") => {}
            Err(fault) => return Err(fault),
        }
    }
    Ok(None)
}

/// Returns whether a dead letter is neither stored nor discarded.
fn waits(letter: &DeadLetterRecord) -> bool {
    !matches!(letter.letter.state, DeadLetterState::Stored | DeadLetterState::Discarded)
}

/// Finds the last dead letter with this event id, and prefers an open one. A missing store counts as empty.
async fn letter(config: &Config, id: &str) -> Option<DeadLetterRecord> {
    let mut found: Option<DeadLetterRecord> = None;
    let look = |letter: DeadLetterRecord| {
        let is_it = letter.letter.event.id.as_deref() == Some(id.as_bytes());
        if is_it && (waits(&letter) || !found.as_ref().is_some_and(waits)) {
            found = Some(letter);
        }
    };
    RelayDeadLetters::new(config).list(&Scope::All, look).await.ok();
    found
}

async fn find(config: &Config, id: &str, since: Option<Timestamp>) -> Result<Option<StoredEvent>, Fault> {
    let client = waljet_jetstream::connect(&config.nats).await?;
    let place = (config.stream.stream.as_str(), config.stream.subject_space.as_str());
    waljet_jetstream::find(&client, &config.nats, place, id, since).await
}

/// Asks the relay what it is waiting for.
async fn relay(config: &Config) -> Value {
    let Some(listen) = &config.admin_listen else {
        return json!({ "answers": false, "reason": "admin.listen is \"off\"" });
    };
    match client::status(listen).await {
        Ok(status) => {
            json!({ "answers": true, "ready": status["ready"], "reason": status["reason"], "hint": status["hint"] })
        }
        Err(error) => json!({ "answers": false, "reason": format!("no relay answers at {listen}: {error}") }),
    }
}

/// Returns the result as JSON. Scripts rely on the member names.
fn report(
    config: &Config,
    args: &Trace,
    (state, table): (State, &str),
    row: Option<&EventRow>,
    stored: Option<&StoredEvent>,
    unread: Option<&Fault>,
    relay: &Value,
) -> Value {
    let time = |time: Option<Timestamp>| time.and_then(headers::commit_time);
    json!({
        "id": args.id,
        "state": state.word(),
        "table": {
            "name": table,
            // Unknown where the table cannot be read.
            "committed": unread.is_none().then_some(row.is_some()),
            "written_at": time(row.and_then(|row| row.created_at)),
            "fault": unread.map(Fault::summary),
            "hint": unread.and_then(|fault| fault.hint.clone()),
        },
        "stream": {
            "name": config.stream.stream,
            "sequence": stored.map(|stored| stored.sequence),
            "subject": stored.map(|stored| &stored.subject),
            "stored_at": stored.map(|stored| &stored.time),
            "position": stored.and_then(|stored| stored.position).map(|position| position.to_string()),
            "commit_time": time(stored.and_then(|stored| stored.commit_time)),
        },
        "relay": relay,
    })
}

/// Formats the result as text.
fn text(report: &Value) -> String {
    let line = |name: &str, value: String| vec![name.to_owned(), value];
    let word = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    let (in_table, in_stream, relay) = (&report["table"], &report["stream"], &report["relay"]);
    let meaning = match report["state"].as_str() {
        Some("stored") => "the stream holds it",
        Some("dead-lettered") => "a dead letter: it cannot be published, or waits for an earlier event that cannot",
        Some("pending") => "committed, and not in the stream yet",
        Some("missing") => {
            "committed, and not in the stream: it was removed there, or skipped at a gap, or is being published now"
        }
        _ => {
            "neither in the table nor in the stream: its transaction is open or was rolled back, or row and message are deleted"
        }
    };
    let mut rows =
        vec![line("event", word(&report["id"])), line("state", format!("{}: {meaning}", word(&report["state"])))];
    let table_text = match (in_table["committed"].as_bool(), in_table["written_at"].as_str()) {
        (Some(true), Some(time)) => format!("{}, written {time}", word(&in_table["name"])),
        (Some(true), None) => format!("{}, there", word(&in_table["name"])),
        (Some(false), _) => format!("{}, no committed row of this id", word(&in_table["name"])),
        (None, _) => format!("not read: {}; hint: {}", word(&in_table["fault"]), word(&in_table["hint"])),
    };
    rows.push(line("table", table_text));
    if in_stream["sequence"].is_u64() {
        let place = format!(
            "{}, sequence {}, subject {}",
            word(&in_stream["name"]),
            in_stream["sequence"],
            word(&in_stream["subject"])
        );
        rows.push(line("stream", place));
        rows.push(line(
            "committed",
            format!("{}, at {}", word(&in_stream["commit_time"]), word(&in_stream["position"])),
        ));
        rows.push(line("stored", word(&in_stream["stored_at"])));
    }
    let letter = &report["dead_letter"];
    if letter.is_object() {
        let what = format!(
            "{}, {}: {} [{}]",
            letter["letter"],
            word(&letter["state"]),
            word(&letter["error"]),
            word(&letter["reason"])
        );
        rows.push(line("dead letter", what));
        rows.push(line("hint", format!("waljet dead-letters show {}", letter["letter"])));
    }
    if relay.is_object() {
        let text = match (relay["ready"] == true, relay["reason"].as_str()) {
            (true, _) => "ready: the event will be published soon".to_owned(),
            (false, reason) => format!("not ready: {}", reason.unwrap_or("it does not say why")),
        };
        rows.push(line("relay", text));
        rows.extend(relay["hint"].as_str().map(|hint| line("hint", hint.to_owned())));
    }
    table(&rows)
}

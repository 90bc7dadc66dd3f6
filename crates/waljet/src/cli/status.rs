//! `waljet status`: what the relay is doing. If no relay runs, the state of the slot and the stream.

mod watch;

use std::io;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use waljet_fault::Fault;
use waljet_pipeline::poll::Lease;
use waljet_postgres::{PolledDatabase, slot};

use super::{Global, runtime};
use crate::admin::{STANDBY_TOO, client};
use crate::render::{Style, data, json_text, table, verbatim};
use waljet_config::Config;
use waljet_job::units::{human_bytes, parse_duration};
use waljet_job::{Exit, Failure};

/// Show what the relay is doing.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Ask the running relay one question; exit code 3 if the answer is no
    #[arg(long, value_name = "QUESTION", conflicts_with = "json")]
    probe: Option<Probe>,
    /// Refresh until Ctrl-C: a terminal is redrawn, any other output gets one line each time
    #[arg(long, conflicts_with = "probe")]
    watch: bool,
    /// The time between two refreshes
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = interval, requires = "watch")]
    interval: Duration,
}

/// Reads the time between two refreshes.
fn interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).filter(|interval| *interval >= Duration::from_millis(100));
    interval.ok_or_else(|| "expected a duration of at least 100ms, such as 5s".to_owned())
}

/// What a probe asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Probe {
    /// Does the relay respond? If not, restart it
    Live,
    /// Are events published?
    Ready,
    /// Are events published, or does this relay stand by for another one?
    Standby,
}

impl Probe {
    /// Returns the path of the probe at the admin endpoint.
    fn path(self) -> String {
        match self {
            Self::Live => "/livez".to_owned(),
            Self::Ready => "/readyz".to_owned(),
            Self::Standby => format!("/readyz?{STANDBY_TOO}"),
        }
    }
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Status) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    if let Some(probe) = args.probe {
        let (yes, word) = runtime()?.block_on(run_probe(&config, probe));
        data(&word)?;
        return Ok(if yes { Exit::Done } else { Exit::CheckFault });
    }
    if args.watch {
        return runtime()?.block_on(watch::watch(&config, args.json, args.interval));
    }
    let (status, faults) = runtime()?.block_on(gather(&config));
    verbatim(&if args.json { json_text(&status) } else { text(&status, Style::of(&io::stdout())) })?;
    if faults.is_empty() { Ok(Exit::Done) } else { Err(Failure { exit: Exit::Failed, faults }) }
}

/// Asks the running relay one question. Returns whether the answer is yes, and its text.
async fn run_probe(config: &Config, probe: Probe) -> (bool, String) {
    let Some(listen) = &config.admin_listen else { return (false, "admin.listen is \"off\"\n".to_owned()) };
    let answer = client::probe(listen, &probe.path()).await;
    answer.unwrap_or_else(|error| (false, format!("no relay answers at {listen}: {error}\n")))
}

/// Asks the running relay, or both servers if no relay answers.
async fn gather(config: &Config) -> (Value, Vec<Fault>) {
    let why = match &config.admin_listen {
        None => "admin.listen is \"off\"".to_owned(),
        Some(listen) => match client::status(listen).await {
            Ok(mut status) => {
                status["from"] = json!(format!("the relay at {listen}"));
                return (status, Vec::new());
            }
            Err(error) => format!("no relay answers at {listen}: {error}"),
        },
    };
    if config.polls() {
        let (checkpoint, stream) = tokio::join!(Box::pin(polled_state(config)), stream_state(config));
        let mut faults = Vec::new();
        let [checkpoint, stream] =
            [checkpoint, stream].map(|read| read.unwrap_or_else(|fault| kept(fault, &mut faults)));
        let from = format!("the servers, since {why}");
        return (
            json!({ "from": from, "polling": true, "slot": null, "checkpoint": checkpoint, "stream": stream }),
            faults,
        );
    }
    let (slot, stream) = tokio::join!(slot::show(&config.source.connect, &config.source.slot), stream_state(config),);
    let mut faults = Vec::new();
    let slot = slot.map_or_else(|fault| kept(fault, &mut faults), |slot| json!(slot));
    let stream = stream.unwrap_or_else(|fault| kept(fault, &mut faults));
    let status = json!({ "from": format!("the servers, since {why}"), "slot": slot, "stream": stream });
    (status, faults)
}

/// Asks the database for the checkpoint of a polling relay.
async fn polled_state(config: &Config) -> Result<Value, Fault> {
    let database = PolledDatabase::new(config.source.clone());
    let stored = database.load().await?;
    Ok(json!({
        "store": "postgres",
        "confirmed_lsn": stored.as_ref().map(|stored| stored.confirmed.lsn.to_string()),
        "gap": stored.and_then(|stored| stored.gap),
        "owned": database.is_owned().await?,
    }))
}

/// Asks the broker for the stream's state and the position of its last event.
async fn stream_state(config: &Config) -> Result<Value, Fault> {
    let (nats, name) = (&config.nats, &config.stream.stream);
    let client = waljet_jetstream::connect(nats).await?;
    let tail = waljet_jetstream::read_tail(&client, nats, name, &config.stream.subject_space).await?;
    Ok(json!({
        "name": name,
        "last_sequence": tail.sequence,
        "last_position": tail.position.map(|position| position.to_string()),
        "server": client.server_info().server_name,
        "server_version": client.server_info().version,
    }))
}

/// Saves a fault to be printed at the end, and returns null for the value that could not be read.
fn kept(fault: Fault, faults: &mut Vec<Fault>) -> Value {
    faults.push(fault);
    Value::Null
}

/// Formats the status as text, one line for each item.
fn text(status: &Value, style: Style) -> String {
    let mut rows = vec![line("from", plain(&status["from"]))];
    if status["ready"].is_boolean() {
        relay(status, &mut rows);
        if status["polling"] == true {
            rows.push(line("source", "polling, without a slot".to_owned()));
        } else {
            slot_lines(&status["postgres"]["slot"], &mut rows);
        }
        for holder in status["postgres"]["held_back"].as_array().into_iter().flatten() {
            rows.push(line("old WAL", format!("kept by {}: {}", plain(&holder["what"]), plain(&holder["remedy"]))));
        }
    } else if status["polling"] == true {
        let checkpoint = &status["checkpoint"];
        let owner = checkpoint["owned"]
            .as_bool()
            .map(|owned| if owned { ", a relay has the lease" } else { ", no relay has the lease" });
        rows.push(line("source", format!("polling{}", owner.unwrap_or_default())));
        checkpoint_line(checkpoint, &mut rows);
        rows.extend(checkpoint["gap"].as_str().map(|gap| line("gap", gap.to_owned())));
        stream_lines(&status["stream"], &mut rows);
    } else {
        slot_lines(&status["slot"], &mut rows);
        stream_lines(&status["stream"], &mut rows);
    }
    let lines = table(&rows);
    let Some((before, rest)) = lines.split_once("\nready ") else { return lines };
    let (line, rest) = rest.split_once('\n').unwrap_or((rest, ""));
    let line = format!("ready {line}");
    let line = if status["ready"] == true { style.green(&line) } else { style.red(&line) };
    format!("{before}\n{line}\n{rest}")
}

/// Adds the lines of a running relay.
fn relay(status: &Value, rows: &mut Vec<Vec<String>>) {
    let (source, sink, window, events) = (&status["source"], &status["sink"], &status["window"], &status["events"]);
    let ready = if status["ready"] == true { "yes".to_owned() } else { format!("no: {}", reason(&status["reason"])) };
    rows.push(line("ready", ready));
    rows.extend(status["hint"].as_str().map(|hint| line("hint", hint.to_owned())));
    for (end, fault) in [("reading", &source["fault"]), ("publishing", &sink["fault"])] {
        if let Some(attempts) = fault["attempts"].as_u64() {
            let next = fault["next_attempt_seconds"].as_f64().map(|next| format!(", again in {next:.1} s"));
            let since = fault["seconds"].as_f64().unwrap_or(0.0);
            let what = format!("{end} failed {attempts} times in {since:.0} s{}", next.unwrap_or_default());
            rows.push(line("retries", what));
        }
    }
    rows.push(line("version", plain(&status["version"])));
    rows.push(line(
        "postgres",
        format!("{}, server {}", plain(&source["state"]), plain(&status["postgres"]["server_version"])),
    ));
    rows.push(line(
        "nats",
        format!(
            "{}, server {} {}",
            plain(&sink["state"]),
            plain(&status["nats"]["server"]),
            plain(&status["nats"]["server_version"])
        ),
    ));
    rows.push(line(
        "stream",
        format!(
            "{}, mode {}, last sequence {}",
            plain(&status["nats"]["stream"]),
            plain(&sink["mode"]),
            plain(&sink["last_sequence"])
        ),
    ));
    rows.push(line("received", plain(&source["received_lsn"])));
    rows.push(line("confirmed", plain(&source["confirmed_lsn"])));
    rows.push(line(
        "lag",
        format!(
            "{}, {} s, oldest unacknowledged {:.1} s",
            bytes(&status["lag_bytes"]),
            status["lag_seconds"].as_f64().map_or_else(|| "-".to_owned(), |seconds| format!("{seconds:.1}")),
            window["oldest_unacked_seconds"].as_f64().unwrap_or(0.0)
        ),
    ));
    rows.push(line(
        "in flight",
        format!(
            "{} of {} events, {} of {}",
            plain(&window["events"]),
            plain(&window["max_events"]),
            bytes(&window["bytes"]),
            bytes(&window["max_bytes"])
        ),
    ));
    rows.push(line(
        "events",
        format!(
            "{} stored since start, {} already stored",
            plain(&events["stored"]),
            events["duplicate"].as_u64().unwrap_or(0) + events["skipped"].as_u64().unwrap_or(0)
        ),
    ));
    read_back_lines(sink, rows);
    checkpoint_line(&status["checkpoint"], rows);
    dead_letter_lines(&status["dead_letter_store"], rows);
}

/// Adds the open dead letters and their codes.
fn dead_letter_lines(letters: &Value, rows: &mut Vec<Vec<String>>) {
    let (dead, parked) = (letters["dead"].as_u64().unwrap_or(0), letters["parked"].as_u64().unwrap_or(0));
    let more = if dead + parked > 0 { ": waljet dead-letters list" } else { "" };
    let parked = match parked {
        0 => String::new(),
        1 => ", and 1 later event waits".to_owned(),
        _ => format!(", and {parked} later events wait"),
    };
    rows.push(line("dead letters", format!("{dead} open{parked}{more}")));
    for (reason, waiting) in letters["reasons"].as_object().into_iter().flatten() {
        let (dead, parked) = (plain(&waiting["dead"]), plain(&waiting["parked"]));
        rows.push(line("", format!("{reason}: {dead} open, {parked} waiting")));
    }
    rows.extend(letters["fault"]["message"].as_str().map(|fault| line("", format!("they cannot be read: {fault}"))));
}

/// Adds the position of the checkpoint, or why there is none.
fn checkpoint_line(checkpoint: &Value, rows: &mut Vec<Vec<String>>) {
    let (store, fault) = (plain(&checkpoint["store"]), checkpoint["fault"]["message"].as_str());
    let text = match (fault, checkpoint["confirmed_lsn"].as_str()) {
        (Some(fault), Some(lsn)) => format!("{store}, position {lsn}: {fault}"),
        (None, Some(lsn)) => format!("{store}, position {lsn}"),
        (Some(fault), None) => format!("none: {fault}"),
        (None, None) => format!("{store}, none yet"),
    };
    rows.push(line("checkpoint", text));
}

/// Adds how much of the stream was read back, and what could not be found out.
fn read_back_lines(sink: &Value, rows: &mut Vec<Vec<String>>) {
    let (all, last) = (&sink["read_backs"], &sink["read_back"]);
    rows.push(line(
        "read back",
        format!(
            "{} messages in {} read-backs and {:.1} s, {} events found",
            plain(&all["messages"]),
            plain(&all["count"]),
            all["seconds"].as_f64().unwrap_or(0.0),
            plain(&all["found"])
        ),
    ));
    if let Some(missing) = last["missing"].as_str() {
        rows.push(line(
            "not known",
            format!("{missing}; {} events were sent without knowing whether they are stored", plain(&all["unsure"])),
        ));
    }
}

/// Adds the line of the slot.
fn slot_lines(slot: &Value, rows: &mut Vec<Vec<String>>) {
    if slot.is_null() {
        rows.push(line("slot", "does not exist, or cannot be read".to_owned()));
        return;
    }
    let reader =
        slot["active_pid"].as_i64().map_or_else(|| "nobody reads it".to_owned(), |pid| format!("read by PID {pid}"));
    let safe = slot["safe_wal_size"]
        .as_u64()
        .map_or_else(|| "no limit".to_owned(), |left| format!("{} left", human_bytes(left)));
    rows.push(line(
        "slot",
        format!(
            "{}, {reader}, confirmed {}, WAL kept {} ({safe}), wal_status {}",
            plain(&slot["name"]),
            plain(&slot["confirmed_flush"]),
            bytes(&slot["retained_bytes"]),
            plain(&slot["wal_status"])
        ),
    ));
}

/// Adds the lines of the stream, as the broker reports them.
fn stream_lines(stream: &Value, rows: &mut Vec<Vec<String>>) {
    if stream.is_null() {
        rows.push(line("stream", "does not exist, or cannot be read".to_owned()));
        return;
    }
    rows.push(line("nats", format!("server {} {}", plain(&stream["server"]), plain(&stream["server_version"]))));
    rows.push(line(
        "stream",
        format!("{}, last event at sequence {}", plain(&stream["name"]), plain(&stream["last_sequence"])),
    ));
    rows.push(line("last event", plain(&stream["last_position"])));
}

fn line(name: &str, text: String) -> Vec<String> {
    vec![name.to_owned(), text]
}

/// Returns why the relay is not ready, with "reading" for the source and "publishing" for the sink.
fn reason(value: &Value) -> String {
    let text = plain(value);
    match text.split_once(": ") {
        Some(("source", what)) => format!("reading: {what}"),
        Some(("sink", what)) => format!("publishing: {what}"),
        _ => text,
    }
}

/// Returns a value as plain text.
fn plain(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Returns a number of bytes for a person.
fn bytes(value: &Value) -> String {
    value.as_u64().map_or_else(|| "-".to_owned(), human_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_relay_is_shown_with_its_reason_and_remedy() {
        let status = json!({
            "from": "the relay at 127.0.0.1:9464", "version": "0.1.0", "ready": false, "reason": "sink: no stream [stream-missing]",
            "hint": "waljet init",
            "source": { "state": "open", "received_lsn": "0/20", "confirmed_lsn": "0/10", "fault": null },
            "sink": {
                "state": "waiting", "mode": null, "last_sequence": 7, "fault": { "code": "stream-missing" },
                "read_back": { "missing": "messages were removed", "messages": 5, "found": 2, "seconds": 0.5 },
                "read_backs": { "count": 2, "messages": 12, "found": 4, "seconds": 1.25, "unsure": 3 },
            },
            "window": { "events": 3, "bytes": 2048, "max_events": 1024, "max_bytes": 8_388_608, "oldest_unacked_seconds": 1.25 },
            "events": { "stored": 7, "duplicate": 1, "skipped": 0 }, "lag_bytes": 16, "lag_seconds": 2.5, "dead_letters": 0,
            "checkpoint": { "store": "postgres", "confirmed_lsn": "0/10", "fault": null },
            "postgres": { "server_version": "18.1", "slot": null },
            "nats": { "server": "n1", "server_version": "2.12.0", "stream": "OUTBOX" },
        });
        let expected = "\
from          the relay at 127.0.0.1:9464
ready         no: publishing: no stream [stream-missing]
hint          waljet init
version       0.1.0
postgres      open, server 18.1
nats          waiting, server n1 2.12.0
stream        OUTBOX, mode -, last sequence 7
received      0/20
confirmed     0/10
lag           16 B, 2.5 s, oldest unacknowledged 1.2 s
in flight     3 of 1024 events, 2.0 KiB of 8.0 MiB
events        7 stored since start, 1 already stored
read back     12 messages in 2 read-backs and 1.2 s, 4 events found
not known     messages were removed; 3 events were sent without knowing whether they are stored
checkpoint    postgres, position 0/10
dead letters  0 open
slot          does not exist, or cannot be read
";
        assert_eq!(text(&status, Style::Plain), expected);
        let red = "\n\u{1b}[1;31mready         no: publishing: no stream [stream-missing]\u{1b}[0m\nhint ";
        assert!(text(&status, Style::Colour).contains(red));
    }

    #[test]
    fn what_the_servers_know_is_shown_where_no_relay_runs() {
        let status = json!({
            "from": "the servers, since admin.listen is \"off\"",
            "slot": {
                "name": "waljet", "active_pid": null, "confirmed_flush": "0/10", "retained_bytes": 4096,
                "safe_wal_size": null, "wal_status": "reserved",
            },
            "stream": { "name": "OUTBOX", "server": "n1", "server_version": "2.12.0", "last_sequence": 5, "last_position": "7:1:0/10:0" },
        });
        let expected = "\
from        the servers, since admin.listen is \"off\"
slot        waljet, nobody reads it, confirmed 0/10, WAL kept 4.0 KiB (no limit), wal_status reserved
nats        server n1 2.12.0
stream      OUTBOX, last event at sequence 5
last event  7:1:0/10:0
";
        assert_eq!(text(&status, Style::Plain), expected);
    }
}

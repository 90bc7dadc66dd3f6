//! Formats the report of `waljet status` as text, with one labelled line for each item.
//!
//! Problems come first. The rest is the status of a running relay or, if none responds, what PostgreSQL and NATS show.
//! A relay has two ends: its *source* reads from PostgreSQL, through a slot or by polling, and its *sink* publishes to
//! NATS. The *checkpoint* is the relay's saved position, and a *gap* means that events may be missing.

use waljet_fault::{Hint, counted};
use waljet_job::units::human_bytes;
use waljet_ops::overview::{Condition, Problem, SystemPart};
use waljet_ops::running_relay::{
    Checkpoint, Consumer, DeadLetters, RelayDetails, Retries, RunningRelay, SinkEnd, Slot,
};
use waljet_ops::status::{StatusReport, StatusResponse, StreamSummary};
use waljet_pipeline::error::SLOT_ACTIVE;

use crate::render::{Style, command, labelled_lines, printed, value_text};

/// A label and its text. An empty label continues the previous item.
type StatusLine = (&'static str, String);

const UNREADABLE: &str = "does not exist, or cannot be read";

/// Formats the whole report.
pub(super) fn text(status: &StatusReport, style: Style) -> String {
    let problem = |problem: &Problem| problem_lines(status, problem);
    // A gap at the relay causes most other problems and must be repaired first, so the relay's problems come first.
    let (of_relay, others): (Vec<_>, Vec<_>) =
        status.problems.iter().partition(|problem| problem.part == SystemPart::Relay);
    let mut rows: Vec<StatusLine> = of_relay.into_iter().flat_map(problem).collect();
    let mut other_problems: Vec<StatusLine> = others.into_iter().flat_map(problem).collect();
    // If a running relay is not ready, the other problems are held back until the reason has been printed.
    if !matches!(&status.answer, StatusResponse::Relay(relay) if !relay.ready) {
        rows.append(&mut other_problems);
    }
    rows.push(("from", status.from.clone()));
    rows.extend((status.ready == Some(false)).then(|| ("ready", "no".to_owned())));
    match &status.answer {
        StatusResponse::Relay(relay) => {
            rows.extend(readiness(relay, status.has_failing_dispatcher()));
            rows.append(&mut other_problems);
            rows.extend(relay.details.consumers.iter().map(consumer));
            rows.extend(details(&relay.details));
        }
        // No relay has responded, and the installation polls the outbox.
        StatusResponse::Polled { checkpoint: polled, stream: state, .. } => {
            let who = polled.as_ref().map(|polled| if polled.owned { "a" } else { "no" });
            let lease = who.map(|who| format!(", {who} relay has the lease")).unwrap_or_default();
            let (store, confirmed_lsn) =
                polled.as_ref().map(|polled| (polled.store, polled.confirmed_lsn.clone())).unzip();
            rows.push(("source", format!("polling{lease}")));
            rows.push(checkpoint(&value_text(&store), confirmed_lsn.flatten().as_ref(), None));
            rows.extend(polled.as_ref().and_then(|polled| polled.gap.clone()).map(|gap| ("gap", gap)));
            rows.extend(stream(state.as_ref()));
        }
        // No relay has responded, and the installation uses a slot.
        StatusResponse::Replicated { slot: state, stream: stream_state } => {
            // Convert the state through JSON into the type that a running relay reports, to share its formatter.
            rows.push(slot(serde_json::from_value(serde_json::json!(state)).ok().as_ref()));
            rows.extend(stream(stream_state.as_ref()));
        }
    }
    rows.extend(status.given_up.iter().map(|gap| ("given up", format!("{}: {gap}", gap.who()))));
    rows.extend(status.remarks.iter().map(|remark| ("remark", printed(remark))));
    let paint = |line: &str| match &status.answer {
        StatusResponse::Relay(relay)
            if line.starts_with("ready ") && (!relay.ready || status.has_failing_dispatcher()) =>
        {
            style.red(line) + "\n"
        }
        StatusResponse::Relay(_) if line.starts_with("ready ") && status.problems.is_empty() => {
            style.green(line) + "\n"
        }
        _ if line.starts_with("STUCK ") => style.red(line) + "\n",
        _ => format!("{line}\n"),
    };
    labelled_lines(rows).lines().map(paint).collect()
}

/// Formats a problem, followed by the errors of the failed events that belong to it.
fn problem_lines(status: &StatusReport, problem: &Problem) -> Vec<StatusLine> {
    let title = if problem.condition == Condition::Stuck { "STUCK" } else { "attention" };
    let failures = status.failures.iter().filter(|failures| failures.belong_to(problem));
    let errors = failures.flat_map(|failures| failures.failed.lines());
    [(title, printed(&problem.line()))].into_iter().chain(errors.map(|line| ("", line))).collect()
}

/// Formats whether the relay is ready. Users see the source as "reading" and the sink as "publishing".
fn readiness(RunningRelay { ready, details, .. }: &RunningRelay, has_failing_dispatcher: bool) -> Vec<StatusLine> {
    let reason = value_text(&details.reason);
    let summary = match reason.split_once(": ") {
        _ if *ready && has_failing_dispatcher => "no: the relay works, but a dispatcher does not".to_owned(),
        _ if details.stands_by => "yes: it stands by, and another process does the work".to_owned(),
        _ if *ready => "yes".to_owned(),
        Some(("source", what)) => format!("no: reading: {what}"),
        Some(("sink", what)) => format!("no: publishing: {what}"),
        _ => format!("no: {reason}"),
    };
    let mut rows = vec![("ready", summary)];
    rows.extend(details.hint.as_ref().map(|hint| ("hint", printed(hint))));
    for (end, fault) in [("reading", &details.source.fault), ("publishing", &details.sink.fault)] {
        let Some(Retries { code, attempts: attempts @ 1.., seconds, next_attempt_seconds, .. }) = fault else {
            continue;
        };
        // Another relay has the slot, so these are not failures: this relay is a standby.
        if code == SLOT_ACTIVE.name() {
            rows.push(("standby", format!("has waited {seconds:.0} s to take over")));
        } else {
            let next = next_attempt_seconds.map(|next| format!(", again in {next:.1} s")).unwrap_or_default();
            rows.push(("retries", format!("{end} failed {} in {seconds:.0} s{next}", counted(attempts, "time"))));
        }
    }
    rows
}

/// Formats the connections, positions and counts of a running relay.
fn details(relay: &RelayDetails) -> Vec<StatusLine> {
    let RelayDetails { source, sink, window, events, postgres, nats, .. } = relay;
    let lag = value_text(&relay.lag_bytes.map(human_bytes));
    let lag_seconds_text = value_text(&relay.lag_seconds.map(|lag| format!("{lag:.1}")));
    let (bytes, max_bytes) = (human_bytes(window.bytes), human_bytes(window.max_bytes));
    let mut rows = vec![
        ("version", relay.version.clone()),
        ("postgres", format!("{}, server {}", source.state, value_text(&postgres.server_version))),
        ("nats", format!("{}, server {} {}", sink.state, value_text(&nats.server), value_text(&nats.server_version))),
        (
            "stream",
            format!(
                "{}, mode {}, last sequence {}",
                nats.stream,
                value_text(&sink.mode),
                value_text(&sink.last_sequence)
            ),
        ),
        ("received", value_text(&source.received_lsn)),
        ("confirmed", value_text(&source.confirmed_lsn)),
        ("lag", format!("{lag}, {lag_seconds_text} s, oldest unacknowledged {:.1} s", window.oldest_unacked_seconds)),
        ("in flight", format!("{} of {} events, {bytes} of {max_bytes}", window.events, window.max_events)),
        (
            "events",
            format!("{} stored since start, {} already stored", events.stored, events.duplicate + events.skipped),
        ),
    ];
    rows.extend(read_back(sink));
    let Checkpoint { store, confirmed_lsn, fault } = &relay.checkpoint;
    rows.push(checkpoint(store, confirmed_lsn.as_ref(), fault.as_ref()));
    rows.extend(relay.journal.map(|mode| ("journal", mode.describe().to_owned())));
    // A standby has not loaded the dead letters, so its count would be meaningless.
    if source.fault.as_ref().is_none_or(|fault| fault.code != SLOT_ACTIVE.name()) {
        rows.extend(dead_letters(&relay.dead_letter_store));
    }
    rows.push(if relay.polling {
        ("source", "polling, without a slot".to_owned())
    } else {
        slot(postgres.slot.as_ref())
    });
    rows.extend(
        postgres.held_back.iter().map(|holder| ("old WAL", format!("kept by {}: {}", holder.what, holder.remedy))),
    );
    rows.extend(postgres.matching_standby_names.iter().map(|names| {
        let why = format!("synchronous_standby_names = {names:?} can choose it as a synchronous standby");
        ("visibility", format!("the relay does not wait until transactions are visible: {why}"))
    }));
    let with_hint = |title, what: String, hint: &Hint| (title, format!("{what}; {}", hint.printed()));
    rows.extend(
        relay.clean_up_waits_for.iter().map(|blocker| with_hint("cleanup", blocker.describe(), &blocker.hint())),
    );
    rows.extend(relay.store_is_held_by.iter().map(|holder| with_hint("store", holder.describe(), &holder.hint())));
    rows.extend(relay.late_reader.iter().map(|reader| with_hint("store", reader.describe(), &reader.hint)));
    rows
}

fn consumer(Consumer { name, lag_seconds, waiting, dead_letters }: &Consumer) -> StatusLine {
    let lag = value_text(&lag_seconds.map(|lag| format!("{lag:.1} s")));
    let dead_letters = counted(*dead_letters, "dead letter");
    ("consumer", format!("{name}: lag {lag}, {waiting} waiting in its database, {dead_letters}"))
}

/// Formats the statistics of read-backs, in which the relay reads the stream to learn which events are already stored.
fn read_back(SinkEnd { read_back: last, read_backs: all, .. }: &SinkEnd) -> Vec<StatusLine> {
    let read =
        format!("{} in {} and {:.1} s", counted(all.messages, "message"), counted(all.count, "read-back"), all.seconds);
    let unknown = last.as_ref().and_then(|last| last.missing.as_ref()).filter(|_| all.unsure > 0).map(|missing| {
        (
            "not known",
            format!("{missing}; {} sent without knowing whether the stream has them", counted(all.unsure, "event")),
        )
    });
    [("read back", format!("{read}, {} found", counted(all.found, "event")))].into_iter().chain(unknown).collect()
}

fn checkpoint(store: &str, confirmed_lsn: Option<&String>, fault: Option<&Retries>) -> StatusLine {
    let text = match (fault, confirmed_lsn) {
        (Some(fault), Some(lsn)) => format!("{store}, position {lsn}: {}", fault.message),
        (None, Some(lsn)) => format!("{store}, position {lsn}"),
        (Some(fault), None) => format!("none: {}", fault.message),
        (None, None) => format!("{store}, none yet"),
    };
    ("checkpoint", text)
}

fn dead_letters(DeadLetters { dead, parked, reasons, fault }: &DeadLetters) -> Vec<StatusLine> {
    let more = if dead + parked > 0 { format!(": {}", command("dead-letters list")) } else { String::new() };
    let parked = match parked {
        0 => String::new(),
        1 => ", and 1 later event waits".to_owned(),
        _ => format!(", and {parked} later events wait"),
    };
    let mut rows = vec![("dead letters", format!("{dead} open at the relay{parked}{more}"))];
    rows.extend(
        reasons.iter().map(|(code, counts)| ("", format!("{code}: {} open, {} waiting", counts.dead, counts.parked))),
    );
    rows.extend(fault.as_ref().map(|fault| ("", format!("they cannot be read: {}", fault.message))));
    rows
}

fn slot(slot: Option<&Slot>) -> StatusLine {
    let Some(slot) = slot else { return ("slot", UNREADABLE.to_owned()) };
    let reader =
        slot.active_pid.map_or_else(|| "nobody reads it".to_owned(), |pid| format!("read by pid {pid} in PostgreSQL"));
    let left = slot.safe_wal_size.map(|left| human_bytes(left.try_into().unwrap_or(0)));
    let safe = left.map_or_else(|| "no limit".to_owned(), |left| format!("{left} left"));
    let [confirmed, kept, status] =
        [&slot.confirmed_flush, &slot.retained_bytes.map(human_bytes), &slot.wal_status].map(value_text);
    ("slot", format!("{}, {reader}, confirmed {confirmed}, WAL kept {kept} ({safe}), wal_status {status}", slot.name))
}

fn stream(stream: Option<&StreamSummary>) -> Vec<StatusLine> {
    let Some(stream) = stream else { return vec![("stream", UNREADABLE.to_owned())] };
    vec![
        ("nats", format!("server {} {}", stream.server, stream.server_version)),
        ("stream", format!("{}, last event at sequence {}", stream.name, stream.last_sequence)),
        ("last event", value_text(&stream.last_position)),
    ]
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use serde_json::json;
    use waljet_event::Lsn;
    use waljet_postgres::SlotState;

    use super::*;

    #[test]
    fn a_running_relay_is_shown_with_its_reason_and_remedy() {
        let mut json = json!({
            "version": "0.1.0", "ready": false, "reason": "sink: no stream [stream-missing]",
            "hint": "waljet init", "consumers": [{ "name": "billing", "lag_seconds": 0.5, "dead_letters": 1 }],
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
        let status_of = |json: &serde_json::Value| {
            let answer = StatusResponse::Relay(Box::new(RunningRelay::parse(&json.to_string()).unwrap()));
            StatusReport::of_relay("the relay at 127.0.0.1:9464".to_owned(), answer, Vec::new())
        };
        let status = status_of(&json);
        let expected = "\
from          the relay at 127.0.0.1:9464
ready         no: publishing: no stream [stream-missing]
hint          waljet init
consumer      billing: lag 0.5 s, 0 waiting in its database, 1 dead letter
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
not known     messages were removed; 3 events sent without knowing whether the stream has them
checkpoint    postgres, position 0/10
dead letters  0 open at the relay
slot          does not exist, or cannot be read
";
        assert_eq!(text(&status, Style::Plain), expected);
        let red = "\n\u{1b}[1;31mready         no: publishing: no stream [stream-missing]\u{1b}[0m\nhint ";
        assert!(text(&status, Style::Colour).contains(red));

        // Removed messages do not matter if no event was sent that they may have contained.
        json["sink"]["read_backs"]["unsure"] = 0.into();
        assert!(!text(&status_of(&json), Style::Plain).contains("not known"));
    }

    #[test]
    fn waiting_for_another_reader_is_not_called_a_failure() {
        for (code, expected) in
            [("slot-active", "has waited 12 s to take over"), ("postgres-silent", "reading failed 9 times in 12 s")]
        {
            let json =
                json!({ "ready": false, "source": { "fault": { "code": code, "attempts": 9, "seconds": 12.0 } } });
            let relay = RunningRelay::parse(&json.to_string()).unwrap();
            assert_eq!(readiness(&relay, false).last().unwrap().1, expected);
            let counts_dead_letters = details(&relay.details).iter().any(|(title, _)| *title == "dead letters");
            assert_eq!(counts_dead_letters, code != "slot-active");
        }
    }

    #[test]
    fn what_the_servers_know_is_shown_where_no_relay_runs() {
        let (confirmed_flush, wal_status) = (Some(Lsn(0x10)), Some("reserved".to_owned()));
        let slot = SlotState {
            name: "waljet".into(),
            confirmed_flush,
            retained_bytes: Some(4096),
            wal_status,
            ..SlotState::default()
        };
        let stream = StreamSummary {
            name: "OUTBOX".into(),
            last_sequence: 5,
            last_position: Some("7:1:0/10:0".into()),
            server: "n1".into(),
            server_version: "2.12.0".into(),
        };
        let answer = StatusResponse::Replicated { slot: Some(Box::new(slot)), stream: Some(stream) };
        let status =
            StatusReport::of_relay("the servers, since admin.listen is \"off\"".to_owned(), answer, Vec::new());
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

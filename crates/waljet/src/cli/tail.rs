//! `waljet tail`: the events of the stream as they arrive.

mod fields;

use std::io::{self, IsTerminal};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Map, Value, json};
use tokio::time::sleep;
use waljet_event::{Timestamp, headers};
use waljet_fault::Action;
use waljet_jetstream::{Arrived, Begin, Follower};

use self::fields::{Fields, Templates, header};
use super::{Global, runtime, time};
use crate::render::{data, note, plain_text};
use crate::signal;
use waljet_job::units::human_bytes;
use waljet_job::{Exit, Failure};

/// How many characters of a payload are shown; `--json` has all of it.
const SHOWN: usize = 1000;
/// The pause before a lost connection is retried.
const AGAIN: Duration = Duration::from_secs(1);

/// Print the events of the stream as they arrive.
#[derive(Debug, Args)]
pub(crate) struct Tail {
    /// Begin with the last MESSAGES messages that the stream already has
    #[arg(long, value_name = "MESSAGES", default_value_t = 10, conflicts_with = "since")]
    last: u64,
    /// Begin with the first event that was committed at this time or later: RFC 3339, or how long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only messages with this subject; `*` matches one token, `>` all remaining tokens
    #[arg(long, value_name = "SUBJECT", value_parser = subject)]
    subject: Option<String>,
    /// Only events of this aggregate, such as order/42
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Option<String>,
    /// Only events of this type
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Stop after this number of events
    #[arg(long, value_name = "EVENTS", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print JSON: one object a line
    #[arg(long)]
    json: bool,
}

/// Reads a filter of subjects.
fn subject(text: &str) -> Result<String, String> {
    let fits =
        !text.is_empty() && text.split('.').all(|token| !token.is_empty()) && !text.contains(char::is_whitespace);
    fits.then(|| text.to_owned()).ok_or_else(|| "expected a subject such as outbox.order.>".to_owned())
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Tail) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let templates = Templates::new(&config);
    runtime()?.block_on(async {
        let (mut shutdown, _signals) = signal::listen()?;
        let client = waljet_jetstream::connect(&config.nats).await?;
        let begin = args.since.map_or(Begin::Last(args.last), Begin::Since);
        let place = (config.stream.stream.as_str(), config.stream.subject_space.as_str());
        let mut follower = Follower::open(&client, &config.nats, place, args.subject.as_deref(), begin).await?;
        if follower.was_empty {
            note(&format!(
                "stream {:?} is empty: waiting for the first event; it arrives when waljet run is running and a \
                 transaction with an event is committed",
                config.stream.stream
            ));
        } else if io::stderr().is_terminal() {
            note(&format!("following stream {:?}; press Ctrl-C to stop", config.stream.stream));
        }
        let (mut printed, mut lost, mut unknown) = (0, false, false);
        while args.count.is_none_or(|count| printed < count) {
            let next = tokio::select! {
                biased;
                () = shutdown.draining() => break,
                next = follower.next() => next,
            };
            let message = match next {
                Ok(message) => message,
                Err(fault) if fault.action == Action::Retry => {
                    if !std::mem::replace(&mut lost, true) {
                        note(&format!("waiting: {}", fault.summary()));
                    }
                    tokio::select! {
                        () = shutdown.draining() => break,
                        () = sleep(AGAIN) => continue,
                    }
                }
                Err(fault) => return Err(fault.into()),
            };
            lost = false;
            let fields = templates.read(&message);
            if !args.matches(&fields) {
                if args.lacks_field(&fields) && !std::mem::replace(&mut unknown, true) {
                    note(
                        "skipped messages whose headers and subject do not contain the type or aggregate: set \
                         headers.aggregate_type = true and headers.event_type = true, or use --subject",
                    );
                }
                continue;
            }
            data(&if args.json { format!("{}\n", object(&message, &fields)) } else { line(&message, &fields) })?;
            printed += 1;
        }
        follower.close().await;
        Ok(Exit::Done)
    })
}

impl Tail {
    /// Whether an event matches the filters.
    fn matches(&self, fields: &Fields) -> bool {
        let is = |wanted: &Option<String>, found: Option<&String>| wanted.is_none() || wanted.as_ref() == found;
        is(&self.event_type, fields.event_type.as_ref()) && is(&self.aggregate, fields.aggregate().as_ref())
    }

    /// Whether a filter needs a field that neither the headers nor the subject contain.
    fn lacks_field(&self, fields: &Fields) -> bool {
        self.event_type.is_some() && fields.event_type.is_none()
            || self.aggregate.is_some() && (fields.aggregate_type.is_none() || fields.aggregate_id.is_none())
    }
}

/// Writes an event on one line for a person.
fn line(message: &Arrived, fields: &Fields) -> String {
    let mut parts = vec![message.subject.clone()];
    parts.extend(fields.aggregate().map(|aggregate| format!("aggregate={aggregate}")));
    parts.extend(fields.id.as_ref().map(|id| format!("id={id}")));
    parts.extend(header(message, headers::REPLAY).map(|run| format!("replay={run}")));
    parts.push(match std::str::from_utf8(&message.payload) {
        Ok("") => "(no payload)".to_owned(),
        Ok(text) => match text.char_indices().nth(SHOWN) {
            Some((end, _)) => format!("{}… ({} in all)", &text[..end], human_bytes(text.len() as u64)),
            None => text.to_owned(),
        },
        Err(_) => format!("({} of binary data)", human_bytes(message.payload.len() as u64)),
    });
    format!("{}\n", plain_text(&parts.join("  ")))
}

/// Returns an event as JSON. Scripts rely on the member names.
fn object(message: &Arrived, fields: &Fields) -> Value {
    let mut all: Map<String, Value> = Map::new();
    for (name, value) in &message.headers {
        match all.get_mut(name) {
            Some(Value::String(before)) => before.push_str(&format!(", {value}")),
            _ => drop(all.insert(name.clone(), json!(value))),
        }
    }
    let text = std::str::from_utf8(&message.payload).ok();
    json!({
        "sequence": message.sequence,
        "subject": message.subject,
        "id": fields.id,
        "aggregate_type": fields.aggregate_type,
        "aggregate_id": fields.aggregate_id,
        "event_type": fields.event_type,
        "commit_time": header(message, headers::COMMIT_TIME),
        "position": header(message, headers::POSITION).or_else(|| header(message, headers::REPLAY_POSITION)),
        "replay": header(message, headers::REPLAY),
        "headers": all,
        // Unchanged; null if it is not UTF-8.
        "payload": text,
        "payload_base64": text.is_none().then(|| STANDARD.encode(&message.payload)),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn message(payload: &[u8]) -> Arrived {
        let headers = [("Waljet-Commit-Time", "t"), ("A", "1"), ("A", "2")];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Arrived { sequence: 7, subject: "outbox.a.b".to_owned(), headers, payload: payload.to_vec().into() }
    }

    fn fields(event_type: Option<&str>) -> Fields {
        let own = |text: &str| Some(text.to_owned());
        Fields {
            id: own("7"),
            aggregate_type: own("a"),
            aggregate_id: own("\u{1b}[2J4"),
            event_type: event_type.map(str::to_owned),
        }
    }

    #[test]
    fn an_event_is_one_line_on_which_nothing_acts_on_the_terminal() {
        let shown = line(&message(b"{\"a\": 1}\r\n\x1b[31m\xe2\x80\xaex"), &fields(None));
        assert_eq!(shown, "outbox.a.b  aggregate=a/\\u{1b}[2J4  id=7  {\"a\": 1}\\r\\n\\u{1b}[31m\\u{202e}x\n");
        assert!(line(&message(b"\xff\x00"), &fields(None)).ends_with("  (2 B of binary data)\n"));
        assert!(line(&message("é".repeat(1001).as_bytes()), &fields(None)).ends_with("é… (2.0 KiB in all)\n"));
    }

    #[test]
    fn json_has_the_payload_as_it_was_sent() {
        let text = object(&message(b"{ \"a\":1.10 }"), &fields(Some("b")));
        assert_eq!((&text["payload"], &text["payload_base64"]), (&json!("{ \"a\":1.10 }"), &Value::Null));
        assert_eq!((&text["headers"]["A"], &text["commit_time"]), (&json!("1, 2"), &json!("t")));
        let binary = object(&message(b"\xff"), &fields(None));
        assert_eq!((&binary["payload"], &binary["payload_base64"]), (&Value::Null, &json!("/w==")));
    }

    #[test]
    fn events_are_chosen_by_type_and_aggregate() {
        let typed = |line: &str| match Cli::try_parse_from(line.split(' ')).unwrap().command {
            Command::Tail(args) => args,
            other => panic!("{other:?}"),
        };
        let by_type = typed("waljet tail --type b");
        assert!(by_type.matches(&fields(Some("b"))) && !by_type.matches(&fields(Some("c"))));
        assert!(by_type.lacks_field(&fields(None)) && !by_type.lacks_field(&fields(Some("c"))));
        assert!(typed("waljet tail --aggregate a/\u{1b}[2J4").matches(&fields(None)));
        assert!(!typed("waljet tail --aggregate a/5").matches(&fields(None)));
        assert!(Cli::try_parse_from(["waljet", "tail", "--subject", "a b"]).is_err());
        assert!(Cli::try_parse_from(["waljet", "tail", "--count", "0"]).is_err());
    }
}

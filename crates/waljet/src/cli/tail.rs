//! `waljet tail`: prints the events of the stream as they arrive.

use std::io::{self, IsTerminal};

use clap::Args;
use waljet_event::Timestamp;
use waljet_job::units::human_bytes;
use waljet_job::{Exit, Failure};
use waljet_ops::Redaction;
use waljet_ops::tail::{Begin, TailRequest, TailedEvent, tail};

use super::{Global, time, until_stopped};
use crate::render::{plain_text, print_data, print_note};

/// How many characters of a payload are shown; `--json` has all of it.
const MAX_PAYLOAD_CHARS: usize = 1000;

/// Print the events of the stream as they arrive.
#[derive(Debug, Args)]
pub(crate) struct Tail {
    /// Start with the last MESSAGES messages already in the stream
    #[arg(long, value_name = "MESSAGES", default_value_t = 10, conflicts_with = "since")]
    last: u64,
    /// Start with the first event committed at or after this time: RFC 3339, or how long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only messages with this subject; `*` matches one token, `>` all remaining tokens
    #[arg(long, value_name = "SUBJECT", value_parser = subject)]
    subject: Option<String>,
    /// Only events of this aggregate, such as order/42, or 42 for aggregates of all types
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Option<String>,
    /// Only events of this type, such as order.created or just created, or of the types that match a pattern such as
    /// 'order.*'
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Stop after this number of events
    #[arg(long, value_name = "EVENTS", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print payload and headers as they were sent, including the values that `dead_letter.redact` hides
    #[arg(long)]
    raw: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

/// Parses a subject filter.
fn subject(text: &str) -> Result<String, String> {
    let fits =
        !text.is_empty() && text.split('.').all(|token| !token.is_empty()) && !text.contains(char::is_whitespace);
    fits.then(|| text.to_owned()).ok_or_else(|| "expected a subject such as outbox.order.>".to_owned())
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Tail) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let request = TailRequest {
        begin: args.since.map_or(Begin::Last(args.last), Begin::Since),
        subject: args.subject.clone(),
        aggregate: args.aggregate.clone(),
        event_type: args.event_type.clone(),
        count: args.count,
        redaction: (!args.raw).then(|| Redaction::of(&config)),
    };
    if io::stderr().is_terminal() {
        print_note(&format!("following stream {:?}; press Ctrl-C to stop", config.relay.stream.stream));
    }
    // Serializing cannot fail, because all keys are strings.
    let json = |event: &TailedEvent| serde_json::to_string(event).unwrap_or_default() + "\n";
    let mut print = |events: &[TailedEvent]| {
        print_data(&events.iter().map(|event| if args.json { json(event) } else { line(event) }).collect::<String>())
    };
    until_stopped(async |shutdown| tail(&config.relay, request, shutdown, &global.terminal(), &mut print).await)?;
    Ok(Exit::Done)
}

/// Formats an event as one human-readable line.
pub(super) fn line(event: &TailedEvent) -> String {
    let mut parts = vec![event.subject.clone()];
    parts.extend(event.fields.aggregate().map(|aggregate| format!("aggregate={aggregate}")));
    parts.extend(event.fields.id.as_ref().map(|id| format!("id={id}")));
    parts.extend(event.replay.as_ref().map(|run| format!("replay={run}")));
    parts.extend(event.left_out.iter().map(|absent| format!("left-out={}..{}", absent.from, absent.to)));
    parts.push(match event.payload.as_deref() {
        Some("") => "(no payload)".to_owned(),
        Some(text) => match text.char_indices().nth(MAX_PAYLOAD_CHARS) {
            Some((end, _)) => format!("{}… ({} in all)", &text[..end], human_bytes(event.bytes)),
            None => text.to_owned(),
        },
        None => format!("({} of binary data)", human_bytes(event.bytes)),
    });
    format!("{}\n", plain_text(&parts.join("  ")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use clap::Parser;
    use serde_json::{Value, json};
    use waljet_ops::tail::Fields;
    use waljet_stream::{Message, PackedHeaders};

    use super::*;
    use crate::cli::Cli;

    fn message(payload: &[u8]) -> Message {
        let headers = [("Waljet-Commit-Time", "t"), ("A", "1"), ("A", "2"), ("Tenant-Id", "=?UTF-8?Q?Zo=C3=AB?=")];
        let headers = PackedHeaders::new(&headers);
        Message { subject: "outbox.a.b".to_owned(), headers, payload: payload.to_vec().into(), ..Message::default() }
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
        let shown = line(&TailedEvent::new(&message(b"{\"a\": 1}\r\n\x1b[31m\xe2\x80\xaex"), fields(None), None));
        assert_eq!(shown, "outbox.a.b  aggregate=a/\\u{1b}[2J4  id=7  {\"a\": 1}\\r\\n\\u{1b}[31m\\u{202e}x\n");
        assert!(
            line(&TailedEvent::new(&message(b"\xff\x00"), fields(None), None)).ends_with("  (2 B of binary data)\n")
        );
        assert!(
            line(&TailedEvent::new(&message("é".repeat(1001).as_bytes()), fields(None), None))
                .ends_with("é… (2.0 KiB in all)\n")
        );
    }

    #[test]
    fn json_has_the_payload_as_it_was_sent() {
        let text = json!(TailedEvent::new(&message(b"{ \"a\":1.10 }"), fields(Some("b")), None));
        assert_eq!((&text["payload"], &text["payload_base64"]), (&json!("{ \"a\":1.10 }"), &Value::Null));
        assert_eq!((&text["headers"]["A"], &text["commit_time"]), (&json!("1, 2"), &json!("t")));
        let binary = json!(TailedEvent::new(&message(b"\xff"), fields(None), None));
        assert_eq!((&binary["payload"], &binary["payload_base64"]), (&Value::Null, &json!("/w==")));
    }

    #[test]
    fn headers_are_decoded_and_values_are_hidden_unless_the_message_is_wanted_as_it_was_sent() {
        let file = "[postgres]\nurl = \"postgres://a@b/c\"\n[dead_letter]\nredact = [\"a\", \"aggregate_id\"]";
        let sent = message(b"{ \"a\":1, \"b\":1.10 }");
        let shown = |redaction| {
            let event = json!(TailedEvent::new(&sent, fields(None), redaction));
            json!([event["payload"], event["headers"]["A"], event["headers"]["Tenant-Id"], event["aggregate_id"]])
        };
        let expected = json!(["{ \"a\":\"[hidden]\", \"b\":1.10 }", "[hidden], [hidden]", "Zoë", "[hidden]"]);
        let redaction = Redaction::of(&waljet_config::parsed(file));
        assert_eq!(shown(Some(&redaction)), expected);
        assert_eq!(shown(None), json!(["{ \"a\":1, \"b\":1.10 }", "1, 2", "=?UTF-8?Q?Zo=C3=AB?=", "\u{1b}[2J4"]));
    }

    #[test]
    fn a_wrong_filter_or_count_is_refused() {
        assert!(Cli::try_parse_from(["waljet", "tail", "--subject", "a b"]).is_err());
        assert!(Cli::try_parse_from(["waljet", "tail", "--count", "0"]).is_err());
    }
}

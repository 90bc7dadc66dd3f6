//! `waljet seek`: finds the stream sequence for an LSN, a time or an event id, and can start a durable consumer there.

use clap::{ArgGroup, Args};
use waljet_event::Timestamp;
use waljet_jetstream::SeekTarget;
use waljet_job::{Exit, Failure};
use waljet_ops::seek::{Landmark, Placement, SeekPosition, SeekRequest, seek};
use waljet_pipeline::locate::Bound;

use super::{Global, block_on, effect, time};
use crate::render::{command, labelled_lines, value_text};

/// Find the first event at or after an LSN or a time, or an event by its id.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("place").required(true).args(["lsn", "time", "event"]))]
pub(crate) struct Seek {
    /// Find the first event committed at or after this LSN; also accepts a full `Waljet-Position` header value
    #[arg(long, value_name = "LSN", value_parser = super::pasted::<Bound>)]
    lsn: Option<Bound>,
    /// Find the first event committed at or after this time: RFC 3339, or how long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = time)]
    time: Option<Timestamp>,
    /// Find the event with this id
    #[arg(long, value_name = "ID")]
    event: Option<String>,
    /// Start this durable JetStream consumer at the event that was found. The consumer is created if it does not exist;
    /// an existing consumer is moved only with `--yes`
    #[arg(long, value_name = "NAME", value_parser = consumer_name)]
    consumer: Option<String>,
    /// The subject filter for a newly created consumer [default: all subjects of the relay]
    #[arg(long, value_name = "FILTER", requires = "consumer")]
    subject: Option<String>,
    /// Move an existing consumer, which then receives some messages again or skips some
    #[arg(long, requires = "consumer")]
    pub(super) yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Parses a consumer name, which must be a valid subject token because it appears in JetStream API subjects.
fn consumer_name(text: &str) -> Result<String, String> {
    let invalid = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '.' | '*' | '>' | '/' | '\\');
    if text.is_empty() || text.contains(invalid) {
        return Err("expected a name without spaces, '.', '*', '>', '/' and '\\'".to_owned());
    }
    Ok(text.to_owned())
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Seek) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let target = if let Some(id) = &args.event {
        Landmark::Event(id.clone())
    } else if let Some(time) = args.time {
        Landmark::Commit(SeekTarget::Time(time))
    } else {
        // clap requires one of the three options, so `Bound::FIRST` is never used.
        Landmark::Commit(SeekTarget::Lsn(args.lsn.unwrap_or(Bound::FIRST)))
    };
    let request = SeekRequest {
        target,
        consumer: args.consumer.clone(),
        subject: args.subject.clone(),
        effect: effect(args.yes),
    };
    global.print(block_on(seek(&config.relay, request))?, args.json, text)
}

fn text(location: &SeekPosition) -> String {
    let event = match (&location.position, location.commit_time) {
        (Some(position), Some(time)) => format!("{position}, committed {}", value_text(&time)),
        (Some(position), None) => position.clone(),
        (None, _) if location.messages > 0 => "a message that waljet has not published".to_owned(),
        (None, _) => "none: this is after the last event".to_owned(),
    };
    let consumer = location.consumer.as_ref().map(|Placement { name, stood_at, placed }| match (stood_at, placed) {
        (None, _) => ("consumer", format!("{name}, new, begins there")),
        (Some(at), true) => ("consumer", format!("{name}, acknowledged up to {at}, begins there again")),
        (Some(at), false) => ("consumer", format!("{name}, acknowledged up to {at}, stays as it is")),
    });
    let rows = [
        ("stream", location.stream.clone()),
        ("sequence", location.sequence.to_string()),
        ("event", event),
        ("messages", format!("{} from there on", location.messages)),
    ];
    // The built-in store is the size-limited NATS storage of `waljet serve`.
    let evicted = location.evicted_before.map(|first| {
        let replay = command("replay --since TIME");
        ("attention", format!("the built-in store begins at sequence {first}; for earlier events: {replay}"))
    });
    let expired = location.expired_before.map(|first| {
        (
            "attention",
            format!(
                "the events before sequence {first} are no longer kept, and the requested position may be among them"
            ),
        )
    });
    labelled_lines(rows.into_iter().chain(consumer).chain(expired).chain(evicted))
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
        for invalid in ["", "a b", "a.b", "*", "a>", "a\r\n"] {
            assert!(consumer_name(invalid).is_err(), "{invalid:?}");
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
}

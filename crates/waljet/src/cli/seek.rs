//! `waljet seek`: finds the stream sequence for an LSN, a time or an event, and lets a consumer start there.

use clap::{ArgGroup, Args};
use waljet_event::Timestamp;
use waljet_jetstream::SeekTarget;
use waljet_job::{Exit, Failure};
use waljet_ops::seek::{Landmark, Place, Placement, SeekRequest, seek};
use waljet_pipeline::locate::Bound;

use super::{Global, effect, time, wait};
use crate::render::{command, lines, word};

/// Find the first event at or after an LSN or a time, or an event by its id.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("place").required(true).args(["lsn", "time", "event"]))]
pub(crate) struct Seek {
    /// Find the first event that was committed at this LSN or later; also takes a whole `Waljet-Position`
    #[arg(long, value_name = "LSN", value_parser = super::pasted::<Bound>)]
    lsn: Option<Bound>,
    /// Find the first event that was committed at this time or later: RFC 3339, or how long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = time)]
    time: Option<Timestamp>,
    /// Find the event with this id
    #[arg(long, value_name = "ID")]
    event: Option<String>,
    /// Let this durable JetStream consumer start at that event. A consumer that does not exist is created; an existing
    /// consumer is moved only with `--yes`
    #[arg(long, value_name = "NAME", value_parser = consumer_name)]
    consumer: Option<String>,
    /// The subjects that the consumer reads, if the command creates it [default: all subjects of the relay]
    #[arg(long, value_name = "FILTER", requires = "consumer")]
    subject: Option<String>,
    /// Move a consumer that exists: it then receives some messages again, or skips some
    #[arg(long, requires = "consumer")]
    pub(super) yes: bool,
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
    // clap requires one of the three flags.
    let commit = args.time.map_or(SeekTarget::Lsn(args.lsn.unwrap_or(Bound::FIRST)), SeekTarget::Time);
    let target = args.event.clone().map_or(Landmark::Commit(commit), Landmark::Event);
    let (consumer, subject) = (args.consumer.clone(), args.subject.clone());
    let request = SeekRequest { target, consumer, subject, effect: effect(args.yes) };
    global.print(wait(seek(&config.relay, request))?, args.json, text)
}

fn text(place: &Place) -> String {
    let event = match (&place.position, place.commit_time) {
        (Some(position), Some(time)) => format!("{position}, committed {}", word(&time)),
        (Some(position), None) => position.clone(),
        (None, _) => "none: this is after the last event".to_owned(),
    };
    let consumer = place.consumer.as_ref().map(|Placement { name, stood_at, placed }| match (stood_at, placed) {
        (None, _) => ("consumer", format!("{name}, new, begins there")),
        (Some(at), true) => ("consumer", format!("{name}, acknowledged up to {at}, begins there again")),
        (Some(at), false) => ("consumer", format!("{name}, acknowledged up to {at}, stays as it is")),
    });
    let rows = [
        ("stream", place.stream.clone()),
        ("sequence", place.sequence.to_string()),
        ("event", event),
        ("messages", format!("{} from there on", place.messages)),
    ];
    let evicted = place.evicted_before.map(|first| {
        let replay = command("replay --since TIME");
        ("attention", format!("the built-in store begins at sequence {first}; for earlier events: {replay}"))
    });
    let expired = place.expired_before.map(|first| {
        ("attention", format!("the events before sequence {first} are no longer kept, and the place may be among them"))
    });
    lines(rows.into_iter().chain(consumer).chain(expired).chain(evicted))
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
}

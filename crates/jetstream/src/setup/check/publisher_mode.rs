//! The part of `waljet check` that reports which publisher mode the relay will use on a stream, and whether the stream
//! supports it.
//!
//! `fast` and `atomic` need a server and a stream that accept batches. `chain` needs the relay to be the only
//! publisher. `lanes` and `serial` work everywhere, but more slowly. A stream may have other publishers if it also
//! stores other subjects, or if `publisher.shared` says so.

use waljet_fault::{Check, Code, Fault};

use crate::connect::api::StreamInfo;
use crate::error::{STREAM_NO_BATCHES, STREAM_NOT_ATOMIC};
use crate::options::{ModeChoice, PublisherOptions, StreamOptions};
use crate::publish::{atomic, fast};

const NAME: &str = "publisher mode";
const SET_AUTO: &str = "set publisher.mode to auto";
const USE_OWN_STREAM: &str =
    "give the outbox a stream of its own, with nats.stream and another prefix in route.subject";

/// Checks the configured mode on a nats-server with version `server`.
pub(super) fn check(server: &str, info: &StreamInfo, options: &StreamOptions, publisher: PublisherOptions) -> Check {
    let (stream, space) = (&options.stream, &options.subject_space);
    let others: Vec<&str> =
        info.config.subjects.iter().map(String::as_str).filter(|filter| !space.covers(filter)).collect();
    let other_subjects = (!others.is_empty()).then(|| format!("stream {stream:?} also stores {}", others.join(", ")));
    let no_batches = fast::unsupported(server, info, stream);
    let choice = if options.atomic { ModeChoice::Atomic } else { publisher.mode };
    let is_exclusive = other_subjects.is_none() && !publisher.shared;
    let would_chain = choice == ModeChoice::Chain || choice == ModeChoice::Auto && no_batches.is_some() && is_exclusive;
    if would_chain && info.config.republish.is_some() {
        let what = format!(
            "serial, one event at a time: stream {stream:?} republishes its messages, so they must not have the header \
             that chain needs"
        );
        return Check::warning(NAME, what, no_batches.map_or_else(|| SET_AUTO.to_owned(), |(_, hint)| hint));
    }
    match choice {
        ModeChoice::Auto => auto(no_batches, other_subjects, publisher),
        ModeChoice::Atomic => match (atomic::unsupported(server, info, stream), other_subjects) {
            (Some(reason), _) => unsupported(STREAM_NOT_ATOMIC, "atomic", reason),
            (None, _) if publisher.shared => Check::warning(
                NAME,
                "atomic, one transaction at a time: its messages have Nats-Batch-… headers, with which NATS rejects \
                 copies of them",
                format!("remove these headers from the copies, or {SET_AUTO}"),
            ),
            (None, Some(others)) => {
                Check::warning(NAME, format!("atomic, one transaction at a time: {others}"), USE_OWN_STREAM)
            }
            (None, None) => Check::good(NAME, "atomic: each transaction in one batch"),
        },
        ModeChoice::Fast => match no_batches {
            Some(reason) => unsupported(STREAM_NO_BATCHES, "fast", reason),
            None => Check::good(NAME, "fast: batches that NATS keeps in order"),
        },
        ModeChoice::Chain if publisher.shared => {
            Check::warning(NAME, "serial: chain needs a header that publisher.shared turns off", SET_AUTO)
        }
        ModeChoice::Chain => match other_subjects {
            Some(others) => {
                let what = format!("chain, which requires that the relay is the only publisher, but {others}");
                Check::warning(NAME, what, format!("{SET_AUTO}; or {USE_OWN_STREAM}"))
            }
            None => Check::good(NAME, "chain: each message names the sequence of the previous one"),
        },
        ModeChoice::Lanes => Check::good(NAME, "lanes: one event of each key at a time"),
        ModeChoice::Serial => Check::good(NAME, "serial: one event at a time"),
    }
}

/// Reports what `auto` will choose. `no_batches` is the reason and the hint if the stream does not support `fast`.
fn auto(no_batches: Option<(String, String)>, other_subjects: Option<String>, publisher: PublisherOptions) -> Check {
    let Some((why, hint)) = no_batches else {
        return Check::good(NAME, "auto is fast: batches that NATS keeps in order");
    };
    match other_subjects {
        _ if publisher.shared && publisher.has_keys => {
            Check::good(NAME, format!("auto is lanes, which keeps the order of each key: {why}"))
        }
        _ if publisher.shared => {
            let what = format!("auto is serial, one event at a time: a table has no ordering key, and {why}");
            Check::warning(NAME, what, format!("{hint}; or set outbox.columns.aggregate_id"))
        }
        Some(others) => {
            let what = format!("auto is lanes, one event of each key at a time: {others}, and {why}");
            Check::warning(NAME, what, format!("{hint}; or {USE_OWN_STREAM}"))
        }
        None => Check::good(NAME, format!("auto is chain: {why}")),
    }
}

fn unsupported(code: Code, mode: &str, (why, hint): (String, String)) -> Check {
    Check::fault(NAME, Fault::new(code, format!("publisher.mode is {mode}: {why}")).hint(hint))
}

#[cfg(test)]
mod tests {
    use waljet_fault::Finding;

    use super::*;
    use crate::connect::api::StreamConfig;

    #[test]
    fn the_mode_follows_configuration_server_and_stream() {
        use ModeChoice::{Auto, Chain, Fast, Serial};
        let (own, mixed) = ("outbox.>", "outbox.> other.>");
        for (mode, server, subjects, allow_batched, expected) in [
            (Auto, "2.15.1", own, true, "ok auto is fast"),
            (Auto, "2.15.1", mixed, true, "ok auto is fast"),
            (Auto, "2.15.1", own, false, "ok auto is chain"),
            (Auto, "2.9.10", own, false, "ok auto is chain"),
            (Auto, "2.9.10", mixed, false, "warn auto is lanes"),
            (Serial, "2.9.10", mixed, false, "ok serial"),
            (Chain, "2.15.1", own, true, "ok chain"),
            (Chain, "2.15.1", mixed, true, "warn chain"),
            (Fast, "2.15.1", own, true, "ok fast"),
            (Fast, "2.9.10", own, false, "fault publisher.mode is fast"),
        ] {
            let subjects = subjects.split(' ').map(Into::into).collect();
            let config = StreamConfig { subjects, allow_batched, ..StreamConfig::default() };
            let (info, publisher) = (StreamInfo { config, ..StreamInfo::default() }, PublisherOptions::default());
            let line =
                match check(server, &info, &StreamOptions::default(), PublisherOptions { mode, ..publisher }).finding {
                    Finding::Good(text) => format!("ok {text}"),
                    Finding::Warning { message, .. } => format!("warn {message}"),
                    Finding::Fault(fault) => format!("fault {fault}"),
                };
            assert!(line.starts_with(expected), "{line}");
        }
    }
}

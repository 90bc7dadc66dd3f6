//! Generates the events of a test: outbox rows as a service would insert them, and the messages that the configuration
//! makes of them.

use bytes::Bytes;
use waljet_event::{History, Lsn, Position};
use waljet_fault::Fault;
use waljet_job::{halt, now};
use waljet_pipeline::{MessageOptions, OutboundMessage, RawEvent, samples};

use super::effects::PublishedEvent;
use crate::error::CONSUMER_TEST;

/// The type and payload of the test's events.
#[derive(Clone, Debug)]
pub struct Kind {
    /// The aggregate type of the events.
    pub aggregate_type: String,
    /// The event type.
    pub event_type: String,
    /// The payload of each event.
    pub payload: String,
}

/// The events of a test, in order.
#[derive(Debug)]
pub(crate) struct Events {
    /// The id and the aggregate of each event, to compare with the consumer's effects.
    pub(crate) generated: Vec<PublishedEvent>,
    /// The NATS message of each event.
    pub(crate) messages: Vec<OutboundMessage>,
}

impl Events {
    /// Creates `count` events, spread over `keys` aggregates.
    ///
    /// # Errors
    ///
    /// The events cannot be published with this configuration.
    pub(crate) fn new(
        message_options: &MessageOptions,
        kind: &Kind,
        count: u32,
        keys: u32,
        random: &mut fastrand::Rng,
    ) -> Result<Self, Fault> {
        let time = now();
        // The first events cover each aggregate once. The remaining events get random aggregates.
        let key = |n: u32| if n < keys { n } else { random.u32(..keys) };
        let keys: Vec<u32> = (0..count).map(key).collect();
        let generated: Vec<PublishedEvent> =
            keys.iter().map(|key| PublishedEvent { id: id(), key: (key + 1).to_string() }).collect();
        let row = |event: &PublishedEvent| RawEvent {
            id: Some(text(&event.id)),
            aggregate_type: Some(text(&kind.aggregate_type)),
            aggregate_id: Some(text(&event.key)),
            event_type: Some(text(&kind.event_type)),
            payload: Some(text(&kind.payload)),
            ..RawEvent::default()
        };
        let rows: Vec<RawEvent> = generated.iter().map(row).collect();
        let history = History { system_id: 1, timeline: 1 };
        let position = |at: usize| Position { history, commit_lsn: Lsn(at as u64 + 1), ordinal: 0 };
        let rows = rows.iter().enumerate().map(|(at, row)| (row, position(at), time));
        let messages = samples(message_options, rows).map_err(|error| {
            let what = "the test events cannot be published with this configuration";
            halt(CONSUMER_TEST, what)
                .cause(error)
                .hint("choose different test events with --aggregate-type, --event-type and --payload")
        })?;
        Ok(Self { generated, messages })
    }
}

/// Makes an id that no other test has: a random UUID.
fn id() -> String {
    let (high, low) = (fastrand::u64(..), fastrand::u64(..));
    let (variant, node) = (0x8000 | (low >> 48 & 0x3fff), low & 0xffff_ffff_ffff);
    format!("{:08x}-{:04x}-4{:03x}-{variant:04x}-{node:012x}", high >> 32, high >> 16 & 0xffff, high & 0xfff)
}

fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use waljet_config::parsed;

    fn kind() -> Kind {
        Kind { aggregate_type: "order".into(), event_type: "created".into(), payload: "{\"total\": 1}".into() }
    }

    #[test]
    fn events_are_published_as_the_configuration_has_it() {
        let config = parsed("[postgres]\nurl = \"postgres://a@b/c\"\n[route]\nsubject = \"outbox.x.{aggregate_id}\"\n");
        let events =
            Events::new(&config.relay.message_options(), &kind(), 50, 7, &mut fastrand::Rng::with_seed(1)).unwrap();
        let keys: HashSet<&str> = events.generated.iter().map(|event| &*event.key).collect();
        let ids: HashSet<&str> = events.generated.iter().map(|event| &*event.id).collect();
        assert_eq!((keys.len(), ids.len()), (7, 50));
        for (event, message) in events.generated.iter().zip(&events.messages) {
            assert_eq!(message.subject.as_str(), format!("outbox.x.{}", event.key));
            assert_eq!(message.headers.get("Nats-Msg-Id"), Some(&*event.id));
            assert_eq!((event.id.len(), &event.id[14..15]), (36, "4"));
        }
    }

    #[test]
    fn what_cannot_be_published_is_reported_before_anything_starts() {
        let config = parsed("[postgres]\nurl = \"postgres://a@b/c\"\n[outbox]\npayload_format = \"json\"\n");
        let kind = Kind { payload: "{".into(), ..kind() };
        let fault =
            Events::new(&config.relay.message_options(), &kind, 1, 1, &mut fastrand::Rng::with_seed(1)).unwrap_err();
        assert!(fault.hint.is_some_and(|hint| hint.contains("--payload")));
    }
}

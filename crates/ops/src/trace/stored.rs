//! Finds the state of events in each consumer and webhook target, like `waljet trace`, if their stream sequences are
//! already known, so that no search is needed.

use std::collections::HashMap;

use waljet_config::Config;
use waljet_fault::Fault;
use waljet_stream::reader::Detail;

use super::effects::{Effects, TraceDepth, follow};
use super::finding::FoundEvents;
use super::found_message::FoundMessage;
use super::names::EventNames;
use super::search::open_stream;
use crate::Redaction;

/// What has become of some messages.
#[derive(Default)]
pub struct StoredEvents {
    /// The events by sequence, without the messages that the stream no longer has.
    pub by_sequence: HashMap<u64, (EventNames, Effects)>,
    /// Whether all consumers and targets could be read.
    pub is_complete: bool,
}

/// Follows the messages with these sequences to each consumer and target.
pub async fn stored(config: &Config, sequences: &[u64]) -> Result<StoredEvents, Fault> {
    if sequences.is_empty() {
        return Ok(StoredEvents::default());
    }
    let (stream, mut findings) = (Box::pin(open_stream(config)).await?, FoundEvents::default());
    for sequence in sequences {
        if let Some(message) = stream.message(*sequence, Detail::Headers).await? {
            findings.add_message(FoundMessage::new(message, &config.relay.stream.stream));
        }
    }
    let (followed, redaction) =
        (Box::pin(follow(config, &findings.all, TraceDepth::List)).await, Redaction::of(config));
    let each = findings.all.iter().zip(followed.effects).filter_map(|(finding, effects)| {
        let FoundMessage { position, event } = finding.stored()?;
        Some((position.sequence, (EventNames::of(event, &redaction), effects)))
    });
    Ok(StoredEvents { by_sequence: each.collect(), is_complete: followed.unread.is_empty() })
}

//! The effects of events whose places in the stream are known, so that nothing has to be searched.

use std::collections::HashMap;

use waljet_config::Config;
use waljet_fault::Fault;
use waljet_stream::reader::Detail;

use super::effects::{Effects, Thoroughness, follow};
use super::finding::Findings;
use super::found_message::FoundMessage;
use super::names::Names;
use super::search::open_stream;
use crate::Redaction;

/// What has become of some messages.
#[derive(Default)]
pub struct StoredEvents {
    /// It lacks the messages that the stream no longer has.
    pub by_sequence: HashMap<u64, (Names, Effects)>,
    /// Whether all consumers and targets could be read.
    pub is_complete: bool,
}

/// Follows the messages with these sequences to each consumer and target.
pub async fn stored(config: &Config, sequences: &[u64]) -> Result<StoredEvents, Fault> {
    if sequences.is_empty() {
        return Ok(StoredEvents::default());
    }
    let (stream, mut findings) = (Box::pin(open_stream(config)).await?, Findings::default());
    for sequence in sequences {
        if let Some(message) = stream.message(*sequence, Detail::Headers).await? {
            findings.add_message(FoundMessage::new(message, &config.relay.stream.stream));
        }
    }
    let (followed, redaction) =
        (Box::pin(follow(config, &findings.all, Thoroughness::List)).await, Redaction::of(config));
    let each = findings.all.iter().zip(followed.effects).filter_map(|(finding, effects)| {
        let FoundMessage { position, event } = finding.stored()?;
        Some((position.sequence, (Names::of(event, &redaction), effects)))
    });
    Ok(StoredEvents { by_sequence: each.collect(), is_complete: followed.unread.is_empty() })
}

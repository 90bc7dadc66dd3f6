//! Checks that NATS still has the events and dead letters that the relay counts as stored.
//!
//! NATS can lose messages that it has acknowledged, for example after a power failure or a restore from a backup. The
//! relay notices that by comparing the stream with its last known state, a `StreamMark`: the stream's creation time,
//! its last sequence, and one event that must still be at its sequence. Recovery and the cleanup of the outbox share
//! this check.

use std::future::Future;

use waljet_event::Position;
use waljet_fault::Fault;

use super::gap::lost_dead_letters;
use crate::{DeadLetters, StreamMark, StreamSample};

/// The stream and the dead letters, as they are now.
pub trait BrokerView {
    /// Reads the state of the stream.
    fn stream(&self) -> impl Future<Output = Result<StreamMark, Fault>>;

    /// Reads the message at a sequence of the stream, in the form of [`StreamSample::found`]: `None` if there is no
    /// message, and `Some(None)` if it has no event position.
    fn event_at(&self, sequence: u64) -> impl Future<Output = Result<Option<Option<Position>>, Fault>>;

    /// Returns whether the stream still has all messages that it received.
    fn is_whole(&self) -> impl Future<Output = Result<bool, Fault>>;

    /// Returns the dead-letter store.
    fn dead_letters(&self) -> impl DeadLetters;
}

/// The current state of NATS, compared with its last known state.
#[derive(Debug)]
pub(crate) struct BrokerComparison {
    /// The stream as it is.
    pub(crate) now: StreamMark,
    /// Whether the dead-letter store has lost dead letters.
    pub(crate) letters_lost: bool,
    /// The fault that describes what the stream or the dead-letter store has lost, if anything.
    pub(crate) loss: Option<Fault>,
}

impl BrokerComparison {
    /// Compares NATS with `seen`, the last known state of the stream.
    pub(crate) async fn of(broker: &impl BrokerView, seen: Option<&StreamMark>) -> Result<Self, Fault> {
        let sample = sample_stream(broker, seen, true).await?;
        let letters_lost = broker.dead_letters().went_back().await?;
        let loss = letters_lost.then(|| lost_dead_letters(&sample.now.stream));
        Ok(Self { loss: loss.or_else(|| seen?.check(&sample).err()), now: sample.now, letters_lost })
    }
}

/// Reads what is needed to [compare](StreamMark::check) the stream with its last known state, `seen`. With `waits`, a
/// stream that is behind is read again, to give a newly elected leader time to catch up.
///
/// # Errors
///
/// NATS does not respond, or has no such stream.
pub async fn sample_stream(
    broker: &impl BrokerView,
    seen: Option<&StreamMark>,
    waits: bool,
) -> Result<StreamSample, Fault> {
    let mut now = broker.stream().await?;
    let Some(seen) = seen else { return Ok(StreamSample { now, found: None, has_removed: false }) };
    for pause in StreamMark::PAUSES {
        if !waits || !seen.is_ahead_of(&now.created, now.last_sequence) {
            break;
        }
        tokio::time::sleep(pause).await;
        now = broker.stream().await?;
    }
    let found = match seen.event_to_verify(&now) {
        Some(event) => broker.event_at(event.sequence).await?,
        None => None,
    };
    Ok(StreamSample { now, found, has_removed: !broker.is_whole().await? })
}

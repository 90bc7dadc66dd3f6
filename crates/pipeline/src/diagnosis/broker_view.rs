//! Checks that NATS still has the events and dead letters that the relay counts as stored.
//!
//! NATS can lose messages that it has acknowledged, for example after a power failure or a restore from a backup. The
//! relay notices that by comparing the stream with its last known state, a `StreamMark`: the stream's creation time,
//! its last sequence, and one event that must still be at its sequence. Recovery and the cleanup of the outbox share
//! this check.

use std::future::Future;

use waljet_event::Position;
use waljet_fault::Fault;

use crate::diagnosis::stream_went_back;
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
        let (now, mut loss) = compare_stream(broker, seen).await?;
        let letters_lost = broker.dead_letters().went_back().await?;
        if letters_lost {
            loss = Some(stream_went_back(format!("the dead letters of stream {:?} went back", now.stream)));
        }
        Ok(Self { now, letters_lost, loss })
    }
}

/// Returns the current state of the stream, and the fault that describes what it has lost since its last known state
/// (`seen`), if anything.
///
/// # Errors
///
/// NATS does not respond, or has no such stream.
pub async fn compare_stream(
    broker: &impl BrokerView,
    seen: Option<&StreamMark>,
) -> Result<(StreamMark, Option<Fault>), Fault> {
    let now = read_stream(broker, seen).await?;
    // If the mark is of another stream, the configuration was changed, and there is nothing to compare.
    let Some(seen) = seen.filter(|seen| seen.stream == now.stream) else { return Ok((now, None)) };
    let found = match seen.event_to_verify(&now) {
        Some(event) => broker.event_at(event.sequence).await?,
        None => None,
    };
    let loss = seen.check(&StreamSample { now: now.clone(), found, has_removed: !broker.is_whole().await? }).err();
    Ok((now, loss))
}

/// Reads the state of the stream. Retries if it is behind `seen`, to give a newly elected leader time to catch up.
async fn read_stream(broker: &impl BrokerView, seen: Option<&StreamMark>) -> Result<StreamMark, Fault> {
    let mut now = broker.stream().await?;
    for pause in StreamMark::PAUSES {
        if !seen.is_some_and(|seen| seen.is_ahead_of(&now.created, now.last_sequence)) {
            break;
        }
        tokio::time::sleep(pause).await;
        now = broker.stream().await?;
    }
    Ok(now)
}

//! Keeps a *refill*, which restores lost messages at their old sequences, within the stream's size limit.
//!
//! A refill adds headers. In a stream that was nearly full, they would push out the oldest of the restored events, so
//! it omits them there.

use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;

use crate::journal::floor::first_younger;
use crate::journal::{Head, Journal, JournalEntry, JournalReader, JournaledStream, Originals, StreamState};

/// What a file store adds to the subject, the headers and the payload of a message. A memory store adds less.
const FRAMING: usize = 34 + "NATS/1.0\r\n\r\n".len();
const FIRST_STORED: usize = headers::FIRST_STORED.len() + ": 2000-01-01T00:00:00.000000Z\r\n".len();
/// The size of the fencing header, without its number.
const FENCING: usize = "Nats-Expected-Last-Sequence: \r\n".len();

/// Which of a refill's own headers fit into the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    AllHeaders,
    /// Only the one with which the sink keeps the order. The lost messages may have had it, too.
    FencingHeader,
    NoHeader,
}

impl Room {
    /// Adds up the messages that the stream lacks. This reads their rows, but only if the stream has a size limit.
    pub(super) async fn measure(
        (journal, head): (&dyn Journal, &Head),
        state: &StreamState,
        originals: &mut impl Originals,
        now: Timestamp,
    ) -> Result<Self, Fault> {
        let Some(limit) = state.max_bytes else { return Ok(Self::AllHeaders) };
        let first = first_unexpired(journal, head, state, now).await?.max(state.last + 1);
        let mut reader = JournalReader::for_refill(journal, head.plan.clone(), first..=head.reach());
        let is_kept = |entry: &JournalEntry| !head.is_deleted(entry.sequence);
        let (mut bytes, mut messages) = (state.bytes, 0);
        while let Some((entry, message)) = reader.next_message(originals, &is_kept).await? {
            let Some(message) = message else { continue };
            let digits = (entry.sequence - 1).checked_ilog10().unwrap_or(0) as usize + 1;
            let content = message.subject.as_str().len() + message.headers.as_str().len() + message.payload.len();
            bytes += (FRAMING + FENCING + digits + content) as u64;
            messages += 1;
        }
        Ok(if bytes + messages * FIRST_STORED as u64 <= limit {
            Self::AllHeaders
        } else if bytes <= limit {
            Self::FencingHeader
        } else {
            Self::NoHeader
        })
    }
}

/// Returns the first sequence whose message the stream's age limit would not have removed by now.
pub(super) async fn first_unexpired(
    journal: &dyn Journal,
    head: &Head,
    state: &StreamState,
    now: Timestamp,
) -> Result<u64, Fault> {
    match state.max_age {
        Some(age) => first_younger(journal, head, age, now).await,
        None => Ok(head.floor),
    }
}

/// Counts the journal's events that a limit of size or count has removed from a stream that was just refilled.
///
/// # Errors
///
/// Any fault of a server.
pub async fn count_evicted(journal: &dyn Journal, stream: &dyn JournaledStream, now: Timestamp) -> Result<u64, Fault> {
    let state = stream.state().await?;
    let Some(head) = journal.head().await?.filter(|_| state.is_full) else { return Ok(0) };
    let first = first_unexpired(journal, &head, &state, now).await?;
    let mut reader = JournalReader::new(journal, None, first..=head.end.min(state.first - 1));
    let mut evicted = 0;
    while let Some(entries) = reader.next_entries().await? {
        evicted += entries.iter().filter(|entry| !head.is_deleted(entry.sequence)).count() as u64;
    }
    Ok(evicted)
}

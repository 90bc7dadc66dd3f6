//! Decides how far old messages are removed from a stream that consumers read, and with which requests.
//!
//! - [`Holds`] says how far: up to the first event that a durable consumer has not acknowledged.
//! - `purge` says how. It removes only messages on the relay's subjects, and moves no consumer past a stored message.
//!
//! Before nats-server 2.14.7, a purge with a subject filter moves every consumer that has a matching filter to the next
//! message of the *purged* subjects, or to the end of the stream. A consumer with several filters then skips the
//! messages of its other filters, and on 2.9.10 so does one without a filter. Such a consumer can appear at any time, so
//! a listing cannot rule it out, and these servers never get a purge with a filter.

mod holds;
#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::ops::Range;

use waljet_event::filter::covers;
use waljet_event::{SequenceSearch, Timestamp};
use waljet_fault::Fault;

pub use self::holds::{ConsumerList, DURABLE_THRESHOLD, Holds, ListedConsumer, listing_pause};
use super::Call;

/// The first version of nats-server whose purge with a filter moves no consumer past a stored message.
const FILTERED_PURGE_SINCE: (u64, u64, u64) = (2, 14, 7);
/// For how many sequences the subjects are read at once.
const INSPECTED: u64 = 50_000;

/// The requests that a purge needs.
pub trait PurgeableStream: Debug + Send + Sync {
    /// Reads what decides how the stream is purged.
    fn purge_facts(&self) -> Call<'_, PurgeFacts>;

    /// Lists the stream's durable consumers that may still need messages.
    fn consumers(&self) -> Call<'_, ConsumerList>;

    /// Finds the first message from a sequence on that matches a filter: its sequence, and when it was first stored.
    fn next_message<'a>(&'a self, filter: &'a str, from: u64) -> Call<'a, Option<(u64, Timestamp)>>;

    /// Reads the sequence and the subject of every message in a range, in order.
    fn subjects(&self, range: Range<u64>) -> Call<'_, Vec<(u64, String)>>;

    /// Removes messages.
    fn remove(&self, removal: Removal) -> Call<'_, ()>;
}

/// What decides how a stream is purged.
#[derive(Clone, Debug, Default)]
pub struct PurgeFacts {
    /// The sequence of the stream's first message, or of the next one if it has none.
    pub first: u64,
    /// The last sequence that it has given out.
    pub last: u64,
    /// The filters for the subjects under which it stores the relay's events.
    pub event_subjects: Vec<String>,
    /// The filters for the subjects that only the relay uses. No other message may be removed.
    pub own_subjects: Vec<String>,
    /// Whether it is in the built-in server of `waljet serve`, where all messages are the relay's.
    pub is_built_in: bool,
    /// The lowest version among the servers that are known to be involved. `None` if the leader does not report its own.
    pub version: Option<(u64, u64, u64)>,
}

/// A request that removes messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removal {
    /// A purge of all messages before this sequence.
    Before(u64),
    /// A purge of the messages before this sequence that match the filter.
    Matching(String, u64),
    /// The deletion of single messages, in this order. Some may be gone already.
    Messages(Vec<u64>),
}

/// Removes the relay's messages before the sequence `end`, except those from the first hold on. The stream must have
/// reached `end` before the holds were read, because a consumer that had nothing pending then may need any later message.
pub(super) async fn purge(stream: &dyn PurgeableStream, holds: &Holds, end: u64) -> Result<(), Fault> {
    let mut facts = stream.purge_facts().await?;
    let end = end.min(holds.done_to().min(facts.last) + 1);
    if let Some(removals) = without_inspection(&facts, end) {
        return remove_all(stream, &facts, removals).await;
    }
    let mut from = facts.first;
    // Begin at a message of our own, so that the messages that other publishers keep are not read in every round.
    while let Some((first, _)) = first_match(stream, &facts.own_subjects, from).await?.filter(|(at, _)| *at < end) {
        from = end.min(first + INSPECTED);
        let messages = stream.subjects(first..from).await?;
        remove_all(stream, &facts, after_inspection(&facts, &messages)).await?;
        if from == end {
            break;
        }
        facts = stream.purge_facts().await?;
    }
    Ok(())
}

/// Returns the requests that remove the relay's messages before `end`. `None` if that depends on their subjects.
fn without_inspection(facts: &PurgeFacts, end: u64) -> Option<Vec<Removal>> {
    // This also prevents a purge before sequence 1, which the server takes for a purge of everything.
    if end <= facts.first.max(1) {
        Some(Vec::new())
    } else if facts.is_built_in {
        Some(remove_beginning(facts, end))
    } else if facts.version >= Some(FILTERED_PURGE_SINCE) {
        // Filter even if the stream has no other subjects: it may have messages from a time when it had some.
        Some(facts.own_subjects.iter().map(|filter| Removal::Matching(filter.clone(), end)).collect())
    } else {
        None
    }
}

/// Returns the requests that remove the relay's messages among these, which are all that a range of the stream has.
/// Those at the stream's beginning are purged. Behind another publisher's message, each has to be deleted.
fn after_inspection(facts: &PurgeFacts, messages: &[(u64, String)]) -> Vec<Removal> {
    let is_own = |(_, subject): &&(u64, String)| facts.own_subjects.iter().any(|filter| covers(filter, subject));
    let begins_stream = messages.first().is_some_and(|(sequence, _)| *sequence == facts.first);
    let (leading, rest) = messages.split_at(if begins_stream { messages.iter().take_while(is_own).count() } else { 0 });
    let mut removals = leading.last().map_or_else(Vec::new, |(last, _)| remove_beginning(facts, last + 1));
    let single: Vec<u64> = rest.iter().filter(is_own).map(|(sequence, _)| *sequence).collect();
    removals.extend((!single.is_empty()).then_some(Removal::Messages(single)));
    removals
}

/// Returns the requests that remove all messages before `end`.
fn remove_beginning(facts: &PurgeFacts, end: u64) -> Vec<Removal> {
    if end <= facts.last {
        return vec![Removal::Before(end)];
    }
    // An older server empties the stream for a purge beyond its last message, and holds no lock between that decision
    // and the purge. A message that arrives meanwhile would be lost, so the last one is deleted instead.
    let others = (facts.last > facts.first.max(1)).then_some(Removal::Before(facts.last));
    others.into_iter().chain([Removal::Messages(vec![facts.last])]).collect()
}

async fn remove_all(stream: &dyn PurgeableStream, facts: &PurgeFacts, removals: Vec<Removal>) -> Result<(), Fault> {
    for removal in removals {
        // The stream or the user's permissions may allow only purges. The last message then stays until another follows.
        let is_optional = removal == Removal::Messages(vec![facts.last]);
        stream.remove(removal).await.or_else(|fault| if is_optional { Ok(()) } else { Err(fault) })?;
    }
    Ok(())
}

/// Finds the first message from a sequence on that matches any of the filters.
async fn first_match(
    stream: &dyn PurgeableStream,
    filters: &[String],
    from: u64,
) -> Result<Option<(u64, Timestamp)>, Fault> {
    let mut found = Vec::new();
    for filter in filters {
        found.extend(stream.next_message(filter, from).await?);
    }
    Ok(found.into_iter().min())
}

/// Finds the first of these sequences whose message was stored at `time` or later, by a binary search.
pub(super) async fn first_stored_since(
    stream: &dyn PurgeableStream,
    sequences: Range<u64>,
    time: Timestamp,
) -> Result<u64, Fault> {
    let mut search = SequenceSearch::new(sequences);
    while let Some(probe) = search.probe() {
        let found = stream.next_message(">", probe.start).await?;
        search.narrow(found.filter(|(_, stored_at)| *stored_at < time).map(|(sequence, _)| sequence));
    }
    Ok(search.result())
}

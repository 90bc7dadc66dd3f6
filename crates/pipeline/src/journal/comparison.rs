//! Compares a stream with the *journal* (the index of published events), to tell whether the journaled sequences still
//! hold the journaled events.
//!
//! A *refill* restores lost messages at their old sequences, which is safe only if no other messages have taken them.
//! Reading the whole stream would be too slow, so only the last event that both should have is compared. The journal's
//! *head* says that its *pages* cover the sequences from `floor` to `end`.

use waljet_fault::Fault;

use super::removals::has_restarted;
use super::{Head, Journal, JournalEntry, JournalPage, JournaledStream, StreamState, sequences};
use crate::error::JOURNAL;

/// How many sequences before the stream's end are searched for an event of the journal.
const MAX_SEARCHED_SEQUENCES: u64 = 100_000;

/// How a stream relates to a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// The stream has the journal's events, up to its last sequence.
    Same,
    /// The stream was recreated, and has not used any sequence at or above the floor.
    New,
    /// The stream has used journaled sequences for other messages, or has nothing to do with the journal.
    Other,
}

/// Determines how a stream relates to the journal. Events are stored in order, so if the last event that both should
/// have matches, the earlier ones do, too. That also holds under another name, as for a promoted mirror.
pub(crate) async fn compare(
    journal: &dyn Journal,
    head: &Head,
    stream: &dyn JournaledStream,
    state: &StreamState,
) -> Result<Relation, Fault> {
    if let Some(entry) = last_entry(journal, head, state.last.min(head.end)).await? {
        match entry_at(stream, state, entry.sequence).await? {
            // A matching event outweighs the creation time, which older servers change when a stream is edited.
            Some(Some(found)) if found.is_same_event(&entry) => return Ok(Relation::Same),
            // The sequence holds another message.
            Some(_) => return Ok(Relation::Other),
            // The message was removed, so only the creation times can decide.
            None => {}
        }
    }
    // Without a common event, another name means that the relay was moved to another stream on purpose.
    if head.stream != state.name {
        return Ok(Relation::Other);
    }
    Ok(match state.created == head.created {
        true => Relation::Same,
        false if state.is_empty() && state.last < head.floor => Relation::New,
        // The stream was recreated by a refill of this journal. No event could be compared because the refill left the
        // last sequence empty, or its messages have expired.
        false if state.history == head.history => Relation::Same,
        false => Relation::Other,
    })
}

/// Reads the message at a sequence: `None` if there is none, and `Some(None)` if it is no event of a relay.
///
/// # Errors
///
/// The stream has lost the message since `state` was read. That must not be mistaken for a deliberate deletion.
async fn entry_at(
    stream: &dyn JournaledStream,
    state: &StreamState,
    sequence: u64,
) -> Result<Option<Option<JournalEntry>>, Fault> {
    let found = stream.entry_at(sequence).await?;
    if found.is_none() && !stream.state().await?.has_reached(&state.created, state.last) {
        let what = format!("stream {:?} lost messages while it was compared with its journal", state.name);
        return Err(Fault::new(JOURNAL, what));
    }
    Ok(found)
}

/// Finds the last entry at or before a sequence.
async fn last_entry(journal: &dyn Journal, head: &Head, up_to: u64) -> Result<Option<JournalEntry>, Fault> {
    let mut before = up_to;
    while before >= head.floor.max(up_to.saturating_sub(MAX_SEARCHED_SEQUENCES)) {
        let Some(page) = journal.pages(before, 0).await?.pop().filter(|page| page.first() <= before) else { break };
        let found = page.entries().unwrap_or_default().into_iter().rfind(|entry| entry.sequence <= before);
        if found.is_some() {
            return Ok(found);
        }
        before = page.first() - 1;
    }
    Ok(None)
}

/// Returns the plan (entries written before their messages were sent) if it goes beyond the pages, and if the stream
/// has followed it so far.
pub(crate) async fn valid_plan(
    head: &Head,
    stream: &dyn JournaledStream,
    state: &StreamState,
) -> Result<Option<JournalPage>, Fault> {
    let last = state.last;
    let Some(plan) = head.plan.as_ref().filter(|plan| plan.last() > head.end.max(last)) else { return Ok(None) };
    let entries = plan.entries().unwrap_or_default();
    let planned = |sequence| entries.iter().find(|entry| entry.sequence == sequence);
    let is_followed =
        |entry: &JournalEntry| planned(entry.sequence).is_some_and(|planned| planned.is_same_event(entry));
    if last < plan.first() {
        // The stream has not reached the plan, so nothing can contradict it.
        return Ok(Some(plan.clone()));
    }
    let is_valid = match entry_at(stream, state, last).await? {
        Some(found) => found.is_some_and(|entry| is_followed(&entry)),
        // The last message is gone. That says nothing against the plan if NATS may have lost it in a restart.
        None => (head.servers.is_some() && has_restarted(head, state)) || sequences::contains(&head.holes, last),
    };
    Ok(is_valid.then(|| plan.clone()))
}

//! The record-only journal. The *journal* is the index of published events in PostgreSQL, and usually lets the relay
//! *refill* a stream: restore lost messages at their old sequences. That is impossible if the stream removes
//! messages from its middle, as a work queue does. A repair that publishes lost events at new sequences also leaves a
//! record, which the next relay replaces.
//!
//! A record-only journal, or *record* for short, lists the published events in commit order. An event is added when it
//! leaves the sink task's queue, so the record needs neither its sequence nor its message, which a consumer may already
//! have removed.
//!
//! The journal is stored in *pages*, each for a range of numbers. A record numbers its entries consecutively, and
//! extends each page's range to the sequence that the stream had reached. So an entry's number is not the sequence of
//! its message, but **no message has a higher sequence than the end of its page.** Code that only asks whether the
//! journal has reached a sequence therefore works with either kind of journal.
//!
//! A record cannot show which messages the stream has lost in a crash of NATS. On a stream that removes no messages
//! from its middle, [`lost_last_event`] at least shows whether the relay's last event is still there.
//!
//! The *head* is the journal's metadata: it covers the entries from `floor` to `end`. A *gap* is the fault for events
//! that may be missing from the stream.

use std::time::Duration;

use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;

use super::floor::{first_younger, raise_floor};
use super::removals::{first_within_limits, has_restarted, verified};
use super::{
    EntryOrigin, Head, Journal, JournalEntry, JournalPage, JournaledStream, PageSource, PageWriter, StreamState,
};
use crate::diagnosis::stream_went_back;
use crate::{StoredEvent, StreamMark};

/// How long entries are kept if the stream removes consumed messages.
const CONSUMED_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Removes the expired entries of a record, if the stream has changed since the `previous` poll.
pub(crate) async fn expire_record(
    journal: &dyn Journal,
    (previous, state): (Option<&StreamState>, &StreamState),
    now: Timestamp,
) -> Result<(), Fault> {
    // A work queue changes with each consumed message, but its entries expire by age alone.
    let watched = |state: &StreamState| if state.removes_consumed { state.last } else { state.first };
    if previous.is_some_and(|previous| watched(previous) == watched(state)) {
        return Ok(());
    }
    let Some(head) = journal.head().await?.filter(|head| head.created == state.created) else { return Ok(()) };
    let floor = if state.removes_consumed {
        first_younger(journal, &head, CONSUMED_RETENTION, now).await?
    } else {
        // Keep the page that contains the stream's first sequence. All messages of earlier pages have been removed.
        journal.pages(state.first, 0).await?.pop().map_or(head.end + 1, |page| page.first()).min(state.first)
    };
    if floor > head.floor { raise_floor(journal, floor).await } else { Ok(()) }
}

/// Returns a page without entries.
pub(crate) fn empty_page(first: u64, last: u64) -> JournalPage {
    PageWriter::new(first, PageSource::Recorded).finish(last)
}

/// Returns whether a journal has each event that the stream had acknowledged in a `known` state. It does not if the
/// relay has published without a journal since. `last` is the journal's last entry, and `confirmed` the position from
/// which the source sends events again.
pub(crate) fn covers(head: &Head, last: Option<&JournalEntry>, known: Option<&StreamMark>, confirmed: Lsn) -> bool {
    let Some((known, event)) = known.and_then(|known| Some((known, known.event?))) else { return true };
    // If the entry numbers of a record are ahead of the sequences, compare positions instead. Only a confirmed event
    // must be in the record: in `lanes` mode, one that has overtaken an earlier event is not recorded yet.
    let is_missing = |last: &JournalEntry| {
        event.position.commit_lsn < confirmed
            && last.position.history == event.position.history
            && !event.position.at_or_before(&last.position)
    };
    let is_ahead = head.is_record_only && head.end > known.last_sequence;
    head.end >= event.sequence && !(is_ahead && last.is_some_and(is_missing))
}

/// Reads the last entry that is not a dead letter, among the last pages.
pub(crate) async fn last_row_entry(journal: &dyn Journal, head: &Head) -> Result<Option<JournalEntry>, Fault> {
    const SEARCHED_PAGES: usize = 8;
    let mut end = head.end;
    for _ in 0..SEARCHED_PAGES {
        let Some(page) = journal.pages(end, 0).await?.pop().filter(|page| page.first() <= end) else { break };
        let entries = page.entries().unwrap_or_default();
        if let Some(last) = entries.into_iter().rfind(|entry| entry.origin == EntryOrigin::Row && !entry.id.is_empty())
        {
            return Ok(Some(last));
        }
        end = page.first() - 1;
    }
    Ok(None)
}

/// Returns a gap if the stream has lost the relay's `last` event in a restart of NATS. After a power cut, the stream
/// can keep its last sequence, so comparing it with the checkpoint does not show that loss. [`Head::servers`] is the
/// run of NATS in which the event was seen. In a record of release 0.7.0, it is empty if the event was purged.
pub(crate) async fn lost_last_event(
    journal: &dyn Journal,
    head: &Head,
    (stream, state): (&dyn JournaledStream, &StreamState),
    last: Option<StoredEvent>,
    now: Timestamp,
) -> Result<Option<Fault>, Fault> {
    let was_present = head.servers.as_ref().is_some_and(|servers| !servers.is_empty());
    let may_be_lost = was_present && has_restarted(head, state) && state.unsuitable.is_none();
    let Some(StoredEvent { sequence, position }) = last.filter(|_| may_be_lost) else { return Ok(None) };
    let state = verified(stream, state).await?;
    // After a stream was lost, the record's numbers can be far ahead of the new stream's sequences.
    let floor = if head.floor <= state.last + 1 { head.floor } else { 0 };
    let first_kept = first_within_limits(journal, head, &state, now).await?.max(floor);
    if sequence < first_kept || stream.entry_at(sequence).await?.is_some() {
        return Ok(None);
    }
    Ok(Some(stream_went_back(format!(
        "stream {:?} has lost its newest messages in a restart of NATS: the event at {position} had sequence {sequence}",
        state.name
    ))))
}

#[cfg(test)]
mod tests {
    use waljet_event::Position;

    use super::*;

    #[test]
    fn a_record_that_is_ahead_of_the_stream_needs_only_the_confirmed_events() {
        let at = |commit_lsn| Position { commit_lsn: Lsn(commit_lsn), ..Position::default() };
        let head = Head { end: 12, is_record_only: true, ..Head::default() };
        let last = JournalEntry { position: at(100), ..JournalEntry::default() };
        let event = Some(StoredEvent { sequence: 10, position: at(300) });
        let known = StreamMark { stream: "S".into(), created: "now".into(), last_sequence: 10, event };
        assert!(covers(&head, Some(&last), Some(&known), Lsn(200)));
        assert!(!covers(&head, Some(&last), Some(&known), Lsn(400)));
    }
}

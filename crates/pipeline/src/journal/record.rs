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

use tracing::info;
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;

use super::floor::{first_younger, raise_floor};
use super::recorder::{NOTED_PAGES, Written, is_full};
use super::removals::{first_within_limits, has_restarted, verified};
use super::{
    EntryOrigin, Head, Journal, JournalChange, JournalEntry, JournalPage, JournalStatus, JournaledStream, Opening,
    PageSource, PageWriter, Recorder, StreamState,
};
use crate::diagnosis::stream_went_back;
use crate::{StoredEvent, StreamMark};

/// How long entries are kept if the stream removes consumed messages.
const CONSUMED_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

impl Recorder {
    /// Adds stored events to the record, in commit order. An event of a catch-up comes with the time of its row.
    /// `stream` is the last known state of the stream.
    pub(crate) fn record(&self, entries: impl Iterator<Item = (JournalEntry, Option<Timestamp>)>, stream: &StreamMark) {
        let pending = &mut self.notes().record;
        let reached = stream.last_sequence.max(stream.event.map_or(0, |event| event.sequence));
        for (entry, row_time) in entries {
            if pending.is_stored(&entry) {
                continue;
            }
            // Begin a new page if none takes more entries.
            if pending.pages.len() == pending.sealed {
                pending.pages.push_back((PageWriter::new(1, PageSource::Recorded), reached));
            }
            let Some((writer, page_reached)) = pending.pages.back_mut() else { return };
            writer.push(&JournalEntry { sequence: writer.page().last() + 1, ..entry }, row_time);
            *page_reached = reached;
            if is_full(writer.page()) {
                pending.sealed = pending.pages.len();
                self.page_is_full.notify_one();
            }
        }
    }

    /// Returns whether the buffer is full, so that the relay must wait for the database before it publishes more.
    /// Unlike a normal journal, a record cannot drop entries and read them from the stream later.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.notes().record.pages.len() >= NOTED_PAGES
    }

    /// Writes all pending entries, and extends the record to a sequence that the stream has reached.
    pub(super) async fn write_record(&self, written: &mut Written, sequence: u64) -> Result<(), Fault> {
        let count = {
            let pending = &mut self.notes().record;
            pending.sealed = pending.pages.len();
            pending.sealed
        };
        for remaining in (0..count).rev() {
            let next = self.notes().record.pages.front().map(|(writer, reached)| (writer.page().clone(), *reached));
            let Some((page, reached)) = next else { break };
            // Only the last page is extended to the requested sequence.
            let page_end = if remaining == 0 { reached.max(sequence) } else { reached };
            self.append(written, page, page_end).await?;
            let pending = &mut self.notes().record;
            pending.pages.pop_front();
            pending.sealed = pending.sealed.saturating_sub(1);
        }
        if written.up_to < sequence {
            self.append(written, empty_page(1, 0), sequence).await?;
        }
        Ok(())
    }

    /// Writes a page after the last one, and extends it to the sequence `reached`.
    async fn append(&self, written: &mut Written, mut page: JournalPage, reached: u64) -> Result<(), Fault> {
        // A buffered page is numbered from 1, so its last number is its count of entries.
        let entry_count = page.last();
        while self.status() == JournalStatus::RecordOnly && (entry_count > 0 || written.up_to < reached) {
            let first = written.up_to + 1;
            page.range = first..=(written.up_to + entry_count).max(reached);
            if self.journal.add(&page, &written.created).await? {
                written.up_to = page.last();
                break;
            }
            // The response to an earlier write was lost, or another relay has written meanwhile.
            let continues = |head: &Head| head.is_record_only && head.created == written.created && head.end >= first;
            let Some(head) = self.journal.head().await?.filter(continues) else {
                self.notes().status = JournalStatus::Unavailable;
                break;
            };
            let found = self.journal.pages(first, 0).await?.pop();
            written.up_to = head.end;
            // If the stored page is this one, only the response was lost. Otherwise try again after the new end.
            if entry_count > 0 && found.is_some_and(|found| found.bytes == page.bytes) {
                break;
            }
        }
        Ok(())
    }

    /// Continues the stored journal as a record, if it has all events of the stream in its `known` state. Returns the
    /// head and the last entry.
    ///
    /// # Errors
    ///
    /// A fault of a server, or the gap of an interrupted repair.
    pub(super) async fn continue_record(
        &self,
        head: Head,
        state: &StreamState,
        Opening { known, confirmed, .. }: Opening<'_>,
    ) -> Result<Option<(Head, Option<JournalEntry>)>, Fault> {
        // Accept both the known creation time and the current one. Older servers change it when a stream is edited, and
        // the caller has already ruled out that the stream was lost.
        let created = known.map_or(&state.created, |known| &known.created);
        if head.stream != state.name || ![created, &state.created].contains(&&head.created) {
            return Ok(None);
        }
        let last = last_row_entry(&*self.journal, &head).await?;
        if !covers(&head, last.as_ref(), known, confirmed) {
            return Ok(None);
        }
        // The stream may remove its last event at any time now, so forget the run of NATS in which it was seen.
        let has_seen_last_event = head.servers.is_some() && state.unsuitable.is_some();
        if !head.is_record_only || head.created != state.created || head.lost_from.is_some() || has_seen_last_event {
            let (stream, created) = (state.name.clone(), state.created.clone());
            self.journal.change(JournalChange::RecordOnly { stream, created, lost_from: None }).await?;
        }
        if !head.is_record_only {
            info!(stream = state.name, "the stream cannot be refilled now, so the journal only records the events");
        }
        Ok(Some((head, last)))
    }

    /// Removes the expired entries, if the stream has changed since the `previous` poll.
    pub(super) async fn expire_record(
        &self,
        previous: Option<&StreamState>,
        state: &StreamState,
        now: Timestamp,
    ) -> Result<(), Fault> {
        // A work queue changes with each consumed message, but its entries expire by age alone.
        let watched = |state: &StreamState| if state.removes_consumed { state.last } else { state.first };
        if previous.is_some_and(|previous| watched(previous) == watched(state)) {
            return Ok(());
        }
        let Some(head) = self.journal.head().await?.filter(|head| head.created == state.created) else { return Ok(()) };
        let floor = self.first_to_keep(&head, state, now).await?;
        if floor > head.floor { raise_floor(&*self.journal, floor).await } else { Ok(()) }
    }

    /// Returns the new floor: the first entry that has not expired.
    async fn first_to_keep(&self, head: &Head, state: &StreamState, now: Timestamp) -> Result<u64, Fault> {
        if state.removes_consumed {
            return first_younger(&*self.journal, head, CONSUMED_RETENTION, now).await;
        }
        // Keep the page that contains the stream's first sequence. All messages of earlier pages have been removed.
        let page = self.journal.pages(state.first, 0).await?.pop();
        Ok(page.map_or(head.end + 1, |page| page.first()).min(state.first))
    }
}

/// Returns a page without entries.
pub(super) fn empty_page(first: u64, last: u64) -> JournalPage {
    PageWriter::new(first, PageSource::Recorded).finish(last)
}

/// Returns whether a journal has each event that the stream had acknowledged in a `known` state. It does not if the
/// relay has published without a journal since. `last` is the journal's last entry, and `confirmed` the position from
/// which the source sends events again.
pub(super) fn covers(head: &Head, last: Option<&JournalEntry>, known: Option<&StreamMark>, confirmed: Lsn) -> bool {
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
pub(super) async fn last_row_entry(journal: &dyn Journal, head: &Head) -> Result<Option<JournalEntry>, Fault> {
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
pub(super) async fn lost_last_event(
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

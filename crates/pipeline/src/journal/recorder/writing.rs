//! Writes the pages of the *journal*, the index of published events: when a page is full, and before each save of the
//! checkpoint (the relay's saved position).
//!
//! Usually the acknowledgements show the sequence of each event, and the sink task has buffered the entries as *notes*.
//! After a crash, a lost acknowledgement or another publisher's message, the notes are incomplete, and the sequences
//! are read from the stream instead. If the stream has lost one of these messages by then, the journal ends before that
//! message. The checkpoint then cannot advance either, so the source keeps the event and can send it again.

use std::ops::RangeInclusive;

use waljet_fault::Fault;

use super::Recorder;
use crate::error::JOURNAL;
use crate::journal::pending_pages::NextPage;
use crate::journal::pending_record::PendingRecord;
use crate::journal::record::empty_page;
use crate::journal::state::{State, Written};
use crate::journal::{
    Copies, Head, JournalChange, JournalPage, JournalStatus, Messages, PageSource, PageWriter, removals, sequences,
};

impl Recorder {
    /// Writes the journal at least up to a sequence that the stream has reached.
    ///
    /// # Errors
    ///
    /// A transient fault of a server. No checkpoint may include this sequence then.
    pub(crate) async fn write_up_to(&self, sequence: u64) -> Result<(), Fault> {
        let _turn = self.write_turn.lock().await;
        let result = match self.status() {
            JournalStatus::Recording => self.write_record(sequence).await,
            _ => self.write_pages(sequence).await,
        };
        result.or_else(|fault| self.continue_without_journal(fault))
    }

    /// Writes all buffered entries.
    pub(crate) async fn write_notes(&self) -> Result<(), Fault> {
        self.write_up_to(self.end_of_notes().unwrap_or(0)).await
    }

    /// Writes the journal up to `last`, the stream's last sequence. Then replaces the stored plan: the entries of the
    /// messages that are about to be sent. `None` removes it.
    pub(crate) async fn plan(&self, last: u64, plan: Option<JournalPage>) -> Result<(), Fault> {
        self.write_up_to(last).await?;
        let set_end = |end| self.update(|state| state.indexed().map(|indexed| indexed.planned_to = end).is_some());
        let planned_to = plan.as_ref().map_or(0, JournalPage::last);
        // Until the response arrives, either plan may be the stored one.
        if set_end(self.planned_to().max(planned_to)) {
            let written = self.journal.change(JournalChange::Plan(plan)).await;
            written.or_else(|fault| self.continue_without_journal(fault))?;
            set_end(planned_to);
        }
        Ok(())
    }

    /// Returns the sequence after which new pages begin, once a running write has ended.
    pub(in crate::journal) async fn written_up_to(&self) -> u64 {
        let _turn = self.write_turn.lock().await;
        self.written().map_or(0, |written| written.up_to)
    }

    /// Returns the last sequence that the journal or the checkpoint covers. If an event after it is lost, only the
    /// source can bring it back.
    pub(in crate::journal) async fn recorded_to(&self) -> u64 {
        self.written_up_to().await.max(self.state.borrow().checkpointed)
    }

    fn written(&self) -> Option<Written> {
        self.state.borrow().written().cloned()
    }

    /// Writes pages up to the sequence `wanted`: from the notes where they have it, and otherwise from the stream.
    async fn write_pages(&self, wanted: u64) -> Result<(), Fault> {
        while let Some(Written { created, up_to }) = self.written().filter(|written| written.up_to < wanted)
            && let Some(next) = self.update(|state| Some(state.indexed()?.pending.next(up_to + 1, wanted)))
        {
            let (is_added, last) = match next {
                NextPage::Buffered(page) => (self.journal.add(&page, &created).await?, page.last()),
                NextPage::InStream(last) => (self.add_from_stream(up_to + 1..=last, &created).await?, last),
            };
            let end =
                if is_added { Some(last) } else { self.stored_after(up_to, &created).await?.map(|head| head.end) };
            self.advance_or_give_up(end);
        }
        Ok(())
    }

    /// Like [`Journal::add`](crate::journal::Journal::add), for a page that is made from the messages of the stream.
    pub(in crate::journal) async fn add_from_stream(
        &self,
        range: RangeInclusive<u64>,
        created: &str,
    ) -> Result<bool, Fault> {
        let Messages { events, copies } = self.stream.messages(range.clone()).await?;
        // Read the state afterwards, so that a message that was lost meanwhile is not mistaken for one that never
        // existed.
        let state = self.stream.state().await?;
        if !state.has_reached(created, *range.end()) {
            let what = format!("stream {:?} lost messages before the journal had them", state.name);
            return Err(Fault::new(JOURNAL, what));
        }
        // A sequence without a message of waljet may be a hole. Past the checkpoint, that must be ruled out.
        let has_empty_sequences = ((events.len() + copies.len()) as u64) <= range.end() - range.start();
        if self.cache.is_none() && has_empty_sequences {
            let first = (*range.start()).max(self.state.borrow().checkpointed + 1);
            removals::check_explained(&*self.journal, &*self.stream, &state, first..=*range.end()).await?;
        }
        let mut writer = PageWriter::new(*range.start(), PageSource::ReadBack);
        events.iter().for_each(|(entry, row_time)| writer.push(entry, *row_time));
        let is_added = self.journal.add(&writer.finish(*range.end()), created).await?;
        // Record which sequences held replayed copies, after the page has reserved them. Without this record, a refill
        // would count them as lost events, and need the operator's approval.
        if is_added && !copies.is_empty() {
            let mut by_replay = Copies::new();
            for (sequence, replay) in copies {
                sequences::extend(by_replay.entry(replay).or_default(), [sequence]);
            }
            self.journal.change(JournalChange::Copies(by_replay)).await?;
        }
        Ok(is_added)
    }

    /// Writes all pending entries of a record-only journal, and extends it to a sequence that the stream has reached.
    async fn write_record(&self, sequence: u64) -> Result<(), Fault> {
        let count = self.update(|state| state.record().map_or(0, PendingRecord::seal));
        for remaining in (0..count).rev() {
            let Some((page, reached)) = self.update(|state| state.record()?.first()) else { break };
            // Only the last page is extended to the requested sequence.
            self.append(page, if remaining == 0 { reached.max(sequence) } else { reached }).await?;
            self.update(|state| state.record().map(PendingRecord::drop_first));
        }
        self.append(empty_page(1, 0), sequence).await
    }

    /// Writes a page of a record after the last one, and extends it to the sequence `reached`.
    async fn append(&self, mut page: JournalPage, reached: u64) -> Result<(), Fault> {
        // A buffered page is numbered from 1, so its last number is its count of entries.
        let count = page.last();
        while let Some(Written { created, up_to }) = self.written().filter(|end| count > 0 || end.up_to < reached) {
            page.range = up_to + 1..=(up_to + count).max(reached);
            if self.journal.add(&page, &created).await? {
                self.advance_or_give_up(Some(page.last()));
                break;
            }
            let head = self.stored_after(up_to, &created).await?.filter(|head| head.is_record_only);
            let found = self.journal.pages(up_to + 1, 0).await?.pop();
            self.advance_or_give_up(head.map(|head| head.end));
            // If the stored page is this one, only the response was lost. Otherwise try again after the new end.
            if count > 0 && found.is_some_and(|found| found.bytes == page.bytes) {
                break;
            }
        }
        Ok(())
    }

    /// Explains why the page after `up_to` was not added. Returns the head if the journal has that page already: the
    /// response to an earlier write was lost, or another relay has written it. Otherwise the journal was replaced.
    async fn stored_after(&self, up_to: u64, created: &str) -> Result<Option<Head>, Fault> {
        Ok(self.journal.head().await?.filter(|head| head.created == created && head.end > up_to))
    }

    fn advance_or_give_up(&self, end: Option<u64>) {
        match end {
            Some(end) => self.update(|state| state.advance(end)),
            None => _ = self.update(State::give_up),
        }
    }
}

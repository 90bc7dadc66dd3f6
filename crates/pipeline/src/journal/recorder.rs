//! Writes the *journal* while the relay publishes. The journal is an index in PostgreSQL of which event has which
//! stream sequence, stored in *pages*. With it, a *refill* can restore lost messages.
//!
//! Usually the acknowledgements show the sequence of each event, and the sink task buffers them in memory as *notes*.
//! The notes are written when a page is full, and before each save of the checkpoint (the relay's saved position).
//!
//! After a crash, a lost acknowledgement or another publisher's message, the notes are incomplete, and the sequences
//! are read from the stream instead. If the stream has lost one of these messages by then, the journal ends before that
//! message. The checkpoint then cannot advance either, so the source keeps the event and can send it again.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::warn;
use waljet_event::Timestamp;
use waljet_fault::{Action, Fault};

use super::pending_record::PendingRecord;
use super::{
    Cache, Copies, Holes, IdRule, Journal, JournalChange, JournalEntry, JournalPage, JournaledStream, Messages,
    PageSource, PageWriter, StreamState, removals, sequences,
};
use crate::error::JOURNAL;

/// The maximum number of sequences in a page. A full page is written at once, which bounds memory in long transactions.
pub(super) const PAGE: u64 = 4096;
/// The maximum size of a page, not counting its last entry. Ids can be long.
const PAGE_BYTES: usize = 256 * 1024;
/// The maximum number of buffered pages. While the database is down, further events are dropped from the buffer, and
/// are read from the stream later.
pub(super) const NOTED_PAGES: usize = 32;

/// Buffers and writes the journal of a running relay.
#[derive(Debug)]
pub struct Recorder {
    pub(super) journal: Box<dyn Journal>,
    pub(super) stream: Box<dyn JournaledStream>,
    /// Locked during a write, so that pages are written in order.
    pub(super) written: tokio::sync::Mutex<Written>,
    /// The status, and the entries that are not written yet.
    notes: Arc<Mutex<Notes>>,
    /// The last sequence of the stored checkpoint. It is beyond the pages only after a time without a journal.
    checkpointed: AtomicU64,
    /// Wakes the writer of full pages.
    pub(super) page_is_full: Notify,
    /// Wakes the background upkeep after the journal was attached to a stream.
    pub(super) is_attached: Notify,
    /// The holes: messages that NATS has lost in the middle of the stream.
    pub(super) holes: watch::Sender<Option<Holes>>,
    /// The result of the last comparison with the stream; `None` before the first.
    pub(super) compared: tokio::sync::Mutex<Option<Compared>>,
    /// The current settings for deriving event ids from row ids.
    pub(super) id_rule: Option<IdRule>,
    /// Whether the NATS store can outlive a power cut, and so can have holes.
    pub(super) has_disk: bool,
    /// Set if the stream is a size-bounded cache.
    pub(super) cache: Option<Cache>,
}

/// The result of the last comparison of stream and journal. It is kept so that the database need not be queried while
/// the stream is unchanged.
#[derive(Debug)]
pub(super) struct Compared {
    pub(super) state: StreamState,
    pub(super) holes: Vec<RangeInclusive<u64>>,
    /// Before this time, a shared stream is not scanned for deleted messages again.
    pub(super) next_scan: Instant,
}

/// How far the journal is written.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// When the stream was created.
    pub(super) created: String,
    /// New pages begin after this sequence.
    pub(super) up_to: u64,
}

/// The recorder's state in memory.
#[derive(Debug, Default)]
pub(super) struct Notes {
    pub(super) status: JournalStatus,
    /// The buffered entries.
    pub(super) pages: VecDeque<PageWriter>,
    /// The last sequence of the stored plan: the entries that were written before their messages were sent.
    pub(super) planned_to: u64,
    /// Whether a replay has published copies that the sink task has not seen.
    pub(super) has_new_copies: bool,
    /// Whether the stream's settings rule out a refill.
    pub(super) is_stream_unsuitable: bool,
    /// The buffered entries of a record-only journal.
    pub(super) record: PendingRecord,
}

/// Whether the journal is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum JournalStatus {
    /// The journal is not attached yet.
    #[default]
    Off,
    /// The journal's tables, or the privileges for them, are missing.
    Unavailable,
    /// The journal has the sequence of each event.
    On,
    /// The journal only [records](super::record) the events, without their sequences.
    RecordOnly,
}

/// Which jobs the journal of a running relay is doing. Scripts rely on the serialized names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum JournalMode {
    /// The relay has no journal.
    Off,
    /// The journal records which events were published.
    Record,
    /// The journal can also restore lost messages at their old sequences.
    Refill,
}

impl JournalMode {
    /// Says what this means for the operator.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Record => "on; it records the published events, but cannot refill the stream at the old sequences",
            Self::Refill => "on; it records the published events, and can refill the stream",
        }
    }
}

/// Shows the [`JournalMode`] of a recorder, from any thread.
#[derive(Clone, Debug)]
pub struct ModeView(Arc<Mutex<Notes>>);

impl ModeView {
    /// Returns the mode, or `None` until the relay has opened the stream.
    #[must_use]
    pub fn get(&self) -> Option<JournalMode> {
        let notes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match notes.status {
            JournalStatus::Off => None,
            JournalStatus::Unavailable => Some(JournalMode::Off),
            JournalStatus::On if !notes.is_stream_unsuitable => Some(JournalMode::Refill),
            JournalStatus::On | JournalStatus::RecordOnly => Some(JournalMode::Record),
        }
    }
}

impl Recorder {
    /// Creates a recorder without connecting to any server.
    #[must_use]
    pub fn new(journal: impl Journal + 'static, stream: impl JournaledStream + 'static) -> Self {
        let (journal, stream) = (Box::new(journal), Box::new(stream));
        Self {
            journal,
            stream,
            written: Default::default(),
            notes: Arc::default(),
            checkpointed: AtomicU64::new(0),
            page_is_full: Notify::new(),
            is_attached: Notify::new(),
            holes: watch::Sender::new(None),
            compared: Default::default(),
            id_rule: None,
            has_disk: true,
            cache: None,
        }
    }

    /// Declares the stream to be a cache. Each start fills a new one, so a power cut cannot leave holes in it.
    #[must_use]
    pub fn with_cache(self, cache: Cache) -> Self {
        Self { has_disk: false, cache: Some(cache), ..self }
    }

    /// Returns the cache, if the stream is one.
    #[must_use]
    pub fn cache(&self) -> Option<&Cache> {
        self.cache.as_ref()
    }

    /// Makes the recorder store how the ids of new events are derived.
    #[must_use]
    pub fn with_id_rule(self, rule: IdRule) -> Self {
        Self { id_rule: Some(rule), ..self }
    }

    /// Returns a view of the events that the stream lacks without a known reason.
    #[must_use]
    pub fn holes(&self) -> watch::Receiver<Option<Holes>> {
        self.holes.subscribe()
    }

    /// Returns a view of the journal's status.
    #[must_use]
    pub fn mode(&self) -> ModeView {
        ModeView(Arc::clone(&self.notes))
    }

    pub(crate) fn status(&self) -> JournalStatus {
        self.notes().status
    }

    /// Returns the last sequence of the stored plan.
    pub(crate) fn planned_to(&self) -> u64 {
        self.notes().planned_to
    }

    /// Sets the last sequence of the stored checkpoint.
    pub(crate) fn set_checkpointed(&self, sequence: u64) {
        self.checkpointed.store(sequence, Ordering::Relaxed);
    }

    /// Returns the last sequence that the journal or the checkpoint covers. If an event after it is lost, only the
    /// source can bring it back.
    pub(super) async fn recorded_to(&self) -> u64 {
        self.written_up_to().await.max(self.checkpointed.load(Ordering::Relaxed))
    }

    /// Writes nothing more until the next [`attach`](Self::attach).
    #[cfg(test)]
    pub(crate) fn stop(&self) {
        *self.notes() = Notes::default();
    }

    /// Buffers entries for events that the stream has stored. An entry of a catch-up comes with the time of its row.
    /// With `stay_together`, no page ends among them because it is full.
    pub(crate) fn note(&self, entries: impl Iterator<Item = (JournalEntry, Option<Timestamp>)>, stay_together: bool) {
        let mut notes = self.notes();
        if notes.status != JournalStatus::On {
            return;
        }
        for (index, (entry, row_time)) in entries.enumerate() {
            // A page of notes has consecutive sequences, so an entry after a skipped sequence begins a new page.
            let has_space = |page: &JournalPage| !is_full(page) || stay_together && index > 0;
            let continues = |page: &JournalPage| page.last() + 1 == entry.sequence && has_space(page);
            if !notes.pages.back().is_some_and(|writer| continues(writer.page())) {
                if !notes.pages.is_empty() {
                    self.page_is_full.notify_one();
                }
                if notes.pages.len() == NOTED_PAGES {
                    return;
                }
                notes.pages.push_back(PageWriter::new(entry.sequence, PageSource::Sent));
            }
            if let Some(writer) = notes.pages.back_mut() {
                writer.push(&entry, row_time);
            }
        }
    }

    /// Waits until a page is full, and returns its last sequence.
    pub(crate) async fn full_page(&self) -> u64 {
        loop {
            let full = {
                let notes = self.notes();
                let last = notes.pages.iter().map(PageWriter::page).rfind(|page| is_full(page)).map(JournalPage::last);
                // A record-only journal needs no sequence, since each write includes all its pending pages.
                last.or(notes.record.pages().any(is_full).then_some(0))
            };
            match full {
                Some(last) => return last,
                None => self.page_is_full.notified().await,
            }
        }
    }

    /// Writes the journal at least up to a sequence that the stream has reached.
    ///
    /// # Errors
    ///
    /// A transient fault of a server. No checkpoint may include this sequence then.
    pub(crate) async fn write_up_to(&self, sequence: u64) -> Result<(), Fault> {
        let mut written = self.written.lock().await;
        if self.status() == JournalStatus::RecordOnly {
            return self
                .write_record(&mut written, sequence)
                .await
                .or_else(|fault| self.continue_without_journal(fault));
        }
        while self.status() == JournalStatus::On && written.up_to < sequence {
            if let Err(fault) = self.write_page(&mut written, sequence).await {
                return self.continue_without_journal(fault);
            }
        }
        Ok(())
    }

    /// Returns the sequence after which new pages begin.
    pub(super) async fn written_up_to(&self) -> u64 {
        self.written.lock().await.up_to
    }

    /// Returns whether the sink task has stored events since the last page was written.
    pub(super) fn has_notes(&self) -> bool {
        !self.notes().pages.is_empty()
    }

    /// Writes all buffered entries.
    pub(crate) async fn write_notes(&self) -> Result<(), Fault> {
        let last = self.notes().pages.back().map_or(0, |writer| writer.page().last());
        self.write_up_to(last).await
    }

    /// Writes the next page toward the sequence `wanted`: from the notes if they have it, or else from the stream.
    async fn write_page(&self, written: &mut Written, wanted: u64) -> Result<(), Fault> {
        let next = written.up_to + 1;
        let (is_added, last) = match self.buffered_page(next, wanted) {
            Ok(page) => (self.journal.add(&page, &written.created).await?, page.last()),
            Err(last) => (self.add_from_stream(next..=last, &written.created).await?, last),
        };
        if is_added {
            written.up_to = last;
        } else {
            // The response to an earlier write was lost, or another relay has written meanwhile.
            match self.journal.head().await?.filter(|head| head.created == written.created && head.end >= next) {
                Some(head) => written.up_to = head.end,
                None => self.notes().status = JournalStatus::Unavailable,
            }
        }
        self.notes().pages.retain(|writer| writer.page().last() > written.up_to);
        Ok(())
    }

    /// Returns the buffered page that begins at `first`. If there is none, `Err` holds the last sequence to read from
    /// the stream instead. `wanted` is the sequence up to which the caller wants to write.
    fn buffered_page(&self, first: u64, wanted: u64) -> Result<JournalPage, u64> {
        let mut notes = self.notes();
        notes.pages.retain(|writer| writer.page().first() >= first);
        let Some(page) = notes.pages.front().map(PageWriter::page).filter(|page| page.first() == first).cloned() else {
            // Read the stream up to the next long buffered page, and ignore short ones. With another publisher, there
            // are many short pages, and one long read is faster than a read for each space between them.
            let is_long = |page: &&JournalPage| is_full(page) || page.last() >= wanted;
            let next_buffered =
                notes.pages.iter().map(PageWriter::page).find(is_long).map_or(u64::MAX, JournalPage::first);
            return Err(wanted.min(next_buffered - 1).min(first + PAGE - 1));
        };
        // The page stays buffered until it is written. Begin a new one, so that it does not grow meanwhile.
        if notes.pages.len() == 1 {
            notes.pages.push_back(PageWriter::new(page.last() + 1, PageSource::Sent));
        }
        if page.range.is_empty() { Err(wanted.min(first + PAGE - 1)) } else { Ok(page) }
    }

    /// Like [`Journal::add`], for a page that is made from the messages of the stream.
    pub(super) async fn add_from_stream(&self, range: RangeInclusive<u64>, created: &str) -> Result<bool, Fault> {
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
        if self.has_disk && has_empty_sequences {
            let first = (*range.start()).max(self.checkpointed.load(Ordering::Relaxed) + 1);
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

    /// Signals an idle sink task if a replay has published the stream's last message. A busy sink task learns that from
    /// its acknowledgements.
    pub(super) async fn detect_copies(&self, last: u64) -> Result<(), Fault> {
        if last > self.written_up_to().await && !self.stream.messages(last..=last).await?.copies.is_empty() {
            self.notes().has_new_copies = true;
        }
        Ok(())
    }

    /// Returns and clears the flag that says that the stream ends with replayed copies which the journal lacks.
    pub(crate) fn take_new_copies(&self) -> bool {
        std::mem::take(&mut self.notes().has_new_copies)
    }

    /// Writes the journal up to `last`, the stream's last sequence. Then replaces the stored plan: the entries of the
    /// messages that are about to be sent. `None` removes it.
    pub(crate) async fn plan(&self, last: u64, plan: Option<JournalPage>) -> Result<(), Fault> {
        self.write_up_to(last).await?;
        if self.status() != JournalStatus::On {
            return Ok(());
        }
        let planned_to = plan.as_ref().map_or(0, JournalPage::last);
        // Set this before the write, which may succeed even if its response is lost.
        let before = self.planned_to();
        self.notes().planned_to = before.max(planned_to);
        self.journal.change(JournalChange::Plan(plan)).await.or_else(|fault| self.continue_without_journal(fault))?;
        self.notes().planned_to = planned_to;
        Ok(())
    }

    /// Lets the relay work without a journal if only an operator can fix a fault.
    pub(super) fn continue_without_journal(&self, fault: Fault) -> Result<(), Fault> {
        if fault.action != Action::Halt {
            return Err(fault);
        }
        let before = {
            let mut notes = self.notes();
            let unavailable = Notes { status: JournalStatus::Unavailable, ..Notes::default() };
            std::mem::replace(&mut *notes, unavailable)
        };
        // At startup, the checks have already reported this.
        if matches!(before.status, JournalStatus::On | JournalStatus::RecordOnly) {
            warn!(
                code = %JOURNAL,
                error = fault.summary(),
                hint = fault.printed_hint().map(display),
                "continuing without a journal"
            );
        }
        Ok(())
    }

    pub(super) fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn is_full(page: &JournalPage) -> bool {
    page.last() + 1 - page.first() >= PAGE || page.bytes.len() >= PAGE_BYTES
}

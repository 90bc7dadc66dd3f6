//! Writes the journal while the relay publishes.
//!
//! Usually the acknowledgements show the sequence of each event, and the lane notes them in memory. They do not after a
//! crash, a lost acknowledgement, or a message of another publisher. Those sequences are read from the stream.
//! If it has lost one of them by then, the journal ends before it, and so holds the checkpoint back: only the source
//! still knows that event.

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
    Cache, Change, Copies, Entry, Holes, IdRule, Journal, JournaledStream, Messages, Page, PageWriter, Source,
    StreamState, removals, sequences,
};
use crate::error::JOURNAL;

/// The most sequences of a page. A full page is written at once, so that a long transaction needs no more memory.
pub(super) const PAGE: u64 = 4096;
/// The most bytes of a page, beside its last entry. Ids can be long.
const PAGE_BYTES: usize = 256 * 1024;
/// The most pages in memory. While the database is away, later events are not noted, and are read from the stream then.
pub(super) const NOTED_PAGES: usize = 32;

/// The journal of a running relay.
#[derive(Debug)]
pub struct Recorder {
    pub(super) journal: Box<dyn Journal>,
    pub(super) stream: Box<dyn JournaledStream>,
    /// Locked during a write, so that pages are written in order.
    pub(super) written: tokio::sync::Mutex<Written>,
    notes: Arc<Mutex<Notes>>,
    /// The last sequence of the stored checkpoint. It is beyond the pages only after a time without a journal.
    checkpointed: AtomicU64,
    pub(super) page_is_full: Notify,
    pub(super) is_attached: Notify,
    pub(super) holes: watch::Sender<Option<Holes>>,
    pub(super) compared: tokio::sync::Mutex<Option<Compared>>,
    pub(super) id_rule: Option<IdRule>,
    /// Whether the broker's store can outlive a power cut, and so can have holes.
    pub(super) has_disk: bool,
    pub(super) cache: Option<Cache>,
}

/// The last comparison of the stream with the journal. While the stream says the same, the database is not asked.
#[derive(Debug)]
pub(super) struct Compared {
    pub(super) state: StreamState,
    pub(super) holes: Vec<RangeInclusive<u64>>,
    /// Before this time, a shared stream is not scanned for deleted messages again.
    pub(super) next_scan: Instant,
    /// For a record-only journal: whether the relay's last event was removed on purpose.
    pub(super) lacks_last_event: bool,
}

impl Compared {
    pub(super) fn new(state: StreamState) -> Self {
        Self { state, holes: Vec::new(), next_scan: Instant::now(), lacks_last_event: false }
    }
}

#[derive(Debug, Default)]
pub(super) struct Written {
    /// When the stream was created.
    pub(super) created: String,
    /// New pages begin after this sequence.
    pub(super) up_to: u64,
}

#[derive(Debug, Default)]
pub(super) struct Notes {
    pub(super) status: Status,
    pub(super) pages: VecDeque<PageWriter>,
    /// The last sequence of the stored plan.
    pub(super) planned_to: u64,
    pub(super) has_new_copies: bool,
    /// Whether the relay publishes in `lanes` mode.
    pub(super) has_lanes: bool,
    /// Whether the stream's settings rule out a refill.
    pub(super) is_stream_unsuitable: bool,
    pub(super) record: PendingRecord,
}

/// Whether the journal is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Status {
    /// Not yet.
    #[default]
    Off,
    /// Its tables or the privileges for them are missing.
    Unavailable,
    /// It has the sequence of each event.
    On,
    /// It only [records](super::record) the events.
    RecordOnly,
}

/// Which jobs the journal of a running relay is doing. Scripts rely on the serialized names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum JournalMode {
    /// The relay has no journal.
    Off,
    /// It records which events were published.
    Record,
    /// It can also restore lost messages at their old sequences.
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
            Status::Off => None,
            Status::Unavailable => Some(JournalMode::Off),
            Status::On if !notes.is_stream_unsuitable => Some(JournalMode::Refill),
            Status::On | Status::RecordOnly => Some(JournalMode::Record),
        }
    }
}

impl Recorder {
    /// Makes a recorder; connects to nothing.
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

    /// Says that the stream is a cache. Each start fills a new one, so no power cut can leave holes in it.
    #[must_use]
    pub fn with_cache(self, cache: Cache) -> Self {
        Self { has_disk: false, cache: Some(cache), ..self }
    }

    /// Returns that cache.
    #[must_use]
    pub fn cache(&self) -> Option<&Cache> {
        self.cache.as_ref()
    }

    /// Lets it note how the ids of new events are made.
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

    pub(crate) fn status(&self) -> Status {
        self.notes().status
    }

    /// Returns the last sequence of the stored plan.
    pub(crate) fn planned_to(&self) -> u64 {
        self.notes().planned_to
    }

    /// Takes the last sequence of the stored checkpoint.
    pub(crate) fn set_checkpointed(&self, sequence: u64) {
        self.checkpointed.store(sequence, Ordering::Relaxed);
    }

    /// Returns the sequence after which only the source can bring a lost event back.
    pub(super) async fn recorded_to(&self) -> u64 {
        self.written_up_to().await.max(self.checkpointed.load(Ordering::Relaxed))
    }

    /// Writes nothing more until the next [`attach`](Self::attach).
    #[cfg(test)]
    pub(crate) fn stop(&self) {
        *self.notes() = Notes::default();
    }

    /// Notes that the stream has stored these events. Each comes with the time of its row, if a catch-up publishes it.
    pub(crate) fn note(&self, entries: impl Iterator<Item = (Entry, Option<Timestamp>)>) {
        let mut notes = self.notes();
        if notes.status != Status::On {
            return;
        }
        for (entry, row_time) in entries {
            let continues = |page: &Page| page.last() + 1 == entry.sequence && !is_full(page);
            if !notes.pages.back().is_some_and(|writer| continues(writer.page())) {
                if !notes.pages.is_empty() {
                    self.page_is_full.notify_one();
                }
                if notes.pages.len() == NOTED_PAGES {
                    return;
                }
                notes.pages.push_back(PageWriter::new(entry.sequence, Source::Sent));
            }
            notes.pages.back_mut().into_iter().for_each(|writer| writer.push(&entry, row_time));
        }
    }

    /// Waits until a page is full, and returns its last sequence.
    pub(crate) async fn full_page(&self) -> u64 {
        loop {
            let full = {
                let notes = self.notes();
                let last = notes.pages.iter().map(PageWriter::page).rfind(|page| is_full(page)).map(Page::last);
                // Each write of a record includes all its pending pages.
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
    /// A fault of a server that may pass. No checkpoint may include this sequence then.
    pub(crate) async fn write_up_to(&self, sequence: u64) -> Result<(), Fault> {
        let mut written = self.written.lock().await;
        if self.status() == Status::RecordOnly {
            return self.write_record(&mut written, sequence).await.or_else(|fault| self.do_without(fault));
        }
        while self.status() == Status::On && written.up_to < sequence {
            if let Err(fault) = self.write_page(&mut written, sequence).await {
                return self.do_without(fault);
            }
        }
        Ok(())
    }

    /// Returns the sequence after which new pages begin.
    pub(super) async fn written_up_to(&self) -> u64 {
        self.written.lock().await.up_to
    }

    /// Returns whether the lane has stored events since the last page was written.
    pub(super) fn has_notes(&self) -> bool {
        !self.notes().pages.is_empty()
    }

    /// Writes all that is noted.
    pub(crate) async fn write_notes(&self) -> Result<(), Fault> {
        let last = self.notes().pages.back().map_or(0, |writer| writer.page().last());
        self.write_up_to(last).await
    }

    async fn write_page(&self, written: &mut Written, wanted: u64) -> Result<(), Fault> {
        let next = written.up_to + 1;
        let (is_added, last) = match self.noted_page(next, wanted) {
            Ok(page) => (self.journal.add(&page, &written.created).await?, page.last()),
            Err(last) => (self.add_from_stream(next..=last, &written.created).await?, last),
        };
        if is_added {
            written.up_to = last;
        } else {
            // The answer to an earlier write was lost, or another relay has written meanwhile.
            match self.journal.head().await?.filter(|head| head.created == written.created && head.end >= next) {
                Some(head) => written.up_to = head.end,
                None => self.notes().status = Status::Unavailable,
            }
        }
        self.notes().pages.retain(|writer| writer.page().last() > written.up_to);
        Ok(())
    }

    /// Returns the noted page that begins at a sequence. If there is none, the error is the last sequence to read from
    /// the stream instead.
    fn noted_page(&self, first: u64, wanted: u64) -> Result<Page, u64> {
        let mut notes = self.notes();
        notes.pages.retain(|writer| writer.page().first() >= first);
        let Some(page) = notes.pages.front().map(PageWriter::page).filter(|page| page.first() == first).cloned() else {
            // Beside another publisher, few acknowledgements follow each other. One read is better than many short ones.
            let is_long = |page: &&Page| is_full(page) || page.last() >= wanted;
            let next_noted = notes.pages.iter().map(PageWriter::page).find(is_long).map_or(u64::MAX, Page::first);
            return Err(wanted.min(next_noted - 1).min(first + PAGE - 1));
        };
        // The page stays until it is written, but must not grow meanwhile.
        if notes.pages.len() == 1 {
            notes.pages.push_back(PageWriter::new(page.last() + 1, Source::Sent));
        }
        if page.range.is_empty() { Err(wanted.min(first + PAGE - 1)) } else { Ok(page) }
    }

    /// Like [`Journal::add`], for a page that is made from the messages of the stream.
    pub(super) async fn add_from_stream(&self, range: RangeInclusive<u64>, created: &str) -> Result<bool, Fault> {
        let Messages { events, copies } = self.stream.messages(range.clone()).await?;
        // Afterwards, so that a message that was lost meanwhile does not count as one that never existed.
        let state = self.stream.state().await?;
        if !state.has_reached(created, *range.end()) {
            let what = format!("stream {:?} lost messages before the journal had them", state.name);
            return Err(Fault::new(JOURNAL, what));
        }
        if self.has_disk && ((events.len() + copies.len()) as u64) <= range.end() - range.start() {
            let first = (*range.start()).max(self.checkpointed.load(Ordering::Relaxed) + 1);
            removals::check_explained(&*self.journal, &*self.stream, &state, first..=*range.end()).await?;
        }
        let mut writer = PageWriter::new(*range.start(), Source::ReadBack);
        events.iter().for_each(|(entry, row_time)| writer.push(entry, *row_time));
        let is_added = self.journal.add(&writer.finish(*range.end()), created).await?;
        // After the page, which keeps these sequences from going to events. Without this note, a refill needs consent.
        if is_added && !copies.is_empty() {
            let mut by_replay = Copies::new();
            for (sequence, replay) in copies {
                sequences::extend(by_replay.entry(replay).or_default(), [sequence]);
            }
            self.journal.change(Change::Copies(by_replay)).await?;
        }
        Ok(is_added)
    }

    /// Tells an idle lane if a replay has published the stream's last message. A busy one learns that from its
    /// acknowledgements.
    pub(super) async fn look_for_copies(&self, last: u64) -> Result<(), Fault> {
        if last > self.written_up_to().await && !self.stream.messages(last..=last).await?.copies.is_empty() {
            self.notes().has_new_copies = true;
        }
        Ok(())
    }

    /// Returns once that the stream ends with copies which the journal lacks.
    pub(crate) fn take_new_copies(&self) -> bool {
        std::mem::take(&mut self.notes().has_new_copies)
    }

    /// Writes the journal up to the stream's last sequence, and then the entries of the next messages, if there are any.
    pub(crate) async fn plan(&self, last: u64, plan: Option<Page>) -> Result<(), Fault> {
        self.write_up_to(last).await?;
        if self.status() != Status::On {
            return Ok(());
        }
        let planned_to = plan.as_ref().map_or(0, Page::last);
        // Before the write, since the store may have it even if its answer is lost.
        let before = self.planned_to();
        self.notes().planned_to = before.max(planned_to);
        self.journal.change(Change::Plan(plan)).await.or_else(|fault| self.do_without(fault))?;
        self.notes().planned_to = planned_to;
        Ok(())
    }

    /// Lets the relay work without a journal if only an operator can fix a fault.
    pub(super) fn do_without(&self, fault: Fault) -> Result<(), Fault> {
        if fault.action != Action::Halt {
            return Err(fault);
        }
        let before = {
            let mut notes = self.notes();
            let unavailable = Notes { status: Status::Unavailable, has_lanes: notes.has_lanes, ..Notes::default() };
            std::mem::replace(&mut *notes, unavailable)
        };
        // At the start, the checks have said so.
        if matches!(before.status, Status::On | Status::RecordOnly) {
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

pub(super) fn is_full(page: &Page) -> bool {
    page.last() + 1 - page.first() >= PAGE || page.bytes.len() >= PAGE_BYTES
}

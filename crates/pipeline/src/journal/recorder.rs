//! Writes the *journal* while the relay publishes. The journal is an index in PostgreSQL of which event has which
//! stream sequence, stored in *pages*. With it, a *refill* can restore lost messages.
//!
//! The recorder does the I/O around one [`State`], which it locks only between two requests. It has three jobs:
//!
//! - `attaching` carries out what [`attach`](super::attach) decides about a newly opened stream.
//! - `writing` writes the buffered entries, or reads them from the stream.
//! - `searching` looks for holes, and carries out what [`reconcile`](super::reconcile) decides.
//!
//! Writes take turns, and so do searches. A write never waits for a search, which may scan the whole stream.

mod attaching;
mod searching;
mod writing;

use tokio::sync::{Mutex, watch};
use tracing::warn;
use waljet_event::Timestamp;
use waljet_fault::{Action, Fault};

use super::state::State;
use super::{Cache, Holes, IdRule, Journal, JournalEntry, JournalMode, JournalStatus, JournaledStream};
use crate::StreamMark;
use crate::error::JOURNAL;

/// Buffers and writes the journal of a running relay.
#[derive(Debug)]
pub struct Recorder {
    pub(super) journal: Box<dyn Journal>,
    pub(super) stream: Box<dyn JournaledStream>,
    /// Set if the stream is a size-bounded cache. Each start fills a new one, so a power cut cannot leave holes in it.
    pub(super) cache: Option<Cache>,
    /// The current settings for deriving event ids from row ids.
    id_rule: Option<IdRule>,
    /// Its receivers are woken only when the journal was attached, or a page has ended.
    state: watch::Sender<State>,
    /// Held while attaching or writing, so that pages are written in order.
    write_turn: Mutex<()>,
    /// Held during a search for holes.
    search_turn: Mutex<()>,
}

/// Shows the state of a recorder, from any thread.
#[derive(Clone, Debug)]
pub struct JournalView(watch::Receiver<State>);

impl JournalView {
    /// Returns the mode, or `None` until the relay has opened the stream.
    #[must_use]
    pub fn mode(&self) -> Option<JournalMode> {
        self.0.borrow().mode()
    }

    /// Returns the events that the stream lacks without a known reason.
    #[must_use]
    pub fn holes(&self) -> Option<Holes> {
        self.0.borrow().holes()
    }

    /// Waits until the journal was attached more often than `seen`, and returns how often.
    pub(super) async fn attached_after(&mut self, seen: u64) -> u64 {
        self.0.wait_for(|state| state.attachments() > seen).await.map_or(seen, |state| state.attachments())
    }
}

impl Recorder {
    /// Creates a recorder without connecting to any server.
    #[must_use]
    pub fn new(journal: impl Journal + 'static, stream: impl JournaledStream + 'static) -> Self {
        Self {
            journal: Box::new(journal),
            stream: Box::new(stream),
            cache: None,
            id_rule: None,
            state: watch::Sender::default(),
            write_turn: Mutex::default(),
            search_turn: Mutex::default(),
        }
    }

    /// Declares the stream to be a cache.
    #[must_use]
    pub fn with_cache(self, cache: Cache) -> Self {
        Self { cache: Some(cache), ..self }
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

    /// Returns a view of the journal's mode and holes.
    #[must_use]
    pub fn view(&self) -> JournalView {
        JournalView(self.state.subscribe())
    }

    pub(crate) fn status(&self) -> JournalStatus {
        self.state.borrow().status()
    }

    /// See [`State::is_attached`].
    pub(crate) fn is_attached(&self) -> bool {
        self.state.borrow().is_attached()
    }

    /// Returns the last sequence of the stored plan.
    pub(crate) fn planned_to(&self) -> u64 {
        self.update(|state| state.indexed().map_or(0, |indexed| indexed.planned_to))
    }

    /// Sets the last sequence of the stored checkpoint.
    pub(crate) fn set_checkpointed(&self, sequence: u64) {
        self.update(|state| state.checkpointed = sequence);
    }

    /// Writes nothing more until the next [`attach`](Self::attach).
    #[cfg(test)]
    pub(crate) fn stop(&self) {
        self.update(|state| *state = State::default());
    }

    /// Buffers entries for events that the stream has stored. An entry of a catch-up comes with the time of its row.
    /// With `stay_together`, no page ends among them because it is full.
    pub(crate) fn note(&self, entries: impl Iterator<Item = (JournalEntry, Option<Timestamp>)>, stay_together: bool) {
        self.state.send_if_modified(|state| {
            state.indexed().is_some_and(|indexed| indexed.pending.extend(entries, stay_together))
        });
    }

    /// Like [`note`](Self::note), for a record-only journal. `stream` is the last known state of the stream.
    pub(crate) fn record(&self, entries: impl Iterator<Item = (JournalEntry, Option<Timestamp>)>, stream: &StreamMark) {
        let reached = stream.last_sequence.max(stream.event.map_or(0, |event| event.sequence));
        self.state.send_if_modified(|state| state.record().is_some_and(|pending| pending.extend(entries, reached)));
    }

    /// Returns whether the buffer of a record-only journal is full.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.update(|state| state.record().is_some_and(|pending| pending.is_backlogged()))
    }

    /// Returns the last sequence that the sink task has stored since the last page was written.
    pub(super) fn end_of_notes(&self) -> Option<u64> {
        self.update(|state| state.indexed()?.pending.end())
    }

    /// Waits until a page is full, and returns its last sequence.
    pub(crate) async fn full_page(&self) -> u64 {
        let mut states = self.state.subscribe();
        let full = states.wait_for(|state| state.end_of_full_pages().is_some()).await;
        full.ok().and_then(|state| state.end_of_full_pages()).unwrap_or(0)
    }

    /// Returns and clears the flag that says that the stream ends with replayed copies which the journal lacks.
    pub(crate) fn take_new_copies(&self) -> bool {
        self.update(|state| state.indexed().is_some_and(|indexed| std::mem::take(&mut indexed.has_new_copies)))
    }

    /// Lets the relay work without a journal if only an operator can fix a fault.
    pub(super) fn continue_without_journal(&self, fault: Fault) -> Result<(), Fault> {
        if fault.action != Action::Halt {
            return Err(fault);
        }
        // At startup, the checks have already reported this.
        if self.update(State::give_up) {
            warn!(
                code = %JOURNAL,
                error = fault.summary(),
                hint = fault.printed_hint().map(display),
                "continuing without a journal"
            );
        }
        Ok(())
    }

    /// Gives access to the state, without waking its receivers.
    pub(super) fn update<T: Default>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut result = T::default();
        self.state.send_if_modified(|state| {
            result = change(state);
            false
        });
        result
    }
}

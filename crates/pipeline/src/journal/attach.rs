//! Attaches a recorder to the stored *journal* (the index in PostgreSQL of which event has which stream sequence) when
//! the stream is opened. It either continues that journal, or begins a new one of the right kind.
//!
//! A normal journal allows a *refill*: restoring lost messages at their old sequences. A *record-only* one, for streams
//! that remove messages from their middle, only lists the events. The *head* is the journal's metadata: it covers the sequences
//! from `floor` to `end`, in *pages*. A *gap* is the fault for events that may be missing from the stream.

use tracing::{debug, info};
use waljet_fault::Fault;

use super::comparison::{Relation, compare};
use super::pending_record::PendingRecord;
use super::record::lost_last_event;
use super::recorder::{Notes, PAGE, Written};
use super::republish::unfinished_repair;
use super::{
    Boundary, Head, JournalChange, JournalStatus, Mismatch, Opening, PageSource, PageWriter, Recorder, StreamState,
};
use crate::diagnosis::stream_went_back;

/// The maximum number of unjournaled messages that delay the first checkpoint. A longer backlog is left to the
/// background [upkeep](super::upkeep).
const READ_AT_START: u64 = 16 * PAGE;

impl Recorder {
    /// Returns whether the journal can continue without being attached again: it is of the right kind for the stream's
    /// retention, or it is unavailable anyway.
    pub(crate) fn is_attached(&self) -> bool {
        let notes = self.notes();
        match notes.status {
            JournalStatus::Off => false,
            JournalStatus::Unavailable => true,
            status => (status == JournalStatus::RecordOnly) == notes.is_stream_unsuitable,
        }
    }

    /// Like [`attach_to`](Self::attach_to), for a caller that has not opened the stream.
    pub(crate) async fn attach(&self, mismatch: Mismatch) -> Result<(), Fault> {
        self.attach_to(Opening::default(), mismatch).await
    }

    /// Compares the journal with the stream, and continues it, or begins a new one.
    ///
    /// # Errors
    ///
    /// A gap, or a transient fault of a server. An active journal then stays active: if it were switched off,
    /// checkpoints would advance past events that it lacks.
    pub(crate) async fn attach_to(&self, opening: Opening<'_>, mismatch: Mismatch) -> Result<(), Fault> {
        let mut written = self.written.lock().await;
        let attach = async {
            let stored = self.journal.head().await?;
            let state = self.stream.state().await?;
            if let Some(head) = stored.as_ref().filter(|head| head.lost_from.is_some() && head.stream == state.name)
                && mismatch == Mismatch::IsGap
            {
                return Err(unfinished_repair(head));
            }
            let keeps_record = opening.is_catch_up && stored.as_ref().is_some_and(|head| head.is_record_only);
            let mut notes = Notes { is_stream_unsuitable: state.unsuitable.is_some(), ..Notes::default() };
            // `up_to` is the sequence after which the recorder begins to write new pages.
            let (head, up_to) = if keeps_record || notes.is_stream_unsuitable {
                notes.status = JournalStatus::RecordOnly;
                let had_journal = stored.is_some();
                self.attach_record(stored, had_journal, &state, opening, &mut notes.record).await?
            } else {
                let head = self.continue_or_begin(stored, &state, opening, mismatch).await?;
                notes.status = JournalStatus::On;
                notes.planned_to = head.reach();
                // The messages after the journal's end are normally read back before the next checkpoint. Leave them to
                // the background upkeep if they are so many that the checkpoint would be delayed.
                let is_left_to_upkeep = state.last > head.end + READ_AT_START;
                let up_to = if is_left_to_upkeep { state.last } else { head.end };
                (head, up_to)
            };
            // The current id settings apply from the next new event on.
            let next = if notes.status == JournalStatus::On { state.last + 1 } else { up_to + 1 };
            if let Some(rules) = self.id_rule.as_ref().and_then(|rule| rule.added_to(&head.id_rules, next)) {
                self.journal.change(JournalChange::IdRules(rules)).await?;
            }
            *written = Written { created: state.created, up_to };
            let previous_status = std::mem::replace(&mut *self.notes(), notes).status;
            self.is_attached.notify_one();
            Ok(previous_status)
        };
        let attached = attach.await;
        drop(written);
        let previous_status = match attached {
            Ok(previous_status) => previous_status,
            Err(fault) => return self.continue_without_journal(fault),
        };
        // Each kind of journal compares the stream in its own way, so discard the last result if the kind has changed.
        if previous_status != self.status() && [previous_status, self.status()].contains(&JournalStatus::RecordOnly) {
            *self.compared.lock().await = None;
            self.holes.send_replace(None);
        }
        Ok(())
    }

    /// Attaches a record-only journal: continues the `stored` one if possible, or else begins a new one. Returns its
    /// head, and the number after which new pages begin.
    async fn attach_record(
        &self,
        stored: Option<Head>,
        had_journal: bool,
        state: &StreamState,
        opening: Opening<'_>,
        pending: &mut PendingRecord,
    ) -> Result<(Head, u64), Fault> {
        // Do not continue a journal that was unavailable: it lacks the events that were published meanwhile.
        if let Some(head) = stored.filter(|_| self.status() != JournalStatus::Unavailable)
            && let Some((head, last)) = self.continue_record(head, state, opening).await?
        {
            *pending = PendingRecord::after(last);
            let end = head.end;
            return Ok((head, end));
        }
        // The source resends the events after the checkpoint. The upkeep reads earlier ones from the stream, unless the
        // stream removes messages from its middle.
        let known = opening.known.filter(|known| known.created == state.created && !opening.is_takeover);
        let up_to = known.map_or(state.last, |known| known.last_sequence.min(state.last));
        let floor = if state.unsuitable.is_some() { up_to + 1 } else { state.first };
        let head = Head { floor, is_record_only: true, ..Head::default() };
        let head = self.begin(head, state, had_journal, opening.is_takeover).await?;
        let up_to = up_to.max(head.end);
        Ok((head, up_to))
    }

    /// Returns the stored head if it still describes the stream, or else that of a new journal. Fails if the stream has
    /// lost journaled messages and `mismatch` makes that a gap.
    async fn continue_or_begin(
        &self,
        stored: Option<Head>,
        state: &StreamState,
        opening: Opening<'_>,
        mismatch: Mismatch,
    ) -> Result<Head, Fault> {
        let had_journal = stored.is_some();
        if let Some(head) = stored {
            if head.is_record_only {
                return self.index_record(head, state, opening, mismatch).await;
            }
            let relation = compare(&*self.journal, &head, &*self.stream, state).await?;
            if relation != Relation::Other && head.reach() > state.last && mismatch == Mismatch::IsGap {
                let (name, last, reach) = (&state.name, state.last, head.reach());
                return Err(stream_went_back(format!(
                    "stream {name:?} has lost messages: it ends at {last}, but its journal of published events ends at \
                     {reach}"
                )));
            }
            // A recreated stream can continue the journal without a refill if it is marked as the successor of the old
            // one, and lacks none of the journal's sequences.
            let continues = relation == Relation::Same || relation == Relation::New && state.history == head.history;
            if continues && head.end <= state.last {
                if head.created != state.created {
                    self.journal.change(JournalChange::Continue(state.created.clone(), 0)).await?;
                }
                return Ok(head);
            }
        }
        self.begin(Head { floor: state.first, ..Head::default() }, state, had_journal, opening.is_takeover).await
    }

    /// Replaces a record-only journal by a normal one, whose pages are then built from the stream. What the record
    /// knows about older events stays, because only that keeps a catch-up from publishing them again.
    async fn index_record(
        &self,
        record: Head,
        state: &StreamState,
        opening: Opening<'_>,
        mismatch: Mismatch,
    ) -> Result<Head, Fault> {
        let (journal, stream) = (&*self.journal, &*self.stream);
        let last_event = opening.known.and_then(|known| known.event);
        let is_of_stream = record.created == state.created && last_event.is_none_or(|last| last.sequence <= record.end);
        // Afterwards, only the record could have shown this loss.
        if is_of_stream
            && mismatch == Mismatch::IsGap
            && let Some(gap) = lost_last_event(journal, &record, (stream, state), last_event, opening.now).await?
        {
            return Err(gap);
        }
        if !is_of_stream || record.history != state.history || record.lost_from.is_some() {
            return self.begin(Head { floor: state.first, ..Head::default() }, state, true, opening.is_takeover).await;
        }
        // The record's floor is above the stream's first message if the messages in between are other publishers'.
        let below_floor = state.first.max(record.floor.saturating_sub(PAGE))..=record.floor - 1;
        let keeps_floor = (state.first + 1..=state.last + 1).contains(&record.floor)
            && stream.entries(below_floor).await?.iter().all(|(entry, _)| entry.id.is_empty());
        let floor = if keeps_floor { record.floor } else { state.first };
        // The new pages lack the events whose messages were deleted, so the boundary has to cover their rows.
        if let Some((boundary, _)) = journal.boundary().await? {
            journal.change(JournalChange::Boundary(Some(Boundary { is_outdated: true, ..boundary }))).await?;
        }
        journal.change(JournalChange::Index(floor)).await?;
        info!(floor, "the journal only recorded the events so far, and now gets their sequences from the stream");
        Ok(Head { floor, end: floor - 1, is_record_only: false, plan: None, ..record })
    }

    /// Replaces the journal with an empty one of this floor and kind. If the relay takes over another publisher's
    /// stream, the journal begins at the end of the stream.
    async fn begin(
        &self,
        head: Head,
        state: &StreamState,
        had_journal: bool,
        is_takeover: bool,
    ) -> Result<Head, Fault> {
        let mut history = state.history.clone();
        // The stream is marked as the successor of a lost one, in preparation for a refill. Remove that mark: a new
        // journal means that the old sequences will go to other events.
        if had_journal && history != state.created {
            match self.stream.announce(None).await {
                Ok(()) => history.clone_from(&state.created),
                Err(fault) => {
                    debug!(error = fault.summary(), "the stream is still marked as the successor of a lost one");
                }
            }
        }
        let skips_history = is_takeover && !state.is_empty() && self.cache.is_none();
        let floor = if skips_history { state.last + 1 } else { head.floor };
        let (stream, created) = (state.name.clone(), state.created.clone());
        let head = Head { stream, created, history, floor, end: floor - 1, ..head };
        self.journal.change(JournalChange::Begin(Box::new(head.clone()))).await?;
        if skips_history {
            // This empty page tells a catch-up that none of the earlier messages is an event of this relay.
            let history = PageWriter::new(state.first, PageSource::ReadBack).finish(state.last);
            self.journal.add(&history, &head.created).await?;
        }
        if had_journal {
            info!(floor, "the journal of published events begins anew, with the messages that are in the stream");
        }
        Ok(head)
    }
}

//! Connects a recorder to the stored journal: it continues that journal, or begins a new one of the right kind.

use tracing::{debug, info};
use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::comparison::{Relation, compare};
use super::pending_record::PendingRecord;
use super::record::lost_last_event;
use super::recorder::{Notes, PAGE, Written};
use super::republish::unfinished_repair;
use super::{Change, Head, Mismatch, Opening, PageWriter, Recorder, Source, Status, StreamState, find_holes};
use crate::StoredEvent;
use crate::stream_mark::stream_went_back;

/// The most sequences that a checkpoint waits for at the start. More are left to the [upkeep](super::upkeep).
const READ_AT_START: u64 = 16 * PAGE;
/// How far the numbers of a record may be ahead of the stream's sequences before it is rebuilt from the stream.
const MAX_LEAD: u64 = 16 * PAGE;

impl Recorder {
    /// Returns whether the journal is attached, and is of the right kind for this publisher mode.
    pub(crate) fn suits(&self, has_lanes: bool) -> bool {
        let mut notes = self.notes();
        notes.has_lanes = has_lanes;
        match notes.status {
            Status::Off => false,
            Status::Unavailable => true,
            status => (status == Status::RecordOnly) == (has_lanes || notes.is_stream_unsuitable),
        }
    }

    /// Looks for lost messages if the journal is about to change its kind, because that discards the evidence. `last`
    /// is the last event that the stream has acknowledged, and `tail` the last one that it has now.
    ///
    /// # Errors
    ///
    /// A fault of a server that may pass, or the loss.
    pub(crate) async fn check_before_change(
        &self,
        has_lanes: bool,
        (last, tail): (Option<StoredEvent>, Option<StoredEvent>),
        now: Timestamp,
    ) -> Result<(), Fault> {
        let Some(event) = last.filter(|_| self.has_disk) else { return Ok(()) };
        let (journal, stream) = (&*self.journal, &*self.stream);
        let find_loss = async {
            let is_affected = |head: &Head| head.is_record_only != has_lanes && head.end >= event.sequence;
            let Some(head) = journal.head().await?.filter(is_affected) else { return Ok(None) };
            let state = stream.state().await?;
            if head.created != state.created {
                return Ok(None);
            }
            if head.is_record_only {
                return lost_last_event(journal, &head, (stream, &state), last, now).await;
            }
            let holes = find_holes(journal, stream, now).await?;
            Ok(holes.map(|holes| holes.as_lost_end(tail).unwrap_or_else(|| holes.into_fault())))
        };
        find_loss.await.or_else(|fault| self.do_without(fault).map(|()| None))?.map_or(Ok(()), Err)
    }

    /// Like [`attach_to`](Self::attach_to), for a caller that has not opened the stream.
    pub(crate) async fn attach(&self, mismatch: Mismatch) -> Result<(), Fault> {
        self.attach_to(Opening::default(), mismatch).await
    }

    /// Compares the journal with the stream, and continues it, or begins a new one.
    ///
    /// # Errors
    ///
    /// A gap, or a fault of a server that may pass. A journal that was on stays on then, or a checkpoint could pass it.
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
            let was_record = stored.as_ref().is_some_and(|head| head.is_record_only);
            let has_lanes = opening.has_lanes.unwrap_or(was_record);
            let mut notes = Notes { has_lanes, is_stream_unsuitable: state.unsuitable.is_some(), ..Notes::default() };
            let (head, up_to) = if has_lanes || notes.is_stream_unsuitable {
                notes.status = Status::RecordOnly;
                let had_journal = stored.is_some();
                // A record that has outlived its stream is numbered far ahead of the new one, and would not expire.
                let can_rebuild = mismatch == Mismatch::IsGap && !notes.is_stream_unsuitable;
                let stored = stored.filter(|head| !can_rebuild || head.end <= state.last + MAX_LEAD);
                self.attach_record((stored, had_journal), &state, opening, &mut notes.record).await?
            } else {
                let head = self.continue_or_begin(stored, &state, opening, mismatch).await?;
                (notes.status, notes.planned_to) = (Status::On, head.reach());
                // What replaces a record is built at once, since no checkpoint may be due for a long time.
                let is_built = was_record || state.last > head.end + READ_AT_START;
                let up_to = if is_built { state.last } else { head.end };
                (head, up_to)
            };
            let next = if notes.status == Status::On { state.last } else { up_to } + 1;
            if let Some(rules) = self.id_rule.as_ref().and_then(|rule| rule.added_to(&head.id_rules, next)) {
                self.journal.change(Change::IdRules(rules)).await?;
            }
            *written = Written { created: state.created, up_to };
            let before = std::mem::replace(&mut *self.notes(), notes).status;
            self.is_attached.notify_one();
            Ok(before)
        };
        let attached = attach.await;
        drop(written);
        match attached {
            // Each kind of journal compares the stream in its own way.
            Ok(before) if before != self.status() && [before, self.status()].contains(&Status::RecordOnly) => {
                *self.compared.lock().await = None;
                self.holes.send_replace(None);
                Ok(())
            }
            Ok(_) => Ok(()),
            Err(fault) => self.do_without(fault),
        }
    }

    /// Returns the head of a record, and the number after which new pages begin.
    async fn attach_record(
        &self,
        (stored, had_journal): (Option<Head>, bool),
        state: &StreamState,
        opening: Opening<'_>,
        pending: &mut PendingRecord,
    ) -> Result<(Head, u64), Fault> {
        // Events were published while the journal was unavailable.
        if let Some(head) = stored.filter(|_| self.status() != Status::Unavailable)
            && let Some((head, last)) = self.continue_record(head, state, opening).await?
        {
            *pending = PendingRecord::after(last);
            let end = head.end;
            return Ok((head, end));
        }
        // The source sends the events after the checkpoint again. The upkeep reads the earlier ones from the stream,
        // unless that removes messages from its middle.
        let known = opening.known.filter(|known| known.created == state.created && !opening.is_takeover);
        let up_to = known.map_or(state.last, |known| known.last_sequence.min(state.last));
        let floor = if state.unsuitable.is_some() { up_to + 1 } else { state.first };
        let head = Head { floor, is_record_only: true, ..Head::default() };
        let head = self.begin(head, state, (had_journal, opening.is_takeover)).await?;
        let up_to = up_to.max(head.end);
        Ok((head, up_to))
    }

    async fn continue_or_begin(
        &self,
        stored: Option<Head>,
        state: &StreamState,
        opening: Opening<'_>,
        mismatch: Mismatch,
    ) -> Result<Head, Fault> {
        let had_journal = stored.is_some();
        if let Some(head) = stored.filter(|head| !head.is_record_only) {
            let relation = compare(&*self.journal, &head, &*self.stream, state).await?;
            if relation != Relation::Other && head.reach() > state.last && mismatch == Mismatch::IsGap {
                let (name, last, reach) = (&state.name, state.last, head.reach());
                return Err(stream_went_back(format!("stream {name:?} ends at {last}, but its journal at {reach}")));
            }
            // A new stream needs no refill if the journal has no event yet.
            let continues = relation == Relation::Same || relation == Relation::New && state.history == head.history;
            if continues && head.end <= state.last {
                if head.created != state.created {
                    self.journal.change(Change::Continue(state.created.clone(), 0)).await?;
                }
                return Ok(head);
            }
        }
        self.begin(Head { floor: state.first, ..Head::default() }, state, (had_journal, opening.is_takeover)).await
    }

    /// Replaces the journal by an empty one with this floor and kind. At a takeover, it begins at the stream's end.
    async fn begin(
        &self,
        head: Head,
        state: &StreamState,
        (had_journal, is_takeover): (bool, bool),
    ) -> Result<Head, Fault> {
        let mut history = state.history.clone();
        // The stream was made for a refill that does not happen. Its sequences now go to other events.
        if had_journal && history != state.created {
            match self.stream.announce(None).await {
                Ok(()) => history.clone_from(&state.created),
                Err(fault) => debug!(error = fault.summary(), "the stream still says that it continues a lost one"),
            }
        }
        let skips_history = is_takeover && !state.is_empty() && self.cache.is_none();
        let floor = if skips_history { state.last + 1 } else { head.floor };
        let (stream, created) = (state.name.clone(), state.created.clone());
        let head = Head { stream, created, history, floor, end: floor - 1, ..head };
        self.journal.change(Change::Begin(Box::new(head.clone()))).await?;
        if skips_history {
            // This page tells a catch-up that none of the earlier messages is an event that the journal has forgotten.
            let history = PageWriter::new(state.first, Source::ReadBack).finish(state.last);
            self.journal.add(&history, &head.created).await?;
        }
        if had_journal {
            info!(floor, "the journal begins anew, with the messages that the stream has");
        }
        Ok(head)
    }
}

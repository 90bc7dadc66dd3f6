//! Attaches the recorder to the stored *journal* (the index of published events) when the stream is opened: reads what
//! [`attach`] needs, and carries out its decision. A *record* is a journal that lists the events without their
//! sequences.

use tracing::{debug, info};
use waljet_fault::Fault;

use super::Recorder;
use crate::journal::attach::{Attachment, Stored, attach, is_record_of, wants_record, written_up_to};
use crate::journal::comparison::compare;
use crate::journal::pending_pages::PAGE;
use crate::journal::pending_record::PendingRecord;
use crate::journal::record::{last_row_entry, lost_last_event};
use crate::journal::state::{Indexed, Phase, Written};
use crate::journal::{
    Boundary, Head, JournalChange, JournalStatus, Mismatch, Opening, PageSource, PageWriter, StreamState,
};

impl Recorder {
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
        let _turn = self.write_turn.lock().await;
        let opening = Opening { is_cache: self.cache.is_some(), ..opening };
        Box::pin(self.try_attach(opening, mismatch)).await.or_else(|fault| self.continue_without_journal(fault))
    }

    async fn try_attach(&self, opening: Opening<'_>, mismatch: Mismatch) -> Result<(), Fault> {
        let head = self.journal.head().await?;
        let stream = self.stream.state().await?;
        let stored = self.examine(head, &stream, opening, mismatch).await?;
        let attachment = attach(&stored, &stream, opening, mismatch);
        let written = Written { created: stream.created.clone(), up_to: written_up_to(&attachment, &stream, opening) };
        let (head, last_entry) = match attachment {
            Attachment::Gap(gap) => return Err(gap),
            Attachment::Begin(head) => (self.begin(head, stored.head().is_some(), &stream, opening).await?, None),
            Attachment::Continue(head, changes) => {
                for change in changes {
                    self.continue_with(change).await?;
                }
                (head, if let Stored::ForRecord(_, last) = stored { last } else { None })
            }
        };
        // The current id settings apply from the next new event on.
        let next = if head.is_record_only { written.up_to + 1 } else { stream.last + 1 };
        if let Some(rules) = self.id_rule.as_ref().and_then(|rule| rule.added_to(&head.id_rules, next)) {
            self.journal.change(JournalChange::IdRules(rules)).await?;
        }
        let phase = if head.is_record_only {
            Phase::Recording(written, PendingRecord::after(last_entry))
        } else {
            Phase::Indexed(Indexed { written, planned_to: head.reach(), ..Indexed::default() })
        };
        self.state.send_modify(|state| state.attach(phase, stream.unsuitable.is_some()));
        Ok(())
    }

    /// Reads what shows whether the stored journal describes the stream.
    async fn examine(
        &self,
        head: Option<Head>,
        state: &StreamState,
        opening: Opening<'_>,
        mismatch: Mismatch,
    ) -> Result<Stored, Fault> {
        let (journal, stream) = (&*self.journal, &*self.stream);
        let Some(head) = head else { return Ok(Stored::Nothing) };
        if wants_record(Some(&head), state, opening) {
            if self.status() == JournalStatus::Unavailable {
                return Ok(Stored::Interrupted(head));
            }
            return last_row_entry(journal, &head).await.map(|last| Stored::ForRecord(head, last));
        }
        if !head.is_record_only {
            return compare(journal, &head, stream, state).await.map(|relation| Stored::Normal(head, relation));
        }
        let (mut loss, mut has_events_below_floor) = (None, false);
        if is_record_of(&head, state, opening) && head.lost_from.is_none() {
            let last_event = opening.known.and_then(|known| known.event).filter(|_| mismatch == Mismatch::IsGap);
            loss =
                lost_last_event(journal, &head, (stream, state), last_event, opening.now).await?.map(|gap| gap.message);
            if (state.first + 1..=state.last + 1).contains(&head.floor) {
                let below = stream.entries(state.first.max(head.floor.saturating_sub(PAGE))..=head.floor - 1).await?;
                has_events_below_floor = below.iter().any(|(entry, _)| !entry.id.is_empty());
            }
        }
        Ok(Stored::OutgrownRecord { head, loss, has_events_below_floor })
    }

    /// Makes a change that the stored journal needs in order to continue.
    async fn continue_with(&self, change: JournalChange) -> Result<(), Fault> {
        match &change {
            JournalChange::Index(floor) => {
                // The new pages lack the events whose messages were deleted, so the boundary has to cover their rows.
                if let Some((boundary, _)) = self.journal.boundary().await? {
                    let outdated = Boundary { is_outdated: true, ..boundary };
                    self.journal.change(JournalChange::Boundary(Some(outdated))).await?;
                }
                info!(
                    floor,
                    "the journal only recorded the events so far, and now gets their sequences from the stream"
                );
            }
            JournalChange::RecordOnly { stream, .. } => {
                info!(stream, "the stream cannot be refilled now, so the journal only records the events");
            }
            _ => {}
        }
        self.journal.change(change).await
    }

    /// Replaces the journal with an empty one, and returns its head.
    async fn begin(
        &self,
        mut head: Head,
        had_journal: bool,
        stream: &StreamState,
        opening: Opening<'_>,
    ) -> Result<Head, Fault> {
        // The stream is marked as the successor of a lost one, in preparation for a refill. Remove that mark: a new
        // journal means that the old sequences will go to other events.
        if had_journal && head.history != head.created {
            match self.stream.announce(None).await {
                Ok(()) => head.history.clone_from(&stream.created),
                Err(fault) => {
                    debug!(error = fault.summary(), "the stream is still marked as the successor of a lost one");
                }
            }
        }
        self.journal.change(JournalChange::Begin(Box::new(head.clone()))).await?;
        if opening.skips_history(stream) {
            // This empty page tells a catch-up that none of the earlier messages is an event of this relay.
            let history = PageWriter::new(stream.first, PageSource::ReadBack).finish(stream.last);
            self.journal.add(&history, &head.created).await?;
        }
        if had_journal {
            let floor = head.floor;
            info!(floor, "the journal of published events begins anew, with the messages that are in the stream");
        }
        Ok(head)
    }
}

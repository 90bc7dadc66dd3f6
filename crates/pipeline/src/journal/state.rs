//! The state machine of the [`Recorder`](super::Recorder), which writes the *journal*: the index in PostgreSQL of which
//! event has which stream sequence. All that the recorder remembers is here, and no method does I/O.
//!
//! ```text
//!  Detached ── attach ──┬──► Indexed ───┬── the tables or the privileges are missing, ──► Unavailable
//!                       └──► Recording ─┘   or another relay has replaced the journal
//! ```
//!
//! Every phase can be attached again. The stream's retention then decides between `Indexed` and `Recording`.

use serde::{Deserialize, Serialize};

use super::Holes;
use super::pending_pages::PendingPages;
use super::pending_record::PendingRecord;
use super::reconcile::Checked;

/// What a recorder knows.
#[derive(Debug, Default)]
pub(super) struct State {
    phase: Phase,
    /// How often the journal was attached.
    attachments: u64,
    /// Whether the stream's settings ruled out a refill when they were last read.
    pub(super) is_stream_unsuitable: bool,
    /// The last sequence of the stored checkpoint. It is beyond the pages only after a time without a journal.
    pub(super) checkpointed: u64,
}

/// Whether the journal is written, and how.
#[derive(Debug, Default)]
pub(super) enum Phase {
    /// The relay has not opened the stream yet.
    #[default]
    Detached,
    /// The journal cannot be written. The holes that were found before still hold the cleanup back.
    Unavailable(Checked),
    /// The journal has the sequence of each event.
    Indexed(Indexed),
    /// The journal only [records](super::record) the events, without their sequences.
    Recording(Written, PendingRecord),
}

/// The state of a journal that has the sequence of each event.
#[derive(Debug, Default)]
pub(super) struct Indexed {
    pub(super) written: Written,
    pub(super) pending: PendingPages,
    /// The last sequence of the stored plan: the entries that were written before their messages were sent.
    pub(super) planned_to: u64,
    /// The run of NATS in which the sink task last opened the stream.
    pub(super) opened_in: Option<String>,
    pub(super) checked: Checked,
    /// Whether a replay has published copies that the sink task has not seen.
    pub(super) has_new_copies: bool,
}

/// How far the journal is written.
#[derive(Clone, Debug, Default)]
pub(super) struct Written {
    /// When the stream was created.
    pub(super) created: String,
    /// New pages begin after this sequence.
    pub(super) up_to: u64,
}

/// The phase of a recorder, without its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JournalStatus {
    Detached,
    Unavailable,
    Indexed,
    Recording,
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

impl State {
    /// Enters the phase that an attachment has chosen. The last search for holes stays valid, since it names the stream
    /// and the run of NATS that it has checked.
    pub(super) fn attach(&mut self, mut phase: Phase, is_stream_unsuitable: bool) {
        if let Phase::Indexed(indexed) = &mut phase {
            indexed.checked = self.checked().clone();
        }
        (self.phase, self.is_stream_unsuitable) = (phase, is_stream_unsuitable);
        self.attachments += 1;
    }

    /// Stops writing, and drops the buffered entries. Returns whether the journal was being written.
    pub(super) fn give_up(&mut self) -> bool {
        let was_written = self.written().is_some();
        self.phase = Phase::Unavailable(self.checked().clone());
        was_written
    }

    /// Moves the end of the written pages, and drops the buffered entries up to it.
    pub(super) fn advance(&mut self, up_to: u64) {
        match &mut self.phase {
            Phase::Indexed(Indexed { written, pending, .. }) => {
                written.up_to = up_to;
                pending.drop_up_to(up_to);
            }
            Phase::Recording(written, _) => written.up_to = up_to,
            Phase::Detached | Phase::Unavailable(_) => {}
        }
    }

    pub(super) fn indexed(&mut self) -> Option<&mut Indexed> {
        if let Phase::Indexed(indexed) = &mut self.phase { Some(indexed) } else { None }
    }

    pub(super) fn record(&mut self) -> Option<&mut PendingRecord> {
        if let Phase::Recording(_, pending) = &mut self.phase { Some(pending) } else { None }
    }

    pub(super) fn written(&self) -> Option<&Written> {
        match &self.phase {
            Phase::Indexed(Indexed { written, .. }) | Phase::Recording(written, _) => Some(written),
            Phase::Detached | Phase::Unavailable(_) => None,
        }
    }

    pub(super) fn checked(&self) -> &Checked {
        match &self.phase {
            Phase::Indexed(Indexed { checked, .. }) | Phase::Unavailable(checked) => checked,
            Phase::Detached | Phase::Recording(..) => &Checked::Unchecked,
        }
    }

    pub(super) fn holes(&self) -> Option<Holes> {
        self.checked().holes().cloned()
    }

    pub(super) fn attachments(&self) -> u64 {
        self.attachments
    }

    /// Returns the sequence up to which the full pages should be written, if there are any.
    pub(super) fn end_of_full_pages(&self) -> Option<u64> {
        match &self.phase {
            Phase::Indexed(indexed) => indexed.pending.end_of_full_pages(),
            // A record needs no sequence, since each write includes all its pending pages.
            Phase::Recording(_, pending) => pending.has_full_page().then_some(0),
            Phase::Detached | Phase::Unavailable(_) => None,
        }
    }

    pub(super) fn status(&self) -> JournalStatus {
        match self.phase {
            Phase::Detached => JournalStatus::Detached,
            Phase::Unavailable(_) => JournalStatus::Unavailable,
            Phase::Indexed(_) => JournalStatus::Indexed,
            Phase::Recording(..) => JournalStatus::Recording,
        }
    }

    /// Returns whether the journal can continue without being attached again: it is of the right kind for the stream's
    /// retention, or it is unavailable anyway.
    pub(super) fn is_attached(&self) -> bool {
        match self.phase {
            Phase::Detached => false,
            Phase::Unavailable(_) => true,
            Phase::Indexed(_) => !self.is_stream_unsuitable,
            Phase::Recording(..) => self.is_stream_unsuitable,
        }
    }

    pub(super) fn mode(&self) -> Option<JournalMode> {
        match self.phase {
            Phase::Detached => None,
            Phase::Unavailable(_) => Some(JournalMode::Off),
            Phase::Indexed(_) if !self.is_stream_unsuitable => Some(JournalMode::Refill),
            Phase::Indexed(_) | Phase::Recording(..) => Some(JournalMode::Record),
        }
    }
}

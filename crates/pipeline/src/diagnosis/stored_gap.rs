//! The causes of a *gap* (events may be missing from the stream), and the form in which a checkpoint records one.
//!
//! The stored text says what happened, followed by the fault's code in brackets. Only this file reads it.

use std::fmt;
use std::ops::Deref;

use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Action, Code, Fault, hint};

use crate::error::{
    CATCH_UP, DATABASE_CHANGED, GAP_PENDING, OTHER_CLUSTER, POLL_ROWS, POLL_START, PUBLICATION_CHANGED,
    PUBLICATION_MISSING, SLOT_INVALIDATED, SLOT_MISSING, SLOT_MOVED, STREAM_AHEAD, STREAM_WENT_BACK, WAL_BEHIND,
    WAL_REMOVED,
};

// These words are a part of the stored format. Checkpoints of earlier releases have them, so they must not change.
const UNFINISHED: &str = "a catch-up from the outbox tables";
const AFTER_LOSS: &str = " after the database went back";
const DETECTED_BEFORE: &str = "a gap was detected before: ";

/// Why events may be missing from the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The address leads to another PostgreSQL cluster than the checkpoint's.
    OtherCluster,
    /// The database has lost transactions, as after a restore or a failover.
    DatabaseWentBack,
    /// The slot is missing, was invalidated, or was moved by another program.
    SlotLost,
    /// The relay cannot continue at its position: the WAL is gone, or a polling relay may have passed over rows.
    PositionLost,
    /// The publication did not exist for some time.
    PublicationMissing,
    /// The publication was changed, so the slot may have left out rows.
    PublicationChanged,
    /// The stream was recreated, or has lost messages.
    StreamWentBack,
    /// The stream's last event is not part of the database's history.
    StreamAhead,
    /// A catch-up from the outbox tables was interrupted.
    UnfinishedCatchUp {
        /// Whether it had decided to continue with the existing slot.
        keeps_slot: bool,
        /// Whether the database had lost transactions. The stored gap may be the only remaining evidence.
        follows_loss: bool,
    },
    /// Anything else. No catch-up closes such a gap.
    Other,
}

const CAUSES: [(Code, Cause); 14] = [
    (OTHER_CLUSTER, Cause::OtherCluster),
    (DATABASE_CHANGED, Cause::DatabaseWentBack),
    (WAL_BEHIND, Cause::DatabaseWentBack),
    (SLOT_MISSING, Cause::SlotLost),
    (SLOT_INVALIDATED, Cause::SlotLost),
    (SLOT_MOVED, Cause::SlotLost),
    (WAL_REMOVED, Cause::PositionLost),
    (POLL_START, Cause::PositionLost),
    (POLL_ROWS, Cause::PositionLost),
    (PUBLICATION_MISSING, Cause::PublicationMissing),
    (PUBLICATION_CHANGED, Cause::PublicationChanged),
    (STREAM_WENT_BACK, Cause::StreamWentBack),
    (STREAM_AHEAD, Cause::StreamAhead),
    (CATCH_UP, Cause::UnfinishedCatchUp { keeps_slot: false, follows_loss: false }),
];

impl Cause {
    /// Returns the cause of a fault, or `None` if the fault is no gap.
    #[must_use]
    pub fn of(fault: &Fault) -> Option<Self> {
        (fault.action == Action::Gap).then(|| match fault.message.strip_prefix(DETECTED_BEFORE) {
            Some(text) if fault.code == GAP_PENDING => Self::parse(text),
            _ => Self::named(fault.code.name()),
        })
    }

    fn named(name: &str) -> Self {
        CAUSES.iter().find(|(code, _)| code.name() == name).map_or(Self::Other, |(_, cause)| *cause)
    }

    fn parse(text: &str) -> Self {
        let name = text.strip_suffix(']').and_then(|text| text.rsplit_once('[')).map_or("", |(_, name)| name);
        if !text.starts_with(UNFINISHED) {
            return Self::named(name);
        }
        Self::UnfinishedCatchUp {
            keeps_slot: name == PUBLICATION_CHANGED.name(),
            follows_loss: text.contains(AFTER_LOSS),
        }
    }
}

/// A gap that a checkpoint records. It dereferences to the stored text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredGap {
    cause: Cause,
    text: String,
}

impl StoredGap {
    pub(crate) fn new(what: &str, code: Code) -> Self {
        format!("{what} [{code}]").into()
    }

    /// Returns the gap that is stored while a catch-up may have published something.
    pub(crate) fn unfinished_catch_up(keeps_slot: bool, follows_loss: bool) -> Self {
        let what = format!("{UNFINISHED}{} was not finished", if follows_loss { AFTER_LOSS } else { "" });
        Self::new(&what, if keeps_slot { PUBLICATION_CHANGED } else { CATCH_UP })
    }

    /// Returns the gap of a new slot in a database that has lost transactions.
    pub(crate) fn new_slot_after_loss() -> Self {
        Self::new(&format!("the slot was created{AFTER_LOSS}"), DATABASE_CHANGED)
    }

    /// Returns why events may be missing.
    #[must_use]
    pub fn cause(&self) -> Cause {
        self.cause
    }
}

impl From<String> for StoredGap {
    fn from(text: String) -> Self {
        Self { cause: Cause::parse(&text), text }
    }
}

impl From<&str> for StoredGap {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Deref for StoredGap {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for StoredGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Creates the fault for a gap that was detected before and is not accepted.
#[must_use]
pub fn pending_gap(text: &str) -> Fault {
    Fault::new(GAP_PENDING, format!("{DETECTED_BEFORE}{text}"))
        .hint(hint!("events may be missing from the stream; run {} to publish them from the outbox table", CatchUp))
        .asking_for(CatchUp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_has_the_same_cause_as_a_fault_in_the_checkpoint_and_at_the_next_start() {
        for (code, cause) in CAUSES {
            let stored = StoredGap::new("what [else]", code);
            assert_eq!(Cause::of(&Fault::acting(code, Action::Gap, "what")), Some(cause));
            assert_eq!((stored.cause(), Cause::of(&pending_gap(&stored))), (cause, Some(cause)));
        }
        assert_eq!(StoredGap::from("what").cause(), Cause::Other);
        // A slot that was never read from is merely missing.
        assert_eq!(Cause::of(&Fault::new(SLOT_MISSING, "what")), None);
    }

    #[test]
    fn gaps_keep_the_form_that_earlier_releases_have_stored() {
        for (text, keeps_slot, follows_loss) in [
            ("a catch-up from the outbox tables was not finished [catch-up-unfinished]", false, false),
            ("a catch-up from the outbox tables was not finished [publication-changed]", true, false),
            (
                "a catch-up from the outbox tables after the database went back was not finished [catch-up-unfinished]",
                false,
                true,
            ),
        ] {
            assert_eq!(&*StoredGap::unfinished_catch_up(keeps_slot, follows_loss), text);
            assert_eq!(StoredGap::from(text).cause(), Cause::UnfinishedCatchUp { keeps_slot, follows_loss });
        }
        let new_slot = "the slot was created after the database went back [database-changed]";
        assert_eq!(&*StoredGap::new_slot_after_loss(), new_slot);
    }
}

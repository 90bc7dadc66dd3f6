//! The text in which a checkpoint (the relay's saved position) records a *gap*: events may be missing from the stream.
//! It says what happened, followed by the fault's code in brackets. A *catch-up* closes a gap by publishing the missing
//! events from the outbox tables.

use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Code, Fault, hint};

use crate::error::{DATABASE_CHANGED, GAP_PENDING};

// These words are a part of the stored format. Checkpoints of earlier releases have them, so they must not change.
const UNFINISHED: &str = "a catch-up from the outbox tables";
const AFTER_LOSS: &str = " after the database went back";

/// Returns the stored form of a gap.
pub(crate) fn of(what: &str, code: Code) -> String {
    format!("{what} [{code}]")
}

/// Returns whether a stored gap, or the message of its [fault](pending_gap), has this code.
pub(crate) fn has_code(text: &str, code: Code) -> bool {
    text.strip_suffix(']').and_then(|text| text.strip_suffix(code.name())).is_some_and(|text| text.ends_with('['))
}

/// Returns the gap that is stored while a catch-up may have published something. `follows_loss` says that the database
/// has lost transactions.
pub(crate) fn unfinished_catch_up(follows_loss: bool, code: Code) -> String {
    of(&format!("{UNFINISHED}{} was not finished", if follows_loss { AFTER_LOSS } else { "" }), code)
}

/// Returns whether a stored gap is that of `unfinished_catch_up`.
pub(crate) fn is_unfinished_catch_up(text: &str) -> bool {
    text.starts_with(UNFINISHED)
}

/// Returns the gap of a new slot in a database that has lost transactions.
pub(crate) fn new_slot_after_loss() -> String {
    of(&format!("the slot was created{AFTER_LOSS}"), DATABASE_CHANGED)
}

/// Returns whether a stored gap says that the database has lost transactions. This may be the only remaining evidence.
pub(crate) fn follows_loss(text: &str) -> bool {
    text.contains(AFTER_LOSS)
}

/// Creates the fault for a gap that was detected before and is not accepted.
#[must_use]
pub fn pending_gap(text: &str) -> Fault {
    Fault::new(GAP_PENDING, format!("a gap was detected before: {text}"))
        .hint(hint!("events may be missing from the stream; run {} to publish them from the outbox table", CatchUp))
        .asking_for(CatchUp)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{CATCH_UP, PUBLICATION_CHANGED};

    #[test]
    fn a_stored_gap_is_identified_by_its_code() {
        let gap = of("what", PUBLICATION_CHANGED);
        assert!(has_code(&gap, PUBLICATION_CHANGED) && !has_code(&gap, GAP_PENDING));
        assert!(has_code(&pending_gap(&gap).message, PUBLICATION_CHANGED));
    }

    #[test]
    fn gaps_keep_the_form_that_earlier_releases_have_stored() {
        let gaps = [unfinished_catch_up(false, CATCH_UP), unfinished_catch_up(true, CATCH_UP), new_slot_after_loss()];
        let stored = [
            "a catch-up from the outbox tables was not finished [catch-up-unfinished]",
            "a catch-up from the outbox tables after the database went back was not finished [catch-up-unfinished]",
            "the slot was created after the database went back [database-changed]",
        ];
        assert_eq!(gaps, stored);
        assert_eq!(stored.map(is_unfinished_catch_up), [true, true, false]);
        assert_eq!(stored.map(follows_loss), [false, true, true]);
    }
}

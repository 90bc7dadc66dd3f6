//! The form in which a checkpoint stores a gap: what happened, and the code in brackets.

use waljet_fault::{Code, Fault};

use crate::error::GAP_PENDING;

/// Returns the stored form of a gap.
pub(crate) fn of(what: &str, code: Code) -> String {
    format!("{what} [{code}]")
}

/// Returns whether a stored gap, or the message of its [fault](pending_gap), has this code.
pub(crate) fn has_code(text: &str, code: Code) -> bool {
    text.strip_suffix(']').and_then(|text| text.strip_suffix(code.name())).is_some_and(|text| text.ends_with('['))
}

/// Creates the fault for a gap that was detected before and is not accepted.
#[must_use]
pub fn pending_gap(text: &str) -> Fault {
    Fault::new(GAP_PENDING, format!("a gap was detected before: {text}")).hint(
        "waljet run --catch-up publishes from the table what the stream lacks; \
         waljet run --accept-gap continues without it",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::PUBLICATION_CHANGED;

    #[test]
    fn a_stored_gap_is_identified_by_its_code() {
        let gap = of("what", PUBLICATION_CHANGED);
        assert!(has_code(&gap, PUBLICATION_CHANGED) && !has_code(&gap, GAP_PENDING));
        assert!(has_code(&pending_gap(&gap).message, PUBLICATION_CHANGED));
    }
}

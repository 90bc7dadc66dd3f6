//! Finds out whether a publication is older than a slot.
//!
//! PostgreSQL records the creation time of neither. A slot's `catalog_xmin` is only a lower bound, because any
//! transaction or other slot that exists when the slot is created holds it back. So `waljet init` records the order in
//! a comment on the publication. [`published_updates`](super::published_updates) may append a note to that comment.

use crate::sql::{quote_ident, quote_literal};

/// Returns the statement that records that a slot does not exist yet. It must run in the transaction that creates the
/// publication.
pub(crate) fn comment_statement(publication: &str, slot: &str) -> String {
    format!("COMMENT ON PUBLICATION {} IS {};", quote_ident(publication), comment(slot))
}

/// Returns an SQL expression for an upper bound on the age, in transactions, of slot `s`. That is the age of its
/// `catalog_xmin`, or less if the comment on publication `p` proves that the slot is younger than the publication. The
/// comment counts only until the publication is altered, or restored from a dump.
pub(crate) fn slot_age(slot: &str) -> String {
    format!("least(age(s.catalog_xmin), (SELECT age(d.xmin) - 1 {}))", own_comment(slot))
}

/// Returns the `FROM` clause for the comment `d` of publication `p`. It has a row only if `waljet init` has created the
/// publication for this slot, and nobody else has changed its options since.
pub(crate) fn own_comment(slot: &str) -> String {
    format!(
        "FROM pg_description d WHERE d.classoid = 'pg_publication'::regclass AND d.objoid = p.oid AND d.xmin = p.xmin \
         AND {}",
        is_own("d.description", slot)
    )
}

/// Returns the condition that this text is the comment, with or without a note.
pub(crate) fn is_own(text: &str, slot: &str) -> String {
    format!("split_part({text}, ';', 1) = {}", comment(slot))
}

/// Returns the comment, as an SQL literal.
pub(crate) fn comment(slot: &str) -> String {
    quote_literal(&format!("Created by waljet before replication slot {slot}"))
}

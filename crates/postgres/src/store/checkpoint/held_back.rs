//! Stores the position of a checkpoint that has passed [withheld rows](waljet_pipeline::tables).
//!
//! The `confirmed_lsn` column says that all earlier events are stored, and the previous release relies on that. So it
//! stays before the first withheld row. The position of the covered tables becomes part of their fingerprint, where any
//! program that changes the list of those tables removes it.

use waljet_event::Lsn;
use waljet_pipeline::tables::WITHHELD;

/// Precedes the position in the `publication` column.
const STORED: &str = " stored=";

/// The position of the covered tables, as SQL for the row `old`.
pub(crate) const OLD_POSITION: &str =
    "coalesce(substring(old.publication FROM ' stored=([0-9A-F]+/[0-9A-F]+)')::pg_lsn, old.confirmed_lsn)";

/// Whether an upsert changes neither the position nor the tables of a row that is held back. The writer has read that row,
/// and has not found the withheld rows again, so both columns stay.
pub(super) const STAYS: &str = "old.publication = EXCLUDED.publication || ' stored=' || EXCLUDED.confirmed_lsn";

/// Returns the values of the `confirmed_lsn` and `publication` columns.
pub(super) fn to_columns(confirmed: Lsn, publication: Option<&str>) -> (Lsn, Option<String>) {
    match publication.and_then(|publication| split(publication, WITHHELD)) {
        Some((entries, withheld, mark)) => (withheld, Some(format!("{entries}{STORED}{confirmed}{mark}"))),
        None => (confirmed, publication.map(str::to_owned)),
    }
}

/// Returns the position and the fingerprint of the covered tables. A relay finds the withheld rows by itself.
pub(super) fn from_columns(confirmed_lsn: Lsn, publication: Option<String>) -> (Lsn, Option<String>) {
    match publication.as_deref().and_then(|publication| split(publication, STORED)) {
        Some((entries, stored, mark)) => (stored.max(confirmed_lsn), Some(format!("{entries}{mark}"))),
        None => (confirmed_lsn, publication),
    }
}

/// Returns the text before a label, the position after it, and the mark that rows may have been skipped.
fn split<'a>(publication: &'a str, label: &str) -> Option<(&'a str, Lsn, &'a str)> {
    let (entries, rest) = publication.split_once(label)?;
    let (position, mark) = rest.split_at(rest.trim_end_matches('?').len());
    Some((entries, position.parse().ok()?, mark))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_column_stays_before_the_withheld_rows_and_a_relay_reads_its_own_position() {
        let (column, publication) = to_columns(Lsn(32), Some("1:a withheld=0/8?"));
        assert_eq!((column, publication.as_deref()), (Lsn(8), Some("1:a stored=0/20?")));
        assert_eq!(from_columns(column, publication), (Lsn(32), Some("1:a?".to_owned())));
        assert_eq!(to_columns(Lsn(32), Some("1:a")), (Lsn(32), Some("1:a".to_owned())));
    }
}

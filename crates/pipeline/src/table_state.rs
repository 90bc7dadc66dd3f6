//! The state of each table that a relay reads, and what the checkpoint says about these tables.

use std::sync::Arc;

use waljet_event::Lsn;
use waljet_pgoutput::Oid;

use crate::OutboxOptions;

/// The fingerprint of a publication while the checkpoint covers no table.
pub const NO_TABLES: &str = "none";

/// Precedes the last entry of a fingerprint, if that is the position before the first withheld row.
pub const WITHHELD: &str = " withheld=";

/// The recorded permission to publish the rows of a table that the checkpoint does not cover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyPermit {
    /// The slot's rows before this position are no events: an operator has excluded them, or the checkpoint had passed
    /// them before the table was added.
    pub since: Lsn,
    /// Whether some of the rows may be in the stream: a copy has begun, or the relay has read the table before.
    pub may_be_published: bool,
}

/// How the rows of a table reach the stream. A table that waits for access or for a decision is not read at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableState {
    /// The source returns all its further rows. Checkpoints cover the table from this position on.
    Streaming {
        /// The end of its copy, or zero if the checkpoint covers it already.
        from: Lsn,
    },
    /// Its first rows are copied. Its later rows are withheld until then.
    Copying {
        /// See [`CopyPermit::since`].
        since: Lsn,
    },
    /// Only a comparison with the stream shows which of its rows are missing.
    NeedsCatchUp,
}

impl TableState {
    /// The state of a table that the checkpoint covers.
    pub const COVERED: Self = Self::Streaming { from: Lsn::ZERO };

    /// Returns the state of a table that is read.
    ///
    /// `is_unchanged` says whether the source has returned its rows in the same way since the checkpoint. It is `None`
    /// if the checkpoint does not cover the table.
    #[must_use]
    pub fn of(is_unchanged: Option<bool>, permit: Option<CopyPermit>) -> Self {
        match (is_unchanged, permit) {
            (Some(true), _) => Self::COVERED,
            (None, Some(CopyPermit { since, may_be_published: false })) => Self::Copying { since },
            (Some(false) | None, _) => Self::NeedsCatchUp,
        }
    }
}

/// A table that a slot sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedTable {
    /// The table.
    pub oid: Oid,
    /// Its schema and name, as in [`TableLayout::outbox`](crate::TableLayout::outbox).
    pub name: String,
    /// Its column with the event id.
    pub id: String,
    /// Its part of the [publication's fingerprint](crate::Identity::publication).
    pub entry: String,
    /// Its state.
    pub state: TableState,
    /// A position before the first of its rows that the relay has withheld.
    pub withheld_from: Option<Lsn>,
}

/// The tables that a source reads from here on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableSet {
    /// What their messages are made of.
    pub outbox: Arc<OutboxOptions>,
    /// `None` with polling, whose checkpoint store lists the covered tables itself.
    pub published: Option<Vec<PublishedTable>>,
}

impl TableSet {
    /// Returns the fingerprint for a checkpoint at this position. It has only the tables that are covered there, and
    /// says where the [withheld](WITHHELD) rows of the others begin.
    #[must_use]
    pub fn fingerprint_at(&self, confirmed: Lsn) -> Option<String> {
        let is_covered =
            |table: &&PublishedTable| matches!(table.state, TableState::Streaming { from } if from <= confirmed);
        let (covered, new): (Vec<_>, Vec<_>) = self.published.as_ref()?.iter().partition(is_covered);
        let entries = Vec::from_iter(covered.iter().map(|table| &*table.entry)).join(" ");
        let entries = if entries.is_empty() { NO_TABLES.to_owned() } else { entries };
        Some(match new.iter().filter_map(|table| table.withheld_from).min().filter(|from| *from < confirmed) {
            Some(from) => format!("{entries}{WITHHELD}{from}"),
            None => entries,
        })
    }

    /// Returns the first position after this one from which a checkpoint covers a further table.
    pub(crate) fn next_covered_after(&self, confirmed: Lsn) -> Option<Lsn> {
        let from = |table: &PublishedTable| match table.state {
            TableState::Streaming { from } if from > confirmed => Some(from),
            _ => None,
        };
        self.published.iter().flatten().filter_map(from).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_table_none_of_whose_rows_can_be_in_the_stream_is_copied() {
        let permit = |may_be_published| Some(CopyPermit { since: Lsn(8), may_be_published });
        let cases = [
            (Some(true), None, TableState::COVERED),
            (Some(true), permit(true), TableState::COVERED),
            (Some(false), permit(false), TableState::NeedsCatchUp),
            (None, permit(false), TableState::Copying { since: Lsn(8) }),
            (None, permit(true), TableState::NeedsCatchUp),
            (None, None, TableState::NeedsCatchUp),
        ];
        for (is_unchanged, permit, expected) in cases {
            assert_eq!(TableState::of(is_unchanged, permit), expected, "{is_unchanged:?}, {permit:?}");
        }
    }

    #[test]
    fn a_checkpoint_lists_a_table_only_from_the_end_of_its_copy() {
        let table = |oid, state| PublishedTable {
            oid: Oid(oid),
            name: String::new(),
            id: String::new(),
            entry: format!("{oid}:a"),
            state,
            withheld_from: None,
        };
        let states = [TableState::Streaming { from: Lsn(16) }, TableState::Copying { since: Lsn::ZERO }];
        let mut published: Vec<_> = (1..).zip(states).map(|(oid, state)| table(oid, state)).collect();
        let at = |published: &[PublishedTable], lsn| {
            TableSet { outbox: Arc::default(), published: Some(published.to_vec()) }.fingerprint_at(Lsn(lsn))
        };
        assert_eq!(at(&published, 8).as_deref(), Some(NO_TABLES));
        published.push(table(3, TableState::COVERED));
        assert_eq!(at(&published, 8).as_deref(), Some("3:a"));
        assert_eq!(at(&published, 16).as_deref(), Some("1:a 3:a"));
        published[0].withheld_from = Some(Lsn(4));
        assert_eq!(at(&published, 8).as_deref(), Some("3:a withheld=0/4"));
        assert_eq!(at(&published, 16).as_deref(), Some("1:a 3:a"));
    }
}

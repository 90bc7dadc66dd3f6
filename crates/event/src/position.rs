//! The position of an event: where its transaction committed in PostgreSQL's write-ahead log.
//!
//! The relay sends the position in the `Waljet-Position` header, and compares positions after a restart to find out
//! which events the stream already has. An event that was not read from the WAL gets a made-up LSN. Real WAL records
//! begin at multiples of 8, so the remainder of the LSN shows where the event came from.

use std::fmt;
use std::str::FromStr;

use crate::Lsn;
use serde::Serialize;

/// A PostgreSQL cluster and timeline, to which a position belongs.
///
/// LSNs of two clusters, or of two timelines after their separation, cannot be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct History {
    /// The cluster's system identifier, set by `initdb`.
    pub system_id: u64,
    /// The timeline, which each promotion increases.
    pub timeline: u32,
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.system_id, self.timeline)
    }
}

/// The position of one change: `<system id>:<timeline>:<commit LSN>:<ordinal>`.
///
/// The commit LSN is the start of the commit record. `pgoutput` sends it before the first row, so that the positions of
/// a transaction are known while it is still being read. The ordinal counts all changes of the transaction from 0,
/// before any filter. See `docs/contributing/decisions/0004`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Position {
    /// The cluster and timeline.
    pub history: History,
    /// Where the transaction's commit record starts.
    pub commit_lsn: Lsn,
    /// The number of the change within its transaction.
    pub ordinal: u64,
}

impl Position {
    /// Returns whether the event was published from the outbox table: see [`Lsn::is_from_table`].
    #[must_use]
    pub fn is_from_table(&self) -> bool {
        self.commit_lsn.is_from_table()
    }

    /// Returns whether a polling relay found the event. Its commit LSN is then two bytes before the end of the WAL at
    /// that time.
    #[must_use]
    pub fn is_polled(&self) -> bool {
        self.commit_lsn.0 % 8 == 6
    }

    /// Returns whether `self` is `other` or before it. This is only meaningful within one cluster, and for timelines
    /// that are known to be connected.
    #[must_use]
    pub fn at_or_before(&self, other: &Self) -> bool {
        (self.commit_lsn, self.ordinal) <= (other.commit_lsn, other.ordinal)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.history, self.commit_lsn, self.ordinal)
    }
}

/// The text is not a position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected <system id>:<timeline>:<commit LSN>:<ordinal>, found {0:?}")]
pub struct ParsePositionError(String);

impl FromStr for Position {
    type Err = ParsePositionError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.split(':');
        let mut parse = || {
            let position = Self {
                history: History { system_id: parts.next()?.parse().ok()?, timeline: parts.next()?.parse().ok()? },
                commit_lsn: parts.next()?.parse().ok()?,
                ordinal: parts.next()?.parse().ok()?,
            };
            parts.next().is_none().then_some(position)
        };
        parse().ok_or_else(|| ParsePositionError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(commit_lsn: u64, ordinal: u64) -> Position {
        let history = History { system_id: 7_431_000_000_000_000_001, timeline: 1 };
        Position { history, commit_lsn: Lsn(commit_lsn), ordinal }
    }

    #[test]
    fn a_position_survives_printing_and_parsing() {
        let text = "7431000000000000001:1:0/16B3748:12";
        assert_eq!(position(0x16B_3748, 12).to_string(), text);
        assert_eq!(text.parse(), Ok(position(0x16B_3748, 12)));
    }

    #[test]
    fn a_text_with_missing_invalid_or_extra_parts_is_refused() {
        for text in ["", "1:1:0/1", "1:1:0/1:0:0", "x:1:0/1:0", "1:1:1:0", "1:-1:0/1:0"] {
            assert!(text.parse::<Position>().is_err(), "{text}");
        }
    }

    #[test]
    fn commits_order_before_ordinals() {
        assert!(position(5, 9).at_or_before(&position(6, 0)));
        assert!(position(6, 0).at_or_before(&position(6, 0)));
        assert!(!position(6, 1).at_or_before(&position(6, 0)));
    }
}

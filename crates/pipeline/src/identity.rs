//! Identifies a database's *history* (its cluster and timeline), and tests whether a WAL position belongs to it.

use std::fmt;
use std::str::FromStr;

use waljet_event::{History, Lsn, Position, Timestamp};

/// A polling relay stores this marker in its checkpoint instead of the publication's settings.
pub const POLLED: &str = "poll";

/// Up to which position everything is stored, with the history that the position belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmed {
    /// The cluster and timeline that the position belongs to.
    pub history: History,
    /// The end of a commit, or the position of a keepalive.
    pub lsn: Lsn,
}

impl Confirmed {
    /// Returns whether this is `other`, or later. In one cluster, every position of a later timeline is later, whatever
    /// the numbers are.
    #[must_use]
    pub fn follows(&self, other: Self) -> bool {
        self.history.system_id == other.history.system_id
            && (self.history.timeline, self.lsn) >= (other.history.timeline, other.lsn)
    }
}

/// The last known transaction with events.
///
/// It reveals a restore. A restored database may have written as much WAL again, so comparing positions proves nothing.
/// But it has another transaction, or none, at this position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastCommit {
    /// Where its commit record starts.
    pub lsn: Lsn,
    /// When it was committed, by the server's clock.
    pub at: Timestamp,
}

impl LastCommit {
    /// No transaction: no event counts as stored because of its position, and reading starts at the position of the
    /// slot.
    pub const NONE: Self = Self { lsn: Lsn::ZERO, at: Timestamp(0) };

    /// Returns a placeholder for a position instead of a transaction: all events before `end` are stored, and there
    /// were none after it.
    #[must_use]
    pub const fn before(end: Lsn) -> Self {
        Self { lsn: Lsn(end.0.saturating_sub(1)), at: Timestamp(i64::MIN) }
    }

    /// Returns whether a slot at this position implies that the server still has this transaction. A restore rewinds
    /// the slot together with the database.
    #[must_use]
    pub(crate) fn is_verified_by(&self, slot_confirmed: Lsn) -> bool {
        *self == Self::NONE || slot_confirmed > self.lsn
    }

    /// Returns whether this is a real transaction that a server can resend, as opposed to a placeholder.
    #[must_use]
    pub(crate) const fn is_transaction(&self) -> bool {
        self.lsn.0 != 0 && self.at.0 != i64::MIN
    }
}

impl fmt::Display for LastCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.lsn, self.at.0)
    }
}

impl FromStr for LastCommit {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (lsn, at) = text.split_once(' ').ok_or(())?;
        Ok(Self { lsn: lsn.parse().map_err(drop)?, at: Timestamp(at.parse().map_err(drop)?) })
    }
}

/// Where reading starts, and in which state the slot should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resume {
    /// The position that this process, or the one before it, has confirmed.
    pub confirmed: Confirmed,
    /// The last known transaction with events, if there is one.
    pub last_commit: Option<LastCommit>,
    /// How many bytes the slot may be past the position: the WAL that was written by storing it.
    pub own_wal: u64,
    /// Whether everything that the slot still holds before the position is read once more. A new process needs this to
    /// find these events in the stream.
    pub from_slot: bool,
    /// Whether the position was just read from the stored checkpoint. Then no other relay can have moved the slot past
    /// it.
    pub stored: bool,
}

impl Resume {
    /// Returns the position to start reading at; zero means the position of the slot. Reading starts no later than the
    /// last known transaction, because receiving it again proves that the server still has the same history.
    #[must_use]
    pub fn start(&self) -> Lsn {
        if self.from_slot {
            return Lsn::ZERO;
        }
        self.last_commit.map_or(self.confirmed.lsn, |last| last.lsn.min(self.confirmed.lsn))
    }
}

/// The identity of the server: the result of `IDENTIFY_SYSTEM`, and the timeline's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster and its current timeline.
    pub history: History,
    /// The end of the server's WAL.
    pub wal_end: Lsn,
    /// Where earlier timelines ended, according to the timeline's history file: (timeline, switch point).
    pub switch_points: Vec<(u32, Lsn)>,
    /// The slot's confirmed position when the connection was made.
    pub slot_confirmed: Lsn,
    /// Whether another reader had the slot since this source last read it, and moved it. That reader was responsible
    /// for the events up to the slot's position.
    pub handed_over: bool,
    /// The settings of the publication from here on, as one text that changes with each of them; `None` if they cannot
    /// be determined. If two connections have different ones, rows may have been skipped between them.
    pub publication: Option<String>,
    /// Whether the source detected since the last connection that rows may have been skipped.
    pub skipped: bool,
}

impl Identity {
    /// Creates the identity of a server of which neither earlier timelines, nor a slot, nor a publication are known.
    #[must_use]
    pub fn new(history: History, wal_end: Lsn) -> Self {
        Self {
            history,
            wal_end,
            switch_points: Vec::new(),
            slot_confirmed: Lsn::ZERO,
            handed_over: false,
            publication: None,
            skipped: false,
        }
    }

    /// Returns whether everything before `confirmed` is part of this server's history.
    #[must_use]
    pub fn includes(&self, confirmed: Confirmed) -> bool {
        let Confirmed { history: History { system_id, timeline }, lsn } = confirmed;
        // The position is on an earlier timeline, and not after that timeline's end.
        let is_before_switch = |(ancestor, end): &(u32, Lsn)| *ancestor == timeline && lsn <= *end;
        system_id == self.history.system_id
            && lsn <= self.wal_end
            && (timeline == self.history.timeline || self.switch_points.iter().any(is_before_switch))
    }

    /// Returns whether `position` is part of this server's history: it has the same cluster, the server's timeline or
    /// an ancestor of it before the switch, and the server has WAL up to there.
    #[must_use]
    pub fn covers(&self, position: &Position) -> bool {
        position.history.system_id == self.history.system_id
            && position.commit_lsn <= self.wal_end
            && (position.history.timeline == self.history.timeline
                || self
                    .switch_points
                    .iter()
                    .any(|(timeline, end)| *timeline == position.history.timeline && position.commit_lsn < *end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity {
            history: History { system_id: 7, timeline: 3 },
            wal_end: Lsn(1000),
            switch_points: vec![(1, Lsn(100)), (2, Lsn(500))],
            slot_confirmed: Lsn(600),
            handed_over: false,
            publication: None,
            skipped: false,
        }
    }

    fn covers(system_id: u64, timeline: u32, lsn: u64) -> bool {
        let history = History { system_id, timeline };
        identity().covers(&Position { history, commit_lsn: Lsn(lsn), ordinal: 0 })
    }

    #[test]
    fn a_position_of_the_same_timeline_is_covered_up_to_the_end_of_the_wal() {
        assert!(covers(7, 3, 1000));
        assert!(!covers(7, 3, 1001));
    }

    #[test]
    fn a_position_of_an_earlier_timeline_is_covered_only_before_the_switch() {
        assert!(covers(7, 2, 499));
        assert!(!covers(7, 2, 500));
        assert!(!covers(7, 4, 10));
    }

    #[test]
    fn positions_up_to_a_timeline_switch_are_included_and_no_later_ones() {
        let includes = |system_id, timeline, lsn| {
            identity().includes(Confirmed { history: History { system_id, timeline }, lsn: Lsn(lsn) })
        };
        assert!(includes(7, 3, 1000) && !includes(7, 3, 1001));
        assert!(includes(7, 2, 500) && !includes(7, 2, 501));
        assert!(!includes(7, 4, 10) && !includes(8, 3, 10));
    }

    #[test]
    fn a_later_timeline_follows_an_earlier_one_but_only_in_the_same_cluster() {
        let at = |system_id, timeline, lsn| Confirmed { history: History { system_id, timeline }, lsn: Lsn(lsn) };
        assert!(at(7, 1, 5).follows(at(7, 1, 5)) && at(7, 1, 6).follows(at(7, 1, 5)));
        assert!(!at(7, 1, 4).follows(at(7, 1, 5)));
        assert!(at(7, 2, 4).follows(at(7, 1, 5)) && !at(7, 1, 5).follows(at(7, 2, 4)));
        assert!(!at(8, 2, 9).follows(at(7, 1, 5)));
    }

    #[test]
    fn a_position_of_another_cluster_is_never_covered() {
        assert!(!covers(8, 3, 10));
    }
}

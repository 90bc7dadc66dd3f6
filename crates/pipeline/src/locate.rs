//! Finds an LSN that a user has named among the events of a stream. The database may have had several *histories*
//! (clusters or timelines, after a restore or a failover), which can reuse LSNs.
//!
//! ```text
//!  sequences   1 ──────────────── 500   501 ──────────── 700
//!  LSNs        0/100 ────────── 0/900   0/600 ──────── 0/800      0/700 fits both, 0/200 only the first
//!              before a restore         after it
//! ```
//!
//! LSNs increase only within the range of one history. So events are ordered by history first and by LSN second, which
//! gives their [`Rank`]. The caller feeds the stream's events to a [`Locator`], which keeps a summary of each history,
//! and then asks where the [`Bound`] is. An LSN that fits several histories is an error.

use std::fmt;
use std::str::FromStr;

use waljet_event::{Lsn, Position, Timestamp, headers};
use waljet_fault::Fault;

use crate::error::POSITION_UNCLEAR;

/// How many microseconds commit times can be out of LSN order: a commit reads the clock before it gets its LSN.
const COMMIT_SKEW: i64 = 100_000;

/// Where a range of events begins or ends, as a user names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// Before the first event that was committed at this LSN or later.
    Lsn(Lsn),
    /// Before the event with this `Waljet-Position`.
    Position(Position),
}

impl Bound {
    /// Before all events, of whatever history.
    pub const FIRST: Self = Self::Lsn(Lsn::ZERO);

    /// Returns the commit LSN.
    #[must_use]
    pub fn lsn(self) -> Lsn {
        self.lsn_and_ordinal().0
    }

    /// Returns the commit LSN, and the ordinal in that transaction.
    #[must_use]
    pub fn lsn_and_ordinal(self) -> (Lsn, u64) {
        match self {
            Self::Lsn(lsn) => (lsn, 0),
            Self::Position(position) => (position.commit_lsn, position.ordinal),
        }
    }

    /// Returns whether this bound comes after an event of the same history.
    #[must_use]
    pub fn is_after(self, event: &Position) -> bool {
        (event.commit_lsn, event.ordinal) < self.lsn_and_ordinal()
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lsn(lsn) => lsn.fmt(f),
            Self::Position(position) => position.fmt(f),
        }
    }
}

impl FromStr for Bound {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().map(Self::Lsn).or_else(|_| text.parse().map(Self::Position)).map_err(|_| {
            format!(
                "expected an LSN such as 16/B374D848, or a Waljet-Position such as \
                 7431000000000000001:1:16/B374D848:0, found {text:?}"
            )
        })
    }
}

/// The place of an event, or of a bound, in the order of the commits of all histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The index of the history's range, in stream order.
    range: usize,
    lsn_and_ordinal: (Lsn, u64),
}

/// An event as the stream has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventSample {
    /// The event's sequence in the stream.
    pub sequence: u64,
    /// The event's position in the WAL.
    pub position: Position,
    /// When it was committed.
    pub commit_time: Timestamp,
}

/// Where a bound is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Located {
    /// The rank of the bound.
    pub rank: Rank,
    /// The sequence of the first event after it, if there is one.
    pub next: Option<u64>,
    /// The sequence of the event before that one, or 0. Retried dead letters may lie between the two.
    pub previous: u64,
}

/// Receives events in stream order, and finds one bound among them.
#[derive(Clone, Debug)]
pub struct Locator {
    bound: Bound,
    ranges: Vec<HistoryRange>,
    last_sequence: u64,
}

/// The events of one history.
#[derive(Clone, Debug)]
struct HistoryRange {
    first: LinkedEvent,
    /// The first event of the range that is not before the bound.
    first_at_bound: Option<LinkedEvent>,
    last: EventSample,
    /// Whether one of its events has the bound's commit LSN.
    has_commit: bool,
}

/// An event, and the sequence of the event before it in the stream.
#[derive(Clone, Copy, Debug)]
struct LinkedEvent {
    event: EventSample,
    previous_sequence: u64,
}

impl HistoryRange {
    fn lsns(&self) -> std::ops::RangeInclusive<Lsn> {
        self.first.event.position.commit_lsn..=self.last.position.commit_lsn
    }

    /// Returns whether this history continues an earlier one, as after a failover or an upgrade, so that both share old
    /// LSNs.
    fn descends_from(&self, earlier: &Self) -> bool {
        self.last.position.history.system_id == earlier.last.position.history.system_id
            || self.lsns().start() > earlier.lsns().end()
    }

    /// Describes where the bound would be in this history, starting with the position that selects it.
    fn describe_bound(&self) -> String {
        let time = |event: EventSample| headers::commit_time(event.commit_time).unwrap_or_default();
        match self.first_at_bound {
            Some(LinkedEvent { event, .. }) => format!("{} (committed {})", event.position, time(event)),
            None => {
                let after = Position { ordinal: self.last.position.ordinal.saturating_add(1), ..self.last.position };
                format!("{after} (after the last event, of {})", time(self.last))
            }
        }
    }
}

/// Returns whether an event reveals a restore from a disk snapshot, which keeps the timeline: it has an earlier
/// position than the `last` event, but a later commit time.
pub(crate) fn went_back(last: (&Position, Timestamp), (position, commit_time): (&Position, Timestamp)) -> bool {
    position.at_or_before(last.0) && commit_time.0 > last.1.0.saturating_add(COMMIT_SKEW)
}

impl Locator {
    /// Begins without events.
    #[must_use]
    pub fn new(bound: Bound) -> Self {
        Self { bound, ranges: Vec::new(), last_sequence: 0 }
    }

    /// Adds the next event, unless its sequence was already seen. Leave out retried dead letters, which are not in
    /// commit order.
    pub fn add(&mut self, event: EventSample) {
        if event.sequence <= self.last_sequence {
            return;
        }
        let linked = LinkedEvent { event, previous_sequence: self.last_sequence };
        self.last_sequence = event.sequence;
        let first_at_bound = (!self.bound.is_after(&event.position)).then_some(linked);
        let has_commit = event.position.commit_lsn == self.bound.lsn();
        let own = self.ranges.iter_mut().rfind(|range| range.last.position.history == event.position.history);
        match own.filter(|range| {
            !went_back((&range.last.position, range.last.commit_time), (&event.position, event.commit_time))
        }) {
            Some(range) => {
                range.first_at_bound = range.first_at_bound.or(first_at_bound);
                range.has_commit |= has_commit;
                if range.last.position.at_or_before(&event.position) {
                    range.last = event;
                }
            }
            None => self.ranges.push(HistoryRange { first: linked, first_at_bound, last: event, has_commit }),
        }
    }

    /// Returns the first event that was added.
    #[must_use]
    pub fn first(&self) -> Option<EventSample> {
        self.ranges.first().map(|range| range.first.event)
    }

    /// Returns the rank of any event relative to the events that were added.
    #[must_use]
    pub fn rank(&self, sequence: u64, position: &Position) -> Rank {
        let contains_event = |range: &HistoryRange| {
            range.last.position.history == position.history && range.first.previous_sequence < sequence
        };
        let range = self.ranges.iter().rposition(contains_event).unwrap_or(0);
        Rank { range, lsn_and_ordinal: (position.commit_lsn, position.ordinal) }
    }

    /// Says where the bound is.
    ///
    /// # Errors
    ///
    /// An LSN fits several histories, or a position belongs to none of them.
    pub fn locate(&self) -> Result<Located, Fault> {
        let rank = match self.bound {
            _ if self.ranges.is_empty() => Rank { range: 0, lsn_and_ordinal: self.bound.lsn_and_ordinal() },
            Bound::Lsn(lsn) => Rank { range: self.range_of(lsn)?, lsn_and_ordinal: (lsn, 0) },
            Bound::Position(position) => self.rank_of(position)?,
        };
        // The next event is in the bound's own range, or else it is the first one of the following range.
        let own = self.ranges.get(rank.range);
        let own = own.and_then(|own| {
            // The two differ if the bound is from an expired timeline, and so comes before the whole range.
            if rank.lsn_and_ordinal == self.bound.lsn_and_ordinal() { own.first_at_bound } else { Some(own.first) }
        });
        let next = own.or_else(|| self.ranges.get(rank.range + 1).map(|later| later.first));
        let previous = next.map_or(self.last_sequence, |next| next.previous_sequence);
        Ok(Located { rank, next: next.map(|next| next.event.sequence), previous })
    }

    /// Returns the index of the only range that an LSN fits.
    fn range_of(&self, lsn: Lsn) -> Result<usize, Fault> {
        let all = || self.ranges.iter().enumerate();
        let mut fitting: Vec<_> = all().filter(|(_, range)| range.lsns().contains(&lsn)).collect();
        if fitting.is_empty() {
            // The LSN is within no range. Then it fits each history whose events all come after it, unless that history
            // only continues one that fits, too. It also fits the current history if it is past that one's last event.
            fitting.extend(all().filter(|(_, range)| range.first_at_bound.is_some()));
            let is_first_after_lsn = |index: usize| match index.checked_sub(1).map(|before| &self.ranges[before]) {
                Some(before) => before.first_at_bound.is_none() || !self.ranges[index].descends_from(before),
                None => true,
            };
            fitting.retain(|(index, _)| is_first_after_lsn(*index));
            fitting.extend(all().next_back().filter(|(_, last)| last.first_at_bound.is_none()));
        }
        match fitting[..] {
            _ if lsn == Lsn::ZERO => Ok(0),
            [(index, _)] => Ok(index),
            _ => {
                let what = format!(
                    "LSN {lsn} fits {} histories of the database, which reused LSNs after a restore, a move or a \
                     failover",
                    fitting.len()
                );
                let descriptions: Vec<String> = fitting.iter().map(|(_, range)| range.describe_bound()).collect();
                let hint = format!("specify a full Waljet-Position instead of the LSN: {}", descriptions.join(" or "));
                Err(Fault::new(POSITION_UNCLEAR, what).hint(hint))
            }
        }
    }

    /// Returns the rank of a full position, which names its history.
    fn rank_of(&self, position: Position) -> Result<Rank, Fault> {
        let Position { history, commit_lsn, ordinal } = position;
        let all = || self.ranges.iter().enumerate();
        let own = || all().filter(|(_, range)| range.last.position.history == history);
        // A restore from a disk snapshot gives one timeline several ranges. Prefer the one that has this commit, then
        // the first one with a later event, and otherwise the last one.
        let found = own().find(|(_, range)| range.has_commit);
        let found =
            found.or_else(|| own().find(|(_, range)| range.first_at_bound.is_some())).or_else(|| own().next_back());
        if let Some((range, _)) = found {
            return Ok(Rank { range, lsn_and_ordinal: (commit_lsn, ordinal) });
        }
        // The events of its own timeline have expired, so all events of a later one come after it.
        let is_later = |range: &HistoryRange| {
            let found = range.last.position.history;
            found.system_id == history.system_id && found.timeline > history.timeline
        };
        let later = self.ranges.iter().position(is_later);
        later.map(|range| Rank { range, lsn_and_ordinal: (Lsn::ZERO, 0) }).ok_or_else(|| {
            let what = format!(
                "cannot locate position {position}: it is from the PostgreSQL cluster and timeline {history}, of \
                 which no event is kept in the stream"
            );
            Fault::new(POSITION_UNCLEAR, what)
                .hint("check that the position is from this stream; the LSN 0/0 stands for the first kept event")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sequence of the first event after a bound, or the hint. The events are a second apart.
    fn next(events: &str, bound: &str) -> Result<Option<u64>, String> {
        let mut locator = Locator::new(bound.parse()?);
        for (position, sequence) in events.split(' ').zip(1_u32..) {
            let commit_time = Timestamp(i64::from(sequence) * 1_000_000);
            locator.add(EventSample { sequence: sequence.into(), position: position.parse().unwrap(), commit_time });
        }
        locator.locate().map(|located| located.next).map_err(|fault| fault.hint.unwrap())
    }

    #[test]
    fn an_lsn_is_enough_after_a_failover_or_an_upgrade_that_has_lost_nothing() {
        let events = "1:1:0/10:0 1:1:0/20:0 1:2:0/30:0 2:1:0/40:0";
        let found = ["0/1", "0/11", "0/21", "0/40", "0/41"].map(|lsn| next(events, lsn).unwrap());
        assert_eq!(found, [Some(1), Some(2), Some(3), Some(4), None]);
    }

    #[test]
    fn an_lsn_of_two_histories_is_answered_with_positions_that_tell_them_apart() {
        for later in ["1:2", "2:1", "1:1"] {
            let events = format!("1:1:0/10:0 1:1:0/40:0 {later}:0/20:0 {later}:0/30:0 {later}:0/38:0");
            let (hint, second) = (next(&events, "0/28").unwrap_err(), format!("{later}:0/30:0"));
            assert!(hint.contains("1:1:0/40:0") && hint.contains(&second), "{hint}");
            let bounds = ["0/0", "0/18", "1:1:0/40:0", "1:1:0/40:1", &second, &format!("{later}:0/30:1")];
            assert_eq!(bounds.map(|bound| next(&events, bound).unwrap()), [1, 2, 2, 3, 4, 5].map(Some));
        }
    }

    #[test]
    fn an_lsn_before_the_events_of_an_unrelated_cluster_is_unclear() {
        let events = "1:1:0/50:0 2:1:0/20:0";
        assert!(next(events, "0/10").is_err() && next(events, "0/30").is_err());
        assert_eq!(next(events, "2:1:0/20:1"), Ok(None));
    }

    #[test]
    fn a_position_without_kept_events_has_to_be_of_an_earlier_timeline() {
        assert_eq!(next("1:2:0/10:0", "1:1:0/90:0"), Ok(Some(1)));
        assert!(next("1:2:0/10:0", "3:1:0/1:0").is_err() && next("1:2:0/10:0", "1:3:0/1:0").is_err());
    }
}

//! Finds an LSN among the events of a stream, whose database may have had several histories.
//!
//! ```text
//!  sequences   1 ──────────────── 500   501 ──────────── 700
//!  LSNs        0/100 ────────── 0/900   0/600 ──────── 0/800      0/700 fits both, 0/200 only the first
//!              before a restore         after it
//! ```
//!
//! LSNs rise only within such a *stretch*. So events are ordered by their stretch first, which is their [`Rank`].

use std::fmt;
use std::str::FromStr;

use waljet_event::{Lsn, Position, Timestamp, headers};
use waljet_fault::Fault;

use crate::error::POSITION_UNCLEAR;

/// A commit takes its time before its LSN, so the two orders can differ by so many microseconds.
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
        self.place().0
    }

    /// Returns the commit LSN, and the ordinal in that transaction.
    #[must_use]
    pub fn place(self) -> (Lsn, u64) {
        match self {
            Self::Lsn(lsn) => (lsn, 0),
            Self::Position(position) => (position.commit_lsn, position.ordinal),
        }
    }

    /// Returns whether an event of its history comes before it.
    #[must_use]
    pub fn is_after(self, event: &Position) -> bool {
        (event.commit_lsn, event.ordinal) < self.place()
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
    stretch: usize,
    place: (Lsn, u64),
}

/// An event as the stream has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Its sequence.
    pub sequence: u64,
    /// Its position.
    pub position: Position,
    /// When it was committed.
    pub commit_time: Timestamp,
}

/// Where a bound is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Located {
    /// Its rank.
    pub rank: Rank,
    /// The sequence of the first event after it, if there is one.
    pub next: Option<u64>,
    /// The sequence of the event before that one, or 0. Dead letters may have returned between the two.
    pub previous: u64,
}

/// Takes events in the stream's order, and finds one bound among them.
#[derive(Clone, Debug)]
pub struct Locator {
    bound: Bound,
    stretches: Vec<Stretch>,
    last_sequence: u64,
}

/// The events of one history.
#[derive(Clone, Debug)]
struct Stretch {
    /// Its first event, and the sequence of the event before that.
    first: (Sample, u64),
    /// The same for its first event that is not before the bound.
    hit: Option<(Sample, u64)>,
    last: Sample,
    /// Whether one of its events has the bound's commit LSN.
    has_commit: bool,
}

impl Stretch {
    fn lsns(&self) -> std::ops::RangeInclusive<Lsn> {
        self.first.0.position.commit_lsn..=self.last.position.commit_lsn
    }

    /// Returns whether an event shows that the database was restored from a snapshot of its disk, which keeps the
    /// timeline.
    fn went_back(&self, event: &Sample) -> bool {
        event.position.at_or_before(&self.last.position)
            && event.commit_time.0 > self.last.commit_time.0.saturating_add(COMMIT_SKEW)
    }

    /// Returns whether the LSNs before an earlier stretch mean the same in this one, as after a failover or an upgrade.
    fn descends_from(&self, earlier: &Self) -> bool {
        self.last.position.history.system_id == earlier.last.position.history.system_id
            || self.lsns().start() > earlier.lsns().end()
    }

    /// Describes what the bound means in this stretch, beginning with the position that says so.
    fn meaning(&self) -> String {
        let time = |event: Sample| headers::commit_time(event.commit_time).unwrap_or_default();
        match self.hit {
            Some((hit, _)) => format!("{} (committed {})", hit.position, time(hit)),
            None => {
                let after = Position { ordinal: self.last.position.ordinal.saturating_add(1), ..self.last.position };
                format!("{after} (after the last event, of {})", time(self.last))
            }
        }
    }
}

impl Locator {
    /// Begins without events.
    #[must_use]
    pub fn new(bound: Bound) -> Self {
        Self { bound, stretches: Vec::new(), last_sequence: 0 }
    }

    /// Takes the next event, unless it has had that sequence. Leave out dead letters that have returned: they are not in
    /// the order of the commits.
    pub fn add(&mut self, event: Sample) {
        if event.sequence <= self.last_sequence {
            return;
        }
        let seen = (event, std::mem::replace(&mut self.last_sequence, event.sequence));
        let hit = (!self.bound.is_after(&event.position)).then_some(seen);
        let has_commit = event.position.commit_lsn == self.bound.lsn();
        let own = self.stretches.iter_mut().rfind(|stretch| stretch.last.position.history == event.position.history);
        match own.filter(|stretch| !stretch.went_back(&event)) {
            Some(stretch) => {
                stretch.hit = stretch.hit.or(hit);
                stretch.has_commit |= has_commit;
                if stretch.last.position.at_or_before(&event.position) {
                    stretch.last = event;
                }
            }
            None => self.stretches.push(Stretch { first: seen, hit, last: event, has_commit }),
        }
    }

    /// Returns the first event that it has taken.
    #[must_use]
    pub fn first(&self) -> Option<Sample> {
        self.stretches.first().map(|stretch| stretch.first.0)
    }

    /// Returns the rank of any event among those that it has taken.
    #[must_use]
    pub fn rank(&self, sequence: u64, position: &Position) -> Rank {
        let has = |stretch: &Stretch| stretch.last.position.history == position.history && stretch.first.1 < sequence;
        let stretch = self.stretches.iter().rposition(has).unwrap_or(0);
        Rank { stretch, place: (position.commit_lsn, position.ordinal) }
    }

    /// Says where the bound is.
    ///
    /// # Errors
    ///
    /// An LSN fits several histories, or a position belongs to none of them.
    pub fn locate(&self) -> Result<Located, Fault> {
        let rank = match self.bound {
            _ if self.stretches.is_empty() => Rank { stretch: 0, place: self.bound.place() },
            Bound::Lsn(lsn) => Rank { stretch: self.stretch_of(lsn)?, place: (lsn, 0) },
            Bound::Position(position) => self.rank_of(position)?,
        };
        let own = self.stretches.get(rank.stretch);
        let own = own.and_then(|own| if rank.place == self.bound.place() { own.hit } else { Some(own.first) });
        let next = own.or_else(|| self.stretches.get(rank.stretch + 1).map(|later| later.first));
        let previous = next.map_or(self.last_sequence, |(_, previous)| previous);
        Ok(Located { rank, next: next.map(|(event, _)| event.sequence), previous })
    }

    fn stretch_of(&self, lsn: Lsn) -> Result<usize, Fault> {
        let all = || self.stretches.iter().enumerate();
        let mut fitting: Vec<_> = all().filter(|(_, stretch)| stretch.lsns().contains(&lsn)).collect();
        if fitting.is_empty() {
            // It is before the events of a history, or after those of the present one.
            fitting.extend(all().filter(|(_, stretch)| stretch.hit.is_some()));
            let begins = |index: usize| match index.checked_sub(1).map(|before| &self.stretches[before]) {
                Some(before) => before.hit.is_none() || !self.stretches[index].descends_from(before),
                None => true,
            };
            fitting.retain(|(index, _)| begins(*index));
            fitting.extend(all().next_back().filter(|(_, last)| last.hit.is_none()));
        }
        match fitting[..] {
            _ if lsn == Lsn::ZERO => Ok(0),
            [(index, _)] => Ok(index),
            _ => {
                let what = format!(
                    "LSN {lsn} fits {} histories of the database, which was restored, moved or has failed over",
                    fitting.len()
                );
                let meanings: Vec<String> = fitting.iter().map(|(_, stretch)| stretch.meaning()).collect();
                let hint = format!("give a whole Waljet-Position instead of the LSN: {}", meanings.join(" or "));
                Err(Fault::new(POSITION_UNCLEAR, what).hint(hint))
            }
        }
    }

    fn rank_of(&self, position: Position) -> Result<Rank, Fault> {
        let Position { history, commit_lsn, ordinal } = position;
        let all = || self.stretches.iter().enumerate();
        let own = || all().filter(|(_, stretch)| stretch.last.position.history == history);
        let found = own().find(|(_, stretch)| stretch.has_commit);
        let found = found.or_else(|| own().find(|(_, stretch)| stretch.hit.is_some())).or_else(|| own().next_back());
        if let Some((stretch, _)) = found {
            return Ok(Rank { stretch, place: (commit_lsn, ordinal) });
        }
        // The events of its own timeline have expired, so all events of a later one come after it.
        let is_later = |stretch: &Stretch| {
            let found = stretch.last.position.history;
            found.system_id == history.system_id && found.timeline > history.timeline
        };
        let later = self.stretches.iter().position(is_later);
        later.map(|stretch| Rank { stretch, place: (Lsn::ZERO, 0) }).ok_or_else(|| {
            let what = format!("position {position} belongs to the history {history}, of which no event is kept");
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
            locator.add(Sample { sequence: sequence.into(), position: position.parse().unwrap(), commit_time });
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

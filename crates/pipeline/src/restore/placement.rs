//! Decides whether a durable consumer can continue where it was after its stream has lost events, and what it receives
//! again if it cannot. The dry run, the repair and a relay that repairs on its own all ask [`place`].

use std::fmt;
use std::ops::RangeInclusive;

/// How many subjects of other publishers an obstacle names.
const NAMED_SUBJECTS: usize = 3;

/// Which sequences the lost events get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sequences {
    /// A refill gives them their old ones.
    Old,
    /// They get new ones, and the journal knows the old ones.
    New,
    /// They get new ones, and nothing knows the old ones, as in a catch-up from the tables.
    Unknown,
    /// The stream removes consumed messages, so they are not published again.
    Consumed,
}

/// What a stream has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamLoss {
    /// Which sequences the lost events get.
    pub sequences: Sequences,
    /// The first sequence whose event can come back.
    pub floor: u64,
    /// The sequence of the last event that is still in its place, or 0.
    pub intact_to: u64,
}

/// What is known about a recorded consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerFacts {
    /// Its ack floor before the loss.
    pub acknowledged: u64,
    /// Its ack floor now; 0 if it does not exist.
    pub reached: u64,
    /// The first sequence that its settings allow.
    pub start: u64,
    /// Why NATS cannot set its position; `None` if it can.
    pub immovable: Option<String>,
    /// The subjects of other publishers that its filters match, each with its first sequence after the intact events.
    pub foreign: Vec<(u64, String)>,
}

/// Where a consumer continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placement {
    /// It needs no position, because the next event that the stream has for it is the right one.
    AsItIs,
    /// It is moved to the sequence after its recorded ack floor.
    AtOldSequence,
    /// It is moved to the new sequence of its first unacknowledged event.
    AtNewSequence,
    /// It cannot be moved, so it receives the events that had these sequences again.
    Repeats(RangeInclusive<u64>, Obstacle),
}

/// Why a consumer cannot be moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// NATS cannot or may not move it, for this reason.
    Immovable(String),
    /// It would skip the messages of other publishers on these subjects.
    ForeignMessages(Vec<String>),
    /// Its settings make it begin at this old sequence.
    FixedStart(u64),
    /// See [`Sequences::Unknown`].
    UnknownSequences,
}

impl StreamLoss {
    /// Returns whether the events up to an ack floor have their old sequences after the repair.
    #[must_use]
    pub fn keeps(&self, acknowledged: u64) -> bool {
        self.sequences == Sequences::Old || acknowledged <= self.intact_to
    }
}

/// Decides where a consumer continues.
#[must_use]
pub fn place(consumer: &ConsumerFacts, loss: &StreamLoss) -> Placement {
    let ConsumerFacts { acknowledged, reached, start, .. } = *consumer;
    let keeps = loss.keeps(acknowledged);
    let first_repeated = loss.floor.max(1 + if keeps { reached } else { reached.min(loss.intact_to) });
    let skipped = consumer.foreign.iter().filter(|(sequence, _)| !keeps || *sequence <= acknowledged);
    let skipped: Vec<String> = skipped.map(|(_, subject)| subject.clone()).collect();
    let obstacle = match &consumer.immovable {
        _ if loss.sequences == Sequences::Consumed => return Placement::AsItIs,
        _ if loss.sequences != Sequences::Old && start > loss.intact_to + 1 => Obstacle::FixedStart(start),
        _ if first_repeated > acknowledged => return Placement::AsItIs,
        _ if !keeps && loss.sequences == Sequences::Unknown => Obstacle::UnknownSequences,
        _ if !skipped.is_empty() => Obstacle::ForeignMessages(skipped),
        Some(why) => Obstacle::Immovable(why.clone()),
        None if keeps => return Placement::AtOldSequence,
        None => return Placement::AtNewSequence,
    };
    Placement::Repeats(first_repeated..=acknowledged, obstacle)
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Immovable(why) => f.write_str(why),
            Self::ForeignMessages(subjects) => {
                let named = subjects[..subjects.len().min(NAMED_SUBJECTS)].join(", ");
                let more = if subjects.len() > NAMED_SUBJECTS { " and more" } else { "" };
                write!(f, "moving it would skip the messages of another publisher on {named}{more}")
            }
            Self::FixedStart(start) => {
                write!(f, "the events get new sequences, and its settings make it skip those before {start}")
            }
            Self::UnknownSequences => f.write_str("the events get new sequences, and no journal has their old ones"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Placement::{AsItIs, AtNewSequence, AtOldSequence, Repeats};
    use super::Sequences::{Consumed, New, Old, Unknown};
    use super::*;

    #[test]
    fn a_consumer_is_moved_only_if_it_skips_nothing_that_it_has_not_acknowledged() {
        let at = |acknowledged, reached| ConsumerFacts { acknowledged, reached, ..ConsumerFacts::default() };
        let immovable = |reached| ConsumerFacts { immovable: Some("old".into()), ..at(20, reached) };
        let beside = |sequence| ConsumerFacts { foreign: vec![(sequence, "audit".into())], ..at(20, 0) };
        let foreign = || Repeats(5..=20, Obstacle::ForeignMessages(vec!["audit".into()]));
        // The journal begins at 5. Each row has the last intact sequence.
        let table = [
            (at(20, 0), Old, 0, AtOldSequence),
            (at(20, 20), Old, 10, AsItIs),
            (at(20, 8), Old, 10, AtOldSequence),
            (at(4, 0), New, 0, AsItIs),
            (at(20, 0), New, 0, AtNewSequence),
            (at(20, 20), New, 10, AtNewSequence),
            (at(9, 9), New, 10, AsItIs),
            (at(9, 6), Unknown, 10, AtOldSequence),
            (at(20, 20), Unknown, 10, Repeats(11..=20, Obstacle::UnknownSequences)),
            (immovable(0), Consumed, 0, AsItIs),
            (immovable(20), Old, 10, AsItIs),
            (immovable(8), Old, 10, Repeats(9..=20, Obstacle::Immovable("old".into()))),
            (beside(21), Old, 0, AtOldSequence),
            (beside(1), Old, 0, foreign()),
            (beside(21), New, 0, foreign()),
            (ConsumerFacts { start: 7, ..at(20, 0) }, Old, 0, AtOldSequence),
            (ConsumerFacts { start: 7, ..at(20, 0) }, New, 0, Repeats(5..=20, Obstacle::FixedStart(7))),
        ];
        for (consumer, sequences, intact_to, expected) in table {
            let loss = StreamLoss { sequences, floor: 5, intact_to };
            assert_eq!(place(&consumer, &loss), expected, "{consumer:?} {loss:?}");
        }
    }
}

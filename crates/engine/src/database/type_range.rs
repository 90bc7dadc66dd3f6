//! Sets of events: those that a type covers, and those that a backfill gives.
//!
//! Times are microseconds since 2000. Other versions read these structures as JSON, so members are only added.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use waljet_event::matches_pattern;

use super::facts::EventFacts;

/// Some events of one type or pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TypeRange {
    /// The type or pattern.
    pub pattern: String,
    /// Those that were committed from then on; `None` for all.
    pub since: Option<i64>,
    /// The cluster in which the type was declared, a space, and the oldest transaction that had not ended then.
    pub oldest_transaction: Option<String>,
    /// Also those after this sequence, whenever they were committed.
    pub counts_after: Option<u64>,
    /// None up to this sequence, since the owner has decided about those before it knew the type.
    pub known_after: Option<u64>,
    /// Only those of this tenant.
    pub tenant: Option<String>,
    /// When the type was dropped. That ends the range only after an owner has noticed it.
    pub dropped_at: Option<i64>,
    /// When that was, and up to which sequence the stream had been read.
    pub noticed: Option<(i64, u64)>,
    /// None that this backfill had yet to find when the type was dropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancelled: Option<Box<Backfill>>,
    /// None with these sequences: a backfill had given them, and they had had no effect when the type was dropped.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub taken_back: BTreeSet<u64>,
}

/// Gives a type the events that the consumer has passed over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backfill {
    /// Which events are asked for. Until it has started, `since` is only that of the command.
    #[serde(flatten)]
    pub wanted: TypeRange,
    /// What was covered at its start, and what an operator has skipped.
    pub except: Vec<TypeRange>,
    /// Whether the new events of the type wait for it, since none of them has been processed yet.
    pub holds_new_events: bool,
    /// From when the type counted before its start. Older events after its last sequence wait for it.
    pub counted_since: Option<i64>,
    /// It has given its events up to this sequence.
    pub after: u64,
    /// Its last sequence; `None` until it has started. The consumer reads the later events itself.
    pub to: Option<u64>,
}

impl TypeRange {
    /// Returns the events of a type from a time on.
    pub fn new(pattern: impl Into<String>, since: Option<i64>) -> Self {
        Self { pattern: pattern.into(), since, ..Self::default() }
    }

    /// Returns whether an event is among them.
    pub fn covers(&self, event: &EventFacts<'_>) -> bool {
        let was_read = |(noticed_at, read_to)| event.time.at <= noticed_at && event.sequence <= read_to;
        matches_pattern(&self.pattern, event.kind)
            && self.tenant.as_deref().is_none_or(|own| Some(own) == event.tenant)
            && self.known_after < Some(event.sequence)
            && self.counts_from(self.since, event)
            && (self.noticed.is_none_or(was_read) || Some(event.time.at) <= self.dropped_at)
            && !self.taken_back.contains(&event.sequence)
            && !self.cancelled.as_ref().is_some_and(|backfill| backfill.will_give(event))
    }

    /// Returns whether an event is new enough, if the type counts from this time.
    pub(super) fn counts_from(&self, since: Option<i64>, event: &EventFacts<'_>) -> bool {
        since.is_none_or(|since| event.time.may_be_since(since, self.oldest_transaction.as_deref()))
            || self.counts_after.is_some_and(|after| after < event.sequence)
    }
}

impl Backfill {
    /// Returns whether it has started, and has a part of the stream left to search.
    pub fn is_searching(&self) -> bool {
        Some(self.after) < self.to
    }

    /// Returns whether it has started, and has yet to give this event.
    pub(super) fn will_give(&self, event: &EventFacts<'_>) -> bool {
        self.after < event.sequence
            && Some(event.sequence) <= self.to
            && self.wanted.covers(event)
            && !self.except.iter().any(|range| range.covers(event))
    }
}

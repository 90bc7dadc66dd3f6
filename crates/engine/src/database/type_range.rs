//! Describes sets of events without listing them: the events that a consumer's declared type covers, and the events
//! that a *backfill* delivers. A type covers only the events committed since its declaration, and a backfill delivers
//! the earlier ones.
//!
//! A backfill must not deliver an event that a handler has already had. So when an operator *drops* a type, its range
//! is kept as a record of what it covered. The drop takes effect only when the *owner*, the process that runs the
//! consumer, notices it.
//!
//! Times are microseconds since 2000. Other versions read these structures as JSON, so fields may only be added.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use waljet_event::matches_pattern;

use super::facts::EventFacts;

/// A set of events of one type or pattern. Each field narrows or widens the set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TypeRange {
    /// The type or pattern.
    pub pattern: String,
    /// Includes the events committed at or after this time; `None` includes all.
    pub since: Option<i64>,
    /// The cluster in which the type was declared, a space, and the oldest transaction that had not ended then. It
    /// decides about events whose commit time is unknown.
    pub oldest_transaction: Option<String>,
    /// The events after this sequence are included too, whenever they were committed.
    pub counts_after: Option<u64>,
    /// Excludes the events up to this sequence, because the owner passed them before it knew the type.
    pub known_after: Option<u64>,
    /// Includes only the events of this tenant.
    pub tenant: Option<String>,
    /// When the type was dropped. The drop ends the range only after an owner has noticed it.
    pub dropped_at: Option<i64>,
    /// When an owner noticed the drop, and up to which sequence it had read the stream.
    pub noticed: Option<(i64, u64)>,
    /// Excludes the events that this backfill had yet to find when the type was dropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancelled: Option<Box<Backfill>>,
    /// Excludes these sequences: a backfill had stored their events, which were still unprocessed when the type was
    /// dropped.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub taken_back: BTreeSet<u64>,
}

/// A backfill, which delivers the events of a type that the consumer has already passed over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backfill {
    /// The requested events. Until the backfill has started, `since` is only the time that the command specified.
    #[serde(flatten)]
    pub wanted: TypeRange,
    /// The events to leave out: those already covered when the backfill started, and those that an operator has
    /// skipped.
    pub except: Vec<TypeRange>,
    /// Whether new events of the type wait for the backfill, because none of them has been processed yet.
    pub holds_new_events: bool,
    /// Whether the dispatcher has requested it, for a type that is new. New events then wait however long it takes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_automatic: bool,
    /// The time from which the type applied before the backfill started. Older events after the backfill's last
    /// sequence wait for the backfill.
    pub counted_since: Option<i64>,
    /// The backfill has delivered its events up to this sequence.
    pub after: u64,
    /// The backfill's last sequence; `None` until it has started. The consumer reads later events from the stream as
    /// usual.
    pub to: Option<u64>,
}

impl TypeRange {
    /// Returns the events of a type from a time on.
    pub fn new(pattern: impl Into<String>, since: Option<i64>) -> Self {
        Self { pattern: pattern.into(), since, ..Self::default() }
    }

    /// Returns whether the range includes an event.
    pub fn covers(&self, event: &EventFacts<'_>) -> bool {
        matches_pattern(&self.pattern, event.kind)
            && self.tenant.as_deref().is_none_or(|only_tenant| Some(only_tenant) == event.tenant)
            && self.known_after.is_none_or(|known_after| known_after < event.sequence)
            && self.counts_from(self.since, event)
            && self.precedes_drop(event)
            && !self.taken_back.contains(&event.sequence)
            && !self.cancelled.as_ref().is_some_and(|backfill| backfill.will_give(event))
    }

    /// Returns whether an event was read before the owner noticed the drop of the type, or was committed before the
    /// drop. This is true for all events until an owner has noticed a drop.
    fn precedes_drop(&self, event: &EventFacts<'_>) -> bool {
        let Some((noticed_at, read_to)) = self.noticed else { return true };
        let was_read_before_notice = event.time.at <= noticed_at && event.sequence <= read_to;
        was_read_before_notice || self.dropped_at.is_some_and(|dropped_at| event.time.at <= dropped_at)
    }

    /// Returns whether an event is new enough for a type that applies from `since`.
    pub(super) fn counts_from(&self, since: Option<i64>, event: &EventFacts<'_>) -> bool {
        since.is_none_or(|since| event.time.may_be_since(since, self.oldest_transaction.as_deref()))
            || self.counts_after.is_some_and(|after| after < event.sequence)
    }
}

impl Backfill {
    /// Returns whether the backfill has started, and has a part of the stream left to scan.
    pub fn is_searching(&self) -> bool {
        self.to.is_some_and(|to| self.after < to)
    }

    /// Returns whether the backfill has started, and has yet to deliver this event.
    pub(super) fn will_give(&self, event: &EventFacts<'_>) -> bool {
        self.after < event.sequence
            && self.to.is_some_and(|to| event.sequence <= to)
            && self.wanted.covers(event)
            && !self.except.iter().any(|range| range.covers(event))
    }
}

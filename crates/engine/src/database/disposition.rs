//! Decides whether a consumer receives an event, and if not, why. The dispatcher acts on the result, and commands only
//! count or print it.
//!
//! A consumer declares the event types that it wants. Each type *covers* the matching events that were committed since
//! its declaration. A *backfill* delivers the type's earlier events: an operator requests it, and the dispatcher starts
//! it by moving the type's start time back. A type can also be *dropped*, and is then kept among the `former_types`.
//!
//! For an event that is still ahead of the consumer's position, the result is a prediction. For an event that the
//! consumer has passed, it is reconstructed from these declarations, because no record is kept for each event.

use waljet_event::filter::covers;
use waljet_event::matches_pattern;
use waljet_stream::Event;

use super::facts::{CommitTime, EventFacts, RelativePosition};
use super::skip::Skip;
use super::subscription::{Subscription, TypeState};
use super::type_range::TypeRange;
use crate::rules::{Arrived, Position};

/// What a consumer does, or has done, with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventDisposition<'a> {
    /// A handler receives the event. If the consumer has passed the event and it has no row, it was processed.
    Wanted,
    /// A handler receives the event when a backfill reaches it.
    AwaitsBackfill {
        /// `false` while that backfill is only a request.
        has_started: bool,
    },
    /// An operator has skipped the event. When the consumer reaches it, it is stored as discarded.
    Skipped(&'a Skip),
    /// The event was committed before this type was declared. A backfill can deliver it.
    TooOld(&'a TypeState),
    /// This range covered the event, and was dropped. There is no record of whether the event was processed before the
    /// drop.
    Dropped(&'a TypeRange),
    /// The event matches none of the consumer's types.
    OtherType,
    /// The event matches none of the consumer's subjects.
    OtherSubject,
    /// The message matches a type, but is a delete marker of NATS, or a copy from a `waljet replay` that the consumer
    /// has not accepted.
    Ignored,
}

impl EventDisposition<'_> {
    /// Returns whether a handler gets the event, now or later.
    pub fn is_for_handler(self) -> bool {
        matches!(self, Self::Wanted | Self::AwaitsBackfill { .. })
    }
}

impl Subscription {
    /// Classifies any message of the stream.
    pub fn disposition_of(&self, event: &Event, position: Position, place: RelativePosition) -> EventDisposition<'_> {
        if !self.subjects.is_empty() && !self.subjects.iter().any(|filter| covers(filter, event.subject())) {
            return EventDisposition::OtherSubject;
        }
        self.disposition(&EventFacts {
            sequence: position.sequence,
            kind: &event.full_type(),
            tenant: event.tenant_id().as_deref(),
            time: CommitTime::of(event, position.stored_at),
            is_ignored: Arrived::is_ignored(event, &self.replays),
            place,
        })
    }

    /// Classifies a message that is known to match one of the consumer's subjects.
    pub fn disposition(&self, event: &EventFacts<'_>) -> EventDisposition<'_> {
        self.disposition_among(
            || self.types.iter().filter(|declared| matches_pattern(&declared.range.pattern, event.kind)),
            event,
        )
    }

    /// Like [`Self::disposition`], for a caller that has an index of the types. `matching` yields the types whose
    /// patterns match the event's type.
    pub fn disposition_among<'a, I: Iterator<Item = &'a TypeState>>(
        &'a self,
        matching: impl Fn() -> I,
        event: &EventFacts<'_>,
    ) -> EventDisposition<'a> {
        // An event is covered if a declared type applies to it. If it is not, and no requested backfill reaches it
        // either, no handler gets it, and the result only names the reason.
        let is_covered = matching().any(|declared| declared.range.counts_from(declared.range.since, event));
        let dropped = || self.former_types.iter().find(|range| range.covers(event)).map(EventDisposition::Dropped);
        if !is_covered && !matching().any(|declared| self.has_requested_backfill(declared, event)) {
            let earliest_type = || matching().min_by_key(|declared| declared.range.since);
            return dropped()
                .or_else(|| earliest_type().map(EventDisposition::TooOld))
                .unwrap_or(EventDisposition::OtherType);
        }
        let default_disposition =
            if is_covered { EventDisposition::Wanted } else { EventDisposition::AwaitsBackfill { has_started: false } };
        if event.is_ignored {
            EventDisposition::Ignored
        } else if event.place == RelativePosition::Ahead {
            // The consumer has yet to reach the event, so only an operator's skip can keep it from a handler.
            self.skips.iter().find(|skip| skip.covers(event)).map_or(default_disposition, EventDisposition::Skipped)
        } else if matching().flat_map(|declared| &declared.backfill).any(|backfill| backfill.will_give(event)) {
            // The consumer has passed the event, but a running backfill has yet to reach it.
            EventDisposition::AwaitsBackfill { has_started: true }
        } else if matching().any(|declared| declared.range.counts_from(declared.declared_at(), event)) {
            // The consumer has passed the event, and a type covered it even without a backfill.
            EventDisposition::Wanted
        } else {
            // Only a backfill can deliver this event, and a backfill leaves out the events that a dropped type covered.
            dropped().unwrap_or(default_disposition)
        }
    }

    /// Returns whether a type has a backfill that has not started yet, and reaches back to an event.
    fn has_requested_backfill(&self, declared: &TypeState, event: &EventFacts<'_>) -> bool {
        let request = declared.backfill.as_ref().filter(|backfill| backfill.to.is_none());
        request.is_some_and(|request| declared.range.counts_from(self.earliest(request.wanted.since), event))
    }
}

//! Whether a consumer gets an event. The dispatcher acts on this answer, and commands only count or print it.

use waljet_event::filter::covers;
use waljet_event::matches_pattern;
use waljet_stream::Event;

use super::facts::{CommitTime, EventFacts, Place};
use super::skip::Skip;
use super::subscription::{Subscription, TypeState};
use super::type_range::TypeRange;
use crate::rules::{Arrived, Position};

/// What a consumer does, or has done, with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict<'a> {
    /// A handler gets it. If it is behind the consumer and has no row, it has had its effect.
    Wanted,
    /// A handler gets it when a backfill has come to it.
    AwaitsBackfill {
        /// `false` while that backfill is only a request.
        has_started: bool,
    },
    /// An operator has given it up. It gets a row that says so when the consumer comes to it.
    Skipped(&'a Skip),
    /// It is older than this type. A backfill can give it.
    TooOld(&'a TypeState),
    /// This range has covered it, and was given up. Nothing says whether the event has had its effect before that.
    Dropped(&'a TypeRange),
    /// It has none of the consumer's types.
    OtherType,
    /// It has none of the consumer's subjects.
    OtherSubject,
    /// It has one of the types, but is a marker, or a copy by a replay that the consumer has not accepted.
    Ignored,
}

impl Verdict<'_> {
    /// Returns whether a handler gets the event, now or later.
    pub fn is_for_handler(self) -> bool {
        matches!(self, Self::Wanted | Self::AwaitsBackfill { .. })
    }
}

impl Subscription {
    /// Judges any message of the stream.
    pub fn verdict_on(&self, event: &Event, position: Position, place: Place) -> Verdict<'_> {
        if !self.subjects.is_empty() && !self.subjects.iter().any(|filter| covers(filter, event.subject())) {
            return Verdict::OtherSubject;
        }
        self.verdict(&EventFacts {
            sequence: position.sequence,
            kind: &event.full_type(),
            tenant: event.tenant_id().as_deref(),
            time: CommitTime::of(event, position.stored_at),
            is_ignored: Arrived::is_ignored(event, &self.replays),
            place,
        })
    }

    /// Judges a message that has one of the consumer's subjects.
    pub fn verdict(&self, event: &EventFacts<'_>) -> Verdict<'_> {
        self.verdict_among(|| self.types.iter().filter(|own| matches_pattern(&own.range.pattern, event.kind)), event)
    }

    /// The same for a caller that has an index. `matching` gives the types whose patterns match that of the event.
    pub fn verdict_among<'a, I: Iterator<Item = &'a TypeState>>(
        &'a self,
        matching: impl Fn() -> I,
        event: &EventFacts<'_>,
    ) -> Verdict<'a> {
        let counts = matching().any(|own| own.range.counts_from(own.range.since, event));
        let dropped = || self.former_types.iter().find(|range| range.covers(event)).map(Verdict::Dropped);
        if !counts && !matching().any(|own| self.is_requested(own, event)) {
            let first = || matching().min_by_key(|own| own.range.since);
            return dropped().or_else(|| first().map(Verdict::TooOld)).unwrap_or(Verdict::OtherType);
        }
        let given = if counts { Verdict::Wanted } else { Verdict::AwaitsBackfill { has_started: false } };
        if event.is_ignored {
            Verdict::Ignored
        } else if event.place == Place::Ahead {
            self.skips.iter().find(|skip| skip.covers(event)).map_or(given, Verdict::Skipped)
        } else if matching().flat_map(|own| &own.backfill).any(|backfill| backfill.will_give(event)) {
            Verdict::AwaitsBackfill { has_started: true }
        } else if matching().any(|own| own.range.counts_from(own.declared_at(), event)) {
            Verdict::Wanted
        } else {
            // A backfill leaves out what a former type has covered.
            dropped().unwrap_or(given)
        }
    }

    /// Returns whether a type has a backfill that has not started yet, and reaches back to an event.
    fn is_requested(&self, own: &TypeState, event: &EventFacts<'_>) -> bool {
        let request = own.backfill.as_ref().filter(|backfill| backfill.to.is_none());
        request.is_some_and(|request| own.range.counts_from(self.earliest(request.wanted.since), event))
    }
}

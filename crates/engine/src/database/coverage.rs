//! Which events the present and former types of a consumer cover. It has passed over all others.
//!
//! An event that was processed, skipped or discarded had a type that covered it, so none of those needs a record of its
//! own. Times are microseconds since 2000. Other versions read these structures as JSON, so members are only added.

use serde::{Deserialize, Serialize};
use waljet_event::{matches_pattern, patterns_overlap};
use waljet_stream::{Event, WrittenRow};

use super::DeclaredType;
use crate::rules::{Arrived, Position};

/// The types that a consumer has and has had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Coverage {
    /// Its declared types, in the order of their patterns.
    pub types: Vec<TypeState>,
    /// Those that were dropped.
    pub former_types: Vec<TypeRange>,
    /// Set if the consumer is older than this record, or has read the stream itself. An earlier event is *in doubt*: an
    /// unknown type or subject may have covered it.
    pub recorded_since: Option<i64>,
}

/// A row of `waljet.consumer_type`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct TypeState {
    /// What it covers.
    pub range: TypeRange,
    /// Its unfinished backfill.
    pub backfill: Option<Backfill>,
    /// Whether the dispatcher has yet to look for [`SkippedEvents`].
    pub needs_check: bool,
}

/// Some events of one type or pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TypeRange {
    /// The type or pattern.
    pub pattern: String,
    /// Those that were committed from then on; `None` for all.
    pub since: Option<i64>,
    /// As in [`DeclaredType::with_oldest_transaction`].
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

/// The first events of a type, which were committed shortly before its declaration and were passed over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedEvents {
    /// When the first one was committed.
    pub since: i64,
    /// Whether that was before [`Coverage::recorded_since`].
    pub is_in_doubt: bool,
}

/// An event that the consumer may have passed over.
#[derive(Debug)]
pub struct EarlierEvent<M> {
    /// The event, as the owner reads it.
    pub arrived: Arrived<M>,
    /// The time of its commit, or of its row.
    pub time: i64,
    /// Its row, if a catch-up has published it.
    pub row: Option<WrittenRow>,
}

impl Coverage {
    /// The condition that the tables have the record.
    pub const EXISTS: &str = "EXISTS (SELECT FROM pg_attribute
        WHERE attrelid = 'waljet.consumer_type'::regclass AND attname = 'backfill' AND NOT attisdropped)";

    /// The expression for the JSON of declaration `d`.
    pub const JSON: &str = "json_build_object('former_types', d.former_types,
        'recorded_since', (extract(epoch FROM d.recorded_since - '2000-01-01 00:00+00') * 1e6)::bigint,
        'types', ARRAY(
            SELECT json_build_object('backfill', backfill, 'needs_check', needs_check, 'range', json_build_object(
                'pattern', pattern, 'counts_after', counts_after, 'oldest_transaction', oldest_transaction,
                'since', (extract(epoch FROM since - '2000-01-01 00:00+00') * 1e6)::bigint))
            FROM waljet.consumer_type WHERE name = d.name ORDER BY pattern))::text";

    /// Returns the unfinished backfills.
    pub fn backfills(&self) -> impl Iterator<Item = &Backfill> {
        self.types.iter().filter_map(|state| state.backfill.as_ref())
    }

    /// Returns the times of the drops that no owner has noticed yet.
    pub fn unnoticed_drops(&self) -> Vec<i64> {
        self.former_types.iter().filter(|range| range.noticed.is_none()).filter_map(|range| range.dropped_at).collect()
    }

    /// Returns whether a present or former type covers an event.
    pub fn covers<M>(&self, event: &EarlierEvent<M>) -> bool {
        self.ranges().any(|range| range.covers(event))
    }

    /// Returns the time from which a backfill gives events, if it was asked for this one. `None` is the beginning.
    pub fn earliest(&self, asked: Option<i64>) -> Option<i64> {
        match self.recorded_since {
            Some(recorded) => asked.or(Some(recorded)),
            // The first types of a consumer have a time only with `start="new"`, which excludes all earlier events.
            None => asked.max(self.ranges().map(|range| range.since).min().flatten()),
        }
    }

    /// Starts the backfill of a type. The type covers all its events from now on, so no other backfill gives them again.
    pub fn start_backfill(&mut self, request: &Backfill, to: u64) {
        let pattern = &request.wanted.pattern;
        let since = self.earliest(request.wanted.since);
        let covered = self.ranges().filter(|range| patterns_overlap(&range.pattern, pattern));
        let except = covered.chain(&request.except).cloned().collect();
        let Some(state) = self.types.iter_mut().find(|state| state.range.pattern == *pattern) else { return };
        let range = &mut state.range;
        let may_have_events = range.known_after.take().is_some() || since < range.since;
        let counted_since = range.since;
        range.since = range.since.min(since);
        state.backfill = Some(Backfill {
            wanted: TypeRange { since, counts_after: None, ..range.clone() },
            except,
            holds_new_events: request.holds_new_events,
            counted_since,
            after: if may_have_events { 0 } else { to },
            to: Some(to),
        });
    }

    fn ranges(&self) -> impl Iterator<Item = &TypeRange> {
        self.types.iter().map(|state| &state.range).chain(&self.former_types)
    }
}

impl TypeRange {
    /// Returns the events of a type from a time on.
    pub fn new(pattern: impl Into<String>, since: Option<i64>) -> Self {
        Self { pattern: pattern.into(), since, ..Self::default() }
    }

    /// Returns whether an event is among them.
    pub fn covers<M>(&self, event: &EarlierEvent<M>) -> bool {
        let Arrived { position: Position { sequence, .. }, kind, tenant, .. } = &event.arrived;
        let was_read = |(noticed_at, read_to)| event.time <= noticed_at && *sequence <= read_to;
        matches_pattern(&self.pattern, kind)
            && self.tenant.as_deref().is_none_or(|own| Some(own) == tenant.as_deref())
            && self.known_after < Some(*sequence)
            && (self.is_new_enough(event) || self.counts_after.is_some_and(|after| after < *sequence))
            && (self.noticed.is_none_or(was_read) || Some(event.time) <= self.dropped_at)
    }

    fn is_new_enough<M>(&self, event: &EarlierEvent<M>) -> bool {
        let oldest = self.oldest_transaction.as_deref().unwrap_or_default();
        let declared = || DeclaredType::new("", self.since).with_oldest_transaction(oldest);
        self.since <= Some(event.time) || event.row.is_some_and(|row| declared().may_be_outlasted_by(row))
    }
}

impl Backfill {
    /// Returns whether it has started, and has a part of the stream left to search.
    pub fn is_searching(&self) -> bool {
        Some(self.after) < self.to
    }

    /// Returns whether it has yet to give this event.
    pub fn will_give<M>(&self, event: &EarlierEvent<M>) -> bool {
        let sequence = event.arrived.position.sequence;
        self.after < sequence
            && Some(sequence) <= self.to
            && self.wanted.covers(event)
            && !self.except.iter().any(|range| range.covers(event))
    }
}

impl EarlierEvent<Event> {
    /// Describes a message for a consumer of workers that takes the copies of these replays.
    pub fn new(position: Position, event: Event, replays: &[String]) -> Self {
        let (time, row) = (DeclaredType::time_of(&[], &event, position.stored_at), WrittenRow::of(&event));
        Self { arrived: Arrived::of_event(position, event, replays).with_original_id(), time, row }
    }
}

//! A consumer's subscription: everything that decides which events it receives, and the SQL with which commands and the
//! owner (the process that runs the consumer) read that.
//!
//! A declared type covers the events committed since its declaration, and a *backfill* delivers its earlier events. A
//! *skip* is an operator's request to discard events unprocessed.
//!
//! An event that was processed, skipped or discarded was covered by a declared type, so it needs no record of its own.
//! The consumer has passed over all other events. Times are microseconds since 2000.

use serde::{Deserialize, Serialize};
use waljet_event::{matches_pattern, patterns_overlap};

use super::skip::Skip;
use super::type_range::{Backfill, TypeRange};

/// An event is *recent* if it was committed at most this long before a declaration.
pub const RECENT_MICROS: i64 = 3_600_000_000;

/// What a consumer has asked for, now and in the past.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    /// The subjects that the consumer reads. An owner leaves this empty, because NATS already filters by subject.
    pub subjects: Vec<String>,
    /// The declared types, sorted by pattern.
    pub types: Vec<TypeState>,
    /// The types that were dropped, and the parts of backfills that were skipped.
    pub former_types: Vec<TypeRange>,
    /// The time since which former types are recorded. Set if the consumer is older than that record, or has read the
    /// stream itself. An earlier event is *in doubt*: an unknown type or subject may have covered it.
    pub recorded_since: Option<i64>,
    /// The events that operators have skipped.
    pub skips: Vec<Skip>,
    /// The runs of `waljet replay` whose copies the consumer receives.
    pub replays: Vec<String>,
    /// The patterns that other consumers of the database declare or have dropped. Only a dispatcher reads them, and
    /// only while it decides about earlier events.
    pub of_others: Vec<String>,
}

/// A row of `waljet.consumer_type`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TypeState {
    /// The events that the type covers.
    pub range: TypeRange,
    /// The time from which the type applied before its first backfill.
    pub original_since: Option<i64>,
    /// Whether the type may really apply from an earlier time, because the database may have been restored.
    pub is_unsure: bool,
    /// The type's unfinished backfill.
    pub backfill: Option<Backfill>,
    /// Whether the dispatcher has yet to look for [`SkippedEvents`].
    pub needs_check: bool,
    /// Whether the dispatcher may start a backfill by itself: the type has had none, and no operator was asked about
    /// its earlier events.
    pub may_backfill: bool,
}

/// The first events of a type, which were committed shortly before its declaration and were passed over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedEvents {
    /// When the first one was committed.
    pub since: i64,
    /// Whether that was before [`Subscription::recorded_since`].
    pub is_in_doubt: bool,
}

/// Reading a subscription from the database. The JSON uses arrays: they are shorter than objects, and a missing value
/// is an error.
impl Subscription {
    /// The expression for the JSON of [`Subscription::of_others`], for declaration `d`. A former type without `since`
    /// only records that its consumer once read the stream itself.
    pub const OF_OTHERS: &str = "to_json(ARRAY(
        SELECT pattern FROM waljet.consumer_type WHERE name <> d.name
        UNION SELECT former ->> 'pattern' FROM waljet.consumer_declaration other,
            jsonb_array_elements(other.former_types) former
        WHERE other.name <> d.name AND former ? 'since' ORDER BY 1))::text";

    /// Returns the expression for the JSON of declaration `d`, whose position is `p`. The former types are included if
    /// the SQL condition `with_former_types` holds.
    ///
    /// The JSON is an array. Its first element has one array for each row of `waljet.consumer_type`, and the others
    /// come from the declaration. [`Subscription::decode`] names all elements, in order. A constant replaces a column of
    /// the declaration for which `is_readable` returns `false`, because a monitoring role has grants for only some.
    pub fn expression(is_readable: impl Fn(&str) -> bool, with_former_types: &str) -> String {
        let column = |name, otherwise| if is_readable(name) { name } else { otherwise };
        let micros = |time| format!("(extract(epoch FROM {time}::timestamptz - '2000-01-01 00:00+00') * 1e6)::bigint");
        // If the database's clock was set back, `since` is in the future, and new events would look too old for their
        // type. So `counts_after` then makes the type cover every event after the consumer's position.
        format!(
            "json_build_array(ARRAY(
                SELECT json_build_array(pattern, {since}, CASE WHEN since IS NOT NULL THEN oldest_transaction END,
                    CASE WHEN since > clock_timestamp() THEN least(counts_after, coalesce(p.done_to, 0))
                        ELSE counts_after END,
                    {original_since}, unsure_until = since IS TRUE, backfill, needs_check,
                    (backfill, original_since, skipped, unsure_until) IS NULL)
                FROM waljet.consumer_type WHERE name = d.name ORDER BY pattern),
                CASE WHEN {with_former_types} THEN {former_types} ELSE '[]'::jsonb END,
                {recorded_since}, accepted_gaps, {replays})::text",
            since = micros("since"),
            original_since = micros("original_since"),
            former_types = column("former_types", "'[]'"),
            recorded_since = micros(column("recorded_since", "NULL")),
            replays = column("replays", "'[]'::json"),
        )
    }

    /// Reads the result of [`Subscription::expression`].
    pub fn decode(json: &str) -> Result<Self, serde_json::Error> {
        let (rows, former_types, recorded_since, gaps, replays): (Vec<_>, _, _, Vec<_>, _) =
            serde_json::from_str(json)?;
        let mut types = Vec::with_capacity(rows.len());
        for row in rows {
            let (
                pattern,
                since,
                oldest_transaction,
                counts_after,
                original_since,
                is_unsure,
                backfill,
                needs_check,
                may_backfill,
            ) = row;
            let range = TypeRange { pattern, since, oldest_transaction, counts_after, ..TypeRange::default() };
            types.push(TypeState { range, original_since, is_unsure, backfill, needs_check, may_backfill });
        }
        let skips = Skip::among(&gaps);
        Ok(Self { types, former_types, recorded_since, skips, replays, ..Self::default() })
    }
}

impl Subscription {
    /// Returns a subscription to all events of these types.
    pub fn of_types<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Self {
        Self { types: patterns.into_iter().map(|pattern| TypeState::new(pattern, None)).collect(), ..Self::default() }
    }

    /// Returns the declared types and patterns.
    pub fn patterns(&self) -> impl Iterator<Item = &String> {
        self.types.iter().map(|declared| &declared.range.pattern)
    }

    /// Returns the unfinished backfills.
    pub fn backfills(&self) -> impl Iterator<Item = &Backfill> {
        self.types.iter().filter_map(|state| state.backfill.as_ref())
    }

    /// Returns the times of the drops that no owner has noticed yet.
    pub fn unnoticed_drops(&self) -> Vec<i64> {
        self.former_types.iter().filter(|range| range.noticed.is_none()).filter_map(|range| range.dropped_at).collect()
    }

    /// Returns another type that overlaps `pattern`, and so may miss events if the backfill of `pattern` were
    /// cancelled. The consumer's initial types are not candidates, because they have received all their events.
    pub fn sharer_of_backfill(&self, pattern: &str) -> Option<&String> {
        self.backfills().find(|backfill| backfill.wanted.pattern == pattern)?;
        let first = self.types.iter().map(TypeState::declared_at).min()?;
        let later_types = self.types.iter().filter(|other| other.declared_at() > first);
        later_types
            .map(|other| &other.range.pattern)
            .find(|other| *other != pattern && patterns_overlap(other, pattern))
    }

    /// Returns the events that a skip removes from the unfinished backfills.
    ///
    /// A backfill leaves out the events that a former type covered, because the consumer has had them. So the skipped
    /// events need no rows: each range is written as if it were a type that has been dropped.
    pub fn skipped_in_backfills(&self, skip: &Skip) -> Vec<TypeRange> {
        let skipped_range = |declared: &TypeState| {
            let backfill = declared.backfill.as_ref()?;
            let pattern = &declared.range.pattern;
            // A skip applies if one pattern includes the other, and then to the narrower one.
            let narrower = if matches_pattern(pattern, &skip.pattern) {
                &skip.pattern
            } else if matches_pattern(&skip.pattern, pattern) {
                pattern
            } else {
                return None;
            };
            Some(TypeRange {
                tenant: skip.tenant.clone(),
                known_after: Some(backfill.after),
                dropped_at: backfill.counted_since.or(declared.range.since),
                // As if the drop was noticed before any event was read, so that only `dropped_at` ends the range.
                noticed: Some((0, 0)),
                ..TypeRange::new(narrower, self.earliest(backfill.wanted.since))
            })
        };
        self.types.iter().filter_map(skipped_range).collect()
    }

    /// Returns the time from which a backfill really delivers events, given the time that was `asked` for. `None` means
    /// from the beginning.
    pub fn earliest(&self, asked: Option<i64>) -> Option<i64> {
        match self.recorded_since {
            Some(recorded) => asked.or(Some(recorded)),
            // No backfill goes further back than the consumer's earliest type. That type has a `since` only if the
            // consumer began with `start="new"`, which excludes all earlier events. `None` sorts before any time.
            None => asked.max(self.ranges().map(|range| range.since).min().flatten()),
        }
    }

    /// Returns the events of a declared type from an hour before its start time on, or `None` if no backfill can reach
    /// an event before that start time.
    pub fn recent_window(&self, declared: &TypeRange) -> Option<TypeRange> {
        let since = self.earliest(Some(declared.since?.saturating_sub(RECENT_MICROS)));
        (since < declared.since).then(|| TypeRange::new(&declared.pattern, since))
    }

    /// Returns whether another consumer declares this type, or has dropped it. Its handler may then have moved here.
    pub fn is_shared(&self, kind: &str) -> bool {
        self.of_others.iter().any(|pattern| matches_pattern(pattern, kind))
    }

    /// Starts the backfill of a type, up to sequence `to`. The type covers all its events from now on, so no other
    /// backfill delivers them again.
    pub fn start_backfill(&mut self, request: &Backfill, to: u64) {
        let pattern = &request.wanted.pattern;
        let since = self.earliest(request.wanted.since);
        // The backfill must leave out the events that the consumer has already had through another range.
        let covered = self.ranges().filter(|range| patterns_overlap(&range.pattern, pattern));
        let except = covered.chain(&request.except).cloned().collect();
        let Some(state) = self.types.iter_mut().find(|state| state.range.pattern == *pattern) else { return };
        let range = &mut state.range;
        // If the range does not grow, there is nothing to search for, and the backfill begins at its end.
        let may_have_events = range.known_after.take().is_some() || since < range.since;
        let counted_since = range.since;
        range.since = range.since.min(since);
        state.backfill = Some(Backfill {
            wanted: TypeRange { since, counts_after: None, ..range.clone() },
            except,
            holds_new_events: request.holds_new_events,
            is_automatic: request.is_automatic,
            counted_since,
            after: if may_have_events { 0 } else { to },
            to: Some(to),
        });
    }

    /// Returns the ranges of the declared and of the former types.
    fn ranges(&self) -> impl Iterator<Item = &TypeRange> {
        self.types.iter().map(|state| &state.range).chain(&self.former_types)
    }
}

impl TypeState {
    /// Returns a type that applies to the events committed since a time.
    pub fn new(pattern: impl Into<String>, since: Option<i64>) -> Self {
        Self { range: TypeRange::new(pattern, since), ..Self::default() }
    }

    /// Returns the time from which the type applies, ignoring its backfills.
    pub fn declared_at(&self) -> Option<i64> {
        self.original_since.or(self.range.since)
    }

    /// Returns [`Self::declared_at`], but only if a backfill was ever requested for the type.
    pub fn backfilled_until(&self) -> Option<i64> {
        self.original_since.or(self.range.since.filter(|_| self.backfill.is_some()))
    }
}

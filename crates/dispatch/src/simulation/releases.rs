//! Simulates releases whose workers are deployed before or after their publishers, or are rolled back, and an operator
//! who runs `backfill`, `skip` and `drop-type`. What the commands would report about each event is compared with its
//! effects.

use std::collections::BTreeSet;

use fastrand::Rng;
use waljet_engine::database::{EventDisposition, EventFacts, RelativePosition, Subscription};

use super::database::SimDatabase;
use super::stream::{KINDS, SimMessage, SimStream, kind};

/// The type of the first release.
pub(super) const FIRST: &str = "order.created";
/// The patterns that the releases add. Together, they include all types.
const ADDED: [&str; 5] = ["order.paid", "order.*", "user.created", "late", "foreign"];
/// The pattern that may be dropped and declared again.
const DROPPED: &str = "user.created";
/// The pattern whose events may be skipped.
const SKIPPED: &str = "foreign";
/// The pattern that may get its earlier events from neither an option nor an operator.
const AUTOMATIC: &str = "late";

/// An aggregate, and the number of one of its events.
type EventId = (usize, u32);

/// What has happened to the types of a consumer.
#[derive(Debug, Default)]
pub(super) struct Releases {
    /// The patterns that get their earlier events only from the operator.
    without_start: Vec<&'static str>,
    /// The prediction made when the faults ended: whether a handler will get each event, where that was certain.
    predicted: Vec<(EventId, bool)>,
    /// Whether only the dispatcher requests backfills of [`AUTOMATIC`].
    pub(super) is_automatic: bool,
    /// How often `repair` was called.
    repairs: u8,
}

impl Releases {
    pub(super) fn new(database: &mut SimDatabase) -> Self {
        database.declare(FIRST, None, false);
        Self::default()
    }

    /// Declares a type with or without its earlier events, drops or skips a type, or requests a backfill.
    pub(super) fn inject_random_event(&mut self, database: &mut SimDatabase, stream: &mut SimStream, random: &mut Rng) {
        check_traces(database, stream);
        stream.clock += 1;
        let pattern = ADDED[random.usize(..ADDED.len())];
        match random.u8(..14) {
            0..5 | 6..10 if self.is_automatic && pattern == AUTOMATIC => {
                database.declare_for_check(pattern, stream.clock);
            }
            0..3 => database.declare(pattern, Some(stream.clock), true),
            3..5 => {
                self.without_start.push(pattern);
                database.declare(pattern, Some(stream.clock), false);
            }
            5 | 10 => database.drop_type(DROPPED, stream),
            11 | 12 => database.declare(DROPPED, Some(stream.clock), true),
            13 => database.skip(SKIPPED, stream),
            6 | 7 => database.request_backfill(pattern, None),
            _ => database.request_backfill(pattern, Some(random.i64(0..stream.clock))),
        }
    }

    /// Records for each event whether the commands would now say that a handler gets it. `repair` checks that later.
    pub(super) fn predict(&mut self, database: &SimDatabase, stream: &SimStream) {
        let subscription = database.subscription();
        for (event, message) in originals(stream) {
            let decisions = [RelativePosition::Ahead, RelativePosition::Behind]
                .map(|position| decision(&subscription, message, position));
            // Make no prediction for a dropped or skipped event: a handler may have processed it before that.
            if !decisions.iter().any(|one| matches!(one, EventDisposition::Dropped(_) | EventDisposition::Skipped(_))) {
                let is_automatic = self.is_automatic
                    && matches!(decisions[0], EventDisposition::TooOld(own) if own.range.pattern == AUTOMATIC);
                self.predicted.push((event, is_automatic || decisions[0].is_for_handler()));
            }
        }
    }

    /// Takes the next step when all is quiet: the last release has all handlers, and then the operator asks for the
    /// missing events. Returns whether there was a step.
    pub(super) fn repair(&mut self, database: &mut SimDatabase, stream: &mut SimStream) -> bool {
        check_traces(database, stream);
        for (event, is_expected) in self.predicted.drain(..) {
            assert_eq!(database.effects.contains(&event), is_expected, "the effect of {event:?}, a {}", kind(event));
        }
        stream.clock += 1;
        self.repairs += 1;
        if self.is_automatic {
            database.declare_for_check(AUTOMATIC, stream.clock);
        }
        match self.repairs {
            1 => ADDED.iter().for_each(|pattern| database.declare(pattern, Some(stream.clock), true)),
            2 => self.without_start.iter().for_each(|pattern| database.request_backfill(pattern, None)),
            _ => return false,
        }
        true
    }

    /// Checks that each event has had one effect. Only one that was `undeclared` at its commit may have come late.
    pub(super) fn compare(
        &self,
        database: &SimDatabase,
        stream: &SimStream,
        undeclared: &BTreeSet<EventId>,
    ) -> Result<(), String> {
        let SimDatabase { effects, backfilled, former_types, skips, .. } = database;
        // A drop gives up only the events from between the declaration and the moment at which the owner notices it.
        let may_be_given_up = |(event, SimMessage { kind, position, .. }): &(EventId, &SimMessage)| {
            let at = Some(position.stored_at);
            let mut drops = former_types.iter().filter(|range| at <= range.noticed.map(|(noticed_at, _)| noticed_at));
            *kind == DROPPED && drops.any(|range| !undeclared.contains(event) || range.dropped_at <= at)
                || skips.iter().any(|skip| skip.includes(position.sequence, kind, None))
        };
        let dropped: BTreeSet<_> = originals(stream).filter(may_be_given_up).map(|(event, _)| event).collect();
        for (aggregate, last) in stream.events.iter().enumerate() {
            let own =
                |all: &[EventId]| -> Vec<_> { all.iter().copied().filter(|event| event.0 == aggregate).collect() };
            let (effects, given) = (own(effects), own(&backfilled.concat()));
            for event in (1..=*last).map(|number| (aggregate, number)) {
                let count = effects.iter().filter(|effect| **effect == event).count();
                if count > 1 || count == 0 && !dropped.contains(&event) {
                    return Err(format!("event {event:?} of type {} has {count} effects", kind(event)));
                }
            }
            let in_time = effects.iter().filter(|event| !undeclared.contains(*event) && !dropped.contains(*event));
            // An event that `drop-type` took back is delivered again by a later backfill, so keep only its last
            // delivery.
            let given: Vec<_> =
                (0..given.len()).filter(|at| !given[at + 1..].contains(&given[*at])).map(|at| given[at]).collect();
            // Backfilled events keep their order. If any were shelved, other types could pass them, so the order is
            // then checked only within each type.
            let keeps_order_of = |one: &&str| {
                let is_compared = |event: &&EventId| {
                    (database.shelved == 0 || kind(**event) == *one) && given.contains(event) && effects.contains(event)
                };
                effects.iter().filter(is_compared).eq(given.iter().filter(is_compared))
            };
            // These types have one pattern each. With `start="first"`, one backfill gives all their earlier events.
            let mut with_start = ["late", "foreign"].into_iter().filter(|one| !self.without_start.contains(one));
            let earlier = || effects.iter().filter(|event| undeclared.contains(*event));
            let is_in_order = in_time.is_sorted()
                && (!self.is_automatic || effects.iter().filter(|event| kind(**event) == AUTOMATIC).is_sorted())
                && with_start.all(|one| earlier().filter(|event| kind(**event) == one).is_sorted())
                && backfilled.iter().all(|batch| own(batch).is_sorted())
                && KINDS.iter().all(keeps_order_of);
            if !is_in_order {
                return Err(format!("the effects {effects:?} are out of order; backfills have given {given:?}"));
            }
        }
        Ok(())
    }
}

/// Checks what `waljet trace` would say about the events of which the database has no row.
fn check_traces(database: &SimDatabase, stream: &SimStream) {
    let subscription = database.subscription();
    for (event, message) in originals(stream).filter(|(_, message)| database.has_no_trace_of(message)) {
        let (decision, has_effect) =
            (decision(&subscription, message, RelativePosition::Behind), database.effects.contains(&event));
        let is_correct =
            matches!(decision, EventDisposition::Dropped(_)) || has_effect == (decision == EventDisposition::Wanted);
        assert!(is_correct, "{decision:?} is wrong for {message:?}: {subscription:?}");
    }
}

/// Returns what the subscription does with a message that is ahead of the consumer's position, or behind it.
fn decision<'a>(
    subscription: &'a Subscription,
    message: &SimMessage,
    position: RelativePosition,
) -> EventDisposition<'a> {
    subscription.disposition(&EventFacts::of(&message.arrived(), message.position.stored_at.into(), position))
}

/// Returns the first message of each event.
fn originals(stream: &SimStream) -> impl Iterator<Item = (EventId, &SimMessage)> {
    let mut seen = BTreeSet::new();
    stream
        .messages
        .iter()
        .filter_map(move |message| Some((message.event.filter(|event| seen.insert(*event))?, message)))
}

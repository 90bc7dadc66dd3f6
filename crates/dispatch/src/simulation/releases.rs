//! Releases whose workers come before or after their publishers, and an operator who runs `backfill` and `drop-type`.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::database::Database;
use super::stream::{Stream, kind};

/// The patterns that the releases add. Together, they include all types.
const ADDED: [&str; 5] = ["order.paid", "order.*", "user.created", "late", "foreign"];
/// The one that may be dropped, and come back.
const DROPPED: &str = "user.created";

/// An aggregate, and the number of one of its events.
type Event = (usize, u32);

/// What has happened to the types of a consumer.
#[derive(Debug, Default)]
pub(super) struct Releases {
    /// The patterns that get their earlier events only from the operator.
    without_start: Vec<&'static str>,
    is_repaired: bool,
}

impl Releases {
    pub(super) fn new(database: &mut Database) -> Self {
        database.declare("order.created", None, false);
        Self::default()
    }

    pub(super) fn happen(&mut self, database: &mut Database, stream: &mut Stream, random: &mut Rng) {
        stream.clock += 1;
        let pattern = ADDED[random.usize(..ADDED.len())];
        match random.u8(..10) {
            0..3 => database.declare(pattern, Some(stream.clock), true),
            3..5 => {
                self.without_start.push(pattern);
                database.declare(pattern, Some(stream.clock), false);
            }
            5 => database.drop_type(DROPPED, stream.clock),
            6 | 7 => database.request_backfill(pattern, None),
            _ => database.request_backfill(pattern, Some(random.i64(0..stream.clock))),
        }
    }

    /// The last release has all handlers.
    pub(super) fn deploy_all(database: &mut Database, stream: &Stream) {
        ADDED.iter().for_each(|pattern| database.declare(pattern, Some(stream.clock + 1), true));
    }

    /// Lets the operator ask for the missing events, once no other backfill is in the way.
    pub(super) fn repair(&mut self, database: &mut Database) {
        if database.coverage.backfills().next().is_none() && !std::mem::replace(&mut self.is_repaired, true) {
            self.without_start.iter().for_each(|pattern| database.request_backfill(pattern, None));
        }
    }

    /// Checks that each event has had one effect. Only one that was `undeclared` at its commit may have come late.
    pub(super) fn compare(
        &self,
        database: &Database,
        stream: &Stream,
        undeclared: &BTreeSet<Event>,
    ) -> Result<(), String> {
        let Database { effects, backfilled, coverage, .. } = database;
        // The events that were committed until the owner had noticed the last drop may have been given up.
        let noticed_at = coverage.former_types.iter().filter_map(|range| Some(range.noticed?.0)).max();
        let before_drop = stream.messages.iter().filter(|message| Some(message.position.stored_at) <= noticed_at);
        let dropped: BTreeSet<_> = before_drop.filter(|one| one.kind == DROPPED).filter_map(|one| one.event).collect();
        for (aggregate, last) in stream.events.iter().enumerate() {
            let own = |all: &[Event]| -> Vec<_> { all.iter().copied().filter(|event| event.0 == aggregate).collect() };
            let (effects, given) = (own(effects), own(&backfilled.concat()));
            for event in (1..=*last).map(|number| (aggregate, number)) {
                let count = effects.iter().filter(|effect| **effect == event).count();
                if count > 1 || count == 0 && !dropped.contains(&event) {
                    return Err(format!("event {event:?} of type {} has {count} effects", kind(event)));
                }
            }
            let in_time = effects.iter().filter(|event| !undeclared.contains(*event) && !dropped.contains(*event));
            let late = effects.iter().filter(|event| given.contains(event));
            // These types have one pattern each. With `start="first"`, one backfill gives all their earlier events.
            let mut with_start = ["late", "foreign"].into_iter().filter(|one| !self.without_start.contains(one));
            let earlier = || effects.iter().filter(|event| undeclared.contains(*event));
            let is_in_order = in_time.is_sorted()
                && with_start.all(|one| earlier().filter(|event| kind(**event) == one).is_sorted())
                && backfilled.iter().all(|batch| own(batch).is_sorted())
                && late.eq(given.iter().filter(|event| effects.contains(event)));
            if !is_in_order {
                return Err(format!("the effects {effects:?} are out of order; backfills have given {given:?}"));
            }
        }
        Ok(())
    }
}

//! Releases whose workers come before or after their publishers, and an operator who runs `backfill` and `drop-type`.

use fastrand::Rng;
use waljet_event::matches_pattern;

use super::database::Database;
use super::stream::{Stream, kind};

/// The patterns that the releases add. Together, they include all types.
const ADDED: [&str; 5] = ["order.paid", "order.*", "user.created", "late", "foreign"];
/// The one that may be dropped, and come back.
const DROPPED: &str = "user.created";

/// What has happened to the types of a consumer.
#[derive(Debug, Default)]
pub(super) struct Releases {
    /// The patterns that get their earlier events only from the operator.
    without_start: Vec<&'static str>,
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
        if database.coverage.backfills().next().is_none() {
            self.without_start.drain(..).for_each(|pattern| database.request_backfill(pattern, None));
        }
    }

    /// Checks that each event has had one effect, and that only the events of a backfill have come late.
    pub(super) fn compare(database: &Database, stream: &Stream) -> Result<(), String> {
        let Database { effects, backfilled, coverage, .. } = database;
        // The events that were committed until the owner had noticed the last drop may have been given up.
        let noticed_at = coverage.former_types.iter().filter_map(|range| Some(range.noticed?.0)).max();
        for (aggregate, last) in stream.events.iter().enumerate() {
            for event in (1..=*last).map(|number| (aggregate, number)) {
                let message = stream.messages.iter().find(|message| message.event == Some(event)).unwrap();
                let is_dropped =
                    matches_pattern(DROPPED, kind(event)) && Some(message.position.stored_at) <= noticed_at;
                let count = effects.iter().filter(|effect| **effect == event).count();
                if count > 1 || count == 0 && !is_dropped {
                    return Err(format!("event {event:?} of type {} has {count} effects", kind(event)));
                }
            }
            let own = |events: &[(usize, u32)], is_meant: &dyn Fn(&(usize, u32)) -> bool| -> Vec<_> {
                events.iter().copied().filter(|event| event.0 == aggregate && is_meant(event)).collect()
            };
            let all_backfilled = backfilled.concat();
            let in_time = own(effects, &|event| !all_backfilled.contains(event));
            let late = own(effects, &|event| all_backfilled.contains(event));
            let is_stored_in_order = backfilled.iter().all(|batch| own(batch, &|_| true).is_sorted());
            if !in_time.is_sorted()
                || !is_stored_in_order
                || late != own(&all_backfilled, &|event| late.contains(event))
            {
                return Err(format!("effects are out of order: {in_time:?}, and of backfills {late:?}"));
            }
        }
        Ok(())
    }
}

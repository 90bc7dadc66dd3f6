//! Buffers the last deliveries of each target (webhook endpoint) for `waljet.target_recent`, a ring buffer that a
//! service can show to its customers. The deliverer's periodic save writes a limited number of them, under any load.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::attempt::Attempt;
use crate::rules::{TargetId, Time};

/// How many deliveries of a target the table has.
const KEPT_PER_TARGET: u64 = 10;
/// The maximum number of rows in one save, and of rows that wait for a save.
const MAX_ROWS_PER_SAVE: usize = 100;
const MAX_UNSAVED_ROWS: usize = 20_000;

/// A row of `waljet.target_recent`.
#[derive(Debug, Serialize)]
pub(crate) struct Delivered {
    target: TargetId,
    /// The index in the target's ring buffer.
    place: u64,
    event_id: Box<str>,
    event_type: Box<str>,
    at: Time,
    attempts: u32,
    status: Option<u16>,
}

/// Rows that are not saved yet.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    /// The rows by target and index in its ring buffer, so that a newer delivery replaces the one it would overwrite.
    unsaved: BTreeMap<(TargetId, u64), Delivered>,
    /// The key at which the next save begins. Targets are served round-robin.
    next: (TargetId, u64),
}

impl Recent {
    /// Adds the delivery that has this number among those of its target.
    pub(crate) fn push(&mut self, target: TargetId, number: u64, attempt: &Attempt) {
        let place = number % KEPT_PER_TARGET;
        if self.unsaved.len() < MAX_UNSAVED_ROWS {
            let Attempt { event_id, event_type, at, attempt: attempts, status, .. } = attempt.clone();
            self.unsaved
                .insert((target, place), Delivered { target, place, event_id, event_type, at, attempts, status });
        }
    }

    pub(crate) fn forget(&mut self, target: TargetId) {
        (0..KEPT_PER_TARGET).for_each(|place| drop(self.unsaved.remove(&(target, place))));
    }

    /// Removes and returns the rows for the next save.
    pub(crate) fn take(&mut self) -> Vec<Delivered> {
        let round_robin = self.unsaved.range(self.next..).chain(self.unsaved.range(..self.next));
        let places: Vec<_> = round_robin.take(MAX_ROWS_PER_SAVE).map(|(place, _)| *place).collect();
        self.next = places.last().map_or(self.next, |(target, place)| (*target, place + 1));
        places.iter().filter_map(|place| self.unsaved.remove(place)).collect()
    }
}

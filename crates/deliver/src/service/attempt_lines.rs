//! A line of the log for each attempt. An outage of many targets must not fill the disk, nor one target hide others.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use waljet_fault::hint::command;

use crate::attempts::Attempt;
use crate::rules::TargetId;
use crate::store::TargetRow;

/// The most lines about failures in one period: of all targets, and of one.
const PERIOD: Duration = Duration::from_secs(10);
const LINES: u32 = 1000;
const LINES_OF_A_TARGET: u32 = 100;

#[derive(Debug)]
pub(super) struct AttemptLines {
    period_ends: Instant,
    written: u32,
    by_target: HashMap<TargetId, u32>,
    left_out: u64,
}

impl AttemptLines {
    pub(super) fn new(now: Instant) -> Self {
        Self { period_ends: now + PERIOD, written: 0, by_target: HashMap::new(), left_out: 0 }
    }

    /// Writes the line, unless there are too many. The answer is not in it: it may have a customer's data.
    pub(super) fn write(&mut self, target: &TargetRow, attempt: &Attempt) {
        let [event_id, event_type] = attempt.id_and_type();
        let Attempt { attempt, status, reason, latency_ms, .. } = attempt;
        let (name, event_id, event_type) = (&*target.name, &*event_id, &*event_type);
        match reason {
            None => info!(name, event_id, event_type, attempt, latency_ms, status, "an event was delivered"),
            Some(reason) if self.has_room(target.id) => {
                warn!(name, event_id, event_type, attempt, latency_ms, status, %reason, "an attempt has failed");
            }
            Some(_) => self.left_out += 1,
        }
    }

    fn has_room(&mut self, target: TargetId) -> bool {
        let of_target = self.by_target.entry(target).or_default();
        let has_room = self.written < LINES && *of_target < LINES_OF_A_TARGET;
        *of_target += u32::from(has_room);
        self.written += u32::from(has_room);
        has_room
    }

    /// Begins the next period if it is due, and says what the last one has left out.
    pub(super) fn advance(&mut self, now: Instant) {
        if now < self.period_ends {
            return;
        }
        if self.left_out > 0 {
            let hint = command("targets attempts NAME");
            warn!(attempts = self.left_out, hint = %hint.printed(), "further attempts have failed, and have no line");
        }
        *self = Self::new(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_target_leaves_lines_for_others_and_each_period_begins_anew() {
        let start = Instant::now();
        let mut lines = AttemptLines::new(start);
        for now in [start, start + PERIOD] {
            lines.advance(now);
            assert_eq!((0..5000).filter(|_| lines.has_room(0)).count(), 100);
            assert_eq!((1..5000).filter(|target| lines.has_room(*target)).count(), 900);
        }
    }
}

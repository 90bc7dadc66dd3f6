//! Rate-limited log lines about delivery attempts. An outage of many targets (webhook endpoints) must not fill the
//! disk, and one target must not crowd out the others.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use waljet_fault::hint::command;

use crate::attempt::Attempt;
use crate::rules::TargetId;
use crate::store::TargetRow;

/// The period of the rate limit, and the maximum number of failure lines in it: for all targets, and for one.
const PERIOD: Duration = Duration::from_secs(10);
const MAX_LINES: u32 = 1000;
const MAX_LINES_PER_TARGET: u32 = 100;

#[derive(Debug)]
pub(super) struct AttemptLines {
    period_ends: Instant,
    written: u32,
    by_target: HashMap<TargetId, u32>,
    suppressed: u64,
}

impl AttemptLines {
    pub(super) fn new(now: Instant) -> Self {
        Self { period_ends: now + PERIOD, written: 0, by_target: HashMap::new(), suppressed: 0 }
    }

    /// Logs an attempt, unless the rate limit is reached. The response body is omitted, because it may contain a
    /// customer's data.
    pub(super) fn write(&mut self, target: &TargetRow, attempt: &Attempt) {
        let [event_id, event_type] = attempt.id_and_type();
        let Attempt { attempt, status, reason, latency_ms, .. } = attempt;
        let (name, event_id, event_type) = (&*target.name, &*event_id, &*event_type);
        match reason {
            None => info!(name, event_id, event_type, attempt, latency_ms, status, "an event was delivered"),
            Some(reason) if self.try_count_line(target.id) => {
                warn!(name, event_id, event_type, attempt, latency_ms, status, %reason, "an attempt has failed");
            }
            Some(_) => self.suppressed += 1,
        }
    }

    /// Counts a line against both limits. Returns false, and counts nothing, if either is reached.
    fn try_count_line(&mut self, target: TargetId) -> bool {
        let target_lines = self.by_target.entry(target).or_default();
        let has_capacity = self.written < MAX_LINES && *target_lines < MAX_LINES_PER_TARGET;
        *target_lines += u32::from(has_capacity);
        self.written += u32::from(has_capacity);
        has_capacity
    }

    /// Begins the next period if it is due, and logs how many lines the last period suppressed.
    pub(super) fn advance(&mut self, now: Instant) {
        if now < self.period_ends {
            return;
        }
        if self.suppressed > 0 {
            let hint = command("targets attempts NAME");
            warn!(attempts = self.suppressed, hint = %hint.printed(), "more webhook attempts have failed than the log can list; their lines were suppressed");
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
            assert_eq!((0..5000).filter(|_| lines.try_count_line(0)).count(), 100);
            assert_eq!((1..5000).filter(|target| lines.try_count_line(*target)).count(), 900);
        }
    }
}

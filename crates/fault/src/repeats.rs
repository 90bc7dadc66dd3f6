//! Rate-limits the log lines of a repeated failure, with exponential backoff.

use std::time::{Duration, Instant};

use crate::Code;

/// How long after its first log line a repeated failure is logged again.
const INITIAL_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The interval doubles with each log line, up to this limit: an outage of a day results in about thirty lines.
const MAX_LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// A failure that has not occurred for this long counts as a new one. This is longer than any retry delay.
const NEW_FAILURE_THRESHOLD: Duration = Duration::from_secs(60);

/// Remembers which failures were logged lately. Each code is counted separately, because two failures often alternate.
#[derive(Debug, Default)]
pub struct Repeats {
    known: Vec<LoggedFailure>,
    /// Whether a failure was logged, and the recovery from it was not.
    open: bool,
}

#[derive(Debug)]
struct LoggedFailure {
    code: Code,
    /// When the failure is logged again.
    due: Instant,
    interval: Duration,
    last_seen: Instant,
}

impl Repeats {
    /// Notes a failure, and returns whether to log it now.
    pub fn should_log(&mut self, code: Code, now: Instant) -> bool {
        let first =
            LoggedFailure { code, due: now + INITIAL_LOG_INTERVAL, interval: INITIAL_LOG_INTERVAL, last_seen: now };
        let should_log = match self.known.iter_mut().find(|known| known.code == code) {
            None => {
                self.known.push(first);
                true
            }
            Some(known) if now.duration_since(known.last_seen) >= NEW_FAILURE_THRESHOLD => {
                *known = first;
                true
            }
            Some(known) => {
                known.last_seen = now;
                let due = now >= known.due;
                if due {
                    known.interval = (known.interval * 2).min(MAX_LOG_INTERVAL);
                    known.due = now + known.interval;
                }
                due
            }
        };
        self.open |= should_log;
        should_log
    }

    /// Notes that the operation works again, and returns whether to log that: it is logged if the failure was.
    pub fn is_over(&mut self) -> bool {
        std::mem::take(&mut self.open)
    }
}

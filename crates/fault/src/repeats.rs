//! Decides which repeated failures are logged.

use std::time::{Duration, Instant};

use crate::Code;

/// After this time, the same failure is logged again.
const FIRST_PAUSE: Duration = Duration::from_secs(30);

/// The pause doubles with each log line, up to this: an outage of a day results in about thirty lines.
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

/// A failure that did not occur for this long counts as a new one. It is longer than any pause between two attempts.
const NEW_AFTER: Duration = Duration::from_secs(60);

/// Remembers which failures were logged lately. Each code is counted separately, because two failures often alternate.
#[derive(Debug, Default)]
pub struct Repeats {
    known: Vec<Known>,
    /// Whether a failure was logged, and its end was not.
    open: bool,
}

#[derive(Debug)]
struct Known {
    code: Code,
    /// When it is logged again.
    due: Instant,
    pause: Duration,
    met: Instant,
}

impl Repeats {
    /// Notes a failure, and returns whether to log it now.
    pub fn should_log(&mut self, code: Code, now: Instant) -> bool {
        let first = Known { code, due: now + FIRST_PAUSE, pause: FIRST_PAUSE, met: now };
        let tell = match self.known.iter_mut().find(|known| known.code == code) {
            None => {
                self.known.push(first);
                true
            }
            Some(known) if now.duration_since(known.met) >= NEW_AFTER => {
                *known = first;
                true
            }
            Some(known) => {
                known.met = now;
                let due = now >= known.due;
                if due {
                    known.pause = (known.pause * 2).min(LONGEST_PAUSE);
                    known.due = now + known.pause;
                }
                due
            }
        };
        self.open |= tell;
        tell
    }

    /// Notes that the operation works again, and returns whether to log that: it is logged if the failure was.
    pub fn is_over(&mut self) -> bool {
        std::mem::take(&mut self.open)
    }
}

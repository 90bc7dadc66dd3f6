//! Decides which repeated failures are logged.

use std::time::Duration;

use tokio::time::Instant;
use waljet_fault::Code;

/// After this time, the same failure is logged again.
const FIRST_PAUSE: Duration = Duration::from_secs(30);

/// The pause doubles with each log line, up to this: an outage of a day results in about thirty lines.
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

/// A failure that did not occur for this long counts as a new one. It is longer than any pause between two attempts.
const NEW_AFTER: Duration = Duration::from_secs(60);

/// Remembers which failures were logged lately. Each code is counted separately, because two failures often alternate.
#[derive(Debug, Default)]
pub struct FailureLog {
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

impl FailureLog {
    /// Notes a failure, and returns whether to log it now.
    pub fn should_log(&mut self, code: Code) -> bool {
        let now = Instant::now();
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

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Code = Code::retry("one");
    const OTHER: Code = Code::retry("other");

    /// Alternates two failures for a while, 5 s apart, and returns how many are logged.
    async fn logged(repeats: &mut FailureLog, hours: u64) -> usize {
        let mut logged = 0;
        for attempt in 0..hours * 720 {
            logged += usize::from(repeats.should_log(if attempt % 2 == 0 { ONE } else { OTHER }));
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        logged
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_that_lasts_a_day_results_in_about_thirty_lines() {
        let logged = logged(&mut FailureLog::default(), 24).await;
        assert!((40..70).contains(&logged), "{logged} lines of two codes");
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_that_returns_later_is_logged_again_and_so_is_its_end() {
        let mut repeats = FailureLog::default();
        assert!(!repeats.is_over());
        logged(&mut repeats, 2).await;
        assert!(repeats.is_over() && !repeats.is_over());
        assert!(!repeats.should_log(ONE) && !repeats.is_over());
        tokio::time::advance(NEW_AFTER).await;
        assert!(repeats.should_log(ONE) && repeats.is_over());
    }
}

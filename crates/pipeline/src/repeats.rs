//! Rate-limits the logging of repeated failures. It uses Tokio's clock, which simulations can advance.

use tokio::time::Instant;
use waljet_fault::{Code, Repeats};

/// Remembers which failures were logged lately.
#[derive(Debug, Default)]
pub struct FailureLog(Repeats);

impl FailureLog {
    /// Notes a failure, and returns whether to log it now.
    pub fn should_log(&mut self, code: Code) -> bool {
        self.0.should_log(code, Instant::now().into_std())
    }

    /// Notes that the operation works again, and returns whether to log that: it is logged if the failure was.
    pub fn is_over(&mut self) -> bool {
        self.0.is_over()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(repeats.should_log(ONE) && repeats.is_over());
    }
}

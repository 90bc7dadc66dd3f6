//! The timeout and the retry of a claim, and the log messages while claims fail.
//!
//! The *claim* is the statement at the start of a handler's transaction that records its events as done. A worker's
//! claim needs the *ticket* (a fencing token) that the dispatcher sent with the task.

use std::error::Error as StdError;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use waljet_engine::rules::FailureKind;

use super::failure::Failed;

/// The timeout for getting a connection and claiming a task, independent of the handler's. A declaration uses it too.
pub(super) const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
/// The SQLSTATEs with which `waljet.claim` rejects a ticket (a fencing token).
pub(super) const ALREADY_DONE: &str = "WJ001";
pub(super) const TICKET_IS_OUTDATED: &str = "WJ002";
/// Claims fail briefly at each takeover and restart, so a warning is logged only after this long.
const CLAIM_WARNING_DELAY: Duration = Duration::from_secs(5);

/// The attempts to claim one task. A connection may be broken or lead to a former primary, so a second one is tried.
pub(super) struct ClaimAttempts {
    deadline: Instant,
    /// Whether the one retry has been used.
    has_retried: bool,
}

impl ClaimAttempts {
    pub(super) fn new() -> Self {
        Self { deadline: Instant::now() + CLAIM_TIMEOUT, has_retried: false }
    }

    /// Runs one step of the claim within the deadline. Any failure gets the kind `Worker`, which means that the event
    /// is not at fault, so the failure does not count against the event's attempts.
    pub(super) async fn within<T, E>(&self, step: impl Future<Output = Result<T, E>>) -> Result<T, Failed>
    where
        E: StdError + Send + Sync + 'static,
    {
        match timeout_at(self.deadline, step).await {
            Ok(result) => result.map_err(|error| Failed { failure: FailureKind::Worker, ..Failed::of(error) }),
            Err(_) => Err(Failed::hung(
                FailureKind::Worker,
                format!("could not get a database connection and claim the event within {CLAIM_TIMEOUT:?}"),
            )),
        }
    }

    /// Returns whether the claim may be retried on another connection, and if so, uses up the one retry. After a
    /// timeout (`has_hung`), no time is left for a retry.
    pub(super) fn allows_another(&mut self, failed: &Failed) -> bool {
        let may_retry = failed.blames_connection() && !failed.has_hung && !self.has_retried;
        self.has_retried |= may_retry;
        may_retry
    }
}

impl Failed {
    /// Returns whether the claim might have succeeded on another connection.
    pub(super) fn blames_connection(&self) -> bool {
        self.failure == FailureKind::Worker && !self.has_state(ALREADY_DONE)
    }
}

/// Logs when claims begin to fail, and when they work again. A line for each event would flood the log in an outage.
pub(crate) struct ClaimLog(Mutex<ClaimHealth>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClaimHealth {
    /// Claims work. The time is that of the last success.
    Working(Instant),
    FailingSince(Instant),
    /// A warning was logged. A failover begins with refused connections, so the first warning may not mention a
    /// standby. A second one is then logged if an outdated ticket points to one.
    Warned {
        has_named_standby: bool,
    },
}

impl ClaimLog {
    pub(super) fn new(now: Instant) -> Self {
        Self(Mutex::new(ClaimHealth::Working(now)))
    }

    /// Records a failed claim. Warns once after `CLAIM_WARNING_DELAY`, and again if a standby may be the cause.
    pub(super) fn failed(&self, failed: &Failed, now: Instant) {
        let mut state = self.state();
        if let ClaimHealth::Working(last_success) = *state {
            // A claim that timed out has been failing since it began, `CLAIM_TIMEOUT` ago. If another claim has
            // succeeded since then, count from that success instead.
            *state = ClaimHealth::FailingSince(if failed.has_hung {
                now - CLAIM_TIMEOUT.min(now - last_success)
            } else {
                now
            });
        }
        // A standby or the wrong database does not know the dispatcher's current tickets, and reports them as outdated.
        let may_be_standby = failed.has_state(TICKET_IS_OUTDATED);
        let is_warning_due = match *state {
            ClaimHealth::Working(_) => false,
            ClaimHealth::FailingSince(since) => now - since >= CLAIM_WARNING_DELAY,
            ClaimHealth::Warned { has_named_standby } => may_be_standby && !has_named_standby,
        };
        if !is_warning_due {
            return;
        }
        *state = ClaimHealth::Warned { has_named_standby: may_be_standby };
        let hint = if may_be_standby {
            "the connection may lead to a standby or another database; it has to lead to the dispatcher's primary"
        } else {
            "check the database, its pooler, and whether the pool has a free connection"
        };
        tracing::warn!(reason = failed.reason, hint, "cannot claim events; they are retried without using up attempts");
    }

    pub(super) fn succeeded(&self, now: Instant) {
        if matches!(std::mem::replace(&mut *self.state(), ClaimHealth::Working(now)), ClaimHealth::Warned { .. }) {
            tracing::info!("can claim events again");
        }
    }

    fn state(&self) -> MutexGuard<'_, ClaimHealth> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(state: &str) -> Failed {
        Failed { state: Some(state.to_owned()), ..Failed::new(FailureKind::Worker, "refused") }
    }

    #[test]
    fn only_a_claim_that_another_connection_might_get_is_tried_again_and_only_once() {
        let mut claim_attempts = ClaimAttempts::new();
        for failed in
            [refused(ALREADY_DONE), Failed::hung(FailureKind::Worker, ""), Failed::new(FailureKind::Server, "")]
        {
            assert!(!claim_attempts.allows_another(&failed), "{failed:?}");
        }
        assert!(claim_attempts.allows_another(&refused(TICKET_IS_OUTDATED)));
        assert!(!claim_attempts.allows_another(&refused(TICKET_IS_OUTDATED)));
    }

    #[test]
    fn the_log_warns_after_five_seconds_without_a_success() {
        let start = Instant::now();
        let log = ClaimLog::new(start);
        let at = |second| start + Duration::from_secs(second);
        let warns_at = |second, failed: &Failed| {
            log.failed(failed, at(second));
            matches!(*log.state(), ClaimHealth::Warned { .. })
        };
        let refused = &refused(TICKET_IS_OUTDATED);
        let hung = &Failed::hung(FailureKind::Worker, "");
        assert!(!warns_at(0, refused) && !warns_at(4, refused));
        log.succeeded(at(5));
        assert!(!warns_at(6, refused) && !warns_at(10, refused) && warns_at(11, refused));
        log.succeeded(at(20));
        assert!(!warns_at(21, hung));
        log.succeeded(at(30));
        assert!(warns_at(40, hung));
    }

    #[test]
    fn a_standby_is_named_also_if_the_outage_began_with_another_error() {
        let mut now = Instant::now();
        let log = ClaimLog::new(now);
        let (other, of_standby) = (Failed::new(FailureKind::Worker, "refused"), refused(TICKET_IS_OUTDATED));
        log.failed(&other, now);
        for (failed, has_named_standby) in [(&other, false), (&of_standby, true), (&other, true)] {
            now += CLAIM_WARNING_DELAY;
            log.failed(failed, now);
            assert_eq!(*log.state(), ClaimHealth::Warned { has_named_standby });
        }
    }
}

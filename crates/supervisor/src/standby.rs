//! Decides what a standby process of `waljet serve` does after each poll of the leader's lease. This is pure logic
//! without I/O.
//!
//! While another process leads, a standby periodically runs *checks* that tell whether it could take over. It takes a
//! free lease at once, with two exceptions. After a database outage, it first gives the leader time to renew the lease.
//! After failed checks, it first gives a healthier standby time to take the lease.
//!
//! A *store* is the data of a process's built-in NATS server. The lease says whose store is in use. All times are
//! relative to the moment at which the process began to stand by.

use std::time::Duration;

use waljet_postgres::installation::served::STORE_LEASE;

/// How long a standby that failed its checks leaves a free lease to one that passed them. If no other standby takes the
/// lease, it does so itself, since some of its components may still work.
const YIELD_DELAY: Duration = Duration::from_secs(2);
/// The delay before repeating failed checks.
const CHECK_RETRY_DELAY: Duration = Duration::from_secs(3);
/// How long passed checks stay valid. They need a login, so they are repeated rarely.
const CHECK_TTL: Duration = Duration::from_secs(60);
/// A process that stands by for longer than this is not part of a rolling deployment, and logs a warning.
const LONG_WAIT_THRESHOLD: Duration = Duration::from_secs(300);

/// What a standby does after polling the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StandbyAction {
    Wait,
    /// Run the checks that a leader has to pass.
    Check,
    TakeLease,
    /// Warn that this process's workers get no events.
    WarnOfLongWait,
}

/// What a standby has seen so far.
#[derive(Debug, Default)]
pub(crate) struct Standby {
    last_poll_failed: bool,
    /// A free lease is not taken before this time.
    waits_until: Duration,
    next_check: Duration,
    has_failed_checks: bool,
    has_warned: bool,
}

impl Standby {
    /// Records that a server did not respond.
    pub(crate) fn record_failed_poll(&mut self) {
        self.last_poll_failed = true;
    }

    /// Notes the result of [`StandbyAction::Check`].
    pub(crate) fn checked<E>(&mut self, now: Duration, result: &Result<(), E>) {
        self.has_failed_checks = result.is_err();
        self.next_check = now + if self.has_failed_checks { CHECK_RETRY_DELAY } else { CHECK_TTL };
        self.yield_if_unhealthy(now);
    }

    /// Returns the next action after finding that no other store is in use.
    pub(crate) fn lease_is_free(&mut self, now: Duration) -> StandbyAction {
        self.record_poll(now);
        if now >= self.waits_until { StandbyAction::TakeLease } else { self.while_waiting(now) }
    }

    /// Returns the next action after finding another store in use.
    pub(crate) fn lease_is_taken(&mut self, now: Duration) -> StandbyAction {
        self.record_poll(now);
        self.yield_if_unhealthy(now);
        self.while_waiting(now)
    }

    /// Records a successful poll. After a database outage, the leader is given time to renew its lease.
    fn record_poll(&mut self, now: Duration) {
        if std::mem::take(&mut self.last_poll_failed) {
            self.waits_until = now + STORE_LEASE;
        }
    }

    fn yield_if_unhealthy(&mut self, now: Duration) {
        if self.has_failed_checks {
            self.waits_until = self.waits_until.max(now + YIELD_DELAY);
        }
    }

    fn while_waiting(&mut self, now: Duration) -> StandbyAction {
        if now >= self.next_check {
            StandbyAction::Check
        } else if now >= LONG_WAIT_THRESHOLD && !std::mem::replace(&mut self.has_warned, true) {
            StandbyAction::WarnOfLongWait
        } else {
            StandbyAction::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn one_that_has_failed_its_checks_takes_only_a_lease_that_nobody_else_wants() {
        for (result, at_once) in [(Ok(()), StandbyAction::TakeLease), (Err(()), StandbyAction::Wait)] {
            let mut standby = Standby::default();
            assert_eq!(standby.lease_is_taken(Duration::ZERO), StandbyAction::Check);
            standby.checked(Duration::ZERO, &result);
            assert_eq!(standby.lease_is_free(SECOND), at_once);
            assert_eq!(standby.lease_is_free(YIELD_DELAY), StandbyAction::TakeLease);
        }
    }

    #[test]
    fn after_an_outage_the_leader_gets_the_time_to_renew_its_lease() {
        let mut standby = Standby::default();
        standby.checked(Duration::ZERO, &Ok::<_, ()>(()));
        standby.record_failed_poll();
        assert_eq!(standby.lease_is_free(30 * SECOND), StandbyAction::Wait);
        assert_eq!(standby.lease_is_free(30 * SECOND + STORE_LEASE), StandbyAction::TakeLease);
    }

    #[test]
    fn one_that_stays_for_long_repeats_its_checks_and_warns_once() {
        let (mut standby, mut checks, mut warnings) = (Standby::default(), 0, Vec::new());
        for now in (0..3600).map(Duration::from_secs) {
            match standby.lease_is_taken(now) {
                StandbyAction::Check => {
                    standby.checked(now, &Ok::<_, ()>(()));
                    checks += 1;
                }
                StandbyAction::WarnOfLongWait => warnings.push(now),
                other => assert_eq!(other, StandbyAction::Wait),
            }
        }
        assert_eq!((checks, warnings), (60, vec![LONG_WAIT_THRESHOLD + SECOND]));
    }
}

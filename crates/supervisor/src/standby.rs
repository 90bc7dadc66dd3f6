//! When a process that stands by checks itself, and when it takes a free lease. Nothing here does I/O.
//!
//! All times count from the moment at which it began to stand by.

use std::time::Duration;

use waljet_postgres::installation::served::STORE_LEASE;

/// How long a process that has failed its checks leaves a free lease to one that has passed them. If there is none,
/// some of its parts may still be able to work.
const GIVE_WAY: Duration = Duration::from_secs(2);
/// The pause after checks that it has failed.
const CHECK_AGAIN: Duration = Duration::from_secs(3);
/// How long passed checks count. They need a login, so they are rare.
const CHECKS_LAST: Duration = Duration::from_secs(60);
/// A process that stands by for longer is no part of a deployment.
const LONG: Duration = Duration::from_secs(300);

/// What a standby does after a look at the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Wait,
    /// It makes the checks that a leader has to pass.
    Check,
    TakeLease,
    /// It says that its workers get no events.
    WarnOfLongWait,
}

/// What a standby has seen so far.
#[derive(Debug, Default)]
pub(crate) struct Standby {
    last_look_failed: bool,
    waits_until: Duration,
    next_check: Duration,
    has_failed_checks: bool,
    has_warned: bool,
}

impl Standby {
    /// Notes that a server has not answered.
    pub(crate) fn look_failed(&mut self) {
        self.last_look_failed = true;
    }

    /// Notes the result of [`Next::Check`].
    pub(crate) fn checked<E>(&mut self, now: Duration, result: &Result<(), E>) {
        self.has_failed_checks = result.is_err();
        self.next_check = now + if self.has_failed_checks { CHECK_AGAIN } else { CHECKS_LAST };
        self.give_way(now);
    }

    /// Decides after it has found that no other store is in use.
    pub(crate) fn lease_is_free(&mut self, now: Duration) -> Next {
        self.note_look(now);
        if now >= self.waits_until { Next::TakeLease } else { self.while_waiting(now) }
    }

    /// Decides after it has found another store in use.
    pub(crate) fn lease_is_taken(&mut self, now: Duration) -> Next {
        self.note_look(now);
        self.give_way(now);
        self.while_waiting(now)
    }

    /// After an outage of the database, the process that leads gets the time to renew its lease.
    fn note_look(&mut self, now: Duration) {
        if std::mem::take(&mut self.last_look_failed) {
            self.waits_until = now + STORE_LEASE;
        }
    }

    fn give_way(&mut self, now: Duration) {
        if self.has_failed_checks {
            self.waits_until = self.waits_until.max(now + GIVE_WAY);
        }
    }

    fn while_waiting(&mut self, now: Duration) -> Next {
        if now >= self.next_check {
            Next::Check
        } else if now >= LONG && !std::mem::replace(&mut self.has_warned, true) {
            Next::WarnOfLongWait
        } else {
            Next::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn one_that_has_failed_its_checks_takes_only_a_lease_that_nobody_else_wants() {
        for (result, at_once) in [(Ok(()), Next::TakeLease), (Err(()), Next::Wait)] {
            let mut standby = Standby::default();
            assert_eq!(standby.lease_is_taken(Duration::ZERO), Next::Check);
            standby.checked(Duration::ZERO, &result);
            assert_eq!(standby.lease_is_free(SECOND), at_once);
            assert_eq!(standby.lease_is_free(GIVE_WAY), Next::TakeLease);
        }
    }

    #[test]
    fn after_an_outage_the_leader_gets_the_time_to_renew_its_lease() {
        let mut standby = Standby::default();
        standby.checked(Duration::ZERO, &Ok::<_, ()>(()));
        standby.look_failed();
        assert_eq!(standby.lease_is_free(30 * SECOND), Next::Wait);
        assert_eq!(standby.lease_is_free(30 * SECOND + STORE_LEASE), Next::TakeLease);
    }

    #[test]
    fn one_that_stays_for_long_repeats_its_checks_and_warns_once() {
        let (mut standby, mut checks, mut warnings) = (Standby::default(), 0, Vec::new());
        for now in (0..3600).map(Duration::from_secs) {
            match standby.lease_is_taken(now) {
                Next::Check => {
                    standby.checked(now, &Ok::<_, ()>(()));
                    checks += 1;
                }
                Next::WarnOfLongWait => warnings.push(now),
                other => assert_eq!(other, Next::Wait),
            }
        }
        assert_eq!((checks, warnings), (60, vec![LONG + SECOND]));
    }
}

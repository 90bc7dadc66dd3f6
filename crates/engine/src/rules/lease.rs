//! Whether this process still is the owner.

use super::Time;

/// Another process takes over when the database has not heard of the owner for this long.
pub(crate) const LEASE: Time = waljet_schema::CONSUMER_LEASE;

/// When the owner last told the database that it is alive.
///
/// The database refuses every commit of an old owner, whatever this says. But it cannot refuse what happens outside of
/// it, so a process that was frozen has to ask first.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lease {
    confirmed: Time,
}

impl Lease {
    /// The database confirmed what was sent at this time.
    pub(crate) fn confirm(&mut self, sent: Time) {
        self.confirmed = self.confirmed.max(sent);
    }

    /// Returns the time since it was last renewed.
    pub(crate) fn age(self, now: Time) -> Time {
        now.saturating_sub(self.confirmed)
    }

    /// Returns whether nobody else can be the owner yet.
    pub(crate) fn holds(self, now: Time) -> bool {
        self.age(now) < LEASE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_was_frozen_has_to_ask_first() {
        let mut lease = Lease::default();
        assert!(lease.holds(Time::from_secs(9)));
        assert!(!lease.holds(Time::from_secs(60)));
        lease.confirm(Time::from_secs(60));
        lease.confirm(Time::from_secs(1));
        assert!(lease.holds(Time::from_secs(69)));
        assert!(!lease.holds(Time::from_secs(60) + LEASE));
    }
}

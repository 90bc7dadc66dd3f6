//! The local view of a consumer's lease, which says whether this process can still assume that it is the *owner*: the
//! one process that runs the consumer.

use super::Time;

/// Another process takes over when the owner has sent no heartbeat for this long.
pub(crate) const LEASE: Time = waljet_schema::CONSUMER_LEASE;

/// The time of the owner's last confirmed heartbeat.
///
/// Fencing makes the database reject every commit of a former owner, regardless of this value. But the database cannot
/// prevent external side effects, so a process that was frozen must renew its lease before it starts an event.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LocalLease {
    confirmed: Time,
}

impl LocalLease {
    /// Renews the lease, after the database has confirmed a heartbeat that was `sent` at this time.
    pub(crate) fn confirm(&mut self, sent: Time) {
        self.confirmed = self.confirmed.max(sent);
    }

    /// Returns the time since the lease was last renewed.
    pub(crate) fn age(self, now: Time) -> Time {
        now.saturating_sub(self.confirmed)
    }

    /// Returns whether nobody else can be the owner yet.
    pub(crate) fn is_valid(self, now: Time) -> bool {
        self.age(now) < LEASE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_was_frozen_has_to_ask_first() {
        let mut lease = LocalLease::default();
        assert!(lease.is_valid(Time::from_secs(9)));
        assert!(!lease.is_valid(Time::from_secs(60)));
        lease.confirm(Time::from_secs(60));
        lease.confirm(Time::from_secs(1));
        assert!(lease.is_valid(Time::from_secs(69)));
        assert!(!lease.is_valid(Time::from_secs(60) + LEASE));
    }
}

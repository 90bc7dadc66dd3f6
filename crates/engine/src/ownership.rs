//! Leader election for a consumer, with a lease for liveness and an epoch as the fencing token.
//!
//! Any number of processes may run the same consumer. The database decides which one reads the stream:
//!
//! ```text
//!             nobody owns it:             no heartbeat confirmed
//!             take over                   for the time of the lease
//! STANDING BY ──────────────────► OWNER ─────────────────────────► IN DOUBT (starts no event)
//!      ▲                          │   ▲                            │   │
//!      │                          │   └── a heartbeat confirmed ───┘   │
//!      └──────────────────────────┴────────────────────────────────────┘
//!             the epoch has changed, or the owner's connection is lost
//! ```
//!
//! | column | who writes it | what it means |
//! | --- | --- | --- |
//! | `consumer.epoch` | a takeover and a rewind add 1 | only statements with this number count |
//! | `consumer.owner` | a takeover | host and process id, only for people |
//! | `consumer_position.seen_at` | a takeover, each heartbeat, a [renewal](crate::renewal) | when the owner was last known to be alive |
//! | `consumer_position.backend` | a takeover, each heartbeat; a release and a rewind clear it | the owner's process on the server |
//! | `consumer_position.done_to` | each heartbeat, an accepted gap, a rewind | where the next owner begins |
//!
//! A consumer has no owner if the owner's backend is gone, or if `seen_at` is older than the *lease* of 10 seconds. So
//! a process that has crashed is replaced immediately, and one that is frozen or cut off is replaced after the lease.
//!
//! Fencing does not depend on any clock. Each transaction of an owner or its handlers takes the consumer's advisory
//! lock in shared mode, and then compares its epoch. A takeover takes the lock exclusively. So the takeover waits for
//! all open transactions of the old owner, and terminates them if they take too long. All later transactions find a new
//! epoch.
//!
//! The database cannot fence an external side effect, such as a payment. For those, the owner also tracks the lease
//! with its own clock: see [`Ownership::is_lease_valid`]. The statements are in [`database`](crate::database).

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use waljet_event::Timestamp;

use crate::database::OwnerToken;
use crate::rules::{LocalLease, Time};

/// This process's view of its ownership and lease. The session shares it with the events that it has started.
#[derive(Debug)]
pub struct Ownership {
    /// The fencing token of this owner.
    pub owned: OwnerToken,
    /// An instant just before the takeover. The lease and all times in the rules are measured from it.
    pub since: Instant,
    lease: Mutex<LocalLease>,
    /// Whether the owner is waiting for a reply from the database.
    has_job: AtomicBool,
}

impl Ownership {
    pub(crate) fn new(owned: OwnerToken, since: Instant) -> Self {
        Self { owned, since, lease: Mutex::default(), has_job: AtomicBool::default() }
    }

    /// Renews the lease, after the database has confirmed the heartbeat that was `sent` at this time. The database
    /// measures the lease from a later moment, so the lease expires in this process first.
    pub(crate) fn confirm(&self, sent: Time) {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner).confirm(sent);
    }

    pub(crate) fn set_has_job(&self, has_job: bool) {
        self.has_job.store(has_job, Relaxed);
    }

    /// Returns the time since the lease was last renewed.
    pub(crate) fn lease_age(&self) -> Duration {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner).age(self.since.elapsed())
    }

    /// Returns whether the lease is at least `age` old only because the owner has nothing to write. If the owner's
    /// connection hangs instead, the lease must expire, so that another process can take over.
    pub(crate) fn is_idle_for(&self, age: Duration) -> bool {
        !self.has_job.load(Relaxed) && self.lease_age() >= age
    }

    /// Converts a time since the takeover to a date, using this machine's clock. The result is only for display.
    pub fn date_of(&self, time: Time) -> Timestamp {
        let date = SystemTime::now() + time - self.since.elapsed();
        Timestamp::from_unix_micros(date.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64)
    }

    /// Returns whether the lease is still valid, so that no other process can be the owner yet.
    pub fn is_lease_valid(&self) -> bool {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner).is_valid(self.since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_that_waits_for_the_database_is_not_idle() {
        let owned = OwnerToken { consumer: 1, epoch: 1 };
        let ownership = Ownership::new(owned, Instant::now());
        assert!(ownership.is_idle_for(Duration::ZERO));
        ownership.set_has_job(true);
        assert!(!ownership.is_idle_for(Duration::ZERO));
    }
}

//! How one process becomes and stays the owner of a consumer.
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
//! Nobody owns a consumer if that server process is gone, or if `seen_at` is older than the *lease* of 10 seconds. So a
//! process that has crashed is replaced at once, and one that is frozen or cut off is replaced after the lease.
//!
//! Safety does not depend on any clock. Each transaction of an owner or its handlers takes the consumer's advisory lock
//! in shared mode, and then compares its epoch. A takeover needs that lock exclusively. So it comes after all open
//! transactions of the old owner, which it ends if they take too long, and all later ones find another epoch.
//!
//! The database cannot refuse an effect outside of it, such as a payment. For those, the owner also follows the lease
//! by its own clock: see [`Ownership::holds`]. The statements are in [`database`](crate::database).

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use waljet_event::Timestamp;

use crate::database::Owned;
use crate::rules::{Lease, Time};

/// What this process knows about its time as the owner. The session shares it with the events that it has started.
#[derive(Debug)]
pub struct Ownership {
    /// Proves that this process is the owner.
    pub owned: Owned,
    /// A moment before the takeover. The lease and all times of the rules count from here.
    pub since: Instant,
    lease: Mutex<Lease>,
    /// Whether the owner waits for an answer of the database.
    has_job: AtomicBool,
}

impl Ownership {
    pub(crate) fn new(owned: Owned, since: Instant) -> Self {
        Self { owned, since, lease: Mutex::default(), has_job: AtomicBool::default() }
    }

    /// Renews the lease: the database has confirmed the heartbeat that was sent at this time. The database counts the
    /// lease from a later moment, so it ends here first.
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

    /// Returns whether the lease has this age only because the owner has nothing to write. If its connection hangs
    /// instead, the lease has to run out, so that another process can take over.
    pub(crate) fn is_idle_for(&self, age: Duration) -> bool {
        !self.has_job.load(Relaxed) && self.lease_age() >= age
    }

    /// Returns the date of a time of the rules, by this machine's clock. It is only for people.
    pub fn date_of(&self, time: Time) -> Timestamp {
        let date = SystemTime::now() + time - self.since.elapsed();
        Timestamp::from_unix_micros(date.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64)
    }

    /// Returns whether no other process can be the owner yet.
    pub fn holds(&self) -> bool {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner).holds(self.since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_that_waits_for_the_database_is_not_idle() {
        let owned = Owned { consumer: 1, epoch: 1, has_limits: true, has_fingerprints: true, has_id_hashes: true };
        let ownership = Ownership::new(owned, Instant::now());
        assert!(ownership.is_idle_for(Duration::ZERO));
        ownership.set_has_job(true);
        assert!(!ownership.is_idle_for(Duration::ZERO));
    }
}

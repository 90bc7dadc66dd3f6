//! The time in which this process is the owner of a consumer.

use std::sync::{Mutex, PoisonError};

use tokio::time::Instant;

use super::database::Owned;
use super::rules::{Lease, Time};

/// What the deliveries of one owner share.
#[derive(Debug)]
pub(crate) struct Ownership {
    pub(crate) owned: Owned,
    pub(crate) since: Instant,
    lease: Mutex<Lease>,
}

impl Ownership {
    pub(crate) fn new(owned: Owned, since: Instant) -> Self {
        Self { owned, since, lease: Mutex::default() }
    }

    /// The database has confirmed what was sent at this time.
    pub(crate) fn confirm(&self, sent: Time) {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner).confirm(sent);
    }

    /// Returns whether no other process can be the owner yet.
    pub(crate) fn holds(&self) -> bool {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner).holds(self.since.elapsed())
    }
}

//! Renews the leases of many idle owners with one statement. An *owner* is this process in its role of running one
//! consumer, and it normally renews its lease with a heartbeat of its own.
//!
//! Each heartbeat wakes a PostgreSQL backend for a whole transaction. With a thousand consumers, heartbeats alone would
//! keep the database busy. An owner whose lease is renewed here skips most of its heartbeats.
//!
//! Correctness does not depend on a renewal. If a renewal fails or omits an owner, that owner sends its heartbeat at
//! the usual time, and so detects a takeover or a lost connection.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::database::renew;
use crate::db_writer::JOB_TIMEOUT;
use crate::ownership::Ownership;
use crate::sql::{Connection, Pool, SqlError};
use crate::{LOG, ticks};

/// The time between two renewals. It is shorter than the time after which an idle owner sends a heartbeat.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum number of owners for batched renewals. The heartbeats of fewer owners cost too little to justify another
/// connection.
const MIN_OWNERS: usize = 10;

/// The owners that one process has in one database.
#[derive(Clone, Debug, Default)]
pub struct Owners(Arc<Mutex<Vec<Weak<Ownership>>>>);

impl Owners {
    /// Adds an owner, until its ownership is dropped.
    pub fn add(&self, ownership: &Arc<Ownership>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(ownership));
    }

    /// Keeps renewing the leases of idle owners. Never returns.
    pub async fn renew_leases(self, database: impl Pool) {
        let mut connection = None;
        let mut ticks = ticks(RENEWAL_INTERVAL);
        loop {
            ticks.tick().await;
            let mut owners = self.current();
            if owners.len() < MIN_OWNERS {
                connection = None;
                continue;
            }
            // Leave out the busy owners. They send a heartbeat each second, so their leases are younger than this.
            owners.retain(|owner| owner.is_idle_for(RENEWAL_INTERVAL * 3 / 4));
            if owners.is_empty() {
                continue;
            }
            let renewal = timeout(JOB_TIMEOUT, renew_once(&database, connection.take(), &owners));
            match renewal.await.unwrap_or_else(|_| Err(SqlError::no_answer())) {
                Ok(reusable_connection) => connection = Some(reusable_connection),
                Err(error) => {
                    tracing::debug!(target: LOG, %error, "no lease was renewed, so each owner sends a heartbeat");
                }
            }
        }
    }

    /// Returns the owners that still exist, and forgets the others.
    fn current(&self) -> Vec<Arc<Ownership>> {
        let mut owners = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        owners.retain(|owner| owner.strong_count() > 0);
        owners.iter().filter_map(Weak::upgrade).collect()
    }
}

/// Renews the leases, and returns the connection for the next renewal. A failure closes the connection, and so ends its
/// transaction.
async fn renew_once(
    database: &impl Pool,
    reusable_connection: Option<Box<dyn Connection>>,
    owners: &[Arc<Ownership>],
) -> Result<Box<dyn Connection>, SqlError> {
    let mut connection = match reusable_connection {
        Some(connection) => connection,
        None => database.dedicated().await?,
    };
    let owned: Vec<_> = owners.iter().map(|owner| owner.owned).collect();
    let sent = Instant::now();
    let renewed = renew(&mut *connection, &owned).await?;
    for owner in renewed.into_iter().filter_map(|index| owners.get(index)) {
        owner.confirm(sent - owner.since);
    }
    Ok(connection)
}

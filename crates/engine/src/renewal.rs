//! Renews the leases of many idle owners with one statement.
//!
//! A heartbeat wakes up a process of the server for a whole transaction. With a thousand consumers, that would keep the
//! database busy although no event comes. An owner whose lease is renewed here leaves out most of its heartbeats.
//!
//! Nothing depends on a renewal. If it fails or leaves an owner out, that owner sends its heartbeat at the usual time,
//! and so learns of a takeover or of a lost connection.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::time::Instant;

use crate::database::Owned;
use crate::keeper::{Job, Keeper, Reply};
use crate::ownership::Ownership;
use crate::sql::Pool;
use crate::{LOG, ticks};

/// The time between two renewals. It is shorter than the time after which an idle owner sends a heartbeat.
const PERIOD: Duration = Duration::from_secs(2);
/// The heartbeats of fewer owners cost too little to justify another connection.
const FEWEST_OWNERS: usize = 10;

/// The owners that one process has in one database.
#[derive(Clone, Debug, Default)]
pub struct Owners(Arc<Mutex<Vec<Weak<Ownership>>>>);

impl Owners {
    /// Adds an owner, until its ownership is dropped.
    pub fn add(&self, ownership: &Arc<Ownership>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(ownership));
    }

    /// Keeps renewing the leases of those that are idle. Never ends.
    pub async fn renew_leases(self, database: impl Pool) {
        let keeper = Keeper::new(database, "");
        let mut ticks = ticks(PERIOD);
        loop {
            ticks.tick().await;
            let mut owners = self.current();
            if owners.len() < FEWEST_OWNERS {
                keeper.disconnect().await;
                continue;
            }
            // An owner with events sends a heartbeat each second.
            owners.retain(|owner| owner.is_idle_for(PERIOD * 3 / 4));
            if owners.is_empty() {
                continue;
            }
            let sent = Instant::now();
            let renewed = renew(&keeper, &owners).await;
            for owner in owners.iter().filter(|owner| renewed.contains(&owner.owned)) {
                owner.confirm(sent - owner.since);
            }
        }
    }

    fn current(&self) -> Vec<Arc<Ownership>> {
        let mut owners = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        owners.retain(|owner| owner.strong_count() > 0);
        owners.iter().filter_map(Weak::upgrade).collect()
    }
}

/// Returns the owners whose leases the database has renewed.
async fn renew(keeper: &Keeper, owners: &[Arc<Ownership>]) -> HashSet<Owned> {
    match keeper.perform_once(&Job::Renew(owners.iter().map(|owner| owner.owned).collect())).await {
        Ok(Reply::Renewed(renewed)) => renewed,
        other => {
            tracing::debug!(target: LOG, reply = ?other, "no lease was renewed, so each owner sends a heartbeat");
            HashSet::new()
        }
    }
}

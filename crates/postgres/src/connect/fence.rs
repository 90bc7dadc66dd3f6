//! Fencing that stops a process from continuing with a database that may have lost commits. The database's incarnation
//! (its server's start time and its OIDs) serves as an epoch: sessions with any other incarnation are rejected.
//!
//! A failover or a restore ends all sessions, so it is enough to check each new session before its first use. A
//! restored disk snapshot cannot be distinguished from a restart, so a restart also starts a new incarnation. A
//! connection to a pooler outlives its server, so it is closed when a transaction finds a different server.

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;
use waljet_fault::Fault;

use crate::error::UNAVAILABLE;

/// The column with the *incarnation* of a database: when its server was started, and the OIDs, which a restored dump
/// changes. It is a part of a session's first query, so it does not rely on the search path.
pub(crate) const INCARNATION: &str = "(SELECT pg_catalog.format('%s/%s/%s', \
    extract(epoch FROM pg_catalog.pg_postmaster_start_time()), oid, pg_catalog.to_regnamespace('waljet')::pg_catalog.oid) \
    FROM pg_catalog.pg_database WHERE datname OPERATOR(pg_catalog.=) pg_catalog.current_database()) AS incarnation";

/// Admits sessions only with one incarnation of a database.
#[derive(Clone, Debug)]
pub struct Fence {
    /// The incarnation to admit.
    incarnation: Arc<str>,
    /// The incarnation that the first session at this address found. If that already differs from `incarnation`, the
    /// address leads to another database, which this fence does not guard, and all sessions are admitted.
    first: Arc<OnceLock<String>>,
    /// Becomes true when a session finds another incarnation as the primary.
    is_outdated: watch::Sender<bool>,
}

impl Fence {
    pub(crate) fn new(incarnation: &str) -> Self {
        let first = Arc::new(OnceLock::from(incarnation.to_owned()));
        Self { incarnation: incarnation.into(), first, is_outdated: watch::Sender::new(false) }
    }

    /// Returns the fence for a second address, such as a direct one beside that of a pooler. The first session
    /// there shows whether it leads to the same database.
    #[must_use]
    pub fn for_another_address(&self) -> Self {
        Self { first: Arc::default(), ..self.clone() }
    }

    /// Waits until a session has found another incarnation as the primary. Cancel safe.
    pub async fn outdated(&self) {
        // This cannot fail, because `self` has a sender.
        let _ = self.is_outdated.subscribe().wait_for(|is_outdated| *is_outdated).await;
    }

    /// Admits or rejects a new session, whose incarnation is `found`. A standby with another incarnation is rejected
    /// too, because its session would survive a promotion unnoticed. Only a primary marks the fence as outdated.
    pub(super) fn admit(&self, found: &str, is_standby: bool) -> Result<(), Fault> {
        // Only a session with a primary may record what this address leads to.
        let first = if is_standby { self.first.get() } else { Some(self.first.get_or_init(|| found.to_owned())) };
        let guards_this_address = first.is_some_and(|first| **first == *self.incarnation);
        if *found == *self.incarnation || !guards_this_address {
            return Ok(());
        }
        if is_standby {
            return Err(Fault::new(UNAVAILABLE, "the server is a standby, but a primary is required"));
        }
        self.is_outdated.send_replace(true);
        Err(Fault::new(
            UNAVAILABLE,
            "the database was restarted or replaced, so waljet has to restart the work that used it",
        ))
    }
}

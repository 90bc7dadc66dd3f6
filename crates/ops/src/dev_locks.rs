//! Mutual exclusion between `waljet dev` and `waljet reset`, using advisory locks that end with their process.
//!
//! The diagram shows when each process takes which `Lock`. The parts are the relay, dispatcher and deliverer.
//!
//! ```text
//!  dev    Work ── prepares ── Ready ── the parts run ── sees Stop ── releases all ········· Work ── prepares ── Ready
//!  reset                                 Reset, Stop ························· Work ── removes ── releases ····· ends
//! ```

use std::time::Duration;

use tokio::time::sleep;
use waljet_fault::Fault;
use waljet_postgres::{ConnectOptions, SqlSession};

#[doc(hidden)]
pub use crate::compat::dev_locks::*;

/// The first key of the locks: WDEV in ASCII.
const CLASS: u32 = 0x5744_4556;

/// The polling interval of a process that waits for the other process.
pub const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The second key of each advisory lock. Other releases use the same numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    /// A reset is running. A second reset waits until it ends.
    Reset = 1,
    /// A reset wants the parts to stop.
    Stop = 2,
    /// Permits writing to the tables. Held by `waljet dev` from its setup until its parts have stopped, or by a reset.
    Work = 3,
    /// `waljet dev` has finished its setup.
    Ready = 4,
    /// The stream is not one that `waljet dev` may remove.
    ForeignStream = 5,
}

/// The locks of one process. They have a dedicated session, because cancelling a request closes its session.
pub struct Locks(SqlSession);

impl Locks {
    /// Opens the session.
    pub async fn connect(database: &ConnectOptions) -> Result<Self, Fault> {
        SqlSession::read_only(database).await.map(Self)
    }

    /// Tries to acquire a lock. Returns whether it succeeded.
    pub async fn try_take(&self, lock: Lock) -> Result<bool, Fault> {
        let query = format!("SELECT 1 WHERE pg_try_advisory_lock({CLASS}, {})", lock as u8);
        Ok(!self.0.first_column("take a lock of waljet dev", &query).await?.is_empty())
    }

    /// Waits until the lock is acquired.
    pub async fn take(&self, lock: Lock) -> Result<(), Fault> {
        while !self.try_take(lock).await? {
            sleep(LOCK_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Releases a lock.
    pub async fn release(&self, lock: Lock) -> Result<(), Fault> {
        let query = format!("SELECT pg_advisory_unlock({CLASS}, {})", lock as u8);
        self.0.first_column("release a lock of waljet dev", &query).await.map(drop)
    }

    /// Reads the locks of all holders.
    pub async fn held(&self) -> Result<HeldLocks, Fault> {
        HeldLocks::read(&self.0).await
    }
}

/// The locks that any session holds.
pub struct HeldLocks(Vec<String>);

impl HeldLocks {
    /// Reads the held locks from `pg_locks`, which every role may do.
    pub async fn read(session: &SqlSession) -> Result<Self, Fault> {
        let query = format!(
            "SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND classid = {CLASS} AND objsubid = 2 AND granted
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
        );
        session.first_column("look for waljet dev and waljet reset", &query).await.map(Self)
    }

    /// Returns whether any session holds the lock.
    pub fn has(&self, lock: Lock) -> bool {
        self.0.contains(&(lock as u8).to_string())
    }

    /// Returns whether a setup or a reset is under way. During that time, the relay's checkpoint does not show which
    /// rows of the outbox are published.
    pub fn shows_set_up(&self) -> bool {
        self.has(Lock::Stop) || self.has(Lock::Work) && !self.has(Lock::Ready)
    }
}

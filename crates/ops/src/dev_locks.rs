//! Lets `waljet reset` empty a development database while `waljet dev` is running on it.
//!
//! `waljet dev` runs the relay, the dispatcher and the deliverer (its *parts*), which must not run during a reset. The
//! two processes coordinate through session-level advisory locks, which PostgreSQL releases if a process dies. Some of
//! the locks are mutexes. The others are signals: one process holds the lock, and the other sees it in `pg_locks`.
//!
//! 1. `waljet dev` takes [`Lock::Work`], sets up the database, takes [`Lock::Ready`], and runs its parts.
//! 2. `waljet reset` takes [`Lock::Reset`] and [`Lock::Stop`], and waits for `Work`.
//! 3. `waljet dev` sees `Stop`, stops its parts, and releases all its locks.
//! 4. `waljet reset` gets `Work`, removes the events, and releases `Stop` and `Work`.
//! 5. `waljet dev` starts again at step 1. `waljet reset` exits when it sees `Ready`.

use std::time::Duration;

use tokio::time::sleep;
use waljet_fault::Fault;
use waljet_postgres::{ConnectOptions, SqlSession};

/// The first of the two keys of each advisory lock (`classid` in `pg_locks`): WDEV in ASCII.
const CLASS: u32 = 0x5744_4556;

/// The polling interval of a process that waits for the other process.
pub const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The second key of each advisory lock (`objid` in `pg_locks`). The numbers are fixed, because the two processes may
/// be of different releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    /// A mutex that a reset holds until it ends, so that a second reset waits.
    Reset = 1,
    /// A signal from a reset: `waljet dev` must stop its parts.
    Stop = 2,
    /// A mutex for writing to the tables. `waljet dev` holds it from its setup until its parts have stopped, and a
    /// reset holds it while it removes the events.
    Work = 3,
    /// A signal from `waljet dev`: its setup has finished.
    Ready = 4,
    /// A signal from `waljet dev`: the NATS stream is not its own, so a reset must not remove that stream.
    ForeignStream = 5,
}

/// The session that holds the locks of this process. It is used for nothing else: cancelling a query closes its
/// session, which would release the locks.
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

    /// Reads which locks are held, by this process or by any other.
    pub async fn held(&self) -> Result<HeldLocks, Fault> {
        HeldLocks::read(&self.0).await
    }
}

/// The locks that were held by any session at one moment: their `objid` values, as text.
pub struct HeldLocks(Vec<String>);

impl HeldLocks {
    /// Reads the held locks from `pg_locks`, which every role may do. `objsubid = 2` selects locks with two keys.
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
        let is_resetting = self.has(Lock::Stop);
        let is_preparing = self.has(Lock::Work) && !self.has(Lock::Ready);
        is_resetting || is_preparing
    }
}

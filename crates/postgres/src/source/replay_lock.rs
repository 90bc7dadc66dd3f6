//! A handshake over two advisory locks, by which a replay and a running relay agree to publish to the same stream.
//!
//! A replay is a separate process that publishes copies of old events. A relay may keep its events in order by naming
//! the stream sequence that it expects for each message, which a second publisher would disturb. So the replay takes
//! `Request`, and waits. The relay sees that lock in `pg_locks`, switches to another way of publishing, and takes
//! `Consent`. Both locks are shared: they only serve as flags that vanish when their process ends.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::control_connection::{ControlConnection, READ_COMMITTED};
use crate::error;
use crate::options::SourceOptions;
use crate::sql::quote_literal;
use crate::store::journal::SharedConnection;

const CONTEXT: &str = "read the locks of replays";

/// The two locks of the handshake. The value is the first half of the lock's key.
#[derive(Clone, Copy, Debug)]
pub enum ReplayLock {
    /// Held by a replay that publishes to the relay's stream, or is about to. WRPR in ASCII.
    Request = 0x5752_5052,
    /// Held by the relay once it can keep its event order while a replay also publishes. WRPC in ASCII.
    Consent = 0x5752_5043,
}

/// Holds a lock until it is dropped.
#[derive(Debug)]
pub struct HeldReplayLock {
    control: ControlConnection,
    slot: String,
}

impl ReplayLock {
    /// Takes the lock, over a new connection. Any number of processes can hold it.
    pub fn take(self, options: &SourceOptions) -> BoxFuture<'_, Result<HeldReplayLock, Fault>> {
        Box::pin(async move {
            let (control, context) = (ControlConnection::connect(&options.connect).await?, "take the lock of a replay");
            // The lock belongs to an open transaction, because a pooler keeps one server session only for that long.
            // With READ COMMITTED, an idle transaction holds no snapshot, so it does not delay VACUUM.
            control.begin(context, READ_COMMITTED).await?;
            let sql = format!("SELECT pg_advisory_xact_lock_shared({}, {})", self as i32, key(&options.slot));
            control.rows(context, &sql).await?;
            Ok(HeldReplayLock { control, slot: options.slot.clone() })
        })
    }

    /// Returns whether anybody holds the lock, over the connection that a running relay has anyway.
    pub fn is_held<'a>(self, slot: &'a str, connection: &'a SharedConnection) -> BoxFuture<'a, Result<bool, Fault>> {
        Box::pin(async move {
            let sql = self.holders(slot);
            let holders = match connection {
                SharedConnection::Lease(database) => database.lease_rows(CONTEXT, &sql).await?,
                SharedConnection::Control(shared) => {
                    let lost = || error::lost(CONTEXT, std::io::ErrorKind::NotConnected.into());
                    shared.current().ok_or_else(lost)?.rows(CONTEXT, &sql).await?
                }
            };
            Ok(!holders.is_empty())
        })
    }

    /// Returns the query with one row for each holder of the lock.
    fn holders(self, slot: &str) -> String {
        format!(
            "SELECT FROM pg_locks WHERE locktype = 'advisory' AND classid = {} AND objid = {}::oid AND objsubid = 2 \
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
            self as i32,
            key(slot)
        )
    }
}

impl HeldReplayLock {
    /// Returns whether anybody holds a lock for the same slot.
    ///
    /// # Errors
    ///
    /// The connection was lost, which has also released this lock.
    pub async fn sees(&self, lock: ReplayLock) -> Result<bool, Fault> {
        Ok(!self.control.rows(CONTEXT, &lock.holders(&self.slot)).await?.is_empty())
    }
}

/// Returns the second half of the key, as SQL.
fn key(slot: &str) -> String {
    format!("hashtext({})", quote_literal(slot))
}

//! An advisory lock that keeps a round of the outbox cleanup from running while a consumer is moved to an earlier
//! position, where it may need rows that the round would delete. A round takes it exclusively, and a move shared.
//!
//! The lock belongs to a transaction on a connection of its own, so it also works behind a pooler. That transaction has
//! no snapshot, and does not delay VACUUM.

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};
use waljet_fault::Fault;
use waljet_pipeline::journal::ReaderPosition;
use waljet_schema::journal::clean_up_key;

use crate::connect::control_connection::{ControlConnection, READ_COMMITTED};
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::error::timed_out;
use crate::outbox::readers::{ReadTargets, positions_in};
use crate::sql::quote_literal;

const CONTEXT: &str = "hold the lock of the cleanup";

/// Makes the server release the lock of a process that is frozen or cut off, so the lock works like a lease.
const EXPIRY: &str = "SET LOCAL idle_in_transaction_session_timeout = '30s'";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a round waits for the lock. It then fails instead of hanging, so that a warning is logged and the next
/// round can create the partitions that producers need.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay between two attempts, and the number of attempts after which the wait is reported.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const ATTEMPTS_UNTIL_REPORT: u64 = 10;

/// Holds the lock of a stream until it is dropped. The default holds none.
#[derive(Debug, Default)]
pub struct CleanUpLock {
    /// One connection for each database, starting with the relay's.
    controls: Vec<ControlConnection>,
    stream: String,
}

impl CleanUpLock {
    /// Takes the lock for a cleanup round, in the relay's `own` database and in the `others` with consumers. Waits
    /// until none of their consumers is being given a position.
    pub fn for_round<'a>(
        own: &'a ConnectOptions,
        others: &'a [ConnectOptions],
        stream: &'a str,
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let (mut controls, mut seen_databases) = (Vec::new(), HashSet::new());
            for database in std::iter::once(own).chain(others) {
                let control = ControlConnection::connect(database).await?;
                // Two addresses can lead to one database, where the round would wait for itself.
                let row = control.row(CONTEXT, "SELECT current_database() AS name").await?;
                if seen_databases.insert((control.started.clone(), text(&row, "name").to_owned())) {
                    controls.push(control);
                }
            }
            let on_wait = || tracing::info!(stream, "waiting for the lock of the cleanup");
            let taken =
                timeout(ACQUIRE_TIMEOUT, Self::acquire_all(controls, stream, "pg_try_advisory_xact_lock", &on_wait))
                    .await;
            taken.map_err(|_| {
                timed_out(&format!("get the lock for the cleanup of stream {stream:?}"), ACQUIRE_TIMEOUT).hint(
                    "the lock is held by another relay's cleanup, or by a command that rewinds or \
                     moves a consumer; wait for it to finish",
                )
            })?
        })
    }

    /// Waits until no round runs, for a consumer of this database. Calls `on_wait` once if that takes long.
    pub fn for_consumer<'a>(
        database: &'a ConnectOptions,
        stream: &'a str,
        on_wait: &'a (dyn Fn() + Sync),
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            Self::acquire_all(
                vec![ControlConnection::connect(database).await?],
                stream,
                "pg_try_advisory_xact_lock_shared",
                on_wait,
            )
            .await
        })
    }

    /// Takes the lock in all databases or in none, so that two relays cannot wait for each other.
    async fn acquire_all(
        controls: Vec<ControlConnection>,
        stream: &str,
        function: &str,
        on_wait: &(dyn Fn() + Sync),
    ) -> Result<Self, Fault> {
        let sql = format!("{EXPIRY}; SELECT {function}({}) AS is_taken", clean_up_key(&quote_literal(stream)));
        let mut attempts = 0;
        loop {
            let mut has_all = true;
            for control in &controls {
                control.begin(CONTEXT, READ_COMMITTED).await?;
                has_all = has_all && flag(&control.row(CONTEXT, &sql).await?, "is_taken");
            }
            if has_all {
                return Ok(Self { controls, stream: stream.to_owned() });
            }
            for control in &controls {
                control.commit(CONTEXT).await?;
            }
            attempts += 1;
            if attempts == ATTEMPTS_UNTIL_REPORT {
                on_wait();
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reads the positions of all consumers, and those of the slowest webhook targets. `keep` is `retention.keep`.
    ///
    /// # Errors
    ///
    /// The role may not read their tables, or any fault of a connection.
    pub async fn reader_positions(&self, keep: Duration) -> Result<Vec<ReaderPosition>, Fault> {
        let mut all = Vec::new();
        for (index, control) in self.controls.iter().enumerate() {
            // Roll back to a savepoint after reading, which releases the table locks. Otherwise a schema upgrade would
            // wait until the round ends.
            control.rows(CONTEXT, "SAVEPOINT unread").await?;
            // Only the relay's own database, which comes first, has the targets.
            let targets = (index == 0).then_some(ReadTargets::ForCleanUp(keep));
            all.extend(positions_in(control, &self.stream, targets).await?);
            control.rows(CONTEXT, "ROLLBACK TO unread").await?;
        }
        Ok(all)
    }

    /// Renews the lock during some work, and then releases it.
    ///
    /// # Errors
    ///
    /// The fault of the work, or the lock is lost. The work is cancelled then.
    pub async fn during<T>(self, work: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
        // The lock may have expired since it was taken, for example while a command waited for NATS.
        self.renew().await?;
        let result = tokio::select! {
            biased;
            Err(fault) = self.keep_renewing() => return Err(fault),
            result = work => result,
        };
        for control in &self.controls {
            // Commit, because a pooler closes a connection that is left in a transaction. An error is harmless: a lost
            // connection holds no lock.
            let _ = control.commit(CONTEXT).await;
        }
        result
    }

    async fn keep_renewing(&self) -> Result<Infallible, Fault> {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            self.renew().await?;
        }
    }

    /// Restarts the server's idle timer with an empty query.
    async fn renew(&self) -> Result<(), Fault> {
        for control in &self.controls {
            control.rows(CONTEXT, "SELECT").await?;
        }
        Ok(())
    }
}

//! Keeps a round of the cleanup apart from those who give a consumer an earlier position.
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

use crate::connect::control::{Control, READ_COMMITTED};
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::error::timed_out;
use crate::outbox::readers::{ReadTargets, positions_in};
use crate::sql::quote_literal;

const CONTEXT: &str = "hold the lock of the cleanup";

/// The server takes the lock from a process that is frozen or cut off.
const EXPIRY: &str = "SET LOCAL idle_in_transaction_session_timeout = '30s'";
const RENEWAL: Duration = Duration::from_secs(5);
/// A round fails after this wait, so that the log warns, and the next round creates the partitions that producers need.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// The pause between two tries, and the number of tries after which the wait is reported.
const AGAIN: Duration = Duration::from_millis(100);
const TRIES_UNTIL_REPORT: u64 = 10;

/// Holds the lock of a stream until it is dropped. The default holds none.
#[derive(Debug, Default)]
pub struct CleanUpLock {
    /// One for each database. That of the relay is the first.
    controls: Vec<Control>,
    stream: String,
}

impl CleanUpLock {
    /// Waits until no consumer of these databases is getting a position.
    pub fn for_round<'a>(
        own: &'a ConnectOptions,
        others: &'a [ConnectOptions],
        stream: &'a str,
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let (mut controls, mut known) = (Vec::new(), HashSet::new());
            for database in std::iter::once(own).chain(others) {
                let control = Control::connect(database).await?;
                // Two addresses can lead to one database, where the round would wait for itself.
                let row = control.row(CONTEXT, "SELECT current_database() AS name").await?;
                if known.insert((control.started.clone(), text(&row, "name").to_owned())) {
                    controls.push(control);
                }
            }
            let on_wait = || tracing::info!(stream, "waiting for the lock of the cleanup");
            let taken =
                timeout(LONGEST_WAIT, Self::take(controls, stream, "pg_try_advisory_xact_lock", &on_wait)).await;
            taken.map_err(|_| {
                timed_out(&format!("get the lock for the cleanup of stream {stream:?}"), LONGEST_WAIT)
                    .hint("the cleanup of another relay holds it, or a command that rewinds or moves a consumer")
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
            Self::take(vec![Control::connect(database).await?], stream, "pg_try_advisory_xact_lock_shared", on_wait)
                .await
        })
    }

    /// Takes the lock in all databases or in none, so that two relays cannot wait for each other.
    async fn take(
        controls: Vec<Control>,
        stream: &str,
        function: &str,
        on_wait: &(dyn Fn() + Sync),
    ) -> Result<Self, Fault> {
        let sql = format!("{EXPIRY}; SELECT {function}({}) AS is_taken", clean_up_key(&quote_literal(stream)));
        let mut tries = 0;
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
            tries += 1;
            if tries == TRIES_UNTIL_REPORT {
                on_wait();
            }
            sleep(AGAIN).await;
        }
    }

    /// Reads the positions of all consumers, and those of the slowest targets. `keep` is `retention.keep`.
    ///
    /// # Errors
    ///
    /// The role may not read their tables, or any fault of a connection.
    pub async fn reader_positions(&self, keep: Duration) -> Result<Vec<ReaderPosition>, Fault> {
        let mut all = Vec::new();
        for (index, control) in self.controls.iter().enumerate() {
            // The locks on these tables must not stay, since an upgrade would wait for them.
            control.rows(CONTEXT, "SAVEPOINT unread").await?;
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
        // It may have expired since it was taken, for example while a command waited for the broker.
        self.renew().await?;
        let result = tokio::select! {
            biased;
            Err(fault) = self.keep() => return Err(fault),
            result = work => result,
        };
        for control in &self.controls {
            // A pooler would close a connection that is left in a transaction. A lost one has no lock any more.
            let _ = control.commit(CONTEXT).await;
        }
        result
    }

    async fn keep(&self) -> Result<Infallible, Fault> {
        loop {
            sleep(RENEWAL).await;
            self.renew().await?;
        }
    }

    async fn renew(&self) -> Result<(), Fault> {
        for control in &self.controls {
            control.rows(CONTEXT, "SELECT").await?;
        }
        Ok(())
    }
}

//! The part of `Consumer::run` and `Consumer::call` that both database drivers share: timeouts, panics, and the
//! classification of failures.
//!
//! A driver calls these methods of `Handlers` for each transaction:
//!
//! 1. `prepare` chooses the *guard*, a cursor that keeps a handler from committing by itself.
//! 2. `admit` completes the *claim*, the statement that records an event as done.
//! 3. `handle` runs the service's handler.
//! 4. `close` removes the guard before the commit. After a failure, `diagnose` looks for its cause instead.
//! 5. `restore` cleans up the connection, and `report` reports the outcome.
//!
//! The kind of a failure decides whether it uses up one of the event's attempts. `Event` means that the event or its
//! handler is at fault, `Server` that the database was unavailable, and `Worker` that the handler could not start.

use std::error::Error as StdError;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use waljet_engine::rules::FailureKind;
use waljet_engine::sql::{Connection, Pool, Transaction};
use waljet_stream::Event;

use super::claim::{ClaimAttempts, ClaimLog};
use super::commit_guard::CommitGuard;
use super::delivery::Delivery;
use super::events::Events;
use super::failure::Failed;
use crate::error::Error;

/// The server's timeout is this much longer than the handler's, so that the handler's timeout is the one reported.
const SERVER_MARGIN: Duration = Duration::from_secs(1);
/// How long a database response may take beyond the handler's timeout. A rollback waits for the handler's last
/// statement.
const RESPONSE_MARGIN: Duration = Duration::from_secs(15);
/// How long a connection whose transaction has ended stays ready for the next one, before it returns to its pool.
const LINGER_TIMEOUT: Duration = Duration::from_millis(20);
/// The error of sqlx's pool is found by its text, because `anyhow` hides the type of the outermost error.
const POOL_TIMED_OUT: &str = "pool timed out";
/// The SQLSTATEs that reveal a mistake in a handler.
const READ_ONLY: &str = "25006";
const TRANSACTION_IS_ABORTED: &str = "25P02";
const GUARD_IS_GONE: &str = "34000";

/// How a transaction ends in which nothing has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransactionEnd {
    Commit,
    /// The transaction was only a dry run of the claim.
    RollBack,
}

/// What the calls of one handler share.
pub(crate) struct Handlers<P> {
    pub(super) pool: P,
    /// The timeout of one call.
    pub(super) limit: Duration,
    /// Whether several calls can share a transaction.
    has_groups: bool,
    /// The commit guard, which the first connection chooses for all connections.
    guard: OnceLock<CommitGuard>,
    claims: Arc<ClaimLog>,
    /// The futures that have finished an event and still hold its connection, newest last. Each waits in `next` for
    /// another event. The sender of one that has stopped waiting stays here until `pass_on` skips it.
    lingering: Mutex<Vec<oneshot::Sender<Delivery>>>,
}

impl<P: Pool> Handlers<P> {
    pub(super) fn new(pool: P, limit: Duration, has_groups: bool, claims: Arc<ClaimLog>) -> Self {
        Self { pool, limit, has_groups, guard: OnceLock::new(), claims, lingering: Mutex::default() }
    }

    /// Gives each event to `process`, many at once, until the consumer ends.
    pub(crate) async fn each<F: Future<Output = ()>>(
        &self,
        mut events: Events,
        process: impl Fn(Delivery) -> F,
    ) -> Result<(), Error> {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                next = events.next() => match next? {
                    // Start a new future only if no lingering one takes the event.
                    Some(delivery) => running.extend(self.pass_on(delivery).map(&process)),
                    None => break,
                },
                Some(()) = running.next() => {}
            }
        }
        while running.next().await.is_some() {}
        Ok(())
    }

    /// Waits briefly for another event, so that a call of `process` that has finished one can reuse its connection.
    #[cfg_attr(not(feature = "tokio-postgres"), allow(dead_code, reason = "only tokio-postgres needs it"))]
    pub(crate) async fn next(&self) -> Option<Delivery> {
        let (sender, receiver) = oneshot::channel();
        self.lingering.lock().unwrap_or_else(PoisonError::into_inner).push(sender);
        timeout(LINGER_TIMEOUT, receiver).await.ok()?.ok()
    }

    /// Passes an event to the task that began waiting last, so that few connections are in use. Returns the event if no
    /// task is waiting.
    fn pass_on(&self, mut delivery: Delivery) -> Option<Delivery> {
        let mut lingering = self.lingering.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(sender) = lingering.pop() {
            // A successful send returns `None`. A failed one gives the delivery back, because that task has stopped
            // waiting.
            delivery = sender.send(delivery).err()?;
        }
        Some(delivery)
    }

    /// Chooses the guard, unless an earlier connection has done so.
    pub(super) async fn prepare(
        &self,
        connection: &mut dyn Connection,
        claim_attempts: &ClaimAttempts,
    ) -> Result<(), Failed> {
        if self.guard.get().is_none() {
            let guard = claim_attempts.within(CommitGuard::choose(connection, self.pool.own_name())).await?;
            self.guard.get_or_init(|| guard);
        }
        Ok(())
    }

    pub(super) fn guard(&self) -> CommitGuard {
        self.guard.get().copied().unwrap_or_default()
    }

    /// Completes the claim. Returns false if all events were processed before.
    pub(super) async fn admit(
        &self,
        tx: &mut dyn Transaction,
        delivery: &mut Delivery,
        claim_attempts: &ClaimAttempts,
    ) -> Result<bool, Failed> {
        match claim_attempts.within(delivery.admit(tx, Some((self.guard(), self.limit + SERVER_MARGIN)))).await {
            Ok(is_new) => {
                log(|| self.claims.succeeded(Instant::now()));
                Ok(is_new)
            }
            // SQLSTATE class 22 is a data exception: the table of processed ids has rejected the event's id.
            Err(failed) if failed.state.as_ref().is_some_and(|state| state.starts_with("22")) => {
                Err(Failed { failure: FailureKind::Event, ..failed })
            }
            Err(failed) => Err(failed),
        }
    }

    /// Runs the `effect` of `call`, which acts outside the database.
    pub(super) async fn call<T, F, E>(&self, effect: &F, delivery: &Delivery) -> Result<T, Failed>
    where
        F: AsyncFn(&Event) -> Result<T, E>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        // A process that was frozen must not repeat what its successor has done.
        if !delivery.is_owned() {
            return Err(Failed::new(FailureKind::Server, "this process may not be the owner any more"));
        }
        self.handle(async { effect(delivery).await }, delivery).await
    }

    /// Runs a handler until it returns, panics, or has used up its time.
    pub(super) async fn handle<T, E>(
        &self,
        handler: impl Future<Output = Result<T, E>>,
        delivery: &Delivery,
    ) -> Result<T, Failed>
    where
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        // The block also catches the panic of a value that is dropped when the handler is cancelled.
        match AssertUnwindSafe(async { timeout(self.limit, handler).await }).catch_unwind().await {
            Ok(Ok(returned)) => returned.map_err(Failed::of),
            // The handler timed out, and this process's lease as the consumer's owner has expired too. So the database
            // or the whole process has stalled, and the handler is not to blame.
            Ok(Err(_)) if !delivery.is_owned() => Err(no_response()),
            Ok(Err(_)) => {
                let reason = format!("the handler ran for more than {:?}; `.timeout(…)` allows more", self.limit);
                Err(Failed::hung(FailureKind::TimedOut, reason))
            }
            Err(panic) => Err(Failed::panicked(panic)),
        }
    }

    /// Reclassifies a failure that looks like the database's fault but is the handler's: waiting for a second
    /// connection from an exhausted pool, or writing after its own `ROLLBACK`. Call it while `tx` is still open.
    pub(super) async fn diagnose(&self, tx: &mut dyn Transaction, failed: Failed) -> Failed {
        let may_have_waited = failed.failure == FailureKind::TimedOut || failed.reason.contains(POOL_TIMED_OUT);
        if let Some(capacity) = self.pool.capacity()
            && may_have_waited
            && self.pool.is_exhausted()
        {
            let reason = format!(
                "{}; the pool has {capacity} connections, and all are in use: a handler that also uses the pool needs \
                 a second one, so use `tx`, or a pool that is larger than `lanes`",
                failed.reason
            );
            let failure = if failed.failure == FailureKind::Server { FailureKind::Event } else { failed.failure };
            return Failed { failure, reason, ..failed };
        }
        // A read-only error comes either from a standby, or from the guard after the handler's own rollback. Closing
        // the guard's cursor tells them apart: after a rollback, it no longer exists.
        if failed.has_state(READ_ONLY)
            && failed.failure == FailureKind::Server
            && let Err(mistake) = self.close(tx, "").await
            && mistake.has_state(GUARD_IS_GONE)
        {
            return mistake;
        }
        failed
    }

    /// Removes the guard and then runs the statement `last`. If that fails, it explains what the handler has done.
    pub(super) async fn close(&self, tx: &mut dyn Transaction, last: &str) -> Result<(), Failed> {
        self.test_guard(tx, &[self.guard().before_commit(), last].concat()).await
    }

    /// Keeps the next event of a group from writing outside of the transaction, if the last handler has ended it.
    pub(super) async fn before_next_event(&self, tx: &mut dyn Transaction) -> Result<(), Failed> {
        match self.guard().between_events() {
            Some(statement) => self.test_guard(tx, statement).await,
            None => Ok(()),
        }
    }

    /// Runs statements that need the guard. If they fail, it explains what the handler has done.
    async fn test_guard(&self, tx: &mut dyn Transaction, statements: &str) -> Result<(), Failed> {
        let Err(failed) = self.request(tx.rows(statements, &[])).await else { return Ok(()) };
        let mistake = match failed.state.as_deref() {
            Some(TRANSACTION_IS_ABORTED) => "the handler has ignored an error of SQL; return it, or use a savepoint",
            Some(GUARD_IS_GONE) => "the handler has ended its transaction; remove its COMMIT or ROLLBACK",
            _ => return Err(failed),
        };
        Err(Failed { reason: format!("{mistake}: {}", failed.reason), ..failed })
    }

    /// Waits for a database response, with a timeout. Giving up on a `COMMIT` is safe: if it did succeed, the next
    /// attempt's claim finds that the event was processed.
    pub(super) async fn request<T, E>(&self, response: impl Future<Output = Result<T, E>>) -> Result<T, Failed>
    where
        E: StdError + Send + Sync + 'static,
    {
        timeout(self.limit + RESPONSE_MARGIN, response).await.map_err(|_| no_response())?.map_err(Failed::of)
    }

    /// Cleans up a connection after its transaction, and returns whether it can be used again. Unless the transaction
    /// was committed, it sends `rollback` (SQL, possibly empty) and removes the guard. If that fails, `ended` is
    /// changed so that the event is not blamed for a lost connection.
    pub(super) async fn restore(
        &self,
        connection: &mut dyn Connection,
        rollback: &str,
        ended: &mut Result<TransactionEnd, Failed>,
    ) -> bool {
        match ended {
            Ok(TransactionEnd::Commit) => return true,
            Err(failed) if failed.has_hung || failed.blames_connection() => return false,
            _ => {}
        }
        let statements = [rollback, self.guard().after_rollback()].concat();
        let Err(cleanup_failure) = self.request(connection.rows(&statements, &[])).await else { return true };
        match ended {
            Ok(_) => *ended = Err(Failed { failure: FailureKind::Worker, ..cleanup_failure }),
            // The handler's error may hide that the connection is lost.
            Err(failed) if failed.failure == FailureKind::Event && cleanup_failure.failure == FailureKind::Server => {
                failed.failure = FailureKind::Server;
            }
            Err(_) => {}
        }
        false
    }

    /// Logs a failed attempt, and reports the outcome. Closes the idle connections if the database has not responded.
    pub(super) fn report(&self, mut delivery: Delivery, ended: Result<TransactionEnd, Failed>) {
        let Err(failed) = ended else { return delivery.done() };
        if failed.has_hung && failed.failure != FailureKind::TimedOut {
            self.pool.close_idle();
        }
        // In a group (several events in one transaction), the dispatcher needs to know which event has failed.
        let call = failed.call.filter(|_| self.has_groups);
        if let Some(call) = call {
            delivery.record_failed_call(call);
        }
        log(|| {
            let event = call.and_then(|call| delivery.each_event(call)).unwrap_or(delivery.event()).id();
            let batch = delivery.batch().len();
            let reason = &failed.reason;
            if matches!(failed.failure, FailureKind::RetryLater { .. }) {
                tracing::debug!(event, batch, reason, "the event comes again later");
            } else if failed.failure != FailureKind::Worker {
                tracing::warn!(event, batch, reason, "the event has no effect yet");
            } else if failed.blames_connection() {
                self.claims.failed(&failed, Instant::now());
            }
        });
        delivery.report(failed);
    }
}

fn no_response() -> Failed {
    Failed::hung(FailureKind::Server, "the database did not answer in time")
}

/// Writes to the log. The subscriber is code of the service, whose panic must not end the work on other events.
fn log(write: impl FnOnce()) {
    drop(catch_unwind(AssertUnwindSafe(write)));
}

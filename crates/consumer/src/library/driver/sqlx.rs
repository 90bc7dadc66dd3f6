//! `run`, `run_batches` and `call` for consumers that use sqlx.
//!
//! Each transaction takes a connection from the pool, *claims* its events (records them as done), runs the handler,
//! and commits. The parts that do not depend on the driver are in `Handlers`.
//!
//! A worker's dispatcher can revoke a task, as after a failover. `revocation().limit(…)` then cancels the task's
//! transaction, and wraps the transaction's own result in a second `Result`.

use std::error::Error as StdError;

use sqlx::pool::PoolConnection;
use sqlx::{Connection as _, PgConnection, PgPool, Postgres, Transaction};
use waljet_stream::Event;

use crate::error::Error;
use crate::library::body::{Apply, Body, ClaimDryRun, Input, StoreResponse};
use crate::library::claim::ClaimAttempts;
use crate::library::consumer::Consumer;
use crate::library::delivery::Delivery;
use crate::library::failure::Failed;
use crate::library::process::{Handlers, TransactionEnd};

/// With sqlx.
impl Consumer<PgPool> {
    /// Applies each event to your database, in a transaction that is opened and committed for you.
    ///
    /// Use `tx` for everything that the handler writes. If it returns an error, the transaction is rolled back, and the
    /// event is [tried again](crate#when-a-handler-fails). The consumer can run as a task beside the rest of your
    /// service:
    ///
    /// ```no_run
    /// # async fn example(consumer: waljet_consumer::Consumer<sqlx::PgPool>) {
    /// let billing = tokio::spawn(consumer.run(async |tx, event| {
    ///     sqlx::query("INSERT INTO invoice (event_id) VALUES ($1)").bind(event.id()).execute(&mut **tx).await?;
    ///     anyhow::Ok(())
    /// }));
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The consumer cannot continue; see [`error`](crate::error). A temporary failure is no error.
    pub async fn run<F, E>(self, handler: F) -> Result<(), Error>
    where
        F: AsyncFn(&mut Transaction<'_, Postgres>, &Event) -> Result<(), E>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let handlers = &self.handlers();
        let handler = &handler;
        let events = self.begin().await?;
        handlers.each(events, |delivery| apply(handlers, handler, Delivery::each_event, delivery)).await
    }

    /// Like `run`, for a [worker](Self::worker_for) that gets [batches](crate#batches): up to `size` events for one
    /// transaction. `size` is at most 1,000.
    ///
    /// ```no_run
    /// # async fn example(consumer: waljet_consumer::Consumer<sqlx::PgPool>) {
    /// let billing = tokio::spawn(consumer.worker_for("order.*").run_batches(100, async |tx, events| {
    ///     let ids: Vec<&str> = events.iter().map(|event| event.id()).collect();
    ///     let insert = "INSERT INTO invoice (event_id) SELECT unnest($1::text[])";
    ///     sqlx::query(insert).bind(ids).execute(&mut **tx).await?;
    ///     anyhow::Ok(())
    /// }));
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As for `run`.
    pub async fn run_batches<F, E>(self, size: usize, handler: F) -> Result<(), Error>
    where
        F: AsyncFn(&mut Transaction<'_, Postgres>, &[Event]) -> Result<(), E>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let handlers = &self.handlers();
        let handler = &handler;
        let events = self.with_batches(size).events().await?;
        handlers.each(events, |delivery| apply(handlers, handler, Delivery::all_events, delivery)).await
    }

    /// Performs an [effect outside the database](crate#effects-outside-the-database) for each event, such as a payment.
    ///
    /// First `effect` calls the provider, while no transaction is open. Then `store` writes the response, in one
    /// transaction with the record that the event was processed. `effect` runs only after a dry run has shown that this
    /// record can be written, so it is not repeated while the database is unavailable.
    ///
    /// ```no_run
    /// # async fn charge(key: &str, cents: i64) -> anyhow::Result<String> { Ok(String::new()) }
    /// # async fn example(consumer: waljet_consumer::Consumer<sqlx::PgPool>) {
    /// let payments = tokio::spawn(consumer.call(
    ///     async |event| charge(event.original_id(), event.json()?).await,
    ///     async |tx, event, payment| {
    ///         let insert = "INSERT INTO payment (event_id, number) VALUES ($1, $2)";
    ///         sqlx::query(insert).bind(event.id()).bind(payment).execute(&mut **tx).await.map(drop)
    ///     },
    /// ));
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As for `run`.
    pub async fn call<T, F, E, G, H>(self, effect: F, store: G) -> Result<(), Error>
    where
        F: AsyncFn(&Event) -> Result<T, E>,
        E: Into<Box<dyn StdError + Send + Sync>>,
        G: AsyncFn(&mut Transaction<'_, Postgres>, &Event, T) -> Result<(), H>,
        H: Into<Box<dyn StdError + Send + Sync>>,
    {
        let consumer = self.for_call();
        let handlers = &consumer.handlers();
        let effect = &effect;
        let store = &store;
        let process = |mut delivery| async move {
            let ended = call_and_store(handlers, effect, store, &mut delivery).await;
            handlers.report(delivery, ended);
        };
        handlers.each(consumer.events().await?, process).await
    }
}

/// Runs the handler for a delivery in one transaction, unless the task is revoked meanwhile, and reports the outcome.
async fn apply<T: ?Sized, F, E>(handlers: &Handlers<PgPool>, handler: &F, input: Input<T>, mut delivery: Delivery)
where
    F: AsyncFn(&mut Transaction<'_, Postgres>, &T) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    let ended = delivery.revocation().limit(transact(handlers, &mut delivery, Apply { handler, input })).await;
    // The outer error is a cancellation after a revocation, and the inner one a failure of the transaction.
    handlers.report(delivery, ended.unwrap_or_else(Err));
}

/// Tests the claim, calls the provider, and stores its response.
async fn call_and_store<T, F, E, G, H>(
    handlers: &Handlers<PgPool>,
    effect: &F,
    store: &G,
    delivery: &mut Delivery,
) -> Result<TransactionEnd, Failed>
where
    F: AsyncFn(&Event) -> Result<T, E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
    G: AsyncFn(&mut Transaction<'_, Postgres>, &Event, T) -> Result<(), H>,
    H: Into<Box<dyn StdError + Send + Sync>>,
{
    // The dry run normally rolls back. If it commits, the event was processed before, so the provider is not called.
    if delivery.revocation().limit(transact(handlers, delivery, ClaimDryRun)).await?? == TransactionEnd::Commit {
        return Ok(TransactionEnd::Commit);
    }
    let response = handlers.call(effect, delivery).await?;
    delivery.revocation().limit(transact(handlers, delivery, StoreResponse { store, response })).await?
}

/// Claims the events, runs `body` unless all were processed before, and ends the transaction. The loop repeats at most
/// once, to retry a failed claim on another connection.
async fn transact(
    handlers: &Handlers<PgPool>,
    delivery: &mut Delivery,
    body: impl for<'t> Body<Transaction<'t, Postgres>>,
) -> Result<TransactionEnd, Failed> {
    let mut claim_attempts = ClaimAttempts::new();
    loop {
        let mut borrowed = Borrowed(None);
        let connection = &mut **borrowed.0.insert(claim_attempts.within(handlers.pool.acquire()).await?);
        // `rollback` is the SQL that `restore` must send. It is empty after a successful `open`, because a dropped
        // `Transaction` queues its own rollback. After a failed one, there may be no `Transaction` to do that.
        let (mut ended, rollback) = match open(handlers, connection, delivery, &claim_attempts).await {
            Ok((mut tx, is_new)) => {
                let handled =
                    if is_new { body.run(handlers, &mut tx, delivery).await } else { Ok(TransactionEnd::Commit) };
                (end(handlers, tx, handled).await, "")
            }
            Err(failed) if claim_attempts.allows_another(&failed) => continue,
            Err(failed) => (Err(failed), "ROLLBACK; "),
        };
        // Only a connection that is known to be clean returns to the pool. Any other is closed when `borrowed` is
        // dropped.
        if handlers.restore(connection, rollback, &mut ended).await {
            borrowed.give_back();
        }
        return ended;
    }
}

/// Begins a transaction, and claims the events. Returns whether any is new.
async fn open<'c>(
    handlers: &Handlers<PgPool>,
    connection: &'c mut PgConnection,
    delivery: &mut Delivery,
    claim_attempts: &ClaimAttempts,
) -> Result<(Transaction<'c, Postgres>, bool), Failed> {
    handlers.prepare(connection, claim_attempts).await?;
    let statements = format!("BEGIN; {}", delivery.statement_after_begin(handlers.guard()));
    let mut tx = claim_attempts.within(connection.begin_with(sqlx::AssertSqlSafe(statements))).await?;
    let is_new = handlers.admit(&mut tx, delivery, claim_attempts).await?;
    Ok((tx, is_new))
}

/// Commits the transaction if the handler has succeeded.
async fn end(
    handlers: &Handlers<PgPool>,
    mut tx: Transaction<'_, Postgres>,
    handled: Result<TransactionEnd, Failed>,
) -> Result<TransactionEnd, Failed> {
    match handled {
        Ok(TransactionEnd::Commit) => {
            handlers.close(&mut tx, "").await?;
            handlers.request(tx.commit()).await.map(|()| TransactionEnd::Commit)
        }
        Ok(TransactionEnd::RollBack) => Ok(TransactionEnd::RollBack),
        Err(failed) => Err(handlers.diagnose(&mut tx, failed).await),
    }
}

/// A connection from the service's pool. Unless it is given back, dropping it closes its socket and frees its slot at
/// once. A plain `PoolConnection` would wait for the running statement, and return to the pool even with an open
/// transaction.
struct Borrowed(Option<PoolConnection<Postgres>>);

impl Borrowed {
    fn give_back(mut self) {
        drop(self.0.take());
    }
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        drop(self.0.take().map(PoolConnection::detach));
    }
}

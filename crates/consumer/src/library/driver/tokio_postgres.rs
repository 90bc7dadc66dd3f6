//! `run`, `run_batches` and `call` for consumers that use tokio-postgres.
//!
//! Each transaction takes a connection from the pool, *claims* its events (records them as done), runs the handler,
//! and commits. The parts that do not depend on the driver are in `Handlers`.
//!
//! To save round trips, this driver sends `COMMIT`, `ROLLBACK` and most `BEGIN`s as plain SQL, together with other
//! statements. So one `Transaction` value can span several database transactions.
//!
//! A worker's dispatcher can revoke a task, as after a failover. `revocation().limit(…)` then cancels the task's
//! transaction, and wraps the transaction's own result in a second `Result`.

pub(crate) mod pool;

use std::error::Error as StdError;

use futures_util::future::BoxFuture;
use tokio_postgres::Transaction;
use waljet_engine::sql::{Connection, Pool, Row, SqlError};
use waljet_stream::Event;

use self::pool::{ALLOW_SLOW_READING, Database, Pooled, SERVER_TCP_USER_TIMEOUT};
use crate::error::Error;
use crate::library::body::{Apply, Body, ClaimDryRun, Input, StoreResponse};
use crate::library::claim::ClaimAttempts;
use crate::library::consumer::Consumer;
use crate::library::delivery::Delivery;
use crate::library::failure::Failed;
use crate::library::process::{Handlers, TransactionEnd};

/// With tokio-postgres.
impl Consumer<Database> {
    /// Applies each event to your database, in a transaction that is opened and committed for you.
    ///
    /// Use `tx` for everything that the handler writes. If it returns an error, the transaction is rolled back, and the
    /// event is [tried again](crate#when-a-handler-fails). The consumer can run as a task beside the rest of your
    /// service:
    ///
    /// ```no_run
    /// # async fn example(consumer: waljet_consumer::Consumer<waljet_consumer::Database>) {
    /// let billing = tokio::spawn(consumer.run(async |tx, event| {
    ///     tx.execute("INSERT INTO invoice (event_id) VALUES ($1)", &[&event.id()]).await?;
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
        F: AsyncFn(&mut Transaction<'_>, &Event) -> Result<(), E>,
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
    /// # async fn example(consumer: waljet_consumer::Consumer<waljet_consumer::Database>) {
    /// let billing = tokio::spawn(consumer.worker_for("order.*").run_batches(100, async |tx, events| {
    ///     let ids: Vec<&str> = events.iter().map(|event| event.id()).collect();
    ///     let insert = "INSERT INTO invoice (event_id) SELECT unnest($1::text[])";
    ///     tx.execute(insert, &[&ids]).await?;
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
        F: AsyncFn(&mut Transaction<'_>, &[Event]) -> Result<(), E>,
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
    /// # async fn example(consumer: waljet_consumer::Consumer<waljet_consumer::Database>) {
    /// let payments = tokio::spawn(consumer.call(
    ///     async |event| charge(event.original_id(), event.json()?).await,
    ///     async |tx, event, payment| {
    ///         let insert = "INSERT INTO payment (event_id, number) VALUES ($1, $2)";
    ///         tx.execute(insert, &[&event.id(), &payment]).await.map(drop)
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
        G: AsyncFn(&mut Transaction<'_>, &Event, T) -> Result<(), H>,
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

/// Runs the handler for a delivery, and reports the outcome. A claim that fails may be retried on a second connection.
async fn apply<T: ?Sized, F, E>(handlers: &Handlers<Database>, handler: &F, input: Input<T>, mut delivery: Delivery)
where
    F: AsyncFn(&mut Transaction<'_>, &T) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    let mut claim_attempts = ClaimAttempts::new();
    while let Some((failed_delivery, failed)) =
        apply_on_one_connection(handlers, handler, input, delivery, &mut claim_attempts).await
    {
        if !claim_attempts.allows_another(&failed) {
            return handlers.report(failed_delivery, Err(failed));
        }
        delivery = failed_delivery;
    }
}

/// Processes an event, and on the same connection those that follow it closely. Returns the first delivery that fails,
/// with its failure not yet reported, or `None` if all have succeeded.
///
/// Creating the driver's `Transaction` costs a round trip for `BEGIN`. So one value is reused for all of these
/// transactions, and each later `BEGIN` is sent together with its claim.
async fn apply_on_one_connection<T: ?Sized, F, E>(
    handlers: &Handlers<Database>,
    handler: &F,
    input: Input<T>,
    mut delivery: Delivery,
    claim_attempts: &mut ClaimAttempts,
) -> Option<(Delivery, Failed)>
where
    F: AsyncFn(&mut Transaction<'_>, &T) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    let mut connection = None;
    let mut tx = match connect(handlers, &mut connection, claim_attempts).await {
        Ok(tx) => tx,
        Err(failed) => return Some((delivery, failed)),
    };
    // The driver has already sent the first `BEGIN`.
    let mut begin = "";
    let (failed, is_reusable) = loop {
        let revocation = delivery.revocation();
        let transaction = async {
            let handled = match claim(handlers, &mut tx, begin, &mut delivery, claim_attempts).await {
                Ok(true) => Apply { handler, input }.run(handlers, &mut tx, &delivery).await,
                Ok(false) => Ok(TransactionEnd::Commit),
                Err(failed) => Err(failed),
            };
            end(handlers, &mut tx, handled).await
        };
        let ended = revocation.limit(transaction).await;
        // After a cancellation, a statement may still be running, so the connection is not reused.
        match ended.unwrap_or_else(|failed| (Err(failed), false)) {
            (Ok(_), _) => delivery.done(),
            (Err(failed), is_reusable) => break (Some((delivery, failed)), is_reusable),
        }
        let Some(next) = handlers.next().await else { break (None, true) };
        delivery = next;
        begin = "BEGIN; ";
        *claim_attempts = ClaimAttempts::new();
    };
    forget(tx);
    handlers.pool.give_back(connection.filter(|_| is_reusable));
    failed
}

/// Tests the claim, calls the provider, and stores its response.
async fn call_and_store<T, F, E, G, H>(
    handlers: &Handlers<Database>,
    effect: &F,
    store: &G,
    delivery: &mut Delivery,
) -> Result<TransactionEnd, Failed>
where
    F: AsyncFn(&Event) -> Result<T, E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
    G: AsyncFn(&mut Transaction<'_>, &Event, T) -> Result<(), H>,
    H: Into<Box<dyn StdError + Send + Sync>>,
{
    // The dry run normally rolls back. If it commits, the event was processed before, so the provider is not called.
    if delivery.revocation().limit(transact(handlers, delivery, ClaimDryRun)).await?? == TransactionEnd::Commit {
        return Ok(TransactionEnd::Commit);
    }
    let response = handlers.call(effect, delivery).await?;
    delivery.revocation().limit(transact(handlers, delivery, StoreResponse { store, response })).await?
}

/// Claims the events, runs `body` unless all were processed before, and ends the transaction.
async fn transact(
    handlers: &Handlers<Database>,
    delivery: &mut Delivery,
    body: impl for<'t> Body<Transaction<'t>>,
) -> Result<TransactionEnd, Failed> {
    let mut claim_attempts = ClaimAttempts::new();
    loop {
        let mut connection = None;
        let mut tx = match connect(handlers, &mut connection, &claim_attempts).await {
            Ok(tx) => tx,
            Err(failed) if claim_attempts.allows_another(&failed) => continue,
            Err(failed) => return Err(failed),
        };
        let handled = match claim(handlers, &mut tx, "", delivery, &claim_attempts).await {
            Ok(true) => body.run(handlers, &mut tx, delivery).await,
            Ok(false) => Ok(TransactionEnd::Commit),
            Err(failed) if claim_attempts.allows_another(&failed) => continue,
            Err(failed) => Err(failed),
        };
        let (ended, is_reusable) = end(handlers, &mut tx, handled).await;
        forget(tx);
        handlers.pool.give_back(connection.filter(|_| is_reusable));
        return ended;
    }
}

/// Takes a connection and begins a transaction on it. The transaction borrows the connection, so the caller provides
/// `storage` to hold it.
async fn connect<'c>(
    handlers: &Handlers<Database>,
    storage: &'c mut Option<Pooled>,
    claim_attempts: &ClaimAttempts,
) -> Result<Transaction<'c>, Failed> {
    let connection = storage.insert(claim_attempts.within(handlers.pool.connection()).await?);
    handlers.prepare(connection, claim_attempts).await?;
    claim_attempts
        .within(connection.client.transaction())
        .await
        .inspect_err(|failed| close_idle_after_failure(handlers, failed))
}

/// Sends `begin` (`BEGIN; ` or nothing) and claims the events. Returns false if all were processed before.
async fn claim(
    handlers: &Handlers<Database>,
    tx: &mut Transaction<'_>,
    begin: &str,
    delivery: &mut Delivery,
    claim_attempts: &ClaimAttempts,
) -> Result<bool, Failed> {
    let statements = format!("{begin}{}", delivery.statement_after_begin(handlers.guard()));
    let claimed = async {
        if !statements.is_empty() {
            claim_attempts.within(tx.batch_execute(&statements)).await?;
        }
        let is_new = handlers.admit(tx, delivery, claim_attempts).await?;
        // The handler may run for longer than the server waits for a client that is not reading, so lift that limit.
        if handlers.limit > SERVER_TCP_USER_TIMEOUT {
            claim_attempts.within(tx.batch_execute(ALLOW_SLOW_READING)).await?;
        }
        Ok(is_new)
    };
    claimed.await.inspect_err(|failed| close_idle_after_failure(handlers, failed))
}

/// Closes the idle connections after a connection failure: if one hangs or leads to a former primary, the idle ones
/// most likely do so, too.
fn close_idle_after_failure(handlers: &Handlers<Database>, failed: &Failed) {
    if failed.blames_connection() {
        handlers.pool.close_idle();
    }
}

/// Commits or rolls back with plain SQL, so that `tx` is not consumed and can be reused. Also returns whether the
/// connection can be used again.
async fn end(
    handlers: &Handlers<Database>,
    tx: &mut Transaction<'_>,
    handled: Result<TransactionEnd, Failed>,
) -> (Result<TransactionEnd, Failed>, bool) {
    let mut ended = match handled {
        Ok(TransactionEnd::Commit) => handlers.close(tx, "COMMIT").await.map(|()| TransactionEnd::Commit),
        Ok(TransactionEnd::RollBack) => Ok(TransactionEnd::RollBack),
        Err(failed) => Err(handlers.diagnose(tx, failed).await),
    };
    let is_reusable = handlers.restore(tx, "ROLLBACK; ", &mut ended).await;
    (ended, is_reusable)
}

/// Discards a transaction that has already ended. Dropping it would send a `ROLLBACK`. Nothing leaks: it owns no
/// memory.
fn forget(tx: Transaction<'_>) {
    std::mem::forget(tx);
}

impl Pool for Database {
    fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>> {
        Box::pin(async { Ok(Box::new(self.connection().await.map_err(SqlError::of)?) as _) })
    }

    fn close_idle(&self) {
        self.idle().clear();
    }

    fn own_name(&self) -> Option<String> {
        Some(self.application_name().to_owned())
    }
}

impl Connection for Pooled {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        self.client.rows(sql, parameters)
    }
}

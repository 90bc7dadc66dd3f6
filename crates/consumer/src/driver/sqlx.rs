//! Consumers that use sqlx.

use std::error::Error as StdError;

use futures_util::future::BoxFuture;
use sqlx::postgres::PgRow;
use sqlx::{Executor, PgConnection, PgPool, Postgres, Row as _, Transaction};

use crate::consumer::Consumer;
use crate::delivery::Delivery;
use crate::error::Error;
use crate::event::Event;
use crate::process::{Failed, Handlers, each, report};
use crate::sql::{self, Connection, Pool, Row, SqlError};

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
        let (handlers, handler) = (&self.handlers(), &handler);
        let process = |mut delivery| async move {
            let applied = apply(handlers, handler, &mut delivery).await;
            report(delivery, applied);
        };
        each(self.events().await?, process).await
    }

    /// Has an [effect outside the database](crate#effects-outside-the-database) for each event, such as a payment.
    ///
    /// First `effect` calls the provider, while no transaction is open. Then `store` writes the answer, in one
    /// transaction with the record that the event was processed.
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
        let (handlers, effect, store) = (&self.handlers(), &effect, &store);
        let process = |mut delivery| async move {
            let applied = match handlers.call(effect, &delivery).await {
                Ok(answer) => store_answer(handlers, store, answer, &mut delivery).await,
                Err(failed) => Err(failed),
            };
            report(delivery, applied);
        };
        each(self.events().await?, process).await
    }
}

async fn apply<F, E>(handlers: &Handlers<PgPool>, handler: &F, delivery: &mut Delivery) -> Result<(), Failed>
where
    F: AsyncFn(&mut Transaction<'_, Postgres>, &Event) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    let mut tx = handlers.connect(handlers.pool.begin()).await?;
    let handled = match handlers.claim(&mut tx, delivery).await {
        Ok(true) => handlers.handle(handler(&mut tx, delivery), delivery).await,
        claimed => claimed.map(drop),
    };
    end(handlers, tx, handled).await
}

async fn store_answer<T, G, H>(
    handlers: &Handlers<PgPool>,
    store: &G,
    answer: T,
    delivery: &mut Delivery,
) -> Result<(), Failed>
where
    G: AsyncFn(&mut Transaction<'_, Postgres>, &Event, T) -> Result<(), H>,
    H: Into<Box<dyn StdError + Send + Sync>>,
{
    let mut tx = handlers.connect(handlers.pool.begin()).await?;
    let handled = match handlers.claim(&mut tx, delivery).await {
        Ok(true) => handlers.handle(store(&mut tx, delivery, answer), delivery).await,
        claimed => claimed.map(drop),
    };
    end(handlers, tx, handled).await
}

async fn end(
    handlers: &Handlers<PgPool>,
    mut tx: Transaction<'_, Postgres>,
    mut handled: Result<(), Failed>,
) -> Result<(), Failed> {
    if handled.is_ok() {
        // If the handler has ignored a failed statement, COMMIT would roll back and report success. Any other statement
        // fails.
        handled = handlers.request(tx.rows("SELECT", &[])).await.map(drop);
    }
    match handled {
        Ok(()) => handlers.request(tx.commit()).await,
        Err(failed) => Err(failed.after_rollback(&handlers.request(tx.rollback()).await)),
    }
}

impl Pool for PgPool {
    fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>> {
        // It comes from the pool, so that the pool's `after_connect` has run.
        Box::pin(async { Ok(Box::new(self.acquire().await.map_err(SqlError::of)?.detach()) as _) })
    }
}

impl Connection for PgConnection {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        let rows = if parameters.is_empty() {
            self.fetch_all(sql)
        } else {
            let query = sqlx::query(sql).persistent(false);
            self.fetch_all(parameters.iter().fold(query, |query, parameter| query.bind(parameter)))
        };
        Box::pin(async { rows.await.and_then(|rows| rows.iter().map(texts).collect()).map_err(SqlError::of) })
    }
}

impl Connection for Transaction<'_, Postgres> {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        (**self).rows(sql, parameters)
    }
}

impl sql::Transaction for Transaction<'_, Postgres> {}

fn texts(row: &PgRow) -> Result<Row, sqlx::Error> {
    (0..row.len()).map(|column| row.try_get_unchecked(column)).collect::<Result<_, _>>().map(Row)
}

//! Consumers that use sqlx.

use std::error::Error as StdError;

use futures_util::future::BoxFuture;
use sqlx::pool::PoolConnection;
use sqlx::postgres::PgRow;
use sqlx::{Connection as _, Executor, PgConnection, PgPool, Postgres, Row as _, Transaction};
use waljet_stream::Event;

use crate::error::Error;
use crate::library::consumer::Consumer;
use crate::library::delivery::Delivery;
use crate::library::process::{Failed, Handlers, report};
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
        handlers.each(self.events().await?, |delivery| apply(handlers, handler, Delivery::event, delivery)).await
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
        let (handlers, handler) = (&self.handlers(), &handler);
        let events = self.with_batches(size).events().await?;
        handlers.each(events, |delivery| apply(handlers, handler, Delivery::batch, delivery)).await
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
        handlers.each(self.events().await?, process).await
    }
}

/// `input` returns what the handler gets.
async fn apply<T: ?Sized, F, E>(
    handlers: &Handlers<PgPool>,
    handler: &F,
    input: fn(&Delivery) -> &T,
    mut delivery: Delivery,
) where
    F: AsyncFn(&mut Transaction<'_, Postgres>, &T) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    let applied = async {
        let mut borrowed = Borrowed::acquire(handlers).await?;
        let mut tx = handlers.connect(borrowed.begin(&delivery)).await?;
        let handled = match handlers.admit(&mut tx, &mut delivery).await {
            Ok(true) => handlers.handle(handler(&mut tx, input(&delivery)), &delivery).await,
            admitted => admitted.map(drop),
        };
        end(handlers, tx, &delivery, handled).await
    };
    let applied = applied.await;
    report(delivery, applied);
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
    let mut borrowed = Borrowed::acquire(handlers).await?;
    let mut tx = handlers.connect(borrowed.begin(delivery)).await?;
    let handled = match handlers.admit(&mut tx, delivery).await {
        Ok(true) => handlers.handle(store(&mut tx, delivery, answer), delivery).await,
        admitted => admitted.map(drop),
    };
    end(handlers, tx, delivery, handled).await
}

async fn end(
    handlers: &Handlers<PgPool>,
    mut tx: Transaction<'_, Postgres>,
    delivery: &Delivery,
    mut handled: Result<(), Failed>,
) -> Result<(), Failed> {
    if handled.is_ok() {
        handled = handlers.close(&mut tx, delivery.statement_before_commit()).await;
    }
    match handled {
        Ok(()) => handlers.request(tx.commit()).await,
        Err(failed) => Err(failed.after_rollback(&handlers.request(tx.rollback()).await)),
    }
}

/// A connection of the service's pool, which never returns there with an open transaction.
struct Borrowed {
    connection: PoolConnection<Postgres>,
    /// If the statements of `begin_with` fail or are cancelled after their `BEGIN`, sqlx does not roll back.
    is_in_doubt: bool,
}

impl Borrowed {
    async fn acquire(handlers: &Handlers<PgPool>) -> Result<Self, Failed> {
        Ok(Self { connection: handlers.connect(handlers.pool.acquire()).await?, is_in_doubt: false })
    }

    async fn begin(&mut self, delivery: &Delivery) -> Result<Transaction<'_, Postgres>, sqlx::Error> {
        self.is_in_doubt = true;
        let tx = self.connection.begin_with(format!("BEGIN; {}", delivery.statement_after_begin())).await?;
        self.is_in_doubt = false;
        Ok(tx)
    }
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        if self.is_in_doubt {
            self.connection.close_on_drop();
        }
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

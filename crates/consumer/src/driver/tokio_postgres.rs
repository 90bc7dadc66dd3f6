//! Consumers that use tokio-postgres.

pub(crate) mod pool;

use std::error::Error as StdError;

use futures_util::future::BoxFuture;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, SimpleQueryMessage, Transaction};

use self::pool::Database;
use crate::consumer::Consumer;
use crate::delivery::Delivery;
use crate::error::Error;
use crate::event::Event;
use crate::process::{Failed, Handlers, each, report};
use crate::sql::{self, Connection, Pool, Row, SqlError};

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

async fn apply<F, E>(handlers: &Handlers<Database>, handler: &F, delivery: &mut Delivery) -> Result<(), Failed>
where
    F: AsyncFn(&mut Transaction<'_>, &Event) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    let mut client = handlers.connect(handlers.pool.client()).await?;
    let mut tx = handlers.connect(client.transaction()).await?;
    let handled = match handlers.claim(&mut tx, delivery).await {
        Ok(true) => handlers.handle(handler(&mut tx, delivery), delivery).await,
        claimed => claimed.map(drop),
    };
    let ended = end(handlers, tx, handled).await;
    give_back(handlers, client, ended)
}

async fn store_answer<T, G, H>(
    handlers: &Handlers<Database>,
    store: &G,
    answer: T,
    delivery: &mut Delivery,
) -> Result<(), Failed>
where
    G: AsyncFn(&mut Transaction<'_>, &Event, T) -> Result<(), H>,
    H: Into<Box<dyn StdError + Send + Sync>>,
{
    let mut client = handlers.connect(handlers.pool.client()).await?;
    let mut tx = handlers.connect(client.transaction()).await?;
    let handled = match handlers.claim(&mut tx, delivery).await {
        Ok(true) => handlers.handle(store(&mut tx, delivery, answer), delivery).await,
        claimed => claimed.map(drop),
    };
    let ended = end(handlers, tx, handled).await;
    give_back(handlers, client, ended)
}

async fn end(
    handlers: &Handlers<Database>,
    tx: Transaction<'_>,
    mut handled: Result<(), Failed>,
) -> Result<(), Failed> {
    if handled.is_ok() {
        // If the handler has ignored a failed statement, COMMIT alone would roll back and report success. Any other
        // statement fails.
        handled = handlers.request(tx.batch_execute("SELECT; COMMIT")).await;
    }
    if let Err(failed) = handled {
        return Err(failed.after_rollback(&handlers.request(tx.rollback()).await));
    }
    // Dropping it would send a ROLLBACK. It owns no memory.
    std::mem::forget(tx);
    Ok(())
}

/// Keeps the connection, unless the database has failed: it may not answer any more, or lead to a server that has
/// become a standby.
fn give_back(handlers: &Handlers<Database>, client: Client, ended: Result<(), Failed>) -> Result<(), Failed> {
    if !ended.as_ref().is_err_and(Failed::is_of_server) {
        handlers.pool.give_back(client);
    }
    ended
}

impl Pool for Database {
    fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>> {
        Box::pin(async { Ok(Box::new(self.client().await.map_err(SqlError::of)?) as _) })
    }
}

impl Connection for Client {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        Box::pin(async { rows(self, sql, parameters).await.map_err(SqlError::of) })
    }
}

impl Connection for Transaction<'_> {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        Box::pin(async { rows(self.client(), sql, parameters).await.map_err(SqlError::of) })
    }
}

impl sql::Transaction for Transaction<'_> {}

async fn rows(client: &Client, sql: &str, parameters: &[String]) -> Result<Vec<Row>, tokio_postgres::Error> {
    let mut rows = Vec::new();
    if parameters.is_empty() {
        for message in client.simple_query(sql).await? {
            if let SimpleQueryMessage::Row(row) = message {
                rows.push(Row((0..row.len()).map(|column| row.get(column).unwrap_or_default().to_owned()).collect()));
            }
        }
    } else {
        let typed: Vec<_> = parameters.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        for row in client.query_typed(sql, &typed).await? {
            rows.push(Row((0..row.len()).map(|column| row.try_get(column)).collect::<Result<_, _>>()?));
        }
    }
    Ok(rows)
}

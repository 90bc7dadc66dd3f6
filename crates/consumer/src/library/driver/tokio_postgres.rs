//! Consumers that use tokio-postgres.

pub(crate) mod pool;

use std::error::Error as StdError;

use futures_util::future::BoxFuture;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, SimpleQueryMessage, Transaction};
use waljet_stream::Event;

use self::pool::Database;
use crate::error::Error;
use crate::library::consumer::Consumer;
use crate::library::delivery::Delivery;
use crate::library::process::{Failed, Handlers, report};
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
        handlers.each(self.events().await?, |delivery| apply(handlers, handler, Delivery::event, delivery)).await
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
        handlers.each(self.events().await?, process).await
    }
}

/// Processes an event, and on the same connection those that follow it closely. `input` returns what the handler gets.
///
/// The driver makes a `Transaction` only with a round trip of its own. So one value serves for all of these
/// transactions, and each later `BEGIN` is sent together with its claim.
async fn apply<T: ?Sized, F, E>(
    handlers: &Handlers<Database>,
    handler: &F,
    input: fn(&Delivery) -> &T,
    mut delivery: Delivery,
) where
    F: AsyncFn(&mut Transaction<'_>, &T) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    let mut client = match handlers.connect(handlers.pool.client()).await {
        Ok(client) => client,
        Err(failed) => return report(delivery, Err(failed)),
    };
    let mut tx = match handlers.connect(client.transaction()).await {
        Ok(tx) => tx,
        Err(failed) => return report(delivery, Err(failed)),
    };
    let mut begin = "";
    let is_reusable = loop {
        let handled = match open(handlers, &mut tx, begin, &mut delivery).await {
            Ok(true) => handlers.handle(handler(&mut tx, input(&delivery)), &delivery).await,
            admitted => admitted.map(drop),
        };
        let ended = end(handlers, &mut tx, &delivery, handled).await;
        let (has_failed, is_reusable) = (ended.is_err(), is_reusable(&ended));
        report(delivery, ended);
        if has_failed {
            break is_reusable;
        }
        let Some(next) = handlers.next().await else { break true };
        (delivery, begin) = (next, "BEGIN; ");
    };
    forget(tx);
    if is_reusable {
        handlers.pool.give_back(client);
    }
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
    let handled = match open(handlers, &mut tx, "", delivery).await {
        Ok(true) => handlers.handle(store(&mut tx, delivery, answer), delivery).await,
        admitted => admitted.map(drop),
    };
    let ended = end(handlers, &mut tx, delivery, handled).await;
    forget(tx);
    if is_reusable(&ended) {
        handlers.pool.give_back(client);
    }
    ended
}

/// Claims the events after the statement `begin`, if there is one. Returns false if all were processed before.
async fn open(
    handlers: &Handlers<Database>,
    tx: &mut Transaction<'_>,
    begin: &str,
    delivery: &mut Delivery,
) -> Result<bool, Failed> {
    let statements = format!("{begin}{}", delivery.statement_after_begin());
    if !statements.is_empty() {
        handlers.connect(tx.batch_execute(&statements)).await?;
    }
    handlers.admit(tx, delivery).await
}

/// Commits or rolls back, without the driver's knowledge.
async fn end(
    handlers: &Handlers<Database>,
    tx: &mut Transaction<'_>,
    delivery: &Delivery,
    mut handled: Result<(), Failed>,
) -> Result<(), Failed> {
    if handled.is_ok() {
        handled = handlers.close(tx, &format!("{}; COMMIT", delivery.statement_before_commit())).await;
    }
    let Err(failed) = handled else { return Ok(()) };
    Err(failed.after_rollback(&handlers.request(tx.batch_execute("ROLLBACK")).await))
}

/// Lets go of a transaction that has ended. Dropping it would send a `ROLLBACK`. It owns no memory.
fn forget(tx: Transaction<'_>) {
    std::mem::forget(tx);
}

/// A connection is kept unless the database has failed: it may not answer any more, or lead to a server that has become
/// a standby.
fn is_reusable(ended: &Result<(), Failed>) -> bool {
    !ended.as_ref().is_err_and(Failed::is_of_server)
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

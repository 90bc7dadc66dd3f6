//! A worker that writes one invoice for each event of an order, with one statement for up to 100 events.
//!
//! Needs `waljet init --consumer`, `waljet dispatch`, `NATS_URL`, `DATABASE_URL`, and the table
//! `CREATE TABLE invoice (n bigserial PRIMARY KEY, event_id text NOT NULL, order_id text NOT NULL)`.

use std::env::var;

use tokio_postgres::types::Type;
use tokio_postgres::{NoTls, Transaction};
use waljet_consumer::{Database, Event};

/// The effect. Use `tx` for all that it writes.
async fn bill(tx: &Transaction<'_>, events: &[Event]) -> anyhow::Result<()> {
    let ids: Vec<_> = events.iter().map(Event::id).collect();
    let orders: Vec<_> = events.iter().map(|event| event.aggregate_id().unwrap_or_default()).collect();
    // With the types, it takes one round trip, and works behind a pooler.
    let insert = "INSERT INTO invoice (event_id, order_id) SELECT * FROM unnest($1, $2)";
    tx.execute_typed(insert, &[(&ids, Type::TEXT_ARRAY), (&orders, Type::TEXT_ARRAY)]).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let database = Database::new(&var("DATABASE_URL")?, NoTls)?;
    waljet_consumer::connect(var("NATS_URL")?, database)
        .await?
        .named("billing")
        .worker_for("order.*")
        .stop_when(async { _ = tokio::signal::ctrl_c().await })
        .run_batches(100, async |tx, events| bill(tx, events).await)
        .await?;
    Ok(())
}

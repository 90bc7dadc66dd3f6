//! Writes one invoice for each event of an order.
//!
//! Needs `NATS_URL`, `DATABASE_URL`, and the table
//! `CREATE TABLE invoice (n bigserial PRIMARY KEY, event_id text NOT NULL, order_id text NOT NULL)`.

use std::env::var;

use tokio_postgres::{NoTls, Transaction};
use waljet_consumer::{Database, Event};

/// The effect. Use `tx` for all that it writes.
async fn bill(tx: &Transaction<'_>, event: &Event) -> anyhow::Result<()> {
    let order = event.aggregate_id().unwrap_or_default();
    tx.execute("INSERT INTO invoice (event_id, order_id) VALUES ($1, $2)", &[&event.id(), &&*order]).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let database = Database::new(&var("DATABASE_URL")?, NoTls)?;
    waljet_consumer::connect(var("NATS_URL")?, database)
        .await?
        .named("billing")
        .stream(var("NATS_STREAM").unwrap_or("OUTBOX".into()))
        .stop_when(async { _ = tokio::signal::ctrl_c().await })
        .run(async |tx, event| bill(tx, event).await)
        .await?;
    Ok(())
}

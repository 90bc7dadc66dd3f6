//! Writes one invoice for each event of an order.
//!
//! Needs `NATS_URL`, `DATABASE_URL`, and the table
//! `CREATE TABLE invoice (n bigserial PRIMARY KEY, event_id text NOT NULL, order_id text NOT NULL)`.

use std::env::var;

use sqlx::{PgConnection, PgPool};
use waljet_consumer::Event;

/// The effect. Use `tx` for all that it writes.
async fn bill(tx: &mut PgConnection, event: &Event) -> anyhow::Result<()> {
    let order = event.aggregate_id().unwrap_or_default();
    sqlx::query("INSERT INTO invoice (event_id, order_id) VALUES ($1, $2)")
        .bind(event.id())
        .bind(&*order)
        .execute(tx)
        .await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let pool = PgPool::connect(&var("DATABASE_URL")?).await?;
    waljet_consumer::connect(var("NATS_URL")?, pool)
        .await?
        .named("billing")
        .stream(var("NATS_STREAM").unwrap_or("OUTBOX".into()))
        .stop_when(async { _ = tokio::signal::ctrl_c().await })
        .run(async |tx, event| bill(tx, event).await)
        .await?;
    Ok(())
}

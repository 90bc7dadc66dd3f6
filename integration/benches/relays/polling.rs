//! A relay as teams write it over SQL: take some rows that nobody else has, publish them, mark them as sent.

use std::time::Duration;

use anyhow::Result;
use async_nats::{HeaderMap, jetstream};
use tokio_postgres::{Client, NoTls};

/// What it needs besides the table.
pub(crate) const SCHEMA: &str = "ALTER TABLE outbox ADD published_at timestamptz;
                          CREATE INDEX ON outbox (seq) WHERE published_at IS NULL";

/// How long it waits when there is nothing.
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn run(postgres: &str, nats: &str) -> Result<()> {
    let (client, connection) = tokio_postgres::connect(postgres, NoTls).await?;
    tokio::spawn(connection);
    relay(client, async_nats::connect(nats).await?).await
}

pub(crate) async fn relay(mut client: Client, nats: async_nats::Client) -> Result<()> {
    let jetstream = jetstream::new(nats);
    let select = client
        .prepare(
            "SELECT id::text, aggregate_type, event_type, payload::text FROM outbox WHERE published_at IS NULL
             ORDER BY seq LIMIT 1000 FOR UPDATE SKIP LOCKED",
        )
        .await?;
    let update = client.prepare("UPDATE outbox SET published_at = now() WHERE id = ANY ($1::text[]::uuid[])").await?;
    loop {
        let transaction = client.transaction().await?;
        let rows = transaction.query(&select, &[]).await?;
        let mut acks = Vec::with_capacity(rows.len());
        for row in &rows {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Msg-Id", row.get::<_, &str>(0));
            let subject = format!("outbox.{}.{}", row.get::<_, &str>(1), row.get::<_, &str>(2));
            let payload = row.get::<_, String>(3);
            acks.push(jetstream.publish_with_headers(subject, headers, payload.into()).await?);
        }
        for ack in acks {
            ack.await?;
        }
        let sent: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        transaction.execute(&update, &[&sent]).await?;
        transaction.commit().await?;
        if rows.is_empty() {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

//! Writes one invoice for each event, and those of one order in the order of its events.
//!
//! Without arguments it reads all events, one after the other. Where the subjects end in `{partition:4}`, the arguments `0 1 2 3` read the
//! partitions side by side. An error ends the program; when it is started again, it gets the same event once more.

use std::env::{args, var};
use std::time::Duration;

use async_nats::jetstream::{self, Context, consumer::pull::Config};
use futures_util::{StreamExt, future::try_join_all};
use tokio_postgres::{NoTls, Transaction};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The effect. Use `tx` for all that it writes.
async fn bill(tx: &Transaction<'_>, event_id: &str, order_id: &str) -> Result<()> {
    tx.execute("INSERT INTO invoice (event_id, order_id) VALUES ($1, $2)", &[&event_id, &order_id]).await?;
    Ok(())
}

async fn consume(js: &Context, durable: String, filter_subject: String) -> Result<()> {
    let stream = js.get_stream(var("NATS_STREAM").unwrap_or("OUTBOX".into())).await?;
    // With several events under way, one that is delivered again would be overtaken by later ones.
    let config = Config { filter_subject, ack_wait: Duration::from_secs(5), max_ack_pending: 1, ..Config::default() };
    let events =
        stream.get_or_create_consumer(&durable, Config { durable_name: Some(durable.clone()), ..config }).await?;
    let (mut db, connection) = tokio_postgres::connect(&var("DATABASE_URL")?, NoTls).await?;
    tokio::spawn(connection);
    let mut messages = events.stream().max_messages_per_batch(1).messages().await?;
    while let Some(message) = messages.next().await.transpose()? {
        let header = |name| Some(message.headers.as_ref()?.get(name)?.as_str());
        let event_id = header("Waljet-Replay-Id").or(header("Nats-Msg-Id")).ok_or("a message without an id")?;
        let tx = db.transaction().await?;
        if tx.query_one("SELECT waljet.first_time_exact('billing', $1)", &[&event_id]).await?.get(0) {
            // An error has to end `tx`. If the effect alone is rolled back, to a savepoint (`tx.transaction()`), the event counts as
            // processed and is lost.
            bill(&tx, event_id, header("Aggregate-Id").ok_or("an event of nothing")?).await?;
        }
        tx.commit().await?;
        message.ack().await?; // only after the commit
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let js = jetstream::new(async_nats::connect(var("NATS_URL").unwrap_or("localhost".into())).await?);
    let partitions: Vec<String> = args().skip(1).collect();
    if partitions.is_empty() {
        return consume(&js, "billing".into(), "outbox.>".into()).await;
    }
    let each = |n: &String| consume(&js, format!("billing-{n}"), format!("outbox.*.*.{n}"));
    try_join_all(partitions.iter().map(each)).await.map(drop)
}

//! Has a payment provider charge each paid order once. An error ends the program; start it again, and it tries the same event once more.

use std::env::var;
use std::time::{Duration, SystemTime};

use async_nats::jetstream::{self, consumer::pull::Config};
use futures_util::StreamExt;
use reqwest::{Client, StatusCode};
use tokio_postgres::NoTls;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// How long the provider remembers an idempotency key.
const KEY_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The effect. The provider answers a repeated key as it did the first time, and charges nothing again.
async fn charge(event_id: &str, order_id: String, age: Duration) -> Result<String> {
    let provider = Client::builder().timeout(Duration::from_secs(5)).build()?;
    let payments = var("PROVIDER_URL")? + "/payments";
    // When it has forgotten the key, it would. So look for the payment first; where that is not possible, let a person decide.
    if age > KEY_LIFETIME {
        let found = provider.get(format!("{payments}/{event_id}")).send().await?;
        if found.status() != StatusCode::NOT_FOUND {
            return Ok(found.error_for_status()?.text().await?);
        }
    }
    let request = provider.post(payments).header("Idempotency-Key", event_id).body(order_id);
    Ok(request.send().await?.error_for_status()?.text().await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let (db, connection) = tokio_postgres::connect(&var("DATABASE_URL")?, NoTls).await?;
    tokio::spawn(connection);
    let js = jetstream::new(async_nats::connect(var("NATS_URL").unwrap_or("localhost".into())).await?);
    let stream = js.get_stream(var("NATS_STREAM").unwrap_or("OUTBOX".into())).await?;
    let config =
        Config { durable_name: Some("payment".into()), ack_wait: Duration::from_secs(12), ..Config::default() };
    let config = Config { filter_subject: "outbox.order.>".into(), max_ack_pending: 1, ..config };
    let events = stream.get_or_create_consumer("payment", config).await?;
    let mut messages = events.stream().max_messages_per_batch(1).messages().await?;
    while let Some(message) = messages.next().await.transpose()? {
        let header = |name| Some(message.headers.as_ref()?.get(name)?.as_str());
        // A copy that waljet replay made is the same payment.
        let event_id = header("Waljet-Replay-Id").or(header("Nats-Msg-Id")).ok_or("a message without an id")?;
        if db.query_opt("SELECT FROM payment WHERE event_id = $1", &[&event_id]).await?.is_none() {
            // While no transaction is open: the provider may take long.
            let age = SystemTime::now().duration_since(message.info()?.published.into()).unwrap_or_default();
            let answer = charge(event_id, header("Aggregate-Id").unwrap_or_default().to_owned(), age).await?;
            // One statement, so that no savepoint can undo the answer alone: the event would count as processed.
            let store =
                "INSERT INTO payment (event_id, answer) SELECT $1, $2 WHERE waljet.first_time_exact('payment', $1)";
            db.execute(store, &[&event_id, &answer]).await?;
        }
        message.ack().await?; // only after the commit
    }
    Ok(())
}

//! Has a payment provider charge each new order once.
//!
//! An error ends the program; when it is started again, it gets the same event once more.

#![allow(clippy::print_stderr, reason = "standard error is the log of this program")]

use std::env::var;
use std::time::{Duration, SystemTime};

use async_nats::jetstream::consumer::{PullConsumer, pull::Config};
use async_nats::jetstream::{self, Message, stream::Stream};
use futures_util::StreamExt;
use reqwest::{StatusCode, Url};
use tokio_postgres::{Client, NoTls, types::Type};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// How long the provider remembers an idempotency key.
const KEY_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The effect. The provider answers a repeated key as it did the first time, and charges nothing again.
async fn charge(event_id: &str, order_id: String, age: Duration) -> Result<String> {
    let provider = reqwest::Client::builder().timeout(Duration::from_secs(5)).build()?;
    let payments = var("PROVIDER_URL")? + "/payments";
    // If it has forgotten the key, look for the payment first.
    if age > KEY_LIFETIME {
        let mut url = Url::parse(&payments)?;
        url.path_segments_mut().map_err(|()| "PROVIDER_URL has no path")?.push(event_id); // This escapes the id.
        let found = provider.get(url).send().await?;
        if found.status() != StatusCode::NOT_FOUND {
            return Ok(found.error_for_status()?.text().await?);
        }
    }
    let request = provider.post(payments).header("Idempotency-Key", event_id).body(order_id);
    Ok(request.send().await?.error_for_status()?.text().await?)
}

/// A header that is not plain ASCII arrives as an encoded word of RFC 2047.
fn decoded(header: &str) -> Result<String> {
    let ["=", "UTF-8", "Q", word, "="] = header.split('?').collect::<Vec<_>>()[..] else {
        return Ok(header.to_owned());
    };
    let word = word.replace('_', " ");
    let mut parts = word.split('=');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let (hex, plain) = part.split_at_checked(2).ok_or("an encoded word is incomplete")?;
        bytes.push(u8::from_str_radix(hex, 16)?);
        bytes.extend(plain.bytes());
    }
    Ok(String::from_utf8(bytes)?)
}

async fn process(db: &Client, message: &Message) -> Result<()> {
    let [_, "order", "created" | "placed", ..] = message.subject.split('.').collect::<Vec<_>>()[..] else {
        return Ok(());
    };
    let header = |name| Some(message.headers.as_ref()?.get(name)?.as_str());
    let id = header("Waljet-Replay-Id").or(header("Nats-Msg-Id")).filter(|id| !id.is_empty());
    let Some((id, order_id)) = id.zip(header("Aggregate-Id")) else {
        eprintln!("skipped message {}: it is not an event", message.info()?.stream_sequence);
        return Ok(());
    };
    // The `typed` methods prepare nothing, so they work behind every pooler.
    if db.query_typed_opt("SELECT FROM payment WHERE event_id = $1", &[(&id, Type::TEXT)]).await?.is_none() {
        // While no transaction is open: the provider may take long.
        let age = SystemTime::now().duration_since(message.info()?.published.into()).unwrap_or_default();
        let answer = charge(id, decoded(order_id)?, age).await?;
        let store = "INSERT INTO payment (event_id, answer) SELECT $1, $2 WHERE waljet.first_time_exact('payment', $1)";
        db.execute_typed(store, &[(&id, Type::TEXT), (&answer, Type::TEXT)]).await?;
    }
    Ok(())
}

/// Creates the durable consumer, or checks it. One that `waljet seek` has moved stays where it is.
async fn prepare(stream: &Stream) -> Result<PullConsumer> {
    let config = Config { max_ack_pending: 1, ack_wait: Duration::from_secs(12), ..Config::default() };
    let config = Config { durable_name: Some("payment".into()), filter_subject: "outbox.order.>".into(), ..config };
    let mut events = stream.get_or_create_consumer("payment", config.clone()).await?;
    if events.cached_info().delivered.stream_sequence > stream.get_info().await?.state.last_sequence {
        stream.delete_consumer("payment").await?; // The stream has lost its end, so this one would skip new events.
        events = stream.create_consumer(config).await?;
    }
    if (events.cached_info().config.max_ack_pending, events.cached_info().config.max_deliver) != (1, -1) {
        return Err("durable consumer payment needs max_ack_pending 1 and max_deliver -1".into());
    }
    Ok(events)
}

#[tokio::main]
async fn main() -> Result<()> {
    let (db, connection) = tokio_postgres::connect(&var("DATABASE_URL")?, NoTls).await?;
    tokio::spawn(connection);
    let js = jetstream::new(async_nats::connect(var("NATS_URL").unwrap_or("localhost".into())).await?);
    let stream = js.get_stream(var("NATS_STREAM").unwrap_or("OUTBOX".into())).await?;
    loop {
        let events = prepare(&stream).await?; // again after each pause: the stream may have been replaced
        let next = || events.batch().max_messages(1).expires(Duration::from_secs(5)).messages();
        while let Some(message) = next().await?.next().await.transpose()? {
            process(&db, &message).await?;
            message.ack().await?; // only after the commit
        }
    }
}

//! What the crate is compared with: a durable consumer of the broker, with `waljet.first_time` as in the recipes.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use async_nats::jetstream::{self, consumer::pull};
use futures_util::StreamExt;
use tokio::sync::Mutex;
use tokio_postgres::Client;
use uuid::Uuid;
use waljet_testbed::{STREAM, connect};

use super::servers::{Counter, Running, Servers, bill};

/// One worker has one message at a time, which keeps the order. Several ones read ahead, and keep no order.
pub(super) async fn start(servers: &Servers, workers: usize, running: &mut Running) -> Result<()> {
    let jetstream = jetstream::new(async_nats::connect(servers.nats.url()).await?);
    let max_ack_pending = if workers == 1 { 1 } else { 1_000 };
    let config = pull::Config { durable_name: Some(Uuid::new_v4().to_string()), max_ack_pending, ..Default::default() };
    let messages = Arc::new(Mutex::new(jetstream.create_consumer_on_stream(config, STREAM).await?.messages().await?));
    for _ in 0..workers {
        running.spawn(work(connect(&servers.postgres.url()).await?, messages.clone(), running.effects.clone()));
    }
    Ok(())
}

async fn work(mut client: Client, messages: Arc<Mutex<pull::Stream>>, effects: Counter) -> Result<()> {
    let first_time = client.prepare("SELECT waljet.first_time('billing', $1::text)").await?;
    loop {
        let message = messages.lock().await.next().await.context("no more messages")??;
        let id = message.headers.as_ref().and_then(|headers| headers.get("Nats-Msg-Id")).context("no id")?.as_str();
        let tx = client.transaction().await?;
        if tx.query_one(&first_time, &[&id]).await?.get(0) {
            bill(&tx, id, &effects).await?;
        }
        tx.commit().await?;
        message.ack().await.map_err(|error| anyhow!(error))?;
    }
}

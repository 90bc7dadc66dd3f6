//! 1,000 single events a second: how long they take, and how much WAL is written for them.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use async_nats::jetstream;
use async_nats::jetstream::consumer::DeliverPolicy;
use async_nats::jetstream::consumer::push::OrderedConfig;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use tokio::time::{Instant, interval_at, timeout};
use waljet_testbed::{Rig, STREAM, connect};

const RATE: u32 = 1_000;
const PRODUCERS: u32 = 4;
const LIMIT: Duration = Duration::from_secs(60);

pub(super) const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    VALUES ('order', (random() * 999)::int, 'paid', jsonb_build_object('at', extract(epoch FROM clock_timestamp()), 'filler', repeat('x', 200)))";

/// The result of one load.
pub(super) struct Loaded {
    /// From the INSERT to a consumer, in milliseconds: of half of the events, and of 99 in a hundred at most.
    pub(super) half: f64,
    pub(super) most: f64,
    /// Bytes per event, of producers and relay together.
    pub(super) wal: f64,
}

pub(super) async fn measure(rig: &Rig, seconds: u32) -> Result<Loaded> {
    // The start of the relay is not measured.
    let database = connect(&rig.postgres.url()).await?;
    database.batch_execute(INSERT).await?;
    let rows: i64 = database.query_one("SELECT count(*) FROM outbox", &[]).await?.get(0);
    waljet_integration::stored(rig, rows.unsigned_abs()).await?;

    let client = async_nats::connect(rig.nats.url()).await?;
    let config = OrderedConfig {
        deliver_subject: client.new_inbox(),
        deliver_policy: DeliverPolicy::New,
        ..OrderedConfig::default()
    };
    let mut messages =
        jetstream::new(client).get_stream(STREAM).await?.create_consumer(config).await?.messages().await?;
    let consume = async {
        let mut waits = Vec::new();
        for _ in 0..seconds * RATE {
            let message = timeout(LIMIT, messages.next()).await?.context("the consumer has ended")??;
            let inserted =
                serde_json::from_slice::<serde_json::Value>(&message.payload)?["at"].as_f64().context("the time")?;
            waits.push((SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64() - inserted) * 1e3);
        }
        anyhow::Ok(waits)
    };
    let (wal, mut waits) = tokio::try_join!(produce(rig, seconds), consume)?;
    waits.sort_unstable_by(f64::total_cmp);
    Ok(Loaded { half: waits[waits.len() / 2], most: waits[waits.len() * 99 / 100], wal })
}

/// Commits the events. Returns the bytes of WAL that the server wrote meanwhile, per event.
pub(super) async fn produce(rig: &Rig, seconds: u32) -> Result<f64> {
    let url = rig.postgres.url();
    let clients = try_join_all((0..PRODUCERS).map(|_| connect(&url))).await?;
    let position = async || clients[0].query_one("SELECT (pg_current_wal_insert_lsn() - '0/0')::float8", &[]).await;
    let before: f64 = position().await?.get(0);
    let (begin, pause) = (Instant::now(), Duration::from_secs(1) / RATE);
    try_join_all((0..).zip(&clients).map(async |(producer, client)| {
        let (insert, mut ticks) =
            (client.prepare(INSERT).await?, interval_at(begin + pause * producer, pause * PRODUCERS));
        for _ in 0..seconds * RATE / PRODUCERS {
            ticks.tick().await;
            client.execute(&insert, &[]).await?;
        }
        anyhow::Ok(())
    }))
    .await?;
    Ok((position().await?.get::<_, f64>(0) - before) / f64::from(seconds * RATE))
}

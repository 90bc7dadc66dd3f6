//! What tests do to the stream and to the servers that store it.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::stream::Config;
use async_nats::jetstream::{self, Context};
use futures_util::StreamExt;
use waljet_testbed::{Nats, NatsCluster, Rig, STREAM, addresses, wait_for};

use crate::LIMIT;

/// Connects to the broker at `url`, or to one of several.
pub async fn jetstream_at(url: &str) -> Result<Context> {
    Ok(jetstream::new(async_nats::connect(addresses(url)).await?))
}

/// Connects to the rig's own broker.
pub async fn broker(rig: &Rig) -> Result<Context> {
    jetstream_at(&rig.nats.url()).await
}

/// Reads all messages of the stream, in its order.
pub async fn messages(rig: &Rig) -> Result<Vec<async_nats::Message>> {
    messages_in(rig, STREAM).await
}

/// Reads all messages of a stream of any name, in its order.
pub async fn messages_in(rig: &Rig, stream: &str) -> Result<Vec<async_nats::Message>> {
    let mut stream = broker(rig).await?.get_stream(stream).await?;
    let info = stream.info().await?;
    let (last, limits) = (info.state.last_sequence, &info.config.consumer_limits);
    // By default, the server removes a consumer after 5 s without a request. A busy machine can take longer for a batch.
    let inactive_threshold = limits.as_ref().map_or(Duration::from_secs(120), |limits| limits.inactive_threshold);
    let config = pull::Config { ack_policy: AckPolicy::None, inactive_threshold, ..pull::Config::default() };
    let consumer = stream.create_consumer(config).await?;
    let (mut all, mut read) = (Vec::new(), 0);
    while read < last {
        let mut batch = consumer.fetch().max_messages(1_000).expires(Duration::from_secs(30)).messages().await?;
        let before = read;
        while read < last
            && let Some(message) = batch.next().await
        {
            let message = message.map_err(|error| anyhow::anyhow!(error))?;
            read = message.info().map_err(|error| anyhow::anyhow!(error))?.stream_sequence;
            all.push(message.message);
        }
        anyhow::ensure!(read > before, "the stream ends at {last}, but the consumer gives no more");
    }
    stream.delete_consumer(&consumer.cached_info().name).await?;
    Ok(all)
}

/// Changes the stream's configuration.
pub async fn edit_stream(url: &str, change: impl FnOnce(&mut Config)) -> Result<()> {
    let context = jetstream_at(url).await?;
    let mut config = context.get_stream(STREAM).await?.cached_info().config.clone();
    change(&mut config);
    context.update_stream(&config).await?;
    Ok(())
}

/// Edits the stream between two restarts. An old server then reports the time of the first restart as the stream's creation time.
pub async fn change_creation_time(nats: &Nats) -> Result<()> {
    let created = async || anyhow::Ok(jetstream_at(&nats.url()).await?.get_stream(STREAM).await?.cached_info().created);
    let before = created().await?;
    nats.restart().await?;
    edit_stream(&nats.url(), |config| config.description = Some(format!("created at {before}"))).await?;
    nats.restart().await?;
    ensure!(created().await? != before, "this server keeps the creation time");
    Ok(())
}

/// Waits until the stream has a leader, and returns the members with that one first.
pub async fn leader_first(cluster: &NatsCluster) -> Result<Vec<&Nats>> {
    let leader = wait_for("the stream to have a leader", LIMIT, async || {
        let info = jetstream_at(&cluster.url()).await?.get_stream(STREAM).await?.cached_info().clone();
        Ok::<_, anyhow::Error>(info.cluster.and_then(|cluster| cluster.leader))
    })
    .await?;
    cluster.node(&leader).context("the leader is no member")?;
    let mut nodes: Vec<&Nats> = cluster.nodes().iter().collect();
    nodes.sort_by_key(|node| node.name() != leader);
    Ok(nodes)
}

/// Makes the leader of the stream step down.
pub async fn step_down(url: &str) -> Result<()> {
    let subject = format!("$JS.API.STREAM.LEADER.STEPDOWN.{STREAM}");
    wait_for("the leader to step down", LIMIT, async || {
        let client = async_nats::connect(addresses(url)).await?;
        let answer = client.request(subject.clone(), "".into()).await?.payload;
        // Without a leader there is nobody to step down.
        ensure!(!String::from_utf8_lossy(&answer).contains("\"error\""), "{answer:?}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// A stream as `init` would not make it.
pub fn stream_config(subject: &str) -> Config {
    Config {
        name: STREAM.to_owned(),
        subjects: vec![subject.to_owned()],
        duplicate_window: Duration::from_secs(120),
        ..Config::default()
    }
}

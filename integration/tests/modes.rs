//! Every publisher mode under every fault of the broker, under load: the committed events must equal the stored ones.

use anyhow::{Result, ensure};
use async_nats::jetstream::stream::{Config, DiscardPolicy};
use waljet_integration::{
    LIMIT, edit_stream, leader_first, nap, newest, not_ready_for, oldest, options, progress, step_down,
};
use waljet_testbed::{
    Comparison, Direction, Mode, NatsCluster, NatsOptions, Pair, Proxy, Rig, Workload, connect, wait_for,
};

use crate::common::modes::{mode, moderate_load};

/// Stops the load, waits until all is stored, and reads the comparison.
async fn compare(rig: &Rig, workload: Workload) -> Result<Comparison> {
    workload.stop().await;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    ensure!(comparison.committed > 20, "there was hardly any load: {comparison}");
    Ok(comparison)
}

/// All faults of the broker, one after the other, under load.
async fn everything_breaks(name: &str) -> Result<Comparison> {
    let mut rig = newest().await?;
    let proxy = Proxy::start(rig.nats.port())?;
    rig.set("publisher.mode", name)?;
    rig.set("publisher.ack_timeout", "1s")?;
    if matches!(name, "fast" | "chain") {
        // Late copies must be refused even after their ids are forgotten.
        rig.set("nats.duplicate_window", "1s")?;
    }
    rig.set("nats.url", &rig.nats.url_at(proxy.port()))?;
    rig.up().await?;
    assert_eq!(mode(&rig).await?, name);
    let workload = moderate_load(&rig).await?;
    for _ in 0..3 {
        progress(&rig).await?;
        rig.nats.kill().await?;
        rig.nats.start_again().await?;
        progress(&rig).await?;
        rig.relay()?.start_again()?;
        progress(&rig).await?;
        proxy.reset_connections()?;
    }
    for direction in [Direction::ToServer, Direction::ToClient] {
        progress(&rig).await?;
        proxy.set(Mode::Cut { direction, after: 20_000 })?;
        nap(500).await;
        proxy.set(Mode::Stall(direction))?;
        nap(1_500).await;
        proxy.set(Mode::Pass)?;
    }
    progress(&rig).await?;
    rig.nats.freeze().await?;
    nap(1_500).await;
    rig.nats.thaw().await?;
    progress(&rig).await?;
    // Above what can be stored by then: a limit below what the stream holds would make room by itself.
    let client = connect(&rig.postgres.url()).await?;
    let committed: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.get(0);
    let room = if name == "serial" { 200 } else { 1_500 };
    let full = |config: &mut Config| (config.max_messages, config.discard) = (committed + room, DiscardPolicy::New);
    edit_stream(&rig.nats.url(), full).await?;
    wait_for("the stream to be full", LIMIT, async || Ok::<_, anyhow::Error>(rig.log().contains("stream-full")))
        .await?;
    nap(500).await;
    edit_stream(&rig.nats.url(), |config| config.max_messages = -1).await?;
    rig.ready().await?;
    assert_eq!(mode(&rig).await?, name);
    compare(&rig, workload).await
}

/// A stream on three servers, whose leader is killed, frozen and asked to step down, under load.
async fn leaders_die(name: &str) -> Result<()> {
    let pair = Pair::newest()?;
    let cluster = NatsCluster::start(NatsOptions::new(&pair), 3).await?;
    let mut rig = Rig::start(options(&pair)?).await?;
    rig.use_broker(&cluster.url())?;
    rig.set("publisher.mode", name)?;
    rig.set("publisher.ack_timeout", "2s")?;
    rig.set_raw("nats.replicas", "3")?;
    rig.up().await?;
    assert_eq!(mode(&rig).await?, name);
    let workload = moderate_load(&rig).await?;
    for round in 0..3 {
        progress(&rig).await?;
        let node = leader_first(&cluster).await?[0];
        match round {
            0 => {
                node.kill().await?;
                progress(&rig).await?;
                node.start_again().await?;
                cluster.wait_ready().await?;
            }
            1 => {
                node.freeze().await?;
                nap(6_000).await;
                node.thaw().await?;
                cluster.wait_ready().await?;
            }
            _ => step_down(&cluster.url()).await?,
        }
    }
    progress(&rig).await?;
    assert_eq!(mode(&rig).await?, name);
    compare(&rig, workload).await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn where_the_broker_knows_no_batches_automatic_mode_is_chain() -> Result<()> {
    let mut rig = oldest().await?;
    rig.up().await?;
    assert_eq!(mode(&rig).await?, "chain");
    let check = rig.waljet(&["check"]).await?;
    let printed = String::from_utf8_lossy(&check.stdout).into_owned();
    ensure!(printed.contains("auto is chain"), "{printed}");
    rig.relay()?.kill()?;
    rig.set("publisher.mode", "fast")?;
    rig.start_relay()?;
    not_ready_for(&rig, "stream-without-batches").await
}

#[tokio::test(flavor = "multi_thread")]
async fn fast_mode_waits_for_a_stream_that_allows_batches() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("publisher.mode", "fast")?;
    rig.init().await?;
    edit_stream(&rig.nats.url(), |config| config.allow_batch_publish = false).await?;
    rig.start_relay()?;
    not_ready_for(&rig, "stream-without-batches").await?;
    edit_stream(&rig.nats.url(), |config| config.allow_batch_publish = true).await?;
    rig.ready().await?;
    let workload = moderate_load(&rig).await?;
    progress(&rig).await?;
    // If the setting is removed while the relay runs, it waits again.
    edit_stream(&rig.nats.url(), |config| config.allow_batch_publish = false).await?;
    workload.allow(400);
    not_ready_for(&rig, "stream-without-batches").await?;
    edit_stream(&rig.nats.url(), |config| config.allow_batch_publish = true).await?;
    rig.ready().await?;
    compare(&rig, workload).await?.check()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn in_fast_mode_each_event_is_stored_once_whatever_breaks() -> Result<()> {
        everything_breaks("fast").await?.check()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_chain_mode_each_event_is_stored_once_whatever_breaks() -> Result<()> {
        everything_breaks("chain").await?.check()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_serial_mode_each_event_is_stored_once_whatever_breaks() -> Result<()> {
        everything_breaks("serial").await?.check()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_lanes_mode_each_event_is_stored_once_in_key_order_whatever_breaks() -> Result<()> {
        let comparison = everything_breaks("lanes").await?;
        // Keys do overtake each other, or the mode would not be what it says.
        ensure!(comparison.reordered > 0, "{comparison}");
        comparison.check_by_key()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_fast_mode_each_event_is_stored_once_while_leaders_die() -> Result<()> {
        leaders_die("fast").await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_chain_mode_each_event_is_stored_once_while_leaders_die() -> Result<()> {
        leaders_die("chain").await
    }
}

//! In mode `atomic`, no reader sees a part of a transaction.

use std::sync::atomic::Ordering;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::{Config, DiscardPolicy};
use waljet_integration::{
    LIMIT, edit_stream, leader_first, load, nap, newest, next_phase, options, progress, step_down,
};
use waljet_testbed::{Direction, Mode, NatsCluster, NatsOptions, Pair, Proxy, Rig, Workload, connect, wait_for};

use crate::common::atomic::{RATE, Watcher, atomic, transactions};

/// The transactions around one fault.
const PHASE: u64 = 50;

/// A relay with a short timeout for acknowledgements, and a broker with an equally short duplicate window.
async fn hasty(mut rig: Rig) -> Result<Rig> {
    rig.set("publisher.ack_timeout", "1s")?;
    rig.set("nats.duplicate_window", "1s")?;
    atomic(rig).await
}

/// Stops the load and checks: everything once and in order, every transaction whole.
async fn judge(rig: &Rig, url: &str, workload: Workload, watcher: Watcher) -> Result<()> {
    // While servers are being killed, most of its reads time out. It can only find new messages under load.
    let has_looked = async || {
        workload.allow(5);
        watcher.looks.load(Ordering::Relaxed) > 5
    };
    wait_for("the watcher to look often enough", LIMIT, has_looked).await?;
    workload.stop().await;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    ensure!(comparison.committed > 100, "there was hardly any load: {comparison}");
    comparison.check()?;
    let (whole, split) = transactions(rig, url).await?;
    println!("{whole} transactions whole, {split} split");
    ensure!(whole > 30 && split == 0, "{whole} transactions whole, {split} split");
    watcher.end().await
}

#[tokio::test(flavor = "multi_thread")]
async fn in_atomic_mode_every_transaction_is_whole_whatever_breaks() -> Result<()> {
    let mut rig = newest().await?;
    let proxy = Proxy::start(rig.nats.port())?;
    rig.set("nats.url", &rig.nats.url_at(proxy.port()))?;
    let mut rig = hasty(rig).await?;
    let watcher = Watcher::start(rig.nats.url());
    let workload = load(&rig, RATE).await?;
    for _ in 0..2 {
        next_phase(&rig, &workload, PHASE).await?;
        rig.nats.kill().await?;
        rig.nats.start_again().await?;
        next_phase(&rig, &workload, PHASE).await?;
        rig.relay()?.start_again()?;
        next_phase(&rig, &workload, PHASE).await?;
        proxy.reset_connections()?;
    }
    next_phase(&rig, &workload, PHASE).await?;
    proxy.set(Mode::Cut { direction: Direction::ToServer, after: 20_000 })?;
    nap(500).await;
    // Lost acknowledgements: the relay reads the batches back, because the broker has forgotten their ids by then.
    proxy.set(Mode::Pass)?;
    next_phase(&rig, &workload, PHASE).await?;
    proxy.set(Mode::Stall(Direction::ToClient))?;
    nap(1_500).await;
    proxy.reset_connections()?;
    proxy.set(Mode::Pass)?;
    next_phase(&rig, &workload, PHASE).await?;
    let client = connect(&rig.postgres.url()).await?;
    let committed: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.get(0);
    let full = |config: &mut Config| (config.max_messages, config.discard) = (committed + 300, DiscardPolicy::New);
    edit_stream(&rig.nats.url(), full).await?;
    // These have more than twice the events for which there is room.
    workload.allow(200);
    let full =
        wait_for("the stream to be full", LIMIT, async || Ok::<_, anyhow::Error>(rig.log().contains("stream-full")));
    full.await.with_context(|| rig.log())?;
    edit_stream(&rig.nats.url(), |config| config.max_messages = -1).await?;
    let url = rig.nats.url();
    judge(&rig, &url, workload, watcher).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn in_atomic_mode_every_transaction_is_whole_while_leaders_die() -> Result<()> {
        let pair = Pair::newest()?;
        let cluster = NatsCluster::start(NatsOptions::new(&pair), 3).await?;
        let mut rig = Rig::start(options(&pair)?).await?;
        rig.use_broker(&cluster.url())?;
        rig.set_raw("nats.replicas", "3")?;
        let rig = hasty(rig).await?;
        let watcher = Watcher::start(cluster.url());
        let workload = load(&rig, RATE).await?;
        progress(&rig).await?;
        step_down(&cluster.url()).await?;
        progress(&rig).await?;
        let node = leader_first(&cluster).await?[0];
        node.kill().await?;
        progress(&rig).await?;
        node.start_again().await?;
        cluster.wait_ready().await?;
        progress(&rig).await?;
        judge(&rig, &cluster.url(), workload, watcher).await
    }
}

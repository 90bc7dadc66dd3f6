//! Three brokers: the way to the leader, a follower that hangs, a rolling restart, and no quorum.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    END, LIMIT, commit_singly, confirmed, edit_stream, good, insert, leader_first, options, position, progress, remedy,
};
use waljet_testbed::{NatsCluster, NatsOptions, Pair, Rig, Workload, WorkloadOptions, connect, http_get};

#[tokio::test(flavor = "multi_thread")]
async fn events_go_directly_to_the_leader_of_the_stream() -> Result<()> {
    const EVENTS: u32 = 300;
    const STARTS: u32 = 8;
    let pair = Pair::newest()?;
    let cluster = NatsCluster::start(NatsOptions::new(&pair), 3).await?;
    let mut rig = Rig::start(options(&pair)?).await?;
    rig.use_broker(&cluster.url())?;
    rig.set_raw("nats.replicas", "3")?;
    rig.init().await?;
    let nodes = leader_first(&cluster).await?;
    rig.set("nats.url", &nodes[1].url())?;
    let (client, mut direct) = (connect(&rig.postgres.url()).await?, 0);
    for _ in 0..STARTS {
        commit_singly(&client, EVENTS).await?;
        rig.start_relay()?;
        rig.settle(LIMIT).await?;
        let leader = leader_first(&cluster).await?[0];
        let clients: serde_json::Value = serde_json::from_str(&http_get(leader.monitor_port(), "/connz")?.body)?;
        let clients = clients["connections"].as_array().context("the leader's clients")?;
        direct += u32::from(clients.iter().any(|client| client["in_msgs"].as_u64() >= Some(EVENTS.into())));
        rig.relay()?.terminate(LIMIT)?;
    }
    // Chance would choose the leader at every third start. On a busy machine, the relay may give up the search.
    ensure!(direct >= STARTS - 2, "{direct} of {STARTS} starts have used the leader");
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_stream_and_its_buckets_get_three_replicas_if_three_servers_can_hold_them() -> Result<()> {
    for (pair, servers, replicas) in [(Pair::newest()?, 3, 3), (Pair::newest()?, 2, 1), (Pair::oldest()?, 1, 1)] {
        let mut rig = Rig::start(options(&pair)?).await?;
        let cluster =
            if servers > 1 { Some(NatsCluster::start(NatsOptions::new(&pair), servers).await?) } else { None };
        let url = cluster.as_ref().map_or_else(|| rig.nats.url(), NatsCluster::url);
        rig.use_broker(&url)?;
        rig.set("dead_letter.store", "nats")?;
        rig.init().await?;
        let nodes = cluster.as_ref().map_or(std::slice::from_ref(&rig.nats), NatsCluster::nodes);
        let jetstream = waljet_integration::jetstream_at(&nodes[0].url()).await?;
        // STREAM.LIST leaves out a stream whose leader the cluster's leader cannot reach yet.
        let names: serde_json::Value = jetstream.request("STREAM.NAMES", &serde_json::json!({})).await?;
        let mut found = Vec::new();
        for name in names["streams"].as_array().into_iter().flatten().filter_map(serde_json::Value::as_str) {
            found.push(jetstream.get_stream(name).await?.cached_info().config.num_replicas);
        }
        ensure!(found == [replicas; 2], "{servers} servers: {found:?} replicas for {names}");
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn three_brokers_may_hang_restart_and_lose_their_quorum() -> Result<()> {
        let pair = Pair::newest()?;
        let cluster = NatsCluster::start(NatsOptions::new(&pair), 3).await?;
        let mut rig = Rig::start(options(&pair)?).await?;
        rig.use_broker(&cluster.url())?;
        rig.set_raw("nats.replicas", "3")?;
        rig.set("publisher.ack_timeout", "2s")?;
        rig.up().await?;
        let workload = WorkloadOptions { rate: Some(200.0), ..WorkloadOptions::new(rig.postgres.url()) };
        let workload = Workload::start(workload).await?;

        // The others are a majority; the relay may have to leave a connection to the one that hangs.
        let nodes = leader_first(&cluster).await?;
        let follower = nodes.last().context("a follower")?;
        follower.freeze().await?;
        progress(&rig).await?;
        follower.thaw().await?;

        // As a rolling upgrade does: clients are sent away first.
        for node in cluster.nodes() {
            node.lame_duck().await?;
            progress(&rig).await?;
            node.stop().await?;
            progress(&rig).await?;
            node.start_again().await?;
            cluster.wait_ready().await?;
        }
        workload.stop().await;
        rig.settle(LIMIT).await?;
        rig.compare().await?.check()?;

        let nodes = leader_first(&cluster).await?;
        for node in &nodes[1..] {
            node.kill().await?;
        }
        let client = connect(&rig.postgres.url()).await?;
        let versions = client.query_one("SELECT count(*) FROM outbox", &[]).await?.get::<_, i64>(0) as u32 + 1;
        insert(&rig, versions..=versions).await?;
        let pending = position(&rig, END).await?;
        insert(&rig, versions + 1..=versions + 5).await?;
        let reason = rig.not_ready(LIMIT).await?;
        println!("without a quorum: {}", reason.trim());
        ensure!(reason.starts_with("sink: "), "{reason}");
        ensure!(confirmed(&client).await? < pending, "something was confirmed");
        for node in &nodes[1..] {
            node.start_again().await?;
        }
        cluster.wait_ready().await?;
        rig.ready().await?;
        rig.settle(LIMIT).await?;
        // The consumer of the comparison may be placed on a server that has not caught up yet.
        let comparison =
            waljet_testbed::wait_for("the stream to be readable", LIMIT, async || rig.compare().await.map(Some))
                .await?;
        println!("{comparison}");
        comparison.check()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn check_warns_of_one_replica_and_its_repair_survives_the_loss_of_the_leader() -> Result<()> {
        let pair = Pair::newest()?;
        let cluster = NatsCluster::start(NatsOptions::new(&pair), 3).await?;
        let mut rig = Rig::start(options(&pair)?).await?;
        rig.use_broker(&cluster.url())?;
        rig.set_raw("nats.replicas", "1")?;
        rig.up().await?;
        insert(&rig, 1..=10).await?;
        rig.settle(LIMIT).await?;

        let hint = remedy(&rig, "has 1 replica in cluster").await?;
        let replicas = hint.split_once("run: nats stream edit OUTBOX --replicas=").context(hint.clone())?.1.parse()?;
        edit_stream(&cluster.url(), |config| config.num_replicas = replicas).await?;
        insert(&rig, 11..=20).await?;
        rig.settle(LIMIT).await?;
        waljet_testbed::wait_for("the new replicas to have all events", LIMIT, async || {
            let mut counts = Vec::new();
            for node in cluster.nodes() {
                let store: serde_json::Value = serde_json::from_str(&http_get(node.monitor_port(), "/jsz")?.body)?;
                counts.push(store["messages"].as_u64());
            }
            anyhow::Ok(counts == [Some(20); 3])
        })
        .await?;
        let out = good(&rig).await?;
        ensure!(out.contains("3, led by") && !out.contains("1 replica"), "{out}");

        let leader = leader_first(&cluster).await?[0];
        leader.kill().await?;
        insert(&rig, 21..=30).await?;
        rig.settle(LIMIT).await?;
        // The consumer of the comparison may be placed on any server.
        leader.start_again().await?;
        cluster.wait_ready().await?;
        waljet_testbed::wait_for("the stream to be readable", LIMIT, async || rig.compare().await.map(Some))
            .await?
            .check()
    }
}

//! The stream that `init` creates.

use anyhow::{Result, ensure};
use waljet_integration::{broker, jetstream_at, newest, run_cli};
use waljet_testbed::{NatsCluster, NatsOptions, Pair, STREAM};

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_offline_does_not_leave_a_new_stream_with_one_replica() -> Result<()> {
    Box::pin(gets_three_replicas(&Pair::oldest()?)).await?;
    Box::pin(gets_three_replicas(&Pair::newest()?)).await
}

async fn gets_three_replicas(pair: &Pair) -> Result<()> {
    let (mut rig, cluster) = (newest().await?, NatsCluster::start(NatsOptions::new(pair), 3).await?);
    let leader = cluster.meta_leader().await?;
    let followers = Vec::from_iter(cluster.nodes().iter().filter(|node| node.url() != leader.url()));
    rig.use_broker(&leader.url())?;
    followers[0].stop().await?;
    // Newer servers place a replica on the offline server by themselves.
    let first = run_cli(&rig, &["init"]).await?;
    ensure!(first.code == 0 || first.err.contains("a server of the NATS cluster is offline"), "{}", first.err);
    followers[0].start_again().await?;
    rig.init().await?;
    assert_eq!(jetstream_at(&leader.url()).await?.get_stream(STREAM).await?.cached_info().config.num_replicas, 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_stays_ours_while_the_journal_is_off() -> Result<()> {
    for journals in [&["false"][..], &["true", "false"]] {
        let mut rig = newest().await?;
        for journal in journals {
            rig.set_raw("checkpoint.journal", journal)?;
            rig.init().await?;
        }
        let has_note = async |rig: &waljet_testbed::Rig| {
            let stream = broker(rig).await?.get_stream(STREAM).await?;
            anyhow::Ok(stream.cached_info().config.metadata.contains_key("waljet.journal"))
        };
        ensure!(!has_note(&rig).await?);
        rig.set_raw("checkpoint.journal", "true")?;
        rig.init().await?;
        ensure!(has_note(&rig).await?);
    }
    Ok(())
}

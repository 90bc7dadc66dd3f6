//! The deliverer continues after what can heal, alone and beside a relay, and shows it if it has to stay stopped.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, broker, keep_crashed_database, keep_database, run_cli, stored, take_database_back, unrelated_wal,
};
use waljet_testbed::{PortLease, STREAM, connect, http_get, wait_for};

use super::world::World;

const CATCH_UP: [&str; 4] = ["run", "--with", "deliver", "--catch-up"];

/// Waits until `/readyz?standby=ok` of a process has this status, and a reason with this text.
async fn probe(port: u16, status: u16, reason: &str) -> Result<()> {
    let is_so = async || {
        let answer = http_get(port, "/readyz?standby=ok")?;
        ensure!(answer.status == status && answer.body.contains(reason), "{answer:?}");
        Ok(true)
    };
    wait_for("the probe", LIMIT, is_so).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_whose_login_was_refused_for_a_time_shows_that_and_takes_over_later() -> Result<()> {
    let mut world = World::start(&[], &["a"]).await?;
    world.sql("CREATE ROLE deliverer LOGIN").await?;
    world.waljet("init --deliver --grant-to deliverer").await?;
    let (url, admin) = (world.rig.postgres.url().replace("postgres@", "deliverer@"), PortLease::take()?);
    let listen = format!("127.0.0.1:{}", admin.port());
    let standby = world.rig.deliverer(&[("WALJET_POSTGRES__URL", &url), ("WALJET_DELIVER__LISTEN", &listen)], &[])?;
    probe(admin.port(), 200, "").await?;

    world.sql("ALTER ROLE deliverer NOLOGIN").await?;
    world.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'deliverer'").await?;
    probe(admin.port(), 503, "not permitted to log in").await.with_context(|| standby.log())?;
    ensure!(http_get(admin.port(), "/metrics")?.body.contains("waljet_deliver_ready 0"));
    // One that has never worked ends, so that whoever starts it learns of the mistake.
    let mut new = world.rig.deliverer(&[("WALJET_POSTGRES__URL", &url), ("WALJET_DELIVER__LISTEN", "off")], &[])?;
    assert_eq!(new.wait(LIMIT)?.code(), Some(1));

    world.sql("ALTER ROLE deliverer LOGIN").await?;
    world.stop()?;
    world.commit("a", 1..=1, "1").await?;
    assert_eq!(world.delivered("a", 1).await?, [1]);
    probe(admin.port(), 200, "").await
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_saves_are_a_gap_only_if_events_are_lost_too_and_a_catch_up_goes_on_after_both() -> Result<()> {
    let mut world = World::start(&[], &["a"]).await?;
    world.applied().await?;
    world.stop()?;
    world.sql("UPDATE waljet.target SET concurrency = 2").await?;
    world.commit("a", 1..=2, "1").await?;
    stored(&world.rig, 2).await?;
    world.rig.relay()?.terminate(LIMIT)?;
    let kept = keep_crashed_database(&world.rig).await?;

    // As in a prepared failover, the database keeps the change and the events, and loses that they were worked off.
    for accepted in [&[1, 2][..], &[1, 2, 1, 2]] {
        take_database_back(&world.rig, &kept).await?;
        world.deliverer.start_again()?;
        assert_eq!(world.delivered("a", 2).await?, accepted);
        world.applied().await?;
        world.stop()?;
    }
    world.logs("has lost the deliverer's latest progress, but no event").await?;

    // What the server has replayed proves nothing about another database in it, such as a restored dump.
    take_database_back(&world.rig, &kept).await?;
    let url = |database| format!("postgres://postgres@127.0.0.1:{}/{database}", world.rig.postgres.port());
    connect(&url("template1")).await?.batch_execute("CREATE DATABASE restored TEMPLATE postgres").await?;
    let mut restored = world.rig.deliverer(&[("WALJET_POSTGRES__URL", &url("restored"))], &[])?;
    assert_eq!(restored.wait(LIMIT)?.code(), Some(4));

    world.deliverer.start_again()?;
    world.rig.start_relay()?;
    world.commit("a", 3..=3, "1").await?;
    world.delivered("a", 3).await?;
    world.stop()?;
    world.rig.relay()?.terminate(LIMIT)?;
    take_database_back(&world.rig, &kept).await?;
    // New WAL takes the place of the lost event.
    unrelated_wal(&connect(&world.rig.postgres.url()).await?, 1).await?;
    ensure!(world.ends_with(4, "deliver").await?.1.contains("but had them up to 3"));

    world.rig.start_relay_with(&CATCH_UP)?;
    world.commit("a", 4..=4, "1").await?;
    ensure!(world.delivered("a", 4).await.with_context(|| world.rig.log())?.ends_with(&[3, 1, 2, 3, 4]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catch_up_refills_a_lost_stream_for_the_deliverer_but_leaves_a_lost_deletion_to_a_person() -> Result<()> {
    let mut world = World::start(&[], &["a", "leaves"]).await?;
    world.applied().await?;
    world.stop()?;
    world.commit("a", 1..=1, "1").await?;
    stored(&world.rig, 1).await?;
    world.rig.relay()?.terminate(LIMIT)?;
    broker(&world.rig).await?.delete_stream(STREAM).await?;
    world.rig.init().await?;
    world.rig.start_relay_with(&CATCH_UP)?;
    assert_eq!(world.delivered("a", 1).await.with_context(|| world.rig.log())?, [1]);

    world.rig.relay()?.terminate(LIMIT)?;
    let kept = keep_database(&world.rig).await?;
    world.deliverer.start_again()?;
    world.sql("DELETE FROM waljet.target WHERE name = 'leaves'").await?;
    world.applied().await?;
    world.stop()?;
    take_database_back(&world.rig, &kept).await?;
    world.rig.start_relay_with(&CATCH_UP)?;
    probe(world.rig.admin_port(), 503, "lacks changes to webhook targets").await.with_context(|| world.rig.log())?;
    ensure!(world.rig.get("/overview").await?.body.contains("the deliverer beside the relay"));
    ensure!(run_cli(&world.rig, &["status", "--probe", "live"]).await?.code == 0);

    // The command of the hint works beside that process, which then needs no restart.
    world.deliverer = world.rig.deliverer(&[], &["--accept-gap"])?;
    world.is_owner(&world.deliverer).await?;
    world.stop()?;
    world.commit("a", 2..=2, "1").await?;
    assert_eq!(world.delivered("a", 2).await?, [1, 2]);
    probe(world.rig.admin_port(), 200, "").await
}

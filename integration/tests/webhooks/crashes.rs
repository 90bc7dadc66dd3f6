//! Processes that are killed, stopped or frozen, and servers that lose data.

use anyhow::Result;
use async_nats::jetstream::stream::Config;
use waljet_integration::{LIMIT, broker, change_creation_time, keep_database, newest, oldest, take_database_back};
use waljet_testbed::{Reply, STREAM, wait_for};

use super::world::{NO_RETRY, OK, World, numbers};

const STANDBY: &[(&str, &str)] = &[("WALJET_DELIVER__LISTEN", "off")];

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_over_and_repeats_the_request_in_flight_first_with_its_id() -> Result<()> {
    let mut world = World::start(NO_RETRY, &["a"]).await?;
    let _standby = world.rig.deliverer(STANDBY, &[])?;
    world.reply_first([OK, Reply::Never]);
    world.commit("a", 1..=10, "1").await?;
    world.has("a", "delivered = 1").await?;
    wait_for("the second request", LIMIT, async || world.requests("a").len() == 2).await?;
    world.deliverer.kill()?;
    world.commit("a", 11..=20, "1").await?;
    assert_eq!(world.delivered("a", 20).await?, numbers(1..=20));
    let requests = world.requests("a");
    assert_eq!(requests[1].header("webhook-id"), requests[2].header("webhook-id"));
    world
        .until(&format!("(SELECT payload ->> 'n' = '2' FROM outbox WHERE id = '{}')", requests[2].header("webhook-id")))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_is_alone_in_flight_at_three_crashes_is_a_dead_letter() -> Result<()> {
    let mut world = World::start(NO_RETRY, &["a"]).await?;
    world.reply(|_| Reply::Never);
    world.commit("a", 1..=1, "n").await?;
    for crashes in 0..3 {
        world.until(&format!("(SELECT state = 'sending' AND crashes = {crashes} FROM waljet.target_event)")).await?;
        world.crash().await?;
    }
    world.until("(SELECT state = 'dead' AND reason = 'crashes' FROM waljet.target_delivery)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clean_stop_under_load_repeats_nothing() -> Result<()> {
    let mut world = World::start(&[("shutdown.drain_timeout", "1m")], &["a"]).await?;
    world.reply(|_| Reply::Late(std::time::Duration::from_millis(5)));
    world.commit("a", 1..=300, "1").await?;
    for delivered in [1, 100] {
        world.has("a", &format!("delivered >= {delivered}")).await?;
        world.is_owner(&world.deliverer).await?;
        world.stop()?;
        world.deliverer.start_again()?;
    }
    assert_eq!(world.delivered("a", 300).await?, numbers(1..=300));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_owner_that_wakes_up_sends_nothing() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.applied().await?;
    world.deliverer.signal(libc::SIGSTOP)?;
    let _standby = world.rig.deliverer(STANDBY, &[])?;
    world.commit("a", 1..=20, "1").await?;
    world.delivered("a", 20).await?;
    world.deliverer.signal(libc::SIGCONT)?;
    world.logs("the lease is lost").await?;
    wait_for("it to stand by", LIMIT, async || world.get("/readyz").map(|answer| answer.body.contains("standby")))
        .await?;
    assert_eq!((world.accepted("a"), world.get("/readyz?standby=ok")?.status), (numbers(1..=20), 200));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_loses_the_last_saves_loses_no_waiting_event() -> Result<()> {
    let mut world = World::start(NO_RETRY, &["a"]).await?;
    world.stop()?;
    world.reply(|_| Reply::Status(500));
    world.commit("a", 1..=3, "1").await?;
    world.rig.settle(LIMIT).await?;
    let kept = keep_database(&world.rig).await?;
    // Without this stream, no mark shows how long ago the lost saves were. Here they must count as the last moment.
    let attempts = Config { name: "OTHER".into(), subjects: vec!["_WALJET_ATTEMPTS.>".into()], ..Config::default() };
    let broker = broker(&world.rig).await?;
    let _ = broker.delete_stream("WALJET_ATTEMPTS").await;
    broker.create_stream(attempts).await?;
    world.deliverer.start_again()?;
    world.has("a", "failed_attempts = 1 AND waiting = 3").await?;
    take_database_back(&world.rig, &kept).await?;
    world.has("a", "failed_attempts = 1 AND waiting = 3").await?;
    world.crash().await?;
    world.reply(|_| OK);
    world.waljet("targets resume a").await?;
    assert_eq!(world.delivered("a", 3).await?, [1, 2, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_database_is_a_gap_whether_it_lost_a_deletion_or_events() -> Result<()> {
    let mut world = World::start(&[], &["a", "leaves"]).await?;
    world.applied().await?;
    world.stop()?;
    // A relay that runs would end at the first restore, with a gap of its own.
    world.rig.relay()?.terminate(LIMIT)?;
    let kept = keep_database(&world.rig).await?;
    for (deletes, lost) in [(true, "lacks changes to webhook targets"), (false, "deliveries up to message 0")] {
        world.deliverer = world.rig.deliverer(&[], &[])?;
        world.is_owner(&world.deliverer).await?;
        if deletes {
            world.sql("DELETE FROM waljet.target WHERE name = 'leaves'").await?;
            world.applied().await?;
        } else {
            world.rig.relay()?.start_again()?;
            world.commit("a", 1..=3, "1").await?;
            world.delivered("a", 3).await?;
        }
        world.stop()?;
        take_database_back(&world.rig, &kept).await?;
        // This change gets the number of the lost one, and must not be taken for it.
        world.sql("UPDATE waljet.target SET concurrency = 2 WHERE name = 'leaves'").await?;
        let (before, (_, error)) = (world.requests("a").len(), world.ends_with(4, "deliver").await?);
        assert!(error.contains(lost) && error.contains("waljet deliver --accept-gap"), "{error}");
        assert_eq!(world.requests("a").len(), before);
        world.deliverer = world.rig.deliverer(&[], &["--accept-gap"])?;
        world.is_owner(&world.deliverer).await?;
        world.logs("rotations of secrets and deletions of targets may be undone").await?;
        world.stop()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_the_broker_changes_nothing_and_a_lost_stream_is_a_gap() -> Result<()> {
    let mut rig = newest().await?;
    // With a journal, the deliverer would wait for a refill.
    rig.set_raw("checkpoint.journal", "false")?;
    let mut world = World::on(rig, &[], &["a"]).await?;
    world.reply(|_| Reply::Status(500));
    world.commit("a", 1..=3, "1").await?;
    world.has("a", "state = 'unhealthy'").await?;
    world.rig.nats.kill().await?;
    wait_for("it to be not ready", LIMIT, async || world.get("/readyz").map(|answer| answer.status == 503)).await?;
    world.rig.nats.start_again().await?;
    world.reply(|request| if request.number("n") == 5 { Reply::Status(400) } else { OK });
    world.commit("a", 4..=4, "1").await?;
    assert_eq!(world.delivered("a", 4).await?, numbers(1..=4));

    world.commit("a", 5..=5, "1").await?;
    world.until_dead_letter("a").await?;
    world.rig.relay()?.terminate(LIMIT)?;
    broker(&world.rig).await?.delete_stream(STREAM).await?;
    assert_eq!(world.deliverer.wait(LIMIT)?.code(), Some(4));
    world.rig.init().await?;
    assert!(world.ends_with(4, "deliver").await?.1.contains("waljet deliver --accept-gap"));
    world.rig.start_relay_with(&["run", "--accept-gap"])?;
    world.commit("a", 6..=15, "1").await?;
    world.deliverer = world.rig.deliverer(&[], &["--accept-gap"])?;
    world.has("a", "dead_letters = 1 AND waiting = 10").await?;
    world.reply(|_| OK);
    world.waljet("dead-letters retry --all --yes --target a").await?;
    assert!(world.delivered("a", 15).await?.into_iter().filter(|number| *number < 1000).eq(1..=15));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_only_reports_another_creation_time_loses_no_target_its_events() -> Result<()> {
    let world = World::on(oldest().await?, &[], &["a", "paused"]).await?;
    world.sql("UPDATE waljet.target SET paused = true WHERE name = 'paused'").await?;
    world.applied().await?;
    world.commit("paused", 1..=5, "1").await?;
    world.commit("a", 1..=5, "1").await?;
    world.delivered("a", 5).await?;
    change_creation_time(&world.rig.nats).await?;
    world.commit("a", 6..=10, "1").await?;
    assert_eq!(world.delivered("a", 10).await?, numbers(1..=10));
    // Its events are read from the stream again.
    world.update("paused = false").await?;
    assert_eq!(world.delivered("paused", 5).await?, numbers(1..=5));
    Ok(())
}

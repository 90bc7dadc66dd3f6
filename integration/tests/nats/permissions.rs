//! Users of NATS, and what they may not do.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, found, good, insert, not_ready, run_cli};
use waljet_testbed::{Pair, Rig, connect};

use crate::common::permissions::{users, with_user_on};

async fn with_user(permissions: &str) -> Result<Rig> {
    with_user_on(&Pair::newest()?, permissions).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_of_nats_is_reported_without_showing_it_and_waited_for() -> Result<()> {
    let mut rig = with_user("publish: [\">\"]").await?;
    rig.set("nats.password", "wrong-secret")?;
    let address = format!("nats://127.0.0.1:{}", rig.nats.port());
    found(&rig, "nats-authentication").await?.says(&[&address]).hints(&["correct nats.user and nats.password"]);
    rig.start_relay()?;
    not_ready(&rig, "[nats-authentication]", LIMIT).await?;
    for args in [&["check"][..], &["check", "--json"], &["config", "show"], &["status", "--json"]] {
        let printed = run_cli(&rig, args).await?;
        ensure!(
            !printed.out.contains("-secret") && !printed.err.contains("-secret"),
            "{args:?}: {}{}",
            printed.out,
            printed.err
        );
    }
    ensure!(!rig.log().contains("-secret"), "{}", rig.log());
    rig.nats.reload(&users("publish: [\">\"]").replace("right-secret", "wrong-secret")).await?;
    rig.ready().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_may_not_publish_is_found_by_check() -> Result<()> {
    let rig = with_user("publish: { deny: [\"outbox.>\"] }").await?;
    let reported = found(&rig, "nats-permission").await?.says(&["publish on subject \"outbox."]);
    reported.hints(&["permissions: { publish: { allow: [\"outbox.>\"] } }"]);
    rig.nats.reload(&users("publish: { allow: [\"outbox.>\", \"$JS.API.>\"] }")).await?;
    good(&rig).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_the_user_may_not_read_is_not_taken_for_a_silent_database() -> Result<()> {
    let rig = with_user("publish: { deny: [\"$JS.API.STREAM.INFO.SHIPPING\"] }").await?;
    ensure!(run_cli(&rig, &["init", "--consumer"]).await?.code == 0);
    let consumer = "INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ('tracking', 'SHIPPING', 1);
        INSERT INTO waljet.consumer_position (consumer, done_to, stored_at, seen_at)
        SELECT id, 0, 0, now() FROM waljet.consumer";
    connect(&rig.postgres.url()).await?.batch_execute(consumer).await?;
    let status = run_cli(&rig, &["status"]).await?;
    let status = status.out + &status.err;
    ensure!(status.contains("NATS did not respond to a request for stream"), "{status}");
    ensure!(status.contains("waljet config nats-permissions"), "{status}");
    Ok(())
}

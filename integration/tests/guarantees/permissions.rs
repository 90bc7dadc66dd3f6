//! A relay that may not publish says so, and continues without a restart.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, confirmed_at_most, insert, nap, not_ready, wal_end};
use waljet_testbed::{Pair, Rig, connect};

use crate::common::permissions::{users, with_user_on};

/// Returns the process that the relay reads from.
async fn walsender(rig: &Rig) -> Result<i32> {
    let sql = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = 'waljet'";
    Ok(connect(&rig.postgres.url()).await?.query_one(sql, &[]).await?.try_get(0)?)
}

async fn taken_away_and_given_back(pair: &Pair) -> Result<()> {
    let mut rig = with_user_on(pair, "publish: [\">\"]").await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    let reader = walsender(&rig).await?;

    rig.nats.reload(&users("publish: { deny: [\"outbox.>\"] }")).await?;
    let end = wal_end(&rig).await?;
    insert(&rig, 4..=6).await?;
    let reason = not_ready(&rig, "[nats-permission]", LIMIT).await?;
    assert!(reason.contains("publish on subject \"outbox.>\""), "{reason}");
    // Over several attempts it stays not ready with that reason, and does nothing but try.
    for _ in 0..10 {
        let answer = rig.get("/readyz").await?;
        ensure!(answer.status == 503 && !answer.body.contains("nats-unreachable"), "{}", answer.body);
        ensure!(rig.get("/livez").await?.status == 200);
        nap(100).await;
    }
    ensure!(rig.stored().await? == 3, "something was stored");
    ensure!(confirmed_at_most(&rig, &end).await?, "the slot was moved");

    rig.nats.reload(&users("publish: [\">\"]")).await?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    ensure!(walsender(&rig).await? == reader, "the database was left meanwhile");
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permission_that_is_taken_away_and_given_back_needs_no_restart() -> Result<()> {
    taken_away_and_given_back(&Pair::newest()?).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_permission_that_is_taken_away_and_given_back_needs_no_restart_on_the_oldest_servers() -> Result<()> {
        taken_away_and_given_back(&Pair::oldest()?).await
    }
}

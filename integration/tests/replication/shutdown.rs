//! Shutdowns of PostgreSQL and of the relay.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waljet_integration::{LIMIT, commit_singly, confirmed, newest, oldest, status, until_true};
use waljet_testbed::{Rig, connect, wait_for};

use super::stored;

/// With this timeout, a blocked shutdown takes longer than the test waits.
async fn prompt_shutdowns(mut rig: Rig) -> Result<()> {
    rig.postgres.set(&[("wal_sender_timeout", "10min")]).await?;
    rig.up().await?;
    rig.postgres.stop_fast().await.context("with an idle relay")?;
    rig.postgres.start_again().await?;
    rig.ready().await?;

    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    rig.nats.freeze().await?;
    commit_singly(&client, 50).await?;
    let pending = async || Ok::<_, anyhow::Error>(status(&rig).await?["window"]["events"] == 50);
    wait_for("50 events in the window", LIMIT, pending).await?;
    // The relay may have passed WAL before these events, which it reports only after its next checkpoint.
    let passed = status(&rig).await?["source"]["confirmed_lsn"].as_str().context("nothing was confirmed")?.to_owned();
    until_true(&rig, &format!("EXISTS (SELECT FROM pg_replication_slots WHERE confirmed_flush_lsn >= '{passed}')"))
        .await?;
    let before = confirmed(&client).await?;
    rig.postgres.stop_fast().await.context("with pending events")?;
    rig.postgres.start_again().await?;
    let client = connect(&rig.postgres.url()).await?;
    ensure!(confirmed(&client).await? <= before, "events were confirmed that the broker does not have");
    rig.nats.thaw().await?;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 60);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fast_shutdown_of_postgres_is_not_held_up_on_the_newest_servers() -> Result<()> {
    prompt_shutdowns(newest().await?).await
}

async fn the_last_position(mut rig: Rig) -> Result<()> {
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 100).await?;
    let end: i64 = client.query_one("SELECT (pg_current_wal_lsn() - '0/0')::bigint", &[]).await?.get(0);
    stored(&rig, 100).await?;
    // The last event can be stored before its commit arrives, and `end` may include a checkpoint after that commit.
    wait_for("the relay to have received the last position", LIMIT, async || {
        let received = status(&rig).await?["source"]["received_lsn"].as_str().unwrap_or("0/0").to_owned();
        let row = client.query_one("SELECT ($1::text::pg_lsn - '0/0')::bigint", &[&received]).await?;
        anyhow::Ok(row.try_get::<_, i64>(0)? >= end)
    })
    .await?;
    let (exit, _) = rig.relay()?.terminate(LIMIT)?;
    ensure!(exit.success(), "{exit}: {}", rig.log());
    ensure!(confirmed(&client).await? >= end, "the last position was not confirmed");

    rig.relay()?.start_again()?;
    commit_singly(&client, 1).await?;
    // Whatever came again would have come before this one.
    stored(&rig, 101).await?;
    rig.settle(LIMIT).await?;
    assert_eq!(status(&rig).await?["events"], json!({ "stored": 1, "duplicate": 0, "skipped": 0 }));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clean_stop_reports_the_last_position_on_the_newest_servers() -> Result<()> {
    the_last_position(newest().await?).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fast_shutdown_of_postgres_is_not_held_up_on_the_oldest_servers() -> Result<()> {
        prompt_shutdowns(oldest().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_clean_stop_reports_the_last_position_on_the_oldest_servers() -> Result<()> {
        the_last_position(oldest().await?).await
    }
}

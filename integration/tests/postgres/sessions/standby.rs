//! A standby is reported as a standby, and what it copies from the primary is not lost.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, commit_singly, fails, make_standby, newest, not_ready_for, oldest, run_cli, stored};
use waljet_testbed::{Pair, Postgres, PostgresOptions, Rig, SLOT, connect, wait_for};

/// Makes a standby of the rig's server.
async fn standby(rig: &Rig, pair: &Pair) -> Result<Postgres> {
    let standby = Postgres::start(PostgresOptions::new(pair)).await?;
    make_standby(rig, &standby).await?;
    Ok(standby)
}

async fn commands_at_a_standby(mut rig: Rig, pair: Pair) -> Result<()> {
    let standby = standby(&rig, &pair).await?;
    // Would be an error of its own there.
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("ALTER DATABASE postgres SET default_transaction_isolation = 'serializable'").await?;
    let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.try_get(0)?;
    let copy = connect(&standby.url()).await?;
    wait_for("the standby to follow", LIMIT, async || {
        let sql = "SELECT pg_last_wal_replay_lsn() >= $1::text::pg_lsn";
        copy.batch_execute("SET default_transaction_isolation = 'read committed'").await?;
        Ok::<_, anyhow::Error>(copy.query_one(sql, &[&end]).await?.try_get::<_, bool>(0)?)
    })
    .await?;
    rig.set("postgres.url", &standby.url())?;
    fails(&rig, &["init"], 1, "postgres-standby").await?.hints(&["connect ", "to the primary"]);
    // Otherwise the primary's next report, which comes within the wait, would complete the slot.
    copy.batch_execute("SELECT pg_wal_replay_pause()").await?;
    let reported = fails(&rig, &["slot", "create"], 1, "postgres-standby").await?;
    reported.hints(&["connect to the primary"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_say_that_a_server_is_a_standby_on_the_newest_servers() -> Result<()> {
    commands_at_a_standby(newest().await?, Pair::newest()?).await
}

/// An address may lead to the standby before that is promoted.
#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_a_standby_copies_is_waited_for_until_the_promotion() -> Result<()> {
    let mut rig = newest().await?;
    let standby = standby(&rig, &Pair::newest()?).await?;
    let init = run_cli(&rig, &["init", "--failover"]).await?;
    ensure!(init.code == 0, "{}", init.err);
    rig.start_relay()?;
    rig.ready().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 5).await?;
    stored(&rig, 5).await?;
    standby.set(&[("sync_replication_slots", "on")]).await?;
    let copy = connect(&standby.url()).await?;
    wait_for("the standby's copy of the slot", LIMIT, async || {
        client.execute("SELECT pg_log_standby_snapshot()", &[]).await?;
        let sql = "SELECT synced AND NOT temporary FROM pg_replication_slots WHERE slot_name = $1";
        Ok::<_, anyhow::Error>(copy.query_opt(sql, &[&SLOT]).await?.is_some_and(|row| row.get::<_, bool>(0)))
    })
    .await?;
    rig.relay()?.terminate(LIMIT)?;
    let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.try_get(0)?;
    wait_for("the standby to have it all", LIMIT, async || {
        let sql = "SELECT pg_last_wal_replay_lsn() >= $1::text::pg_lsn";
        Ok::<_, anyhow::Error>(copy.query_one(sql, &[&end]).await?.try_get::<_, bool>(0)?)
    })
    .await?;
    rig.set("postgres.url", &standby.url())?;
    rig.set("checkpoint.store", "nats")?;
    rig.set("dead_letter.store", "nats")?;
    rig.start_relay()?;
    not_ready_for(&rig, "[postgres-standby]").await.with_context(|| rig.log())?;
    copy.execute("SELECT pg_promote()", &[]).await?;
    rig.ready().await.with_context(|| rig.log())?;
    commit_singly(&copy, 5).await?;
    stored(&rig, 10).await?;
    let shown = run_cli(&rig, &["slot", "show", "--json"]).await?.out;
    ensure!(shown.contains("\"synced\": false"), "the mark of a copy means nothing on a primary: {shown}");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn commands_say_that_a_server_is_a_standby_on_the_oldest_servers() -> Result<()> {
        commands_at_a_standby(oldest().await?, Pair::oldest()?).await
    }
}

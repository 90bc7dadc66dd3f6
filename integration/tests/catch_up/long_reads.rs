//! A migration of the outbox does not wait for a job that reads it, and the job loses and repeats nothing.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, commit_singly, nap, newest, oldest, run_cli, sql_on, stored, until_true};
use waljet_testbed::{Program, Rig, connect, large_transaction, wait_for};

use super::{DROP_SLOT, room_for};
use crate::common::replay::{copied, ids, start};

/// More than the buffers of a connection and the relay's window hold.
const EVENTS: u32 = 5_000;
const PAYLOAD: u32 = 6_000;

/// Rewrites the table, and drops a column that a reader has seen. It fails if it has to wait for a job that is stuck.
const MIGRATION: &str = "SET lock_timeout = '20s'; ALTER TABLE outbox ADD r float8 DEFAULT random(), DROP unused";

async fn with_table(rig: Rig) -> Result<Rig> {
    rig.init().await?;
    sql_on(&rig, "ALTER TABLE outbox ADD unused text").await?;
    Ok(rig)
}

async fn ends_well(mut job: Program) -> Result<()> {
    let status = wait_for("the job to end", LIMIT, async || anyhow::Ok(job.ended()?)).await?;
    ensure!(status.success(), "{}", job.log());
    Ok(())
}

/// Runs the migration while a job waits for a full stream.
async fn migrate_during(rig: &Rig, args: &[&str]) -> Result<()> {
    let before = rig.stored().await?;
    room_for(rig, Some(100)).await?;
    let job = start(rig, args)?;
    stored(rig, before + 100).await.with_context(|| job.log())?;
    sql_on(rig, MIGRATION).await?;
    // The job stays stuck for longer than the `statement_timeout` of its session.
    nap(11_000).await;
    room_for(rig, None).await?;
    ends_well(job).await
}

/// Commits more events, and checks that the job and the slot together have stored each once, in order.
async fn slot_continues(mut rig: Rig) -> Result<()> {
    commit_singly(&connect(&rig.postgres.url()).await?, 10).await?;
    rig.start_relay()?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_does_not_wait_for_a_replay() -> Result<()> {
    for from in ["table", "journal"] {
        let mut rig = with_table(newest().await?).await?;
        rig.start_relay()?;
        large_transaction(&rig.postgres.url(), EVENTS, PAYLOAD).await?;
        rig.settle(LIMIT).await?;
        rig.relay()?.terminate(LIMIT)?;
        migrate_during(&rig, &["replay", "--from", from, "--since", "1h", "--yes"]).await.context(from)?;
        let rows = ids(&connect(&rig.postgres.url()).await?, "SELECT id::text FROM outbox ORDER BY seq").await?;
        ensure!(copied(&rig).await?.into_iter().map(|copy| copy.of).eq(rows), "{from}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_does_not_wait_for_a_repair() -> Result<()> {
    let mut rig = with_table(oldest().await?).await?;
    rig.start_relay()?;
    commit_singly(&connect(&rig.postgres.url()).await?, 10).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    sql_on(&rig, DROP_SLOT).await?;
    large_transaction(&rig.postgres.url(), EVENTS, PAYLOAD).await?;
    migrate_during(&rig, &["repair", "--yes"]).await?;
    slot_continues(rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_that_is_still_reading_makes_way_for_a_migration_and_ends_where_its_slot_begins() -> Result<()> {
    for migration in [MIGRATION, "SET lock_timeout = '20s'; ALTER TABLE outbox DROP unused"] {
        let (rig, client) = before_backfill().await?;
        let gate = connect(&rig.postgres.url()).await?;
        // The new slot waits for this transaction, so the job can be stopped just before it reads the rows.
        gate.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
        let job = start(&rig, &["init", "--backfill", "--where", "true"])?;
        until_true(&rig, "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid')").await?;
        job.signal(libc::SIGSTOP)?;
        gate.batch_execute("COMMIT").await?;
        until_true(&rig, "EXISTS (SELECT FROM pg_replication_slots WHERE confirmed_flush_lsn IS NOT NULL)").await?;
        // The read locks the outbox, and then waits for the record of the rows that the condition excludes.
        gate.batch_execute("BEGIN; LOCK waljet.earlier_rows").await?;
        job.signal(libc::SIGCONT)?;
        migrate_while_stuck(&rig, &client, migration).await?;
        gate.batch_execute("COMMIT").await?;
        ends_well(job).await?;
        slot_continues(rig).await.context(migration)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scans_for_the_condition_of_a_backfill_make_way_for_a_migration() -> Result<()> {
    // The first step checks the condition, and the second records the rows that it excludes.
    for step in ["%count%", "%FROM earlier%"] {
        let (rig, client) = before_backfill().await?;
        let gate = format!(
            "CREATE FUNCTION gate() RETURNS boolean LANGUAGE sql AS $$ SELECT CASE WHEN current_query() LIKE '{step}'
             THEN pg_advisory_xact_lock_shared(7) IS NOT NULL ELSE true END $$; SELECT pg_advisory_lock(7)"
        );
        client.batch_execute(&gate).await?;
        let job = start(&rig, &["init", "--backfill", "--where", "public.gate()"])?;
        migrate_while_stuck(&rig, &client, MIGRATION).await?;
        client.batch_execute("SELECT pg_advisory_unlock(7)").await?;
        ends_well(job).await?;
        slot_continues(rig).await.context(step)?;
    }
    Ok(())
}

async fn before_backfill() -> Result<(Rig, Client)> {
    let rig = newest().await?;
    let table = run_cli(&rig, &["schema", "outbox"]).await?.out;
    sql_on(&rig, &format!("{table}; ALTER TABLE outbox ADD unused text")).await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 50).await?;
    Ok((rig, client))
}

/// Migrates once a session has a lock on the outbox and waits for another one. Events are committed before and after.
async fn migrate_while_stuck(rig: &Rig, client: &Client, migration: &str) -> Result<()> {
    let is_stuck = "EXISTS (SELECT FROM pg_locks held JOIN pg_locks wanted USING (pid)
        WHERE held.relation = 'outbox'::regclass AND held.granted AND NOT wanted.granted)";
    until_true(rig, is_stuck).await?;
    commit_singly(client, 10).await?;
    sql_on(rig, migration).await?;
    commit_singly(client, 10).await
}

//! The lock of a catch-up ends with its session, and its holder may return later.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, insert, newest, not_ready, slot_free, sql_on, stored, until_true};
use waljet_testbed::{Program, ProgramOptions, Rig, connect, wait_for};

use super::{BEGUN, DROP_SLOT, IS_STREAMING};

/// Refuses that a session without a lock closes a gap.
const ONLY_WITH_LOCK: &str = "
    CREATE FUNCTION has_lock() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
        ASSERT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()); RETURN NULL; END$$;
    CREATE TRIGGER has_lock AFTER UPDATE ON waljet.checkpoint FOR EACH ROW
        WHEN (OLD.gap IS NOT NULL AND NEW.gap IS NULL) EXECUTE FUNCTION has_lock()";

async fn stopped_relay(store: &str) -> Result<Rig> {
    let mut rig = newest().await?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.set("checkpoint.store", store)?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.postgres.set(&[("log_replication_commands", "on")]).await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    Ok(rig)
}

/// Starts a catch-up, and freezes it before it learns that its slot is created.
async fn frozen_holder(rig: &Rig, command: &[&str]) -> Result<Program> {
    let older = connect(&rig.postgres.url()).await?;
    older.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
    let log = rig.log_path().with_file_name(format!("holder-{}.log", command[0]));
    let env = vec![("WALJET_ADMIN__LISTEN".into(), "off".into())];
    let holder = Program::start(ProgramOptions { log, env, ..rig.program_options(command) })?;
    until_true(rig, "EXISTS (SELECT FROM pg_replication_slots)").await.with_context(|| holder.log())?;
    holder.signal(libc::SIGSTOP)?;
    older.batch_execute("COMMIT").await?;
    slot_free(rig).await?;
    Ok(holder)
}

async fn holders_return(store: &str, commands: &[&[&str]]) -> Result<()> {
    let mut rig = stopped_relay(store).await?;
    for (event, command) in (2..).zip(commands) {
        sql_on(&rig, DROP_SLOT).await?;
        insert(&rig, event..=event).await?;
        let mut holder = frozen_holder(&rig, command).await?;
        let end = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name LIKE 'waljet%'";
        sql_on(&rig, end).await?;
        rig.start_relay()?;
        stored(&rig, event.into()).await?;
        rig.settle(LIMIT).await?;
        until_true(&rig, IS_STREAMING).await?;
        // PostgreSQL would protect a slot that is being read.
        rig.relay()?.terminate(LIMIT)?;
        slot_free(&rig).await?;

        let before = (rig.log().matches(BEGUN).count(), created_slots(&rig));
        holder.signal(libc::SIGCONT)?;
        if command[0] == "run" {
            until_true(&rig, IS_STREAMING).await.with_context(|| holder.log())?;
            holder.terminate(LIMIT)?;
        } else {
            holder.wait(LIMIT)?;
        }
        rig.start_relay()?;
        rig.ready().await?;
        rig.relay()?.terminate(LIMIT)?;
        let after = (rig.log().matches(BEGUN).count(), created_slots(&rig));
        ensure!(after == before, "{command:?} has caused another catch-up: {}", holder.log());
    }
    rig.compare().await?.check()
}

fn created_slots(rig: &Rig) -> usize {
    rig.postgres.log().matches("command: CREATE_REPLICATION_SLOT").count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_returns_leaves_the_slot_and_the_checkpoint_of_its_successor() -> Result<()> {
    holders_return("postgres", &[&["run"], &["repair", "--yes"], &["init", "--backfill"]]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_names_the_holder_and_continues_after_its_hint() -> Result<()> {
    let mut rig = stopped_relay("postgres").await?;
    sql_on(&rig, ONLY_WITH_LOCK).await?;
    sql_on(&rig, DROP_SLOT).await?;
    insert(&rig, 2..=3).await?;
    let _holder = frozen_holder(&rig, &["run"]).await?;
    rig.start_relay()?;
    let reason = not_ready(&rig, "another relay runs a catch-up", LIMIT).await?;
    ensure!(reason.contains("(waljet) at 127.0.0.1"), "{reason}");
    wait_for("a standby", LIMIT, async || anyhow::Ok(rig.get("/readyz?standby=ok").await?.status == 200)).await?;
    let hint = reason.find("SELECT ").and_then(|start| reason.get(start..)).context("there is no hint")?;
    wait_for("the hint in the log", LIMIT, async || rig.log().contains(hint.trim())).await?;
    sql_on(&rig, hint).await?;
    until_true(&rig, IS_STREAMING).await.with_context(|| rig.log())?;
    rig.compare().await?.check()?;

    rig.nats.kill().await?;
    insert(&rig, 4..=4).await?;
    not_ready(&rig, "stop it if a standby can reach NATS", LIMIT).await.map(drop)
}

mod long {
    use std::time::Duration;

    use waljet_testbed::large_transaction;

    use super::super::room_for;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_holder_that_returns_leaves_a_checkpoint_in_nats() -> Result<()> {
        holders_return("nats", &[&["run"], &["repair", "--yes"]]).await
    }

    /// Fills the socket of a reader, and keeps it full for much longer than any limit of its session.
    async fn blocked_reader(has_slot: bool) -> Result<()> {
        const EVENTS: u32 = 3_000;
        let mut rig = stopped_relay("postgres").await?;
        rig.postgres.set(&[("wal_sender_timeout", "60s")]).await?;
        if !has_slot {
            sql_on(&rig, DROP_SLOT).await?;
        }
        large_transaction(&rig.postgres.url(), EVENTS, 20_000).await?;
        room_for(&rig, Some(100)).await?;
        rig.start_relay()?;
        not_ready(&rig, "stream-full", LIMIT).await?;
        let blocked =
            "SELECT pid FROM pg_stat_activity WHERE lower(wait_event) IN ('clientwrite', 'walsenderwritedata')";
        let client = connect(&rig.postgres.url()).await?;
        let reader = async || anyhow::Ok(client.query_opt(blocked, &[]).await?.map(|row| row.get::<_, i32>(0)));
        let pid = wait_for("a full socket", LIMIT, reader).await?;
        tokio::time::sleep(Duration::from_secs(120)).await;
        until_true(&rig, &format!("{pid} IN ({blocked})")).await.with_context(|| rig.log())?;

        room_for(&rig, None).await?;
        stored(&rig, u64::from(EVENTS) + 1).await?;
        let log = rig.log();
        ensure!(log.matches(BEGUN).count() == usize::from(!has_slot) && !log.contains("source lost"), "{log}");
        rig.compare().await?.check()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reader_that_a_full_stream_blocks_for_two_minutes_keeps_its_catch_up() -> Result<()> {
        blocked_reader(false).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reader_that_a_full_stream_blocks_for_two_minutes_keeps_its_slot() -> Result<()> {
        blocked_reader(true).await
    }
}

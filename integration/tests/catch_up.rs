//! A lost slot and a table that was there before: what no slot sends comes from the table, once and in order.
//!
//! The broker forgets ids after a second, so that no test here depends on its deduplication.

mod locks;
mod long_reads;
mod races;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::DiscardPolicy;
use waljet_integration::{
    LIMIT, broker, commit_singly, edit_stream, load, newest, next_phase, oldest, pause, progress, slot_free, sql_on,
    status, stored,
};
use waljet_testbed::{Rig, STREAM, Workload, connect, large_transaction, wait_for};

/// Events that are stored before anything goes wrong.
const OLD: u32 = 4_000;

/// Events that are committed while no relay runs.
const UNSTORED: u32 = 2_000;

/// The transactions of the load during a fault and its catch-up.
const PHASE: u64 = 2_000;

/// What the log says at the beginning of a catch-up.
const BEGUN: &str = "catching up from";

/// What the log says at the end of it.
const CAUGHT_UP: &str = "caught up; continuing";

/// The condition that a relay reads the slot, so its catch-up has ended.
const IS_STREAMING: &str = "EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')";

/// The server may still be sending to a relay that was killed, and then the slot is in use.
pub(crate) const DROP_SLOT: &str = "DO $$ BEGIN
    FOR n IN 1..600 LOOP
        EXIT WHEN NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = 'waljet' AND active);
        PERFORM pg_sleep(0.05);
    END LOOP;
    PERFORM pg_drop_replication_slot('waljet');
END $$";

/// Lets the stream accept only this many more messages, so that later events stay in flight for as long as the test needs.
pub(crate) async fn room_for(rig: &Rig, more: Option<u64>) -> Result<()> {
    let stored = rig.stored().await?;
    let most = more.map_or(Ok(-1), |more| i64::try_from(stored + more))?;
    edit_stream(&rig.nats.url(), |config| (config.max_messages, config.discard) = (most, DiscardPolicy::New)).await
}

/// A relay that was killed while it stored events under load. The load continues.
async fn killed(mut rig: Rig, store: &str) -> Result<(Rig, Workload)> {
    rig.set("postgres.on_gap", "catch-up")?;
    rig.set("checkpoint.store", store)?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.up().await?;
    let old: i64 =
        connect(&rig.postgres.url()).await?.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
    stored(&rig, old.try_into()?).await?;
    let workload = load(&rig, 200.0).await?;
    progress(&rig).await?;
    // The checkpoint has a snapshot that shows which rows are stored.
    let writes = async || Ok::<_, anyhow::Error>(status(&rig).await?["checkpoint"]["writes"].as_u64().unwrap_or(0));
    let before = writes().await?;
    wait_for("checkpoints to be written", LIMIT, async || Ok::<_, anyhow::Error>(writes().await? > before + 2)).await?;
    workload.allow(PHASE);
    rig.relay()?.kill()?;
    Ok((rig, workload))
}

/// Stops the load, waits until all events are stored, and compares them with the committed ones.
async fn judge(rig: &Rig, workload: Workload) -> Result<()> {
    workload.stop().await;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    ensure!(rig.log().contains(CAUGHT_UP), "{}", rig.log());
    comparison.check()
}

async fn slot_is_lost(mut rig: Rig, store: &str) -> Result<()> {
    rig.set("nats.duplicate_window", "1s")?;
    rig.init().await?;
    large_transaction(&rig.postgres.url(), OLD, 10).await?;
    let (mut rig, workload) = killed(rig, store).await?;
    let client = connect(&rig.postgres.url()).await?;
    large_transaction(&rig.postgres.url(), UNSTORED / 2, 10).await?;
    sql_on(&rig, DROP_SLOT).await?;
    // These are in no slot at all.
    commit_singly(&client, UNSTORED / 2).await?;
    workload.allow(PHASE);
    rig.start_relay()?;
    // The load continues, so only a count after the catch-up's snapshot includes all rows that it can have read.
    wait_for("the catch-up to begin", LIMIT, async || anyhow::Ok(rig.log().contains(BEGUN))).await?;
    let all: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
    rig.ready().await?;
    let log = rig.log();
    let line = log.lines().find(|line| line.contains("catching up from the table")).context("no catch-up")?;
    println!("{line}");
    // Rows that were stored long before are not even read, unless it is uncertain whether the database is still the same.
    let looked: i64 =
        line.split("\"rows\":").nth(1).and_then(|rest| rest.split(',').next()).context("rows")?.parse()?;
    let most = if store == "nats" { all } else { all - i64::from(OLD) };
    ensure!((i64::from(UNSTORED)..=most).contains(&looked), "{looked} of {all}: {line}");
    judge(&rig, workload).await?;
    // The next start needs no catch-up.
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay()?;
    rig.ready().await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_is_dropped_under_load_costs_nothing_but_a_catch_up() -> Result<()> {
    slot_is_lost(newest().await?, "postgres").await
}

/// The broker comes back when the relay has logged a text that is `awaited`.
async fn repeat_a_catch_up_while_the_broker_is_down(has_journal: &str, awaited: &str) -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("checkpoint.journal", has_journal)?;
    let (mut rig, workload) = killed(rig, "postgres").await?;
    workload.stop().await;
    sql_on(&rig, DROP_SLOT).await?;
    let before = rig.stored().await?;
    // More than the window holds.
    large_transaction(&rig.postgres.url(), 50_000, 10).await?;
    room_for(&rig, Some(5_000)).await?;
    rig.start_relay()?;
    wait_for("some of it", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? > before + 1000)).await?;
    rig.relay()?.kill()?;
    ensure!(!rig.log().contains(CAUGHT_UP), "it was finished");
    room_for(&rig, None).await?;
    rig.nats.stop().await?;
    let earlier = rig.log().matches(awaited).count();
    rig.start_relay()?;
    let is_logged = async || Ok::<_, anyhow::Error>(rig.log().matches(awaited).count() > earlier);
    wait_for(awaited, LIMIT, is_logged).await.with_context(|| rig.log())?;
    // By then a catch-up that has begun has its window full of rows.
    tokio::time::sleep(Duration::from_secs(2)).await;
    rig.nats.start_again().await?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    comparison.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_relay_finishes_the_catch_up_of_a_frozen_one_once_that_is_killed() -> Result<()> {
    let (mut rig, workload) = killed(newest().await?, "postgres").await?;
    workload.stop().await;
    sql_on(&rig, DROP_SLOT).await?;
    large_transaction(&rig.postgres.url(), UNSTORED, 10).await?;
    let before = rig.stored().await?;
    room_for(&rig, Some(1_000)).await?;
    rig.start_relay()?;
    let has_stored_some = async || anyhow::Ok(rig.log().contains(BEGUN) && rig.stored().await? > before + 500);
    wait_for("a part of the catch-up", LIMIT, has_stored_some).await?;
    rig.relay()?.signal(libc::SIGSTOP)?;
    room_for(&rig, None).await?;

    let second = rig.second_relay()?;
    let logs = async |what| {
        wait_for(what, LIMIT, async || anyhow::Ok(second.log().contains(what))).await.with_context(|| second.log())
    };
    logs("if it hangs, kill it").await?;
    rig.relay()?.kill()?;
    logs(CAUGHT_UP).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_is_lost_under_a_running_relay_is_caught_up_without_a_restart() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.up().await?;
    let workload = load(&rig, 200.0).await?;
    next_phase(&rig, &workload, PHASE).await?;
    let pid = rig.relay()?.pid();
    let drop = "SELECT pg_terminate_backend(active_pid), pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
    wait_for("the slot to be free for a moment", LIMIT, async || {
        Ok::<_, anyhow::Error>(sql_on(&rig, drop).await.is_ok())
    })
    .await?;
    wait_for("the catch-up", LIMIT, async || Ok::<_, anyhow::Error>(rig.log().contains(CAUGHT_UP))).await?;
    next_phase(&rig, &workload, 0).await?;
    ensure!(rig.relay()?.pid() == pid && rig.relay()?.ended()?.is_none(), "{}", rig.log());
    judge(&rig, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_somebody_moved_over_events_is_caught_up() -> Result<()> {
    let (mut rig, workload) = killed(newest().await?, "postgres").await?;
    commit_singly(&connect(&rig.postgres.url()).await?, 500).await?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_replication_slot_advance('waljet', pg_current_wal_lsn())").await?;
    rig.start_relay()?;
    rig.ready().await?;
    judge(&rig, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_relays_that_find_the_slot_lost_one_makes_up_for_it() -> Result<()> {
    let (mut rig, workload) = killed(newest().await?, "postgres").await?;
    sql_on(&rig, DROP_SLOT).await?;
    large_transaction(&rig.postgres.url(), UNSTORED, 10).await?;
    workload.allow(PHASE);
    let mut second = rig.second_relay()?;
    rig.start_relay()?;
    let both = || format!("{}\n{}", rig.log(), second.log());
    wait_for("one of them to catch up", LIMIT, async || Ok::<_, anyhow::Error>(both().contains(CAUGHT_UP)))
        .await
        .with_context(both)?;
    workload.stop().await;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()?;
    // One relay gets the lock. The other one waits, and does not repeat the catch-up.
    let log = both();
    ensure!(log.matches(CAUGHT_UP).count() == 1, "{log}");
    ensure!(second.ended()?.is_none() && rig.relay()?.ended()?.is_none(), "one has ended: {log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_policy_the_operator_decides() -> Result<()> {
    let (mut rig, workload) = killed(newest().await?, "postgres").await?;
    rig.set("postgres.on_gap", "halt")?;
    sql_on(&rig, DROP_SLOT).await?;
    rig.start_relay()?;
    let exit = rig.relay()?.wait(LIMIT)?;
    let log = rig.log();
    ensure!(exit.code() == Some(4) && log.contains("[slot-missing]"), "{exit}: {log}");
    ensure!(log.contains("waljet repair --yes"), "the remedy is not named: {log}");
    workload.allow(PHASE);
    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.ready().await?;
    judge(&rig, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_without_transaction_ids_is_compared_with_the_whole_stream_or_not_at_all() -> Result<()> {
    let (mut rig, workload) = killed(newest().await?, "postgres").await?;
    workload.stop().await;
    rig.set("outbox.columns.xid", "")?;
    sql_on(&rig, DROP_SLOT).await?;
    commit_singly(&connect(&rig.postgres.url()).await?, 100).await?;
    rig.start_relay()?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()?;
    rig.relay()?.terminate(LIMIT)?;

    // Without a journal, a deleted message could have been any event.
    rig.set_raw("checkpoint.journal", "false")?;
    broker(&rig).await?.get_stream(STREAM).await?.delete_message(1).await?;
    sql_on(&rig, DROP_SLOT).await?;
    commit_singly(&connect(&rig.postgres.url()).await?, 1).await?;
    let before = rig.stored().await?;
    rig.start_relay()?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4) && rig.log().contains("[catch-up-blind]"), "{exit}: {}", rig.log());
    ensure!(rig.stored().await? == before, "something was published");
    Ok(())
}

async fn backfill(rig: &Rig) -> Result<String> {
    let output = rig.waljet(&["init", "--backfill"]).await?;
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "{printed}");
    Ok(printed)
}

async fn rows_from_before(mut rig: Rig) -> Result<()> {
    rig.set("nats.duplicate_window", "1s")?;
    rig.init().await?;
    sql_on(&rig, DROP_SLOT).await?;
    sql_on(&rig, "TRUNCATE waljet.checkpoint").await?;
    large_transaction(&rig.postgres.url(), UNSTORED, 10).await?;
    let workload = load(&rig, 200.0).await?;
    workload.allow(PHASE);
    let printed = backfill(&rig).await?;
    ensure!(printed.contains("backfill: "), "{printed}");
    rig.start_relay()?;
    rig.ready().await?;
    next_phase(&rig, &workload, 0).await?;
    workload.stop().await;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    comparison.check()?;
    // An existing slot already has the events that were committed since it was created.
    rig.relay()?.terminate(LIMIT)?;
    let output = rig.waljet(&["init", "--backfill"]).await?;
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(!output.status.success() && printed.contains("slot \"waljet\" exists"), "{printed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_from_before_the_first_start_are_backfilled_under_load() -> Result<()> {
    rows_from_before(newest().await?).await
}

/// Reading each message back took as long as publishing it.
#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_writes_its_journal_without_reading_the_stream() -> Result<()> {
    let rig = newest().await?;
    sql_on(&rig, &waljet_integration::run_cli(&rig, &["schema", "outbox"]).await?.out).await?;
    large_transaction(&rig.postgres.url(), 5_000, 10).await?;
    backfill(&rig).await?;
    rig.compare().await?.check()?;
    // A page begins with 1 if it was made from acknowledgements.
    let sql = "SELECT max(last_sequence), bool_and(get_byte(entries, 0) = 1) FROM waljet.journal_page";
    let pages = connect(&rig.postgres.url()).await?.query_one(sql, &[]).await?;
    assert_eq!((pages.get::<_, i64>(0), pages.get::<_, bool>(1)), (5_000, true));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_that_was_killed_is_not_taken_for_a_finished_one() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.init().await?;
    sql_on(&rig, DROP_SLOT).await?;
    sql_on(&rig, "TRUNCATE waljet.checkpoint").await?;
    large_transaction(&rig.postgres.url(), UNSTORED * 5, 10).await?;
    room_for(&rig, Some(1_000)).await?;
    rig.start_relay_with(&["init", "--backfill"])?;
    wait_for("the first rows", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? > 0)).await?;
    rig.relay()?.kill()?;
    room_for(&rig, None).await?;
    let before = rig.stored().await?;
    ensure!(before < u64::from(UNSTORED * 5), "it was finished");
    rig.start_relay()?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4), "{exit}: {}", rig.log());
    backfill(&rig).await?;
    stored(&rig, u64::from(UNSTORED * 5)).await?;
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&connect(&rig.postgres.url()).await?, 10).await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slot_that_is_dropped_under_load_costs_nothing_on_the_oldest_servers() -> Result<()> {
        slot_is_lost(oldest().await?, "nats").await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_that_is_killed_while_it_catches_up_begins_again_and_duplicates_nothing() -> Result<()> {
        kill_during_a_catch_up("false", &[BEGUN]).await
    }

    /// The journal lists events before NATS has stored them. A relay publishes those first when it starts, so it does
    /// not get as far as the catch-up once the stream is full.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_that_is_killed_while_it_catches_up_with_a_journal_duplicates_nothing() -> Result<()> {
        kill_during_a_catch_up("true", &[BEGUN, "refilling it from the journal"]).await
    }

    /// Kills the relay repeatedly, each time shortly after it has logged one of the `awaited` messages.
    async fn kill_during_a_catch_up(has_journal: &str, awaited: &[&str]) -> Result<()> {
        let mut rig = newest().await?;
        rig.set_raw("checkpoint.journal", has_journal)?;
        let (mut rig, workload) = killed(rig, "postgres").await?;
        sql_on(&rig, DROP_SLOT).await?;
        large_transaction(&rig.postgres.url(), UNSTORED * 5, 10).await?;
        let mut random = fastrand::Rng::new();
        // The stream has no room for all events, so each kill interrupts the catch-up.
        room_for(&rig, Some(u64::from(UNSTORED * 3))).await?;
        let starts = |rig: &Rig| awaited.iter().map(|message| rig.log().matches(message).count()).sum::<usize>();
        for _ in 0..6 {
            let before = starts(&rig);
            workload.allow(PHASE);
            rig.start_relay()?;
            let begun = async || Ok::<_, anyhow::Error>(starts(&rig) > before);
            wait_for("the recovery to begin", LIMIT, begun).await?;
            pause(&mut random, 500).await;
            rig.relay()?.kill()?;
        }
        ensure!(!rig.log().contains(CAUGHT_UP), "it was finished: {}", rig.log());
        room_for(&rig, None).await?;
        rig.start_relay()?;
        rig.ready().await?;
        judge(&rig, workload).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_catch_up_that_begins_while_the_broker_is_down_duplicates_nothing() -> Result<()> {
        repeat_a_catch_up_while_the_broker_is_down("false", BEGUN).await
    }

    /// It cannot begin before it has compared the journal with the stream.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_catch_up_that_begins_while_the_broker_is_down_waits_for_it_if_there_is_a_journal() -> Result<()> {
        repeat_a_catch_up_while_the_broker_is_down("true", "the refill starts again").await
    }

    /// The catch-up lock belongs to a session. When that session ends, another relay may begin.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_catch_up_that_loses_its_lock_begins_again_and_duplicates_nothing() -> Result<()> {
        let (mut rig, workload) = killed(newest().await?, "postgres").await?;
        sql_on(&rig, DROP_SLOT).await?;
        large_transaction(&rig.postgres.url(), UNSTORED * 5, 10).await?;
        let before = rig.stored().await?;
        room_for(&rig, Some(2_000)).await?;
        workload.allow(PHASE);
        rig.start_relay()?;
        wait_for("some of it", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? > before + 1000)).await?;
        rig.relay()?.signal(libc::SIGSTOP)?;
        sql_on(&rig, "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'").await?;
        room_for(&rig, None).await?;
        rig.relay()?.signal(libc::SIGCONT)?;
        rig.ready().await?;
        judge(&rig, workload).await?;
        ensure!(rig.log().contains("the catch-up starts again"), "{}", rig.log());
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rows_from_before_the_first_start_are_backfilled_on_the_oldest_servers() -> Result<()> {
        rows_from_before(oldest().await?).await
    }
}

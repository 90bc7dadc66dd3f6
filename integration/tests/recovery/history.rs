//! A database or a stream that was restored or recreated: the relay continues only in the history that it knows.
//!
//! Restoring a server's folder from an earlier copy loses what it wrote since. Services write again at once, so its positions soon reach
//! their old values.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use waljet_integration::{
    LIMIT, PrintedFault, broker, confirmed_at_most, confirmed_lsn, fails, insert, keep_database, keep_streams, newest,
    oldest, options, run_cli, run_ends, slot_free, sql_on, stored, take_database_back, take_streams_back,
    unrelated_wal, wal_end,
};
use waljet_testbed::{Direction, Durability, Mode, Pair, Program, Proxy, Rig, STREAM, connect, wait_for};

/// Every event of the table is in the stream once; what the database lost is there, too.
async fn complete(rig: &Rig, lost: u64) -> Result<()> {
    wait_for("the stream to hold every event of the table", LIMIT, async || {
        let comparison = rig.compare().await?;
        ensure!(comparison.lost == 0, "{comparison}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| format!("its log:\n{}", rig.log()))?;
    let comparison = rig.compare().await?;
    ensure!((comparison.lost, comparison.duplicated, comparison.unexpected) == (0, 0, lost), "{comparison}");
    Ok(())
}

/// Starts a rig that has its files on a disk, as a copy needs them.
async fn durable(pair: &Pair, store: &str) -> Result<Rig> {
    let mut options = options(pair)?;
    options.postgres.durability = Durability::Durable;
    let mut rig = Rig::start(options).await?;
    rig.set("checkpoint.store", store)?;
    rig.up().await?;
    insert(&rig, 1..=20).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    Ok(rig)
}

/// Keeps a copy of the database, and then publishes 40 events that the copy lacks. The relay keeps running.
async fn publish_after_a_copy(rig: &mut Rig) -> Result<PathBuf> {
    let kept = keep_database(rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(rig, 21..=60).await?;
    rig.settle(LIMIT).await?;
    Ok(kept)
}

/// Waits until the slot is past everything that is committed by now.
async fn wait_for_confirmation(rig: &Rig) -> Result<()> {
    let end = wal_end(rig).await?;
    unrelated_wal(&connect(&rig.postgres.url()).await?, 1).await?;
    wait_for("the slot to move", LIMIT, async || Ok::<_, anyhow::Error>(!confirmed_at_most(rig, &end).await?)).await
}

/// Runs a catch-up, which must publish nothing and end with exit code 4 and this fault.
pub(super) async fn catch_up_is_refused(rig: &mut Rig, code: &str) -> Result<PrintedFault> {
    let (logged, before) = (rig.log().len(), rig.stored().await?);
    rig.start_relay_with(&["run", "--catch-up"])?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4), "the relay ended with {exit}:\n{}", rig.log());
    ensure!(rig.stored().await? == before, "something was published");
    PrintedFault::find(&rig.log().split_off(logged), code)
}

/// The relay keeps running. It reaches the database again only after the new WAL is as long as the lost WAL.
async fn database_goes_back_under_a_relay(pair: &Pair, store: &str) -> Result<()> {
    let mut rig = durable(pair, store).await?;
    let kept = publish_after_a_copy(&mut rig).await?;
    rig.relay()?.signal(libc::SIGSTOP)?;
    take_database_back(&rig, &kept).await?;
    insert(&rig, 101..=300).await?;
    rig.relay()?.signal(libc::SIGCONT)?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4), "the relay ended with {exit}:\n{}", rig.log());
    PrintedFault::find(&rig.log(), "database-changed")?.says(&["went back"]).hints(&["waljet repair --yes"]);
    slot_free(&rig).await?;
    // It does not continue without the operator's decision.
    run_ends(&mut rig, 4, "gap-pending").await?.hints(&["waljet repair --yes"]);
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    complete(&rig, 40).await?;
    insert(&rig, 301..=310).await?;
    complete(&rig, 40).await?;
    // Later starts need no decision.
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    rig.start_relay()?;
    rig.ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_went_back_and_is_written_at_once_is_a_gap_that_one_command_closes() -> Result<()> {
    database_goes_back_under_a_relay(&Pair::newest()?, "postgres").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_went_back_is_a_gap_with_the_checkpoint_in_jetstream_too() -> Result<()> {
    database_goes_back_under_a_relay(&Pair::oldest()?, "nats").await
}

/// `window` is the number of events that the relay can hold. If it is small, the source cannot reach the position of
/// the last lost event before the relay publishes.
async fn database_goes_back_while_no_relay_runs(store: &str, window: u32) -> Result<()> {
    let mut rig = durable(&Pair::newest()?, store).await?;
    rig.set_raw("window.max_events", &window.to_string())?;
    let kept = publish_after_a_copy(&mut rig).await?;
    rig.relay()?.terminate(LIMIT)?;
    take_database_back(&rig, &kept).await?;
    // A real restore takes longer than a commit can.
    sql_on(&rig, "SELECT pg_sleep(1)").await?;
    insert(&rig, 101..=300).await?;
    sql_on(&rig, "CREATE TABLE filler AS SELECT generate_series(1, 20000)").await?;
    run_ends(&mut rig, 4, "database-changed").await?.hints(&["waljet repair --yes"]);
    assert_eq!(rig.stored().await?, 60, "an event was published");
    slot_free(&rig).await?;
    run_ends(&mut rig, 4, "gap-pending").await?;
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    complete(&rig, 40).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_went_back_while_no_relay_ran_is_a_gap_by_what_the_stream_keeps() -> Result<()> {
    database_goes_back_while_no_relay_runs("nats", 4096).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_snapshot_that_has_the_checkpoint_is_a_gap_before_anything_is_published() -> Result<()> {
    database_goes_back_while_no_relay_runs("postgres", 4096).await?;
    database_goes_back_while_no_relay_runs("postgres", 4).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unconfirmed_event_is_no_lost_commit_if_its_row_was_deleted() -> Result<()> {
    let mut rig = durable(&Pair::newest()?, "postgres").await?;
    rig.set("checkpoint.interval", "1m")?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 21..=30).await?;
    stored(&rig, 30).await?;
    rig.relay()?.kill()?;
    sql_on(&rig, "DELETE FROM outbox").await?;
    rig.postgres.kill().await?;
    rig.postgres.start_again().await?;
    rig.start_relay()?;
    insert(&rig, 31..=31).await?;
    stored(&rig, 31).await?;
    ensure!(rig.log().contains("\"found\":10,"), "the events were confirmed:\n{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_crashes_is_no_gap_whatever_its_slot_forgets() -> Result<()> {
    for store in ["postgres", "nats"] {
        let mut rig = durable(&Pair::newest()?, store).await?;
        rig.start_relay()?;
        rig.ready().await?;
        for round in 0..3 {
            insert(&rig, 100 * round + 101..=100 * round + 130).await?;
            rig.postgres.kill().await?;
            rig.postgres.start_again().await?;
        }
        rig.settle(LIMIT).await?;
        rig.compare().await?.check()?;
        ensure!(rig.relay()?.ended()?.is_none(), "the relay ended:\n{}", rig.log());
    }
    Ok(())
}

/// Restores the broker from a copy of its files, like a power failure that loses unsynced data. Then another client publishes at once.
async fn broker_forgets(rig: &Rig, kept: &Path, others: usize) -> Result<()> {
    take_streams_back(rig, kept).await?;
    let context = broker(rig).await?;
    for _ in 0..others {
        context.publish("outbox.other.event", "{}".into()).await?.await?;
    }
    Ok(())
}

/// Events that the stream acknowledged are gone, and its last sequence is past where it was.
async fn stream_goes_back(mut rig: Rig, mode: &str, runs: bool) -> Result<()> {
    rig.set("publisher.mode", mode)?;
    rig.up().await?;
    insert(&rig, 1..=20).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    let kept = keep_streams(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 21..=40).await?;
    rig.settle(LIMIT).await?;
    if runs {
        rig.relay()?.signal(libc::SIGSTOP)?;
        broker_forgets(&rig, &kept, 50).await?;
        rig.relay()?.signal(libc::SIGCONT)?;
    } else {
        rig.relay()?.terminate(LIMIT)?;
        slot_free(&rig).await?;
        broker_forgets(&rig, &kept, 50).await?;
        rig.start_relay()?;
    }
    insert(&rig, 41..=45).await?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4), "the relay ended with {exit}:\n{}", rig.log());
    PrintedFault::find(&rig.log(), "stream-went-back")?.says(&["stream \"OUTBOX\""]).hints(&["waljet repair --yes"]);
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    complete(&rig, 50).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_lost_events_and_grew_again_is_a_gap_that_one_command_closes() -> Result<()> {
    stream_goes_back(newest().await?, "auto", true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_lost_events_while_no_relay_ran_is_a_gap_on_the_oldest_servers_too() -> Result<()> {
    stream_goes_back(oldest().await?, "serial", false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_never_reached_the_broker_keeps_what_is_known_about_the_stream() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("checkpoint.journal", "false")?;
    rig.init().await?;
    let kept = keep_streams(&rig).await?;
    rig.start_relay()?;
    insert(&rig, 1..=20).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;

    rig.nats.kill().await?;
    rig.start_relay()?;
    wait_for_confirmation(&rig).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;

    rig.nats.start_again().await?;
    broker_forgets(&rig, &kept, 0).await?;
    run_ends(&mut rig, 4, "stream-went-back").await?;
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    complete(&rig, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_was_recreated_gets_every_event_of_the_table() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=20).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    let context = jetstream::new(async_nats::connect(rig.nats.url()).await?);
    let config = context.get_stream(STREAM).await?.cached_info().config.clone();
    context.delete_stream(STREAM).await?;
    context.create_stream(config).await?;
    insert(&rig, 21..=25).await?;
    run_ends(&mut rig, 4, "stream-went-back").await?.hints(&["waljet repair --yes"]);
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_is_stopped_after_the_database_went_back_does_not_move_the_slot() -> Result<()> {
    let mut rig = durable(&Pair::newest()?, "nats").await?;
    let kept = publish_after_a_copy(&mut rig).await?;
    wait_for_confirmation(&rig).await?;
    rig.relay()?.signal(libc::SIGSTOP)?;
    take_database_back(&rig, &kept).await?;
    insert(&rig, 101..=300).await?;
    let before = confirmed_lsn(&rig).await?;
    rig.relay()?.signal(libc::SIGTERM)?;
    rig.relay()?.signal(libc::SIGCONT)?;
    rig.relay()?.wait(LIMIT)?;
    assert_eq!(confirmed_lsn(&rig).await?, before);
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    complete(&rig, 40).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_went_back_directly_after_a_catch_up_is_a_gap() -> Result<()> {
    let mut rig = durable(&Pair::newest()?, "nats").await?;
    // These survive, and the slot sends them after they have come from the table.
    insert(&rig, 21..=25).await?;
    sql_on(&rig, "ALTER PUBLICATION waljet DROP TABLE outbox").await?;
    insert(&rig, 26..=30).await?;
    sql_on(&rig, "ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    let kept = keep_database(&rig).await?;
    insert(&rig, 31..=70).await?;
    rig.start_relay()?;
    rig.settle(LIMIT).await?;
    rig.ready().await?;
    rig.relay()?.terminate(LIMIT)?;
    take_database_back(&rig, &kept).await?;
    // More WAL than was lost, so that the position alone does not show the loss.
    insert(&rig, 101..=700).await?;
    run_ends(&mut rig, 4, "database-changed").await?.hints(&["waljet repair --yes"]);
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    complete(&rig, 40).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_went_back_directly_after_an_accepted_gap_loses_nothing() -> Result<()> {
    let mut rig = durable(&Pair::newest()?, "nats").await?;
    let kept = publish_after_a_copy(&mut rig).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    rig.ready().await?;
    rig.relay()?.terminate(LIMIT)?;
    take_database_back(&rig, &kept).await?;
    insert(&rig, 101..=300).await?;
    rig.start_relay()?;
    complete(&rig, 40).await
}

/// Returns servers whose checkpoint shows 60 rows as stored, and a copy of the database with 20 of them.
async fn with_a_snapshot_in_jetstream() -> Result<(Rig, PathBuf)> {
    let mut rig = durable(&Pair::newest()?, "nats").await?;
    let kept = publish_after_a_copy(&mut rig).await?;
    rig.set("retention.keep", "0s")?;
    wait_for("a checkpoint whose snapshot shows all rows", LIMIT, async || {
        let report: serde_json::Value = serde_json::from_str(&run_cli(&rig, &["retention", "--json"]).await?.out)?;
        Ok::<_, anyhow::Error>(report[0]["due"] == 60)
    })
    .await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    Ok((rig, kept))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_in_jetstream_decides_about_rows_only_if_the_database_did_not_go_back() -> Result<()> {
    for goes_back in [false, true] {
        let (mut rig, kept) = with_a_snapshot_in_jetstream().await?;
        // From now on, the stream alone does not show which rows are stored.
        broker(&rig).await?.get_stream(STREAM).await?.purge().keep(50).await?;
        if goes_back {
            take_database_back(&rig, &kept).await?;
        }
        sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
        insert(&rig, 101..=300).await?;
        if goes_back {
            catch_up_is_refused(&mut rig, "catch-up-blind").await?;
        } else {
            rig.start_relay_with(&["run", "--catch-up"])?;
            stored(&rig, 250).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_rows_of_a_restored_database_are_not_cleaned_up() -> Result<()> {
    let (rig, kept) = with_a_snapshot_in_jetstream().await?;
    take_database_back(&rig, &kept).await?;
    insert(&rig, 101..=300).await?;
    for sql in ["SELECT", "SELECT pg_drop_replication_slot('waljet')"] {
        sql_on(&rig, sql).await?;
        fails(&rig, &["retention", "--yes"], 1, "retention").await?.says(&["may have been restored"]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_is_created_for_a_restored_database_does_not_hide_the_rows_before_it() -> Result<()> {
    for create in [&["init"][..], &["slot", "create"]] {
        let mut rig = durable(&Pair::newest()?, "nats").await?;
        let kept = publish_after_a_copy(&mut rig).await?;
        wait_for_confirmation(&rig).await?;
        rig.relay()?.terminate(LIMIT)?;
        take_database_back(&rig, &kept).await?;
        // A base backup has no slots.
        sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
        insert(&rig, 101..=103).await?;
        assert_eq!(run_cli(&rig, create).await?.code, 0);
        rig.start_relay_with(&["run", "--catch-up"])?;
        complete(&rig, 40).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_starts_while_its_slot_is_created_is_no_sign_of_a_restore() -> Result<()> {
    for create in [&["init"][..], &["slot", "create"]] {
        let mut rig = newest().await?;
        rig.set("checkpoint.store", "nats")?;
        rig.init().await?;
        let (client, slow_link) = (connect(&rig.postgres.url()).await?, Proxy::start(rig.nats.port())?);
        // The open transaction holds the command at the step that creates the slot.
        client.batch_execute("SELECT pg_drop_replication_slot('waljet')").await?;
        client.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
        let mut options = rig.program_options(create);
        options.log.set_file_name("create.log");
        options.env.push(("WALJET_NATS__URL".into(), format!("nats://127.0.0.1:{}", slow_link.port()).into()));
        let mut command = Program::start(options)?;
        let slot = async |condition: &str| {
            let sql = format!("SELECT FROM pg_replication_slots WHERE {condition}");
            wait_for(&sql, LIMIT, async || client.query_opt(&sql, &[]).await).await.map(drop)
        };
        slot("true").await?;
        slow_link.set(Mode::Stall(Direction::Both))?;
        client.batch_execute("COMMIT").await?;
        slot("confirmed_flush_lsn IS NOT NULL AND NOT active").await?;
        rig.start_relay()?;
        insert(&rig, 1..=3).await?;
        wait_for_confirmation(&rig).await?;
        slow_link.set(Mode::Pass)?;
        let ended = wait_for("the command to end", LIMIT, async || command.ended()).await?;
        ensure!(ended.success(), "{}", command.log());
        insert(&rig, 4..=6).await?;
        wait_for_confirmation(&rig).await?;
        complete(&rig, 0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_is_not_advanced_unless_that_can_be_recorded() -> Result<()> {
    let rig = durable(&Pair::newest()?, "postgres").await?;
    sql_on(&rig, "ALTER SYSTEM SET max_wal_senders = 0").await?;
    rig.postgres.kill().await?;
    rig.postgres.start_again().await?;
    let before = wal_end(&rig).await?;
    insert(&rig, 101..=103).await?;
    let printed = run_cli(&rig, &["slot", "advance", "--to", &wal_end(&rig).await?, "--yes"]).await?;
    ensure!(printed.code == 1 && printed.err.contains("max_wal_senders"), "{}", printed.err);
    ensure!(confirmed_at_most(&rig, &before).await?, "the slot was moved");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_publication_does_not_hide_that_the_stream_was_recreated() -> Result<()> {
    let mut rig = durable(&Pair::newest()?, "postgres").await?;
    broker(&rig).await?.delete_stream(STREAM).await?;
    rig.init().await?;
    sql_on(&rig, "ALTER PUBLICATION waljet DROP TABLE outbox; ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    run_ends(&mut rig, 4, "refill-refused").await?.says(&["the stream is new"]).hints(&["waljet repair --yes"]);
    rig.start_relay_with(&["run", "--catch-up"])?;
    complete(&rig, 0).await
}

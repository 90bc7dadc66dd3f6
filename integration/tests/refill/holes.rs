//! Messages that are absent before the stream's end count as removed only with evidence.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Config;
use waljet_integration::{LIMIT, broker, edit_stream, insert, newest, repair, run_cli, sql_on, until_true, wal_end};
use waljet_testbed::{Pair, Rig, STREAM, wait_for};

use super::losses::{SMALL_FILES, by_sequence, cut_power, damage_first_file, until_holes, until_journaled};
use super::shop::Shop;

async fn with_ten_events() -> Result<Rig> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    until_journaled(&rig, 10).await?;
    Ok(rig)
}

/// Replaces the slot of a stopped relay, which so misses one event.
async fn lose_slot(rig: &Rig) -> Result<()> {
    until_true(rig, "SELECT NOT active FROM pg_replication_slots").await?;
    insert(rig, 100..=100).await?;
    for command in [&["slot", "drop", "--yes"][..], &["slot", "create"]] {
        let output = run_cli(rig, command).await?;
        ensure!(output.code == 0, "{}", output.err);
    }
    Ok(())
}

async fn until_status_says(rig: &Rig, text: &str) -> Result<()> {
    let says = async || {
        let status = run_cli(rig, &["status"]).await?;
        ensure!(status.code == 4 && status.out.contains(text), "{}", status.out);
        Ok(true)
    };
    wait_for("the holes", LIMIT, says).await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_that_nats_shows_as_deletions_is_reported_and_the_printed_repair_brings_all_back() -> Result<()> {
    let mut rig = with_ten_events().await?;
    let before = by_sequence(&rig.nats.url()).await?;
    // This writes the index, which then counts messages that the power cut takes.
    rig.nats.stop().await?;
    rig.nats.start_again().await?;
    cut_power(&rig.nats, 0.45).await?;
    until_status_says(&rig, "waljet repair --yes --replace-stream").await?;
    ensure!(rig.get("/metrics").await?.body.contains("\nwaljet_stream_missing_events 5\n"));
    rig.relay()?.terminate(LIMIT)?;
    repair(&rig, &["--replace-stream"]).await?;
    rig.start_relay()?;
    until_journaled(&rig, 10).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, before);
    rig.ready().await?;
    assert_eq!(run_cli(&rig, &["status"]).await?.code, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_repair_of_a_hole_is_complete_if_there_are_no_durable_consumers() -> Result<()> {
    let mut rig = with_ten_events().await?;
    until_true(&rig, "SELECT durable_consumers_at IS NOT NULL FROM waljet.journal").await?;
    rig.relay()?.terminate(LIMIT)?;
    broker(&rig).await?.get_stream(STREAM).await?.delete_message(5).await?;
    rig.nats.restart().await?;
    until_status_says(&rig, "waljet repair --yes --replace-stream").await?;
    sql_on(&rig, "UPDATE waljet.journal SET durable_consumers_at = durable_consumers_at - interval '5 min'").await?;
    repair(&rig, &["--replace-stream"]).await?;
    assert_eq!(rig.stored().await?, 10);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn removals_that_no_relay_has_seen_are_reported_until_they_are_accepted() -> Result<()> {
    let mut rig = with_ten_events().await?;
    // The cleanup needs a snapshot, which the first checkpoints may lack.
    until_true(&rig, "SELECT snapshot IS NOT NULL FROM waljet.checkpoint").await?;
    rig.relay()?.terminate(LIMIT)?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    stream.purge().sequence(3).await?;
    stream.delete_message(5).await?;
    rig.nats.restart().await?;
    until_status_says(&rig, "lacks 3 of the events").await?;
    let clean_up = run_cli(&rig, &["retention", "--yes"]).await?;
    ensure!(clean_up.code != 0 && clean_up.err.contains("no row is removed, since stream"), "{}", clean_up.err);
    // This start accepts only the loss of the slot.
    lose_slot(&rig).await?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    until_status_says(&rig, "lacks 3 of the events from sequence 1 to 5").await?;
    insert(&rig, 11..=11).await?;
    until_journaled(&rig, 11).await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    until_true(&rig, "SELECT floor = 3 AND deleted = '{[5,5]}' FROM waljet.journal").await?;
    rig.ready().await?;
    let status = run_cli(&rig, &["status"]).await?;
    ensure!(status.code == 0 && status.out.contains("without up to 3 events"), "{}", status.out);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_that_accepts_holes_still_publishes_what_a_lost_slot_has_missed() -> Result<()> {
    let mut rig = with_ten_events().await?;
    rig.relay()?.terminate(LIMIT)?;
    broker(&rig).await?.get_stream(STREAM).await?.delete_message(5).await?;
    rig.nats.restart().await?;
    until_status_says(&rig, "on purpose, run: waljet repair --yes --accept-gap").await?;
    lose_slot(&rig).await?;
    repair(&rig, &["--accept-gap"]).await?;
    rig.start_relay()?;
    until_journaled(&rig, 11).await?;
    rig.ready().await?;
    assert_eq!((rig.stored().await?, run_cli(&rig, &["status"]).await?.code), (10, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_accepts_no_hole_that_its_catch_up_could_repeat() -> Result<()> {
    let mut rig = with_ten_events().await?;
    rig.relay()?.terminate(LIMIT)?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    stream.delete_message(9).await?;
    rig.nats.restart().await?;
    lose_slot(&rig).await?;
    sql_on(&rig, "UPDATE waljet.checkpoint SET stream_sequence = 8").await?;
    let refused = run_cli(&rig, &["repair", "--yes", "--accept-gap"]).await?;
    ensure!(refused.code == 4 && refused.err.contains("--replace-stream"), "{}{}", refused.out, refused.err);
    ensure!(refused.out.contains("if the catch-up is rejected"), "{}", refused.out);
    assert_eq!(rig.stored().await?, 9);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limits_of_the_stream_explain_what_it_has_removed_while_no_relay_ran() -> Result<()> {
    const AGE: Duration = Duration::from_millis(200);
    let mut rig = with_ten_events().await?;
    let limits: [fn(&mut Config); 3] = [
        |config| config.max_messages = 8,
        |config| config.max_bytes = 2000,
        |config| (config.max_bytes, config.max_age, config.duplicate_window) = (-1, AGE, AGE),
    ];
    for limit in limits {
        rig.relay()?.terminate(LIMIT)?;
        let before = rig.stored().await?;
        edit_stream(&rig.nats.url(), limit).await?;
        wait_for("the removal", LIMIT, async || anyhow::Ok(rig.stored().await? < before)).await?;
        rig.nats.restart().await?;
        rig.start_relay()?;
        until_true(&rig, &format!("SELECT floor >= 11 - {} FROM waljet.journal", rig.stored().await?)).await?;
        rig.ready().await?;
    }
    ensure!(!rig.log().contains("has holes"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_across_an_accepted_gap_names_the_command_for_its_events() -> Result<()> {
    let mut rig = with_ten_events().await?;
    rig.relay()?.terminate(LIMIT)?;
    lose_slot(&rig).await?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    rig.ready().await?;
    insert(&rig, 11..=11).await?;
    let after_gap = wal_end(&rig).await?;
    insert(&rig, 12..=12).await?;
    until_journaled(&rig, 12).await?;
    let across = run_cli(&rig, &["replay", "--from-lsn", "0/0"]).await?.out;
    let hint = across.lines().find_map(|line| line.split_once("their rows: waljet ")).context(across.clone())?.1;
    let from_table = run_cli(&rig, &hint.split(' ').collect::<Vec<_>>()).await?.err;
    ensure!(from_table.contains("dry run: 13 events would be") && !from_table.contains("error"), "{from_table}");
    let later = run_cli(&rig, &["replay", "--from-lsn", &after_gap, "--yes"]).await?.err;
    ensure!(later.contains("published 1 event in") && !later.contains("accepted gap"), "{later}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_beside_a_stopped_relay_is_no_hole_while_the_server_keeps_running() -> Result<()> {
    let mut rig = with_ten_events().await?;
    rig.relay()?.terminate(LIMIT)?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    stream.purge().sequence(3).await?;
    stream.delete_message(5).await?;
    assert_eq!(run_cli(&rig, &["status"]).await?.code, 3, "no relay runs, and there is no gap");
    rig.start_relay()?;
    rig.ready().await?;
    until_true(&rig, "SELECT floor = 3 AND deleted = '{[5,5]}' AND given_up = '[]' FROM waljet.journal").await
}

/// Damages events that workers and webhooks have not read, and repairs the stream once they have reached the hole.
async fn repair_reaches_readers(pair: &Pair, owner: &str) -> Result<()> {
    let test = async |shop: &mut Shop| {
        sql_on(&shop.rig, &format!("ALTER TABLE waljet.journal OWNER TO {owner}")).await?;
        shop.place(1..=2).await?;
        shop.check_effects(2).await?;
        shop.restart(&["run"])?;
        shop.place(3..=70).await?;
        until_journaled(&shop.rig, 70).await?;
        shop.rig.relay()?.terminate(LIMIT)?;
        damage_first_file(&shop.rig.nats).await?;
        shop.restart(&["run", "--with", "dispatch"])?;
        // This one runs through the repair.
        let deliverer = shop.rig.deliverer(&[], &[])?;
        let hint = until_holes(&shop.rig).await?;
        let waits = async || {
            deliverer.log().contains("which the relay may store again") && shop.rig.log().contains("had not read")
        };
        wait_for("the readers to reach the hole", LIMIT, waits).await.with_context(|| shop.rig.log())?;
        shop.repair(&hint).await?;
        assert_eq!(shop.check_effects(70).await?, 0);
        Ok(())
    };
    Box::pin(Shop::open_with(pair, false, &[SMALL_FILES]).await?.with_readers(test)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn after_the_printed_repair_workers_and_webhooks_get_each_event_in_order() -> Result<()> {
    repair_reaches_readers(&Pair::newest()?, "postgres").await
}

#[tokio::test(flavor = "multi_thread")]
async fn webhooks_also_wait_at_a_hole_if_the_journal_has_another_owner() -> Result<()> {
    repair_reaches_readers(&Pair::newest()?, "waljet").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hole_that_the_oldest_server_does_not_list_is_repaired_too() -> Result<()> {
    repair_reaches_readers(&Pair::oldest()?, "postgres").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hole_is_found_in_a_file_that_the_server_has_not_opened() -> Result<()> {
    let mut rig = newest().await?;
    rig.set(SMALL_FILES.0, SMALL_FILES.1)?;
    rig.up().await?;
    waljet_testbed::large_transaction(&rig.postgres.url(), 70, 600).await?;
    until_journaled(&rig, 70).await?;
    rig.relay()?.terminate(LIMIT)?;
    // At its start, the server reads only the messages within this window.
    edit_stream(&rig.nats.url(), |config| config.duplicate_window = Duration::from_millis(100)).await?;
    damage_first_file(&rig.nats).await?;
    rig.start_relay()?;
    until_holes(&rig).await.map(drop)
}

//! Recovery where no refill is possible: the journal still says what was published, and in which order.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use futures_util::StreamExt;
use waljet_integration::{
    LIMIT, broker, edit_stream, fails, good, keep_streams, repair, run_cli, run_ends, slot_free, sql_on, status,
    take_streams_back, until_true, wal_end,
};
use waljet_testbed::{Rig, STREAM};

use super::losses::{cut_power, until_holes};
use super::team_stream::{
    Mode, check_events, commit, content, pay, publish, run_printed, team_stream, until_confirmed, until_without_events,
};

fn work_queue(config: &mut Config) {
    config.retention = RetentionPolicy::WorkQueue;
}

/// Lets a durable consumer take all events, and returns their ids.
async fn consume(rig: &Rig) -> Result<Vec<String>> {
    let config = pull::Config {
        durable_name: Some("billing".to_owned()),
        filter_subject: "outbox.>".to_owned(),
        ..pull::Config::default()
    };
    let mut consumer = broker(rig).await?.get_stream(STREAM).await?.create_consumer(config).await?;
    let (waiting, mut ids) = (consumer.info().await?.num_pending as usize, Vec::new());
    let mut messages = consumer.messages().await?.take(waiting);
    while let Some(message) = messages.next().await.transpose()? {
        ids.push(message.headers.as_ref().and_then(|all| all.get("Nats-Msg-Id")).context("no id")?.to_string());
        message.double_ack().await.map_err(|error| anyhow::anyhow!(error))?;
    }
    Ok(ids)
}

async fn lose_slot(rig: &mut Rig) -> Result<()> {
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await?;
    sql_on(rig, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await
}

async fn stop_and_restore(rig: &mut Rig, backup: &std::path::Path) -> Result<()> {
    rig.relay()?.terminate(LIMIT)?;
    take_streams_back(rig, backup).await
}

#[tokio::test(flavor = "multi_thread")]
async fn check_and_status_report_the_journal_that_the_streams_retention_allows() -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, |_| {}).await?;
    let mut committed = Vec::new();
    for (limit, expected, text) in [
        (-1, "refill", "can refill the stream"),
        (100, "record", "has a limit for each subject"),
        (-1, "refill", "can refill the stream"),
    ] {
        edit_stream(&rig.nats.url(), |config| config.max_messages_per_subject = limit).await?;
        rig.start_relay()?;
        committed.extend(publish(&rig, 4).await?);
        assert_eq!(status(&rig).await?["journal"], expected);
        let (checked, shown) = (good(&rig).await?, run_cli(&rig, &["status"]).await?.out);
        ensure!(checked.contains(text) && shown.contains("records the published events"), "{checked}{shown}");
        rig.relay()?.terminate(LIMIT)?;
    }
    // The journal has kept all events through both changes.
    let replay = run_cli(&rig, &["replay", "--from", "journal", "--from-lsn", "0/1", "--yes"]).await?;
    ensure!(replay.code == 0, "{}{}", replay.out, replay.err);
    check_events(&rig, &content(&rig).await?.copies, &committed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_slot_is_repaired_after_the_events_have_expired() -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, |_| {}).await?;
    rig.start_relay()?;
    publish(&rig, 10).await?;
    lose_slot(&mut rig).await?;
    let short = Duration::from_millis(200);
    edit_stream(&rig.nats.url(), |config| (config.max_age, config.duplicate_window) = (short, short)).await?;
    until_without_events(&rig).await?;
    edit_stream(&rig.nats.url(), |config| config.max_age = Duration::ZERO).await?;
    let missed = commit(&rig, 5).await?;
    repair(&rig, &[]).await?;
    check_events(&rig, &content(&rig).await?.events, &missed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_work_queue_gets_each_event_once_through_a_kill_and_two_lost_slots_and_a_replay_has_them_all() -> Result<()> {
    // NATS forgets the ids at once, so only the journal prevents repeats.
    let forgetful = |config: &mut Config| {
        work_queue(config);
        config.duplicate_window = Duration::from_millis(100);
    };
    let mut rig = team_stream(Mode::Lanes, forgetful).await?;
    rig.set("checkpoint.interval", "100ms")?;
    let start = wal_end(&rig).await?;
    rig.start_relay()?;
    let mut committed = publish(&rig, 10).await?;
    rig.relay()?.kill()?;
    rig.start_relay()?;
    let mut received = Vec::new();
    for _ in 0..2 {
        committed.extend(publish(&rig, 6).await?);
        received.extend(consume(&rig).await?);
        lose_slot(&mut rig).await?;
        committed.extend(commit(&rig, 5).await?);
        repair(&rig, &[]).await?;
        received.extend(consume(&rig).await?);
        check_events(&rig, &received, &committed).await?;
        rig.start_relay()?;
    }
    let replay = run_cli(&rig, &["replay", "--from-lsn", &start, "--yes"]).await?;
    ensure!(replay.code == 0, "{}{}", replay.out, replay.err);
    check_events(&rig, &content(&rig).await?.copies, &committed).await
}

/// NATS is restored from a backup twice, and the payment service uses the lost sequences before the operator acts.
async fn lost_end_is_published_again(mode: Mode) -> Result<()> {
    let mut rig = team_stream(mode, |_| {}).await?;
    rig.start_relay()?;
    let mut committed = publish(&rig, 6).await?;
    consume(&rig).await?;
    // An event that somebody has deleted does not come back.
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    stream.purge().filter("outbox.>").keep(5).await?;
    // A deletion that the relay has not seen before NATS restarts counts as a loss.
    until_true(&rig, "SELECT NOT isempty(deleted) FROM waljet.journal").await?;
    let kept = content(&rig).await?.events;
    committed.retain(|id| kept.contains(id));
    for payments in [20, 1] {
        committed.extend(publish(&rig, 2).await?);
        let backup = keep_streams(&rig).await?;
        // The first lost sequence has to be an event's, or one new payment would not prevent a refill.
        committed.extend(commit(&rig, 1).await?);
        until_confirmed(&rig).await?;
        committed.extend(publish(&rig, 8).await?);
        stop_and_restore(&mut rig, &backup).await?;
        pay(&rig, payments).await?;
        let before = content(&rig).await?;
        committed.extend(commit(&rig, 3).await?);

        run_ends(&mut rig, 4, "refill-refused").await?.hints(&["waljet repair --yes", "at new sequences"]);
        assert_eq!(content(&rig).await?.events, before.events, "nothing newer was published");
        let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
        ensure!(repaired.code == 0 && !repaired.out.contains("not restored"), "{}{}", repaired.out, repaired.err);
        let after = content(&rig).await?;
        check_events(&rig, &after.events, &committed).await?;
        assert_eq!(after.payments, before.payments);
        rig.start_relay()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_end_is_published_again_in_lanes_mode() -> Result<()> {
    lost_end_is_published_again(Mode::Lanes).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_end_is_published_again_if_its_sequences_are_used_in_fast_mode() -> Result<()> {
    lost_end_is_published_again(Mode::Fast).await
}

/// The stream keeps its last sequence, and shows the lost messages as deleted.
async fn power_cut_is_repaired(mode: Mode, mode_afterwards: &str) -> Result<()> {
    let mut rig = team_stream(mode, |_| {}).await?;
    rig.start_relay()?;
    let mut committed = publish(&rig, 20).await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.nats.restart().await?;
    cut_power(&rig.nats, 0.3).await?;
    rig.set("publisher.mode", mode_afterwards)?;
    let survivors = content(&rig).await?.events;
    ensure!(survivors.len() < committed.len());
    committed.extend(commit(&rig, 3).await?);
    assert_eq!(run_cli(&rig, &["status"]).await?.code, 4);
    run_ends(&mut rig, 4, "stream-went-back").await?;
    assert_eq!(content(&rig).await?.events, survivors);
    repair(&rig, &[]).await?;
    check_events(&rig, &content(&rig).await?.events, &committed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_that_keeps_the_last_sequence_stops_the_relay_in_lanes_mode() -> Result<()> {
    power_cut_is_repaired(Mode::Lanes, "lanes").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_that_keeps_the_last_sequence_stops_the_relay_in_serial_mode() -> Result<()> {
    power_cut_is_repaired(Mode::Serial, "serial").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_publisher_mode_does_not_hide_a_power_cut() -> Result<()> {
    power_cut_is_repaired(Mode::Lanes, "serial").await?;
    power_cut_is_repaired(Mode::Serial, "lanes").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_hole_does_not_hide_a_power_cut() -> Result<()> {
    let mut rig = team_stream(Mode::Serial, |_| {}).await?;
    rig.start_relay()?;
    let mut committed = publish(&rig, 4).await?;
    rig.relay()?.terminate(LIMIT)?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().filter("outbox.>").keep(3).await?;
    committed.remove(0);
    rig.nats.restart().await?;
    rig.start_relay()?;
    until_holes(&rig).await?;
    committed.extend(publish(&rig, 20).await?);
    rig.relay()?.terminate(LIMIT)?;
    rig.nats.restart().await?;
    cut_power(&rig.nats, 0.3).await?;
    let survivors = content(&rig).await?.events;
    committed.extend(commit(&rig, 3).await?);
    run_ends(&mut rig, 4, "stream-went-back").await?;
    assert_eq!(content(&rig).await?.events, survivors);

    let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
    ensure!(repaired.code == 3 && repaired.err.contains("also lacks 1 of the events"), "{}", repaired.err);
    check_events(&rig, &content(&rig).await?.events, &committed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_that_the_relay_has_seen_is_no_loss_after_a_restart_of_nats() -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, |_| {}).await?;
    rig.start_relay()?;
    publish(&rig, 4).await?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().filter("outbox.>").await?;
    until_true(&rig, "SELECT NOT isempty(deleted) FROM waljet.journal").await?;
    // A new process must not forget the purge.
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay()?;
    rig.ready().await?;
    rig.nats.restart().await?;
    let later = publish(&rig, 4).await?;
    check_events(&rig, &content(&rig).await?.events, &later).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_and_a_slot_that_are_lost_together_are_repaired_with_the_teams_subjects() -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, |_| {}).await?;
    rig.start_relay()?;
    let mut committed = publish(&rig, 10).await?;
    until_true(&rig, "SELECT stream_settings ? 'subjects' AND durable_consumers IS NOT NULL FROM waljet.journal")
        .await?;
    lose_slot(&mut rig).await?;
    broker(&rig).await?.delete_stream(STREAM).await?;
    committed.extend(commit(&rig, 5).await?);
    repair(&rig, &[]).await?;
    rig.start_relay()?;
    committed.extend(publish(&rig, 4).await?);
    check_events(&rig, &content(&rig).await?.events, &committed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_cannot_tell_lost_from_consumed_messages_and_prints_a_replay_that_works() -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, work_queue).await?;
    rig.start_relay()?;
    let mut committed = publish(&rig, 4).await?;
    consume(&rig).await?;
    let backup = keep_streams(&rig).await?;
    committed.extend(publish(&rig, 5).await?);
    stop_and_restore(&mut rig, &backup).await?;
    ensure!(run_cli(&rig, &["repair"]).await?.out.contains("cannot tell lost events from consumed events"));
    let fault = fails(&rig, &["repair", "--yes"], 4, "catch-up-blind").await?.says(&["cannot tell lost events"]);
    assert_eq!(content(&rig).await?.events, [""; 0]);

    run_printed(&rig, &fault.hint, "replay").await?;
    check_events(&rig, &content(&rig).await?.copies, &committed).await?;
    repair(&rig, &["--accept-gap"]).await?;
    rig.start_relay()?;
    let later = publish(&rig, 4).await?;
    check_events(&rig, &content(&rig).await?.events, &later).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_does_not_claim_the_events_of_a_time_without_a_journal() -> Result<()> {
    let mut rig = team_stream(Mode::Lanes, work_queue).await?;
    let (start, mut last) = (wal_end(&rig).await?, Vec::new());
    for has_journal in ["true", "false", "true"] {
        rig.set_raw("checkpoint.journal", has_journal)?;
        rig.start_relay()?;
        last = publish(&rig, 4).await?;
        rig.relay()?.terminate(LIMIT)?;
    }
    let replay = run_cli(&rig, &["replay", "--from", "journal", "--from-lsn", &start, "--yes"]).await?;
    ensure!((replay.out.clone() + &replay.err).contains("not included"), "{}{}", replay.out, replay.err);
    check_events(&rig, &content(&rig).await?.copies, &last).await
}

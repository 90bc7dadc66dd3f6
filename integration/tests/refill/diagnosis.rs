//! All commands reach one verdict about a stream that has lost events, and a repair gives up only what it must.

use anyhow::{Result, ensure};
use async_nats::jetstream::consumer::{DeliverPolicy, pull};
use async_nats::jetstream::stream::Config;
use futures_util::StreamExt;
use waljet_integration::{
    LIMIT, broker, found, insert, keep_streams, newest, repair, run_cli, run_ends, slot_free, sql_on, take_streams_back,
};
use waljet_testbed::{Rig, STREAM};

use super::durables::until_recorded;
use super::losses::{by_sequence, lose_disk, until_journaled};

async fn with_ten_events(settings: &[(&str, &str)]) -> Result<Rig> {
    let mut rig = newest().await?;
    for (key, value) in settings {
        rig.set(key, value)?;
    }
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    until_journaled(&rig, 10).await?;
    Ok(rig)
}

async fn stop(rig: &mut Rig) -> Result<()> {
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await
}

/// Deletes the stream, and creates an empty one with its subjects.
async fn replace_stream(rig: &Rig, name: &str) -> Result<()> {
    let nats = broker(rig).await?;
    let subjects = nats.get_stream(STREAM).await?.cached_info().config.subjects.clone();
    nats.delete_stream(STREAM).await?;
    nats.create_stream(Config { name: name.to_owned(), subjects, ..Config::default() }).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_reports_a_recreated_stream_before_a_relay_has_seen_it() -> Result<()> {
    let mut rig = with_ten_events(&[]).await?;
    stop(&mut rig).await?;
    replace_stream(&rig, STREAM).await?;
    found(&rig, "stream-went-back").await?.hints(&["waljet repair --yes"]);
    for command in ["status", "repair"] {
        let output = run_cli(&rig, &[command]).await?;
        ensure!(output.code == 4 && output.out.contains("[stream-went-back]"), "{}{}", output.out, output.err);
    }
    run_ends(&mut rig, 4, "stream-went-back").await?;
    repair(&rig, &[]).await?;
    assert_eq!((rig.stored().await?, run_cli(&rig, &["check"]).await?.code), (10, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_for_a_lost_end_only_if_the_relay_cannot_restore_it() -> Result<()> {
    let mut rig = with_ten_events(&[]).await?;
    let kept = keep_streams(&rig).await?;
    insert(&rig, 11..=12).await?;
    until_journaled(&rig, 12).await?;
    stop(&mut rig).await?;
    take_streams_back(&rig, &kept).await?;
    let check = run_cli(&rig, &["check"]).await?;
    ensure!(check.code == 0 && check.out.contains("[stream-went-back]"), "{}", check.out);
    sql_on(&rig, "DELETE FROM outbox WHERE seq = 12").await?;
    found(&rig, "stream-went-back").await?;
    run_ends(&mut rig, 4, "refill-refused").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_with_another_name_is_a_gap_only_if_it_ends_before_the_last_event() -> Result<()> {
    for copied in [0, 6] {
        let mut rig = with_ten_events(&[]).await?;
        stop(&mut rig).await?;
        let messages = by_sequence(&rig.nats.url()).await?;
        replace_stream(&rig, "PROMOTED").await?;
        let nats = broker(&rig).await?;
        for message in messages.into_values().take(copied) {
            let mut headers = async_nats::HeaderMap::new();
            message.headers.iter().for_each(|(name, value)| headers.insert(name.as_str(), value.as_str()));
            nats.publish_with_headers(message.subject, headers, message.payload.into()).await?.await?;
        }
        rig.set("nats.stream", "PROMOTED")?;
        for (command, code) in [("check", 0), ("status", 4), ("repair", 4)] {
            let output = run_cli(&rig, &[command]).await?;
            let is_right =
                output.out.contains("[stream-went-back]") == (copied > 0) && (copied == 0 || output.code == code);
            ensure!(is_right, "{command} after {copied}, {}: {}{}", output.code, output.out, output.err);
        }
        // The relay restores the end of a mirror as that of any stream.
        rig.start_relay()?;
        rig.ready().await?;
        assert_eq!(nats.get_stream("PROMOTED").await?.cached_info().state.messages, if copied > 0 { 10 } else { 0 });
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_automatic_catch_up_stops_before_a_consumer_would_get_its_history_again() -> Result<()> {
    let mut rig = with_ten_events(&[("postgres.on_gap", "catch-up")]).await?;
    // NATS cannot move a consumer with this deliver policy.
    let deliver_policy = DeliverPolicy::Last;
    let mail = pull::Config { durable_name: Some("mail".to_owned()), deliver_policy, ..pull::Config::default() };
    let consumer = broker(&rig).await?.create_consumer_on_stream(mail.clone(), STREAM).await?;
    let mut batch = consumer.batch().max_messages(1).expires(LIMIT).messages().await?;
    while let Some(Ok(message)) = batch.next().await {
        ensure!(message.double_ack().await.is_ok());
    }
    until_recorded(&rig, "$.consumers.mail.ack_floor == 10").await?;
    stop(&mut rig).await?;
    replace_stream(&rig, STREAM).await?;
    broker(&rig).await?.create_consumer_on_stream(mail, STREAM).await?;

    found(&rig, "stream-went-back").await?;
    run_ends(&mut rig, 4, "refill-refused").await?.says(&["durable consumer \"mail\""]).hints(&["waljet repair"]);
    assert_eq!(rig.stored().await?, 0);
    // The operator may decide otherwise, and is told that the result is incomplete.
    assert_eq!((run_cli(&rig, &["repair", "--yes"]).await?.code, rig.stored().await?), (3, 10));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_that_loses_events_succeeds_only_if_the_operator_has_accepted_that() -> Result<()> {
    for (flags, code) in [(&["--yes"][..], 3), (&["--yes", "--accept-gap"], 0)] {
        let mut rig = with_ten_events(&[]).await?;
        stop(&mut rig).await?;
        sql_on(&rig, "DELETE FROM outbox WHERE seq <= 3").await?;
        lose_disk(&rig.nats).await?;
        let output = run_cli(&rig, &[&["repair"], flags].concat()).await?;
        ensure!(output.code == code && output.out.starts_with("incomplete"), "{}{}", output.out, output.err);
        assert_eq!(rig.stored().await?, 7);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_takes_the_events_of_deleted_rows_from_the_retained_wal() -> Result<()> {
    let mut rig = with_ten_events(&[("replay.window", "1h")]).await?;
    insert(&rig, 11..=20).await?;
    until_journaled(&rig, 20).await?;
    stop(&mut rig).await?;
    let before = by_sequence(&rig.nats.url()).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE seq IN (1, 4, 5, 12, 20)").await?;
    lose_disk(&rig.nats).await?;
    let plan = run_cli(&rig, &["repair"]).await?;
    ensure!(plan.code == 4 && !plan.out.contains("without a row"), "{}{}", plan.out, plan.err);
    repair(&rig, &[]).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_that_continues_an_interrupted_one_reports_what_that_has_given_up() -> Result<()> {
    let mut rig = with_ten_events(&[]).await?;
    stop(&mut rig).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE seq = 2").await?;
    lose_disk(&rig.nats).await?;
    // The last step of the refill fails, after the stream has received all its messages.
    let fail = "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE EXCEPTION ''a test''; END';
        CREATE TRIGGER fail BEFORE UPDATE ON waljet.checkpoint FOR EACH ROW
        WHEN (OLD.gap IS NOT NULL AND NEW.gap IS NULL) EXECUTE FUNCTION fail()";
    sql_on(&rig, fail).await?;
    let interrupted = run_cli(&rig, &["repair", "--yes"]).await?;
    ensure!([1, 4].contains(&interrupted.code) && rig.stored().await? == 9, "{}{}", interrupted.out, interrupted.err);
    sql_on(&rig, "DROP FUNCTION fail CASCADE").await?;
    let output = run_cli(&rig, &["repair", "--yes"]).await?;
    ensure!(output.code == 3 && output.out.contains("an earlier refill"), "{}{}", output.out, output.err);
    Ok(())
}

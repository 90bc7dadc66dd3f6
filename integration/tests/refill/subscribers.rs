//! A repair harms no subscriber: each receives the events that it had not acknowledged, in order, and nothing else.

use anyhow::{Context, Result, anyhow, ensure};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use futures_util::StreamExt;
use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::timeout;
use waljet_integration::{
    LIMIT, broker, edit_stream, insert, keep_streams, newest, run_cli, slot_free, sql_on, take_streams_back, until_true,
};
use waljet_testbed::{Pair, Rig, STREAM, wait_for};

use super::durables::until_recorded;
use super::team_stream::{Mode, commit, content, pay, publish, team_stream, until_confirmed};
use crate::common::permissions::with_user_on;

/// Declares a consumer, as its service does at each start.
async fn declare(rig: &Rig, name: &str, filter: &str) -> Result<PullConsumer> {
    let config =
        pull::Config { durable_name: Some(name.into()), filter_subject: filter.into(), ..pull::Config::default() };
    Ok(broker(rig).await?.get_stream(STREAM).await?.create_consumer(config).await?)
}

/// Acknowledges messages, and returns their ids, or the subjects of those without one.
async fn receive(consumer: &PullConsumer, count: usize) -> Result<Vec<String>> {
    let (mut batch, mut ids) = (consumer.batch().max_messages(count).expires(LIMIT).messages().await?, Vec::new());
    while let Some(message) = timeout(LIMIT, batch.next()).await? {
        let message = message.map_err(|error| anyhow!(error))?;
        let id = message.headers.as_ref().and_then(|all| all.get("Nats-Msg-Id"));
        ids.push(id.map_or_else(|| message.subject.to_string(), ToString::to_string));
        message.double_ack().await.map_err(|error| anyhow!(error))?;
    }
    Ok(ids)
}

async fn until_position_is_recorded(rig: &Rig, consumer: &PullConsumer) -> Result<()> {
    let info = consumer.get_info().await?;
    until_recorded(rig, &format!("$.consumers.{}.ack_floor >= {}", info.name, info.delivered.stream_sequence)).await
}

async fn stop(rig: &mut Rig) -> Result<()> {
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await
}

/// Deletes the stream, and declares it again as its service would.
async fn recreate(rig: &Rig, change: impl FnOnce(&mut Config)) -> Result<()> {
    let jetstream = broker(rig).await?;
    let mut config = jetstream.get_stream(STREAM).await?.cached_info().config.clone();
    config.metadata.clear();
    change(&mut config);
    jetstream.delete_stream(STREAM).await?;
    jetstream.create_stream(config).await?;
    Ok(())
}

/// Runs the repair, checks its exit code, and returns its report.
async fn repair_ends_with(rig: &Rig, code: i32) -> Result<Value> {
    let done = run_cli(rig, &["repair", "--yes", "--json"]).await?;
    ensure!(done.code == code, "the repair ended with {}:\n{}{}", done.code, done.out, done.err);
    Ok(serde_json::from_str(&done.out)?)
}

/// Runs each row on servers of its own, and reports all that fail.
async fn check_rows<R: Copy + std::fmt::Debug>(rows: &[R], check: impl AsyncFn(R) -> Result<()>) -> Result<()> {
    let results = join_all(rows.iter().map(|row| Box::pin(check(*row)))).await;
    let failures = rows.iter().zip(results).filter_map(|(row, result)| Some(format!("{row:?}: {:#}", result.err()?)));
    let failures = Vec::from_iter(failures);
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    Stream,
    /// NATS is restored from a backup, in which the consumer is further back, too.
    ToBackup,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connected_subscriber_continues_with_its_first_unacknowledged_event() -> Result<()> {
    // Payments after the loss take the old sequences. Without them, a refill stores placeholders for the lost ones.
    let rows = [(Loss::Stream, 0), (Loss::Stream, 5), (Loss::ToBackup, 0), (Loss::ToBackup, 5)];
    check_rows(&rows, async |(loss, payments)| {
        let mut rig = team_stream(Mode::Fast, |_| {}).await?;
        rig.start_relay()?;
        rig.ready().await?;
        let mut committed = publish(&rig, 4).await?;
        receive(&declare(&rig, "billing", "outbox.>").await?, 1).await?;
        let backup = keep_streams(&rig).await?;
        committed.extend(publish(&rig, 10).await?);
        let billing = declare(&rig, "billing", "outbox.>").await?;
        ensure!(receive(&billing, 6).await? == committed[1..7]);
        until_position_is_recorded(&rig, &billing).await?;
        stop(&mut rig).await?;
        match loss {
            Loss::Stream => recreate(&rig, |_| {}).await?,
            Loss::ToBackup => take_streams_back(&rig, &backup).await?,
        }
        pay(&rig, payments).await?;
        committed.extend(commit(&rig, 2).await?);
        let billing = declare(&rig, "billing", "outbox.>").await?;
        if loss == Loss::ToBackup {
            // No repair can keep a running service from reading what the backup has for it.
            receive(&billing, 3).await?;
        }
        let (received, report) = tokio::try_join!(receive(&billing, 9), repair_ends_with(&rig, 0))?;
        ensure!(received == committed[7..], "{received:?} of {committed:?}\n{report}");
        let lost_payments = if loss == Loss::Stream { 4 } else { 2 };
        ensure!(report["losses"].to_string().contains(&format!("{lost_payments} messages of other")), "{report}");
        ensure!(
            loss == Loss::ToBackup || report.to_string().contains("3 messages from before the journal"),
            "{report}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_may_not_position_a_consumer_stops_before_it_refills_the_stream() -> Result<()> {
    let mut rig = with_user_on(&Pair::newest()?, "publish: { deny: [\"$JS.API.CONSUMER.RESET.>\"] }").await?;
    rig.start_relay()?;
    insert(&rig, 1..=2).await?;
    receive(&declare(&rig, "billing", "outbox.>").await?, 2).await?;
    let backup = keep_streams(&rig).await?;
    insert(&rig, 3..=4).await?;
    let billing = declare(&rig, "billing", "outbox.>").await?;
    receive(&billing, 2).await?;
    until_position_is_recorded(&rig, &billing).await?;
    stop(&mut rig).await?;
    take_streams_back(&rig, &backup).await?;

    rig.start_relay()?;
    assert_eq!(rig.relay()?.wait(LIMIT)?.code(), Some(4));
    ensure!(rig.log().contains("consumer \"billing\" cannot be positioned"), "{}", rig.log());
    assert_eq!(declare(&rig, "billing", "outbox.>").await?.cached_info().num_pending, 0);
    repair_ends_with(&rig, 3).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_consumer_is_moved_past_a_message_of_another_publisher() -> Result<()> {
    // One payment takes the sequence of an earlier payment, and five take that of an event.
    check_rows(&[1, 5], async |payments| {
        let mut rig = team_stream(Mode::Fast, |_| {}).await?;
        rig.start_relay()?;
        publish(&rig, 4).await?;
        let audit = declare(&rig, "audit", "").await?;
        receive(&audit, 9).await?;
        until_position_is_recorded(&rig, &audit).await?;
        until_true(&rig, "SELECT stream_settings ? 'subjects' FROM waljet.journal").await?;
        stop(&mut rig).await?;
        broker(&rig).await?.delete_stream(STREAM).await?;
        run_cli(&rig, &["init"]).await?;
        let audit = declare(&rig, "audit", "").await?;
        pay(&rig, payments).await?;
        let plan = run_cli(&rig, &["repair"]).await?.out;
        ensure!(plan.contains("another publisher on payments.received"), "{plan}");
        repair_ends_with(&rig, 3).await?;
        ensure!(receive(&audit, 1).await? == ["payments.received"]);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_was_in_flight_ends_up_behind_its_restored_predecessors() -> Result<()> {
    check_rows(&[(Mode::Fast, false), (Mode::Lanes, false), (Mode::Fast, true)], async |(mode, deny_delete)| {
        let mut rig = team_stream(mode, |_| {}).await?;
        rig.start_relay()?;
        let mut committed = Vec::new();
        for _ in 0..4 {
            committed.extend(publish(&rig, 1).await?);
        }
        let billing = declare(&rig, "billing", "outbox.>").await?;
        receive(&billing, 2).await?;
        until_position_is_recorded(&rig, &billing).await?;
        stop(&mut rig).await?;
        // The next event is stored but not confirmed, and then arrives in the new stream instead.
        rig.set("checkpoint.interval", "1m")?;
        rig.start_relay()?;
        rig.ready().await?;
        committed.extend(commit(&rig, 1).await?);
        wait_for("the event", LIMIT, async || anyhow::Ok(content(&rig).await?.events == committed)).await?;
        rig.relay()?.kill()?;
        slot_free(&rig).await?;
        rig.set("checkpoint.interval", "1s")?;
        let jetstream = broker(&rig).await?;
        let late = jetstream.get_stream(STREAM).await?.get_last_raw_message_by_subject("outbox.>").await?;
        recreate(&rig, |config| config.deny_delete = deny_delete).await?;
        jetstream.publish_with_headers(late.subject, late.headers, late.payload).await?.await?;

        let report = repair_ends_with(&rig, if deny_delete { 3 } else { 0 }).await?;
        rig.start_relay()?;
        committed.extend(publish(&rig, 1).await?);
        let billing = declare(&rig, "billing", "outbox.>").await?;
        if deny_delete {
            ensure!(report["losses"].to_string().contains("the order of 1 event"), "{report}");
            ensure!(receive(&billing, 1).await? == committed[4..5], "the consumer has skipped the event");
        } else {
            let stored = content(&rig).await?.events;
            ensure!(stored == committed, "{stored:?} instead of {committed:?}");
            ensure!(receive(&billing, 4).await? == committed[2..]);
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refill_evicts_no_event_unless_the_limit_was_lowered() -> Result<()> {
    // Only `chain` mode gives each message a header of its own.
    let rows = [("chain", "chain", false), ("serial", "chain", false), ("auto", "auto", false), ("auto", "auto", true)];
    check_rows(&rows, async |(mode, mode_of_refill, is_lowered)| {
        let mut rig = newest().await?;
        rig.set("publisher.mode", mode)?;
        rig.up().await?;
        let committed = commit(&rig, 40).await?;
        until_confirmed(&rig).await?;
        let bytes = i64::try_from(broker(&rig).await?.get_stream(STREAM).await?.cached_info().state.bytes)?;
        edit_stream(&rig.nats.url(), |config| config.max_bytes = bytes + 1).await?;
        until_recorded(&rig, &format!("$.limits[0] == {}", bytes + 1)).await?;
        stop(&mut rig).await?;
        recreate(&rig, |config| config.max_bytes /= if is_lowered { 2 } else { 1 }).await?;
        rig.set("publisher.mode", mode_of_refill)?;
        let report = repair_ends_with(&rig, if is_lowered { 3 } else { 0 }).await?;
        let evicted = committed.len() - content(&rig).await?.events.len();
        let is_reported = report["losses"].to_string().contains(&format!("{evicted} restored events"));
        ensure!((evicted > 0, is_reported) == (is_lowered, is_lowered), "{evicted} are evicted: {report}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_interest_stream_gets_its_consumers_before_any_event() -> Result<()> {
    check_rows(&["repair", "init", "service"], async |creator| {
        let mut rig = team_stream(Mode::Lanes, |config| config.retention = RetentionPolicy::Interest).await?;
        let billing = declare(&rig, "billing", "outbox.>").await?;
        rig.start_relay()?;
        publish(&rig, 4).await?;
        receive(&billing, 4).await?;
        until_position_is_recorded(&rig, &billing).await?;
        until_true(&rig, "SELECT stream_settings ? 'retention' FROM waljet.journal").await?;
        stop(&mut rig).await?;
        match creator {
            "service" => recreate(&rig, |_| {}).await?,
            _ => _ = broker(&rig).await?.delete_stream(STREAM).await?,
        }
        let waiting = commit(&rig, 1).await?;
        run_cli(&rig, if creator == "init" { &["init"] } else { &["repair", "--yes"] }).await?;
        let stream = broker(&rig).await?.get_stream(STREAM).await?;
        let billing: PullConsumer = stream.get_consumer("billing").await.map_err(|error| anyhow!(error))?;
        let accepted = run_cli(&rig, &["repair", "--yes", "--accept-gap"]).await?;
        ensure!(accepted.code == 0 && !accepted.out.contains("nats consumer rm"), "{}{}", accepted.out, accepted.err);
        ensure!(receive(&billing, 1).await? == waiting);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seek_updates_the_record_and_an_old_record_is_uncertain() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let committed = commit(&rig, 4).await?;
    until_confirmed(&rig).await?;
    let billing = declare(&rig, "billing", "outbox.>").await?;
    receive(&billing, 4).await?;
    until_position_is_recorded(&rig, &billing).await?;
    stop(&mut rig).await?;
    let moved = run_cli(&rig, &["seek", "--event", &committed[1], "--consumer", "billing", "--yes"]).await?;
    ensure!(moved.code == 0, "{}", moved.err);
    recreate(&rig, |_| {}).await?;
    let is_uncertain = async || anyhow::Ok(run_cli(&rig, &["repair"]).await?.out.contains("is uncertain"));
    ensure!(!is_uncertain().await?);
    sql_on(&rig, "UPDATE waljet.journal SET durable_consumers_at = durable_consumers_at - interval '5 min'").await?;
    ensure!(is_uncertain().await?);
    repair_ends_with(&rig, 3).await?;
    assert_eq!(receive(&declare(&rig, "billing", "outbox.>").await?, 3).await?, committed[1..]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_lets_a_consumer_continue_that_a_killed_repair_has_left_parked() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let committed = commit(&rig, 4).await?;
    until_confirmed(&rig).await?;
    let billing = declare(&rig, "billing", "outbox.>").await?;
    let parked = serde_json::json!({ "seq": (1_u64 << 52) + 3 });
    let reset: Value = broker(&rig).await?.request(format!("CONSUMER.RESET.{STREAM}.billing"), &parked).await?;
    reset.get("error").is_none().then_some(()).context(reset)?;
    assert_eq!(receive(&billing, 2).await?, committed[2..]);
    Ok(())
}

//! The cleanup neither moves nor outruns the consumers of ordinary NATS clients.

use anyhow::{Context, Result, anyhow, ensure};
use async_nats::jetstream::consumer::PullConsumer;
use futures_util::{FutureExt, StreamExt};
use serde_json::{Value, json};
use waljet_integration::{
    LIMIT, broker, edit_stream, found_warning, newest, oldest, repair, run_cli, slot_free, sql_on, until_true,
};
use waljet_testbed::{Pair, Rig, STREAM, wait_for};

use super::losses::{by_sequence, lose_disk, until_journaled};
use super::own_subjects::expire_at_once;
use super::team_stream::pay;
use crate::common::permissions::{users, with_user_on};

/// Creates a pull consumer with these further settings, and returns its name.
async fn consumer(rig: &Rig, mut config: Value) -> Result<String> {
    config["ack_policy"] = "explicit".into();
    let subject = match config["durable_name"].as_str() {
        Some(name) => format!("CONSUMER.DURABLE.CREATE.{STREAM}.{name}"),
        None => format!("CONSUMER.CREATE.{STREAM}"),
    };
    let created: Value =
        broker(rig).await?.request(subject, &json!({ "stream_name": STREAM, "config": config })).await?;
    Ok(created["name"].as_str().with_context(|| created.to_string())?.to_owned())
}

/// Acknowledges up to `count` of the messages that wait for a consumer, and returns their sequences.
async fn acknowledge(rig: &Rig, name: &str, count: usize) -> Result<Vec<u64>> {
    let consumer: PullConsumer = broker(rig).await?.get_consumer_from_stream(name, STREAM).await?;
    let (mut batch, mut sequences) = (consumer.fetch().max_messages(count).messages().await?, Vec::new());
    while let Some(message) = batch.next().await {
        let message = message.map_err(|error| anyhow!(error))?;
        message.double_ack().await.map_err(|error| anyhow!(error))?;
        sequences.push(message.info().map_err(|error| anyhow!(error))?.stream_sequence);
    }
    Ok(sequences)
}

async fn commit(rig: &Rig, aggregate_type: &str, events: u32) -> Result<()> {
    let sql = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type)
         SELECT '{aggregate_type}', '1', 'changed' FROM generate_series(1, {events})"
    );
    sql_on(rig, &sql).await
}

async fn until_stored(rig: &Rig, sequences: &[u64]) -> Result<()> {
    let has_exactly = async || {
        let stored: Vec<u64> = by_sequence(&rig.nats.url()).await?.into_keys().collect();
        ensure!(stored == sequences, "the stream has {stored:?}");
        Ok(true)
    };
    wait_for(&format!("the messages {sequences:?}"), LIMIT, has_exactly).await.with_context(|| rig.log())
}

/// Waits until `waljet status` says this, and returns its exit code.
async fn until_status_says(rig: &Rig, text: &str) -> Result<i32> {
    let says = async || {
        let status = run_cli(rig, &["status"]).await?;
        let printed = (status.out + &status.err).split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(printed.contains(text), "{printed}");
        Ok(Some(status.code))
    };
    wait_for(text, LIMIT, says).await.with_context(|| rig.log())
}

/// Lets a consumer stop after two of six events. Returns when the cleanup has removed only those two.
async fn hold_four_events(rig: &mut Rig) -> Result<()> {
    expire_at_once(rig)?;
    rig.up().await?;
    consumer(rig, json!({ "durable_name": "crm" })).await?;
    consumer(rig, json!({ "durable_name": "idle", "filter_subject": "outbox.parcel.>" })).await?;
    consumer(rig, json!({ "durable_name": "rare", "filter_subject": "outbox.refund.>" })).await?;
    commit(rig, "order", 5).await?;
    until_journaled(rig, 5).await?;
    commit(rig, "refund", 1).await?;
    until_journaled(rig, 6).await?;
    assert_eq!(until_status_says(rig, "durable consumer \"crm\" still needs events").await?, 0);
    until_status_says(rig, "nats consumer rm OUTBOX crm").await?;
    until_stored(rig, &[1, 2, 3, 4, 5, 6]).await?;
    assert_eq!(acknowledge(rig, "crm", 2).await?, [1, 2]);
    until_stored(rig, &[3, 4, 5, 6]).await?;
    until_true(rig, "(SELECT count(*) >= 4 FROM outbox)").await?;
    for command in ["verify", "check"] {
        let output = run_cli(rig, &[command]).await?;
        ensure!(output.code == 0, "{command}: {}{}", output.out, output.err);
    }
    Ok(())
}

async fn events_stay_until_they_are_acknowledged(mut rig: Rig) -> Result<()> {
    hold_four_events(&mut rig).await?;
    assert_eq!(acknowledge(&rig, "crm", 9).await?, [3, 4, 5, 6]);
    // The ack floor of this consumer is still 0, but it needs only the last event.
    until_stored(&rig, &[6]).await?;
    until_status_says(&rig, "durable consumer \"rare\" still needs events").await?;
    assert_eq!(acknowledge(&rig, "rare", 9).await?, [6]);
    until_stored(&rig, &[]).await?;
    until_true(&rig, "NOT EXISTS (SELECT FROM outbox)").await?;
    // The empty stream takes the next event.
    commit(&rig, "order", 1).await?;
    until_stored(&rig, &[7]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_stay_until_durable_consumers_have_acknowledged_them() -> Result<()> {
    events_stay_until_they_are_acknowledged(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_stay_until_durable_consumers_have_acknowledged_them_on_the_oldest_servers() -> Result<()> {
    events_stay_until_they_are_acknowledged(oldest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_stay_until_durable_consumers_have_acknowledged_them_with_a_record_only_journal() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("publisher.mode", "serial")?;
    rig.init().await?;
    edit_stream(&rig.nats.url(), |config| config.max_messages_per_subject = 100).await?;
    events_stay_until_they_are_acknowledged(rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn held_events_stop_the_command_and_can_be_refilled() -> Result<()> {
    let mut rig = newest().await?;
    hold_four_events(&mut rig).await?;
    let held = by_sequence(&rig.nats.url()).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    let refused = run_cli(&rig, &["retention", "--yes"]).await?;
    ensure!(refused.code != 0 && refused.err.contains("durable consumer \"crm\""), "{}{}", refused.out, refused.err);
    lose_disk(&rig.nats).await?;
    repair(&rig, &[]).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, held);
    // A held event is older than `retention.keep`, but its absence is no expiry.
    broker(&rig).await?.get_stream(STREAM).await?.delete_message(6).await?;
    let verified = run_cli(&rig, &["verify"]).await?;
    ensure!(verified.code == 3 && verified.out.contains("1 missing"), "{}{}", verified.out, verified.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_with_several_filters_keeps_its_place_when_each_prefix_is_purged() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("route.subject", "{aggregate_type}.{event_type}")?;
    rig.set_raw("route.subjects", r#"["order.>", "refund.>"]"#)?;
    expire_at_once(&mut rig)?;
    rig.up().await?;
    consumer(&rig, json!({ "durable_name": "billing", "filter_subjects": ["order.changed", "refund.changed"] }))
        .await?;
    commit(&rig, "order", 6).await?;
    until_journaled(&rig, 6).await?;
    assert_eq!(acknowledge(&rig, "billing", 1).await?, [1]);
    until_stored(&rig, &[2, 3, 4, 5, 6]).await?;
    assert_eq!(acknowledge(&rig, "billing", 9).await?, [2, 3, 4, 5, 6]);
    Ok(())
}

/// Lets events expire between another publisher's messages, which an ephemeral consumer with these settings has yet to
/// read. Returns the filters of the relay's purges.
async fn expire_between_payments(mut rig: Rig, mut settings: Value) -> Result<Vec<Value>> {
    expire_at_once(&mut rig)?;
    rig.set("publisher.mode", "serial")?;
    rig.init().await?;
    edit_stream(&rig.nats.url(), |config| config.subjects.push("payments.>".to_owned())).await?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let mut purges = client.subscribe(format!("$JS.API.STREAM.PURGE.{STREAM}")).await?;
    client.flush().await?;
    settings["inactive_threshold"] = 600_000_000_000_u64.into();
    let ephemeral = consumer(&rig, settings).await?;
    consumer(&rig, json!({ "durable_name": "payments", "filter_subject": "payments.>" })).await?;
    rig.start_relay()?;
    for last in [3, 7] {
        commit(&rig, "order", 3).await?;
        until_journaled(&rig, last).await?;
        pay(&rig, 1).await?;
    }
    until_stored(&rig, &[4, 8]).await?;
    for name in [&ephemeral, "payments"] {
        assert_eq!(acknowledge(&rig, name, 9).await?, [4, 8], "{name}");
    }
    assert_eq!(run_cli(&rig, &["status"]).await?.code, 0);
    let requests = std::iter::from_fn(|| purges.next().now_or_never().flatten());
    requests.map(|request| Ok(serde_json::from_slice::<Value>(&request.payload)?["filter"].take())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ephemeral_consumer_with_several_filters_gets_the_messages_of_another_publisher() -> Result<()> {
    let settings = json!({ "filter_subjects": ["outbox.order.changed", "payments.received"] });
    let filters = expire_between_payments(newest().await?, settings).await?;
    // A server that has no fault in its filtered purge is spared the deletion of each message.
    let has_filter = filters.iter().any(|filter| filter == "outbox.>");
    assert_eq!(has_filter, Pair::newest()?.nats_version()? >= (2, 14, 7), "{filters:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_server_does_not_get_a_purge_with_a_filter() -> Result<()> {
    let filters = expire_between_payments(oldest().await?, json!({})).await?;
    ensure!(!filters.is_empty() && filters.iter().all(|filter| filter == ""), "{filters:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_may_not_list_consumers_removes_nothing_and_says_so() -> Result<()> {
    let mut rig = with_user_on(&Pair::newest()?, "publish: { deny: [\"$JS.API.CONSUMER.LIST.>\"] }").await?;
    expire_at_once(&mut rig)?;
    found_warning(&rig, "the cleanup removes no events and no rows", "CONSUMER.LIST.OUTBOX").await?;
    rig.set("retention.keep", "0s")?;
    rig.start_relay()?;
    commit(&rig, "order", 2).await?;
    until_journaled(&rig, 2).await?;
    until_status_says(&rig, "the cleanup has failed: could not list the consumers").await?;
    // The command runs a whole round after the events have expired.
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    let refused = run_cli(&rig, &["retention", "--yes"]).await?;
    ensure!(refused.code != 0 && refused.err.contains("CONSUMER.LIST"), "{}{}", refused.out, refused.err);
    until_stored(&rig, &[1, 2]).await?;
    until_true(&rig, "(SELECT count(*) = 2 FROM outbox)").await?;

    rig.nats.reload(&users("publish: \">\"")).await?;
    rig.start_relay()?;
    until_stored(&rig, &[]).await
}

/// Lets three events expire in a stream without other publishers. The relay has the manual's permissions, with these
/// for removing messages.
async fn expire_with(pair: &Pair, removals: &[&str], deny_delete: bool, kept: &[u64]) -> Result<()> {
    let mut subjects = ["outbox.>", "$JS.API.INFO", "$JS.API.STREAM.NAMES"].map(String::from).to_vec();
    let requests = ["STREAM.INFO", "STREAM.MSG.GET", "CONSUMER.CREATE", "CONSUMER.LIST"];
    subjects.extend(requests.iter().chain(removals).map(|request| format!("$JS.API.{request}.{STREAM}")));
    subjects.extend(["MSG.NEXT", "DELETE"].map(|request| format!("$JS.API.CONSUMER.{request}.{STREAM}.>")));
    let mut rig = with_user_on(pair, &format!("publish: {subjects:?}, subscribe: \"_INBOX.>\"")).await?;
    edit_stream(&rig.nats.url(), |config| config.deny_delete = deny_delete).await?;
    expire_at_once(&mut rig)?;
    rig.start_relay()?;
    commit(&rig, "order", 3).await?;
    until_true(&rig, "NOT EXISTS (SELECT FROM outbox)").await?;
    until_stored(&rig, kept).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    ensure!(!rig.log().contains("the outbox is not cleaned up"), "{}", rig.log());
    let round = run_cli(&rig, &["retention", "--yes"]).await?;
    let printed = round.out + &round.err;
    ensure!(round.code == 0 && !printed.contains("old events stay"), "{printed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_permissions_suffice() -> Result<()> {
    for pair in [Pair::oldest()?, Pair::newest()?] {
        expire_with(&pair, &["STREAM.PURGE", "STREAM.MSG.DELETE"], false, &[]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_server_does_not_need_to_allow_deletions() -> Result<()> {
    expire_with(&Pair::oldest()?, &["STREAM.PURGE"], false, &[3]).await?;
    expire_with(&Pair::oldest()?, &["STREAM.PURGE", "STREAM.MSG.DELETE"], true, &[3]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_a_listing_that_gets_no_response() -> Result<()> {
    let mut options = waljet_integration::options(&Pair::newest()?)?;
    options.nats.extra = format!("mappings {{ \"$JS.API.CONSUMER.LIST.{STREAM}\": nowhere }}");
    let mut rig = Rig::start(options).await?;
    expire_at_once(&mut rig)?;
    rig.up().await?;
    commit(&rig, "order", 2).await?;
    until_status_says(&rig, "the cleanup has failed: could not list the consumers").await?;
    until_stored(&rig, &[1, 2]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_needs_only_young_events_does_not_stop_the_command() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("retention.stream", "true")?;
    rig.set("retention.keep", "1h")?;
    rig.up().await?;
    consumer(&rig, json!({ "durable_name": "crm" })).await?;
    commit(&rig, "order", 2).await?;
    until_journaled(&rig, 2).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    let round = run_cli(&rig, &["retention", "--yes"]).await?;
    ensure!(round.code == 0, "{}{}", round.out, round.err);
    until_stored(&rig, &[1, 2]).await
}

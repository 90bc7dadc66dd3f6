//! A stream that the relay shares with other relays and other publishers.

use std::collections::HashSet;

use anyhow::{Context as _, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use futures_util::StreamExt;
use serde_json::Value;
use waljet_integration::{
    LIMIT, broker, edit_stream, fails, found, insert, messages, newest, oldest, repair, rig, run_cli, slot_free,
    sql_on, status, stored, stream_config, until_true,
};
use waljet_testbed::{Rig, STREAM, wait_for};

use crate::common::dead_letters::{does, wait_for_dead_letters};

/// Returns the settings of a stream for `outbox.>` and other subjects.
fn shared_stream(allow_batch_publish: bool) -> Config {
    let subjects = ["outbox.>", "billing.>", "shipping.>"].map(str::to_owned).to_vec();
    Config { subjects, allow_batch_publish, ..stream_config("") }
}

/// Publishes a message with an id, as another service would.
async fn publish(rig: &Rig, subject: &str, id: &str) -> Result<()> {
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Msg-Id", id);
    broker(rig).await?.publish_with_headers(subject.to_owned(), headers, "{}".into()).await?.await?;
    Ok(())
}

/// Returns the versions of the stored events whose subjects begin with `prefix`.
async fn versions(rig: &Rig, prefix: &str) -> Result<Vec<u64>> {
    let all = messages(rig).await?.into_iter().filter(|message| message.subject.starts_with(prefix));
    all.map(|message| serde_json::from_slice::<Value>(&message.payload)?["version"].as_u64().context("no version"))
        .collect()
}

/// Starts a PostgreSQL cluster with another system identifier, whose relay publishes to the broker of `first`.
async fn other_cluster(first: &Rig) -> Result<Rig> {
    let mut other = rig(|options| options.postgres.fresh_initdb = true).await?;
    other.use_broker(&first.nats.url())?;
    Ok(other)
}

async fn relays_share_the_stream(first: Rig, allow_batch_publish: bool) -> Result<()> {
    broker(&first).await?.create_stream(shared_stream(allow_batch_publish)).await?;
    // The third server has the system identifier of the first one, so that their positions look comparable.
    let (second, mut third) = (other_cluster(&first).await?, newest().await?);
    third.use_broker(&first.nats.url())?;
    third.set("postgres.source", "poll")?;
    let (mut rigs, prefixes, mut total) = ([first, second, third], ["outbox", "billing", "shipping"], 0);
    for version in 1..=2 {
        // Each relay starts while the stream ends with an event of another one.
        for (rig, prefix) in rigs.iter_mut().zip(prefixes) {
            if version == 1 {
                rig.set("route.subject", &format!("{prefix}.{{event_type}}"))?;
                rig.set_raw("publisher.shared", "true")?;
                rig.up().await?;
            } else if rig.polls() {
                rig.relay()?.terminate(LIMIT)?;
                rig.start_relay()?;
            } else {
                rig.relay()?.kill()?;
                rig.start_relay()?;
            }
            insert(rig, version..=version).await?;
            total += 1;
            stored(rig, total).await?;
        }
    }
    for (rig, prefix) in rigs.iter().zip(prefixes) {
        assert_eq!(versions(&rigs[0], prefix).await?, [1, 2], "{prefix}");
        let checked = run_cli(rig, &["check"]).await?;
        ensure!(checked.code == 0, "{prefix}: {}", checked.out);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn relays_of_several_servers_share_a_stream() -> Result<()> {
    relays_share_the_stream(newest().await?, false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_another_cluster_on_the_same_subjects_are_reported_before_anything_is_created() -> Result<()> {
    const CODE: &str = "stream-not-of-this-database";
    let mut first = newest().await?;
    first.up().await?;
    insert(&first, 1..=1).await?;
    stored(&first, 1).await?;
    publish(&first, "outbox.other", "later").await?;
    let second = other_cluster(&first).await?;
    sql_on(&second, include_str!("../../../../migrations/0001_outbox.up.sql")).await?;

    let detected = run_cli(&second, &["config", "detect"]).await?;
    ensure!(
        detected.code == 0 && detected.err.contains(CODE) && detected.out.contains("would not start"),
        "{}",
        detected.err
    );
    ensure!(detected.out.contains("shared = true") && detected.err.contains("in commit order"), "{}", detected.err);
    found(&second, CODE).await?.says(&["another PostgreSQL cluster", "stream \"OUTBOX\"", "outbox.>"]);
    fails(&second, &["init", "--backfill"], 4, CODE).await?;
    until_true(&second, "NOT EXISTS (SELECT FROM pg_publication) AND NOT EXISTS (SELECT FROM pg_replication_slots)")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn changing_the_subjects_after_a_crash_causes_neither_a_gap_nor_a_repeat() -> Result<()> {
    let mut rig = newest().await?;
    // The broker has forgotten the ids by the time that the relay has restarted.
    let duplicate_window = std::time::Duration::from_millis(100);
    broker(&rig).await?.create_stream(Config { duplicate_window, ..shared_stream(false) }).await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.set("checkpoint.interval", "1m")?;
    rig.start_relay()?;
    for version in 2..=4 {
        insert(&rig, version..=version).await?;
        stored(&rig, version.into()).await?;
    }
    rig.relay()?.kill()?;
    slot_free(&rig).await?;
    publish(&rig, "shipping.sent", "foreign").await?;

    rig.set("route.subject", "billing.{event_type}")?;
    rig.start_relay()?;
    insert(&rig, 5..=5).await?;
    wait_for("the new event", LIMIT, async || anyhow::Ok(versions(&rig, "billing").await?.contains(&5))).await?;
    assert_eq!((versions(&rig, "outbox").await?, versions(&rig, "billing").await?), (vec![1, 2, 3, 4], vec![5]));
    // Otherwise the events were confirmed before the crash, and the test has proven nothing.
    let has_skipped = async || anyhow::Ok(rig.log().contains("events that the stream held were skipped"));
    wait_for("the skipped events", LIMIT, has_skipped).await.with_context(|| rig.log())
}

/// Creates the stream, and an outbox whose ids are numbers.
async fn numbered_outbox(stream: Config) -> Result<Rig> {
    let mut rig = newest().await?;
    broker(&rig).await?.create_stream(stream).await?;
    let table = "CREATE TABLE outbox (id bigint PRIMARY KEY, aggregate_type text NOT NULL, aggregate_id text NOT NULL,
                                      event_type text NOT NULL, payload jsonb)";
    sql_on(&rig, table).await?;
    for column in ["headers", "tenant_id", "schema_version"] {
        rig.set(&format!("outbox.columns.{column}"), "")?;
    }
    rig.set_raw("publisher.shared", "true")?;
    Ok(rig)
}

/// Commits the events with these ids in one transaction, each with its own key.
async fn commit(rig: &Rig, first: u64, last: u64) -> Result<()> {
    let rows = format!("SELECT n, 'order', n, 'changed', '{{}}' FROM generate_series({first}, {last}) n");
    sql_on(rig, &format!("INSERT INTO outbox {rows}")).await
}

/// Requires that the events up to id `last` are stored once, except the `taken` ones, which are dead letters.
async fn only_taken_ids_are_dead_letters(rig: &Rig, last: u64, taken: &[u64]) -> Result<()> {
    wait_for_dead_letters(rig, taken.len() as u64, 0).await?;
    let expected: HashSet<String> = (1..=last).filter(|id| !taken.contains(id)).map(|id| id.to_string()).collect();
    let has_all = async || {
        let events =
            messages(rig).await?.into_iter().filter(|message| message.subject.as_str() == "outbox.order.changed");
        let ids = Vec::from_iter(events.filter_map(|event| Some(event.headers?.get("Nats-Msg-Id")?.to_string())));
        anyhow::Ok(ids.len() == expected.len() && HashSet::from_iter(ids) == expected)
    };
    wait_for("all other events", LIMIT, has_all).await.with_context(|| rig.log())?;
    let listed = run_cli(rig, &["dead-letters", "list"]).await?.out;
    ensure!(listed.matches("same-id").count() == taken.len(), "{listed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_whose_id_another_publisher_has_taken_is_a_dead_letter_in_each_mode() -> Result<()> {
    let mut rig = numbered_outbox(shared_stream(true)).await?;
    publish(&rig, "billing.paid", "3").await?;
    commit(&rig, 1, 10).await?;
    let backfill = run_cli(&rig, &["init", "--backfill"]).await?;
    ensure!(backfill.code == 3 && backfill.err.contains("1 dead letter"), "{}", backfill.err);
    let (mut last, mut taken) = (10, vec![3]);
    for mode in ["fast", "lanes", "serial"] {
        rig.set("publisher.mode", mode)?;
        rig.start_relay()?;
        rig.ready().await?;
        // The first id of a batch, one in its middle under one of the relay's subjects, and its last one.
        for (subject, offset) in [("billing.paid", 1), ("outbox.other", 5), ("billing.paid", 10)] {
            taken.push(last + offset);
            publish(&rig, subject, &(last + offset).to_string()).await?;
            commit(&rig, last + 1, last + 10).await?;
            last += 10;
            only_taken_ids_are_dead_letters(&rig, last, &taken).await.context(mode)?;
        }
        rig.relay()?.terminate(LIMIT)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_was_stored_under_another_id_is_not_published_again_after_a_lost_slot() -> Result<()> {
    let mut rig = numbered_outbox(shared_stream(false)).await?;
    let detected = run_cli(&rig, &["config", "detect"]).await?.out;
    ensure!(detected.contains("set id_prefix") && !detected.contains("id_prefix ="), "{detected}");
    rig.up().await?;
    publish(&rig, "billing.paid", "1").await?;
    commit(&rig, 1, 1).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    rig.ready().await?;
    does(&rig, &["edit", "1", "--set", "id=order-1", "--reason", "collision"]).await?;
    does(&rig, &["retry", "1"]).await?;
    wait_for_dead_letters(&rig, 0, 0).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await?;
    commit(&rig, 2, 2).await?;
    repair(&rig, &[]).await?;
    assert_eq!(messages(&rig).await?.len(), 3);
    let listed = run_cli(&rig, &["dead-letters", "list"]).await?.out;
    ensure!(!listed.contains("same-id"), "{listed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_messages_within_a_batch_hide_no_dropped_event_in_fast_mode() -> Result<()> {
    let mut rig = numbered_outbox(shared_stream(true)).await?;
    rig.up().await?;
    let taken = [300, 1_500, 2_900];
    for id in taken {
        publish(&rig, "billing.paid", &id.to_string()).await?;
    }
    let context = broker(&rig).await?;
    let traffic = async {
        loop {
            context.publish("billing.paid", "{}".into()).await?.await?;
        }
    };
    let events = async {
        commit(&rig, 1, 3_000).await?;
        wait_for_dead_letters(&rig, 3, 0).await
    };
    tokio::select! {
        failed = traffic => return failed,
        done = events => done?,
    }
    only_taken_ids_are_dead_letters(&rig, 3_000, &taken).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_message_on_the_relays_own_subjects_hides_no_dropped_event_in_fast_mode() -> Result<()> {
    let mut rig = numbered_outbox(shared_stream(true)).await?;
    rig.up().await?;
    rig.ready().await?;
    publish(&rig, "billing.paid", "1990").await?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let mut events = client.subscribe("outbox.order.changed").await?.skip(10);
    client.flush().await?;
    // While the first event is in flight, all others gather in one batch.
    rig.nats.freeze().await?;
    for (first, last) in [(1, 1), (2, 2_000)] {
        commit(&rig, first, last).await?;
        wait_for("the events", LIMIT, async || anyhow::Ok(status(&rig).await?["window"]["events"] == last)).await?;
    }
    rig.nats.thaw().await?;
    // This message takes the sequence that the dropped event leaves unused, so the batch looks complete.
    tokio::time::timeout(LIMIT, events.next()).await?;
    client.request("outbox.other", "{}".into()).await?;
    only_taken_ids_are_dead_letters(&rig, 2_000, &[1_990]).await
}

/// What the relay does while another publisher takes the ids.
#[derive(Clone, Copy, PartialEq)]
enum Meanwhile {
    Runs,
    IsStopped,
    LosesItsSlot,
}

async fn ids_that_consumed_messages_have_taken_are_dead_letters(
    (batches, mode): (bool, &str),
    relay: Meanwhile,
) -> Result<()> {
    let work_queue = Config { retention: RetentionPolicy::WorkQueue, ..shared_stream(batches) };
    let mut rig = numbered_outbox(work_queue).await?;
    sql_on(&rig, "ALTER TABLE outbox ADD seq bigint GENERATED ALWAYS AS IDENTITY").await?;
    rig.set("outbox.columns.sequence", "seq")?;
    rig.set("publisher.mode", mode)?;
    rig.up().await?;
    commit(&rig, 1, 1).await?;
    stored(&rig, 1).await?;
    ensure!(rig.log().contains("switching to lanes mode") == (batches && mode == "auto"), "{}", rig.log());
    if relay != Meanwhile::Runs {
        rig.relay()?.terminate(LIMIT)?;
    }
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    let consumer =
        stream.create_consumer(pull::Config { durable_name: Some("all".into()), ..Default::default() }).await?;
    let mut messages = consumer.messages().await?;
    for id in ["3", "4", "6"] {
        publish(&rig, "billing.paid", id).await?;
    }
    for _ in 0..4 {
        let message = messages.next().await.context("no message")??;
        message.double_ack().await.map_err(|error| anyhow::anyhow!(error))?;
    }
    stored(&rig, 0).await?;
    commit(&rig, 2, 7).await?;
    if relay == Meanwhile::LosesItsSlot {
        slot_free(&rig).await?;
        sql_on(&rig, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await?;
    }
    if relay != Meanwhile::Runs {
        rig.start_relay_with(&["run", "--catch-up"])?;
    }
    wait_for_dead_letters(&rig, 3, 0).await?;
    stored(&rig, 3).await?;
    // NATS still knows the id, and that is no evidence for the event.
    does(&rig, &["retry", "1"]).await?;
    wait_for("the retry", LIMIT, async || rig.log().contains("the retry of a dead letter failed")).await?;
    wait_for_dead_letters(&rig, 3, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_that_consumed_messages_have_taken_are_dead_letters_in_fast_mode() -> Result<()> {
    ids_that_consumed_messages_have_taken_are_dead_letters((true, "fast"), Meanwhile::Runs).await?;
    ids_that_consumed_messages_have_taken_are_dead_letters((true, "fast"), Meanwhile::IsStopped).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_that_consumed_messages_have_taken_are_dead_letters_in_lanes_mode() -> Result<()> {
    ids_that_consumed_messages_have_taken_are_dead_letters((false, "auto"), Meanwhile::Runs).await?;
    ids_that_consumed_messages_have_taken_are_dead_letters((false, "auto"), Meanwhile::IsStopped).await?;
    ids_that_consumed_messages_have_taken_are_dead_letters((true, "auto"), Meanwhile::IsStopped).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_that_consumed_messages_have_taken_are_dead_letters_in_a_catch_up() -> Result<()> {
    ids_that_consumed_messages_have_taken_are_dead_letters((false, "auto"), Meanwhile::LosesItsSlot).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_relay_notices_when_batches_are_enabled_or_disabled() -> Result<()> {
    let mut rig = numbered_outbox(shared_stream(false)).await?;
    rig.up().await?;
    for (id, (batches, mode)) in (1..).zip([(true, "fast"), (false, "lanes"), (true, "fast")]) {
        edit_stream(&rig.nats.url(), |config| config.allow_batch_publish = batches).await?;
        wait_for(mode, LIMIT, async || anyhow::Ok(status(&rig).await?["sink"]["mode"] == mode)).await?;
        commit(&rig, id, id).await?;
        stored(&rig, id).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_messages_change_nothing_in_each_mode_that_auto_chooses_for_a_shared_stream() -> Result<()> {
    let (mut rig, mut total) = (numbered_outbox(stream_config("outbox.>")).await?, 0);
    rig.init().await?;
    for (key, batches, mode) in [("aggregate_id", false, "lanes"), ("id", false, "serial"), ("id", true, "fast")] {
        edit_stream(&rig.nats.url(), |config| config.allow_batch_publish = batches).await?;
        rig.set("outbox.columns.aggregate_id", key)?;
        let checked = run_cli(&rig, &["check"]).await?.out;
        ensure!(checked.contains(&format!("auto is {mode}")), "{checked}");
        rig.start_relay()?;
        for _ in 0..2 {
            publish(&rig, "outbox.other", &format!("foreign-{total}")).await?;
            commit(&rig, total + 1, total + 300).await?;
            total += 301;
            stored(&rig, total).await?;
        }
        assert_eq!(status(&rig).await?["sink"]["mode"], mode);
        ensure!(rig.relay()?.terminate(LIMIT)?.0.success(), "{}", rig.log());
        let log = rig.log();
        ensure!(!log.contains("publishing failed") && !log.contains("another publisher writes"), "{log}");
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn relays_of_several_servers_share_a_stream_in_fast_mode() -> Result<()> {
        relays_share_the_stream(newest().await?, true).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn relays_of_several_servers_share_a_stream_of_the_oldest_server() -> Result<()> {
        relays_share_the_stream(oldest().await?, false).await
    }
}

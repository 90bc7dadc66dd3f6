//! Durable consumers of ordinary NATS clients after the loss of the store, and what `waljet repair` says at its end.

use anyhow::{Context, Result, anyhow, bail, ensure};
use async_nats::jetstream::consumer::{Config, DeliverPolicy, PullConsumer};
use async_nats::jetstream::stream;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use tokio::time::timeout;
use waljet_integration::{
    LIMIT, broker, edit_stream, found, jetstream_at, newest, not_ready, oldest, options, repair, run_cli, slot_free,
    sql_on, stream_config, until_true,
};
use waljet_testbed::{JetStream, Nats, NatsCluster, NatsOptions, Pair, PortLease, Rig, STREAM, wait_for};

use super::losses::{lose_disk, until_journaled};
use crate::common::permissions::{users, with_user_on};

/// A pull consumer of every second event, with some settings of its own.
fn billing() -> Config {
    Config {
        durable_name: Some("billing".to_owned()),
        description: Some("Zoë's invoices".to_owned()),
        filter_subject: "outbox.order.>".to_owned(),
        max_waiting: 7,
        ..Config::default()
    }
}

fn named(name: &str, deliver_policy: DeliverPolicy) -> Config {
    Config { durable_name: Some(name.to_owned()), deliver_policy, ..billing() }
}

/// The call that a service makes at each start. NATS rejects it if an existing consumer is incompatible.
async fn set_up(rig: &Rig, config: Config) -> Result<()> {
    broker(rig).await?.get_stream(STREAM).await?.create_consumer(config).await?;
    Ok(())
}

/// Receives messages, acknowledges all but the one at `unacknowledged`, and returns their sequences.
async fn receive(rig: &Rig, name: &str, count: usize, unacknowledged: Option<u64>) -> Result<Vec<u64>> {
    let consumer: PullConsumer = broker(rig).await?.get_consumer_from_stream(name, STREAM).await?;
    let (mut batch, mut sequences) = (consumer.batch().max_messages(count).expires(LIMIT).messages().await?, vec![]);
    while let Some(message) = batch.next().await {
        let message = message.map_err(|error| anyhow!(error))?;
        let sequence = message.info().map_err(|error| anyhow!(error))?.stream_sequence;
        if unacknowledged != Some(sequence) {
            message.double_ack().await.map_err(|error| anyhow!(error))?;
        }
        sequences.push(sequence);
    }
    Ok(sequences)
}

/// Commits ten events, of which those at odd sequences are orders.
async fn commit_ten(rig: &Rig) -> Result<()> {
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type)
        SELECT (ARRAY['parcel', 'order'])[n % 2 + 1], '1', 'changed' FROM generate_series(1, 10) n";
    sql_on(rig, sql).await
}

/// Waits until the record of the present stream meets a JSON path predicate.
pub(super) async fn until_recorded(rig: &Rig, predicate: &str) -> Result<()> {
    let condition = format!(
        "EXISTS (SELECT FROM waljet.journal, waljet.checkpoint c, CAST(durable_consumers AS jsonb) record
            WHERE record ->> 'stream_created' = c.stream_created AND record @@ '{predicate}')"
    );
    until_true(rig, &condition).await.with_context(|| rig.log())
}

async fn stop(rig: &mut Rig) -> Result<()> {
    if rig.relay()?.ended()?.is_none() {
        rig.relay()?.terminate(LIMIT)?;
    }
    slot_free(rig).await
}

#[derive(Clone, Copy, Debug)]
enum Rebuild {
    Repair,
    RepairAfterInitAndSetup,
    CatchUp,
    Serve,
}

#[tokio::test(flavor = "multi_thread")]
async fn each_rebuild_restores_the_consumers_at_their_oldest_unacknowledged_message() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("dispatch.listen", "off")?;
    rig.set("deliver.listen", "off")?;
    rig.up().await?;
    let push =
        Config { deliver_subject: Some("audit".to_owned()), max_waiting: 0, ..named("audit", DeliverPolicy::All) };
    let later = named("later", DeliverPolicy::ByStartSequence { start_sequence: 1000 });
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    let mut settings = Vec::new();
    for config in [billing(), push, later] {
        settings.push((config.clone(), stream.create_consumer(config).await?.cached_info().config.clone()));
    }
    let rebuilds = [Rebuild::Repair, Rebuild::RepairAfterInitAndSetup, Rebuild::CatchUp, Rebuild::Serve];
    for (rebuild, before) in rebuilds.into_iter().zip((0..).step_by(10)) {
        println!("{rebuild:?}");
        commit_ten(&rig).await?;
        let orders = [1, 3, 5, 7, 9].map(|sequence| before + sequence);
        assert_eq!(receive(&rig, "billing", 5, Some(orders[3])).await?, orders);
        until_journaled(&rig, before + 10).await?;
        until_recorded(&rig, &format!("$.consumers.billing.ack_floor >= {}", orders[2])).await?;
        lose_disk(&rig.nats).await?;
        let reason = not_ready(&rig, "[stream-missing]", LIMIT).await?;
        ensure!(reason.contains("has lost the stream: waljet repair"), "{reason}");
        match rebuild {
            Rebuild::Repair => {
                let hint = found(&rig, "stream-missing").await?.hints(&["waljet repair"]).hint;
                ensure!(!hint.contains("init"), "{hint}");
                stop(&mut rig).await?;
                let done = run_cli(&rig, &["repair", "--yes"]).await?;
                let restored = done.out.lines().filter(|line| line.starts_with("restored")).count();
                ensure!(restored == 3 && done.err.contains("repaired: "), "{}{}", done.out, done.err);
                rig.start_relay()?;
            }
            Rebuild::RepairAfterInitAndSetup => {
                // The relay sees the new stream and its one consumer, and must keep the record of the lost stream.
                run_cli(&rig, &["init"]).await?;
                set_up(&rig, billing()).await?;
                assert_eq!(rig.relay()?.wait(LIMIT)?.code(), Some(4));
                repair(&rig, &[]).await?;
                rig.start_relay()?;
            }
            Rebuild::CatchUp => {
                stop(&mut rig).await?;
                run_cli(&rig, &["init"]).await?;
                rig.start_relay_with(&["run", "--catch-up"])?;
            }
            Rebuild::Serve => {
                stop(&mut rig).await?;
                rig.start_relay_with(&["serve"])?;
            }
        }
        until_journaled(&rig, before + 10).await?;
        let stream = broker(&rig).await?.get_stream(STREAM).await?;
        for (config, applied) in &settings {
            let name = config.durable_name.as_deref().unwrap_or_default();
            assert_eq!(&stream.consumer_info(name).await?.config, applied);
            set_up(&rig, config.clone()).await?;
        }
        assert_eq!(receive(&rig, "billing", 2, None).await?, orders[3..]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_an_interrupted_repair_has_placed_moves_again_if_the_events_get_new_sequences() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    set_up(&rig, billing()).await?;
    commit_ten(&rig).await?;
    receive(&rig, "billing", 3, None).await?;
    until_journaled(&rig, 10).await?;
    until_recorded(&rig, "$.consumers.billing.ack_floor >= 5").await?;
    stop(&mut rig).await?;
    lose_disk(&rig.nats).await?;

    // This is what a repair leaves if it is killed before the refill. Then another publisher takes sequence 1.
    run_cli(&rig, &["init"]).await?;
    set_up(&rig, billing()).await?;
    let jetstream = broker(&rig).await?;
    let reset: Value = jetstream.request(format!("CONSUMER.RESET.{STREAM}.billing"), &json!({ "seq": 6 })).await?;
    ensure!(reset["error"].is_null(), "{reset}");
    jetstream.publish("outbox.other", "{}".into()).await?.await?;

    let done = run_cli(&rig, &["repair", "--yes"]).await?;
    ensure!(done.code == 0 && !done.out.contains("not restored"), "{}{}", done.out, done.err);
    assert_eq!(receive(&rig, "billing", 2, None).await?, [8, 10]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn on_an_old_server_the_printed_change_lets_a_service_continue() -> Result<()> {
    let mut rig = oldest().await?;
    rig.up().await?;
    set_up(&rig, billing()).await?;
    commit_ten(&rig).await?;
    assert_eq!(receive(&rig, "billing", 3, None).await?, [1, 3, 5]);
    until_journaled(&rig, 10).await?;
    until_recorded(&rig, "$.consumers.billing.ack_floor >= 5").await?;
    stop(&mut rig).await?;
    lose_disk(&rig.nats).await?;

    let done = run_cli(&rig, &["repair", "--yes"]).await?;
    let is_complete =
        ["incomplete", "cannot set a consumer's position", "\"max_waiting\":7", "nats consumer rm OUTBOX billing"];
    ensure!(done.code == 3 && is_complete.iter().all(|part| done.out.contains(part)), "{}{}", done.out, done.err);
    assert_eq!(broker(&rig).await?.get_stream(STREAM).await?.cached_info().state.consumer_count, 0);
    let (_, rest) = done.out.split_once("\"by_start_sequence\" and opt_start_seq ").context(done.out.clone())?;
    let start_sequence = rest.split(' ').next().unwrap_or_default().parse()?;
    set_up(&rig, named("billing", DeliverPolicy::ByStartSequence { start_sequence })).await?;
    assert_eq!(receive(&rig, "billing", 2, None).await?, [7, 9]);
    let again = run_cli(&rig, &["repair"]).await?.out;
    ensure!(again.contains("nothing to repair") && !again.contains("billing"), "{again}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_listing_does_not_stop_the_relay_and_an_idle_relay_writes_no_record() -> Result<()> {
    let mut rig = with_user_on(&Pair::newest()?, "publish: { deny: [\"$JS.API.CONSUMER.LIST.>\"] }").await?;
    set_up(&rig, billing()).await?;
    rig.start_relay()?;
    let has_warned = async || anyhow::Ok(rig.log().contains("durable consumers are not recorded"));
    wait_for("the warning", LIMIT, has_warned).await.with_context(|| rig.log())?;
    commit_ten(&rig).await?;
    until_journaled(&rig, 10).await?;
    stop(&mut rig).await?;

    rig.nats.reload(&users("publish: \">\"")).await?;
    let count_writes = "CREATE SEQUENCE writes;
        CREATE FUNCTION count_write() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN PERFORM nextval('public.writes'); RETURN NULL; END $$;
        CREATE TRIGGER count_write AFTER UPDATE OF durable_consumers ON waljet.journal EXECUTE FUNCTION count_write()";
    sql_on(&rig, count_writes).await?;
    rig.start_relay()?;
    until_recorded(&rig, "exists($.consumers.billing)").await?;
    // The third listing shows that the relay has finished with the first two, of which only the first writes.
    stop(&mut rig).await?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let listings = client.subscribe(format!("$JS.API.CONSUMER.LIST.{STREAM}")).await?;
    rig.start_relay()?;
    timeout(LIMIT, listings.take(3).count()).await?;
    until_true(&rig, "(SELECT last_value = 2 FROM writes)").await
}

/// What is wrong in addition to the lost store.
#[derive(Clone, Copy, Debug)]
enum Complication {
    None,
    DeliverPolicyNew,
    ResetDenied,
    NoRecord,
    DroppedRows,
    DeadLetter,
    NoRefill,
}

const NEEDS_CHANGE: &str = "incomplete (some durable consumers need a change in their service): make the changes";
const NO_RECORD: &str = "incomplete (durable consumers without a record are not restored)";

/// Each row has a part of the dry run, a part of the report, and the beginning of the final line.
const FINAL_LINES: [(Complication, &str, &str, &str); 7] = [
    (Complication::None, "to restore", "restored", "repaired: "),
    (Complication::DeliverPolicyNew, "deliver policy \"new\"", "opt_start_seq 11", NEEDS_CHANGE),
    (Complication::DroppedRows, " 5 rows of the outbox", "restored", "repaired: "),
    (Complication::DeadLetter, "to restore", "waljet dead-letters list", "incomplete (dead letters hold back"),
    (Complication::ResetDenied, "to restore", "CONSUMER.RESET", NEEDS_CHANGE),
    (Complication::NoRecord, "has not recorded any", "waljet seek", NO_RECORD),
    (Complication::NoRefill, "up to 15 messages", "deliver_policy \"all\"", NEEDS_CHANGE),
];

#[tokio::test(flavor = "multi_thread")]
async fn the_final_line_says_repaired_only_if_nothing_is_left_to_do() -> Result<()> {
    let mut rig = with_user_on(&Pair::newest()?, "publish: \">\"").await?;
    rig.start_relay()?;
    commit_ten(&rig).await?;
    until_journaled(&rig, 10).await?;
    for (complication, in_plan, in_report, final_line) in FINAL_LINES {
        println!("{complication:?}");
        set_up(&rig, billing()).await?;
        match complication {
            Complication::DeliverPolicyNew => set_up(&rig, named("ticker", DeliverPolicy::New)).await?,
            Complication::ResetDenied => {
                rig.nats.reload(&users("publish: { deny: [\"$JS.API.CONSUMER.RESET.>\"] }")).await?;
            }
            Complication::NoRefill => {
                stop(&mut rig).await?;
                rig.init().await?;
                edit_stream(&rig.nats.url(), |config| config.max_messages_per_subject = 100).await?;
                rig.start_relay()?;
                until_true(&rig, "(SELECT stream LIKE '% (record)' FROM waljet.journal)").await?;
            }
            _ => {}
        }
        // A consumer that has acknowledged nothing needs no position.
        if matches!(complication, Complication::ResetDenied | Complication::NoRefill) {
            let [sequence] = receive(&rig, "billing", 1, None).await?[..] else { bail!("billing has no message") };
            until_recorded(&rig, &format!("$.consumers.billing.ack_floor >= {sequence}")).await?;
        }
        let last = if matches!(complication, Complication::DeliverPolicyNew) { "ticker" } else { "billing" };
        until_recorded(&rig, &format!("exists($.consumers.{last})")).await?;
        stop(&mut rig).await?;
        lose_disk(&rig.nats).await?;
        match complication {
            Complication::NoRecord => sql_on(&rig, "UPDATE waljet.journal SET durable_consumers = NULL").await?,
            Complication::DroppedRows => {
                rig.set_raw("route.rules", "[{ aggregate_type = 'noise', drop = true }]")?;
                let rows = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type)
                    SELECT (ARRAY['noise', 'order'])[n % 2 + 1], '1', 'changed' FROM generate_series(1, 10) n";
                sql_on(&rig, rows).await?;
            }
            Complication::DeadLetter => {
                let row = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
                    VALUES ('order', '2', 'changed', '{\"a b\": \"c\"}')";
                sql_on(&rig, row).await?;
            }
            _ => {}
        }
        let plan = run_cli(&rig, &["repair"]).await?;
        ensure!(plan.code == 4 && plan.out.contains(in_plan), "{}{}", plan.out, plan.err);
        let done = run_cli(&rig, &["repair", "--yes"]).await?;
        let is_honest = done.err.lines().last().is_some_and(|line| line.starts_with(final_line));
        let code = if [NEEDS_CHANGE, NO_RECORD].contains(&final_line) { 3 } else { 0 };
        ensure!(done.code == code && is_honest && done.out.contains(in_report), "{}{}", done.out, done.err);

        // A second look must not find a clean slate while a listed consumer or event is still waiting.
        let again: Value = serde_json::from_str(&run_cli(&rig, &["repair", "--json"]).await?.out)?;
        let is_still_recorded = matches!(complication, Complication::DeliverPolicyNew | Complication::ResetDenied);
        assert_eq!(again["durable_consumers"].is_array(), is_still_recorded, "{again}");
        if final_line == NEEDS_CHANGE {
            let stream = broker(&rig).await?.get_stream(STREAM).await?;
            ensure!(stream.consumer_info(last).await.is_err(), "the repair has created {last}");
        }
        rig.start_relay()?;
        rig.ready().await?;
        match complication {
            Complication::ResetDenied => rig.nats.reload(&users("publish: \">\"")).await?,
            Complication::DeadLetter => {
                // Without a relay, the discarded dead letter stays open.
                stop(&mut rig).await?;
                let discarded = run_cli(&rig, &["dead-letters", "discard", "1", "--reason", "test", "--yes"]).await?;
                ensure!(discarded.code == 0, "{}", discarded.err);
                let report = run_cli(&rig, &["repair"]).await?.out;
                ensure!(!report.contains("held back"), "{report}");
                rig.start_relay()?;
                rig.ready().await?;
            }
            _ => {}
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_usual_setup_call_works_after_a_seek_or_the_seek_warns() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    commit_ten(&rig).await?;
    until_journaled(&rig, 10).await?;
    set_up(&rig, named("ticker", DeliverPolicy::New)).await?;
    let usual = |name: &str, policy| Config { max_waiting: 0, ..named(name, policy) };
    for (name, policy, warns) in [("billing", DeliverPolicy::All, false), ("ticker", DeliverPolicy::New, true)] {
        let moved = run_cli(&rig, &["seek", "--time", "1h", "--consumer", name, "--yes"]).await?;
        ensure!(moved.code == 0 && moved.err.contains("now has deliver_policy") == warns, "{}", moved.err);
        assert_eq!(set_up(&rig, usual(name, policy)).await.is_err(), warns);
    }
    let created = run_cli(&rig, &["seek", "--time", "0s", "--consumer", "late"]).await?;
    ensure!(created.code == 0 && !created.err.contains("warning"), "{}", created.err);
    set_up(&rig, usual("late", DeliverPolicy::All)).await?;
    commit_ten(&rig).await?;
    assert_eq!(receive(&rig, "late", 1, None).await?, [11]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_refill_of_a_shared_stream_says_that_the_messages_of_an_earlier_relay_are_lost() -> Result<()> {
    let mut rig = newest().await?;
    let jetstream = broker(&rig).await?;
    jetstream.create_stream(stream::Config { allow_batch_publish: true, ..stream_config("outbox.>") }).await?;
    jetstream.publish("outbox.order.created", "from the poller".into()).await?.await?;
    rig.set_raw("publisher.shared", "true")?;
    rig.up().await?;
    commit_ten(&rig).await?;
    until_journaled(&rig, 11).await?;
    stop(&mut rig).await?;
    lose_disk(&rig.nats).await?;

    let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
    assert_eq!((repaired.code, rig.stored().await?), (0, 10), "{}", repaired.err);
    ensure!(repaired.out.contains("a relay that you used before"), "{}", repaired.out);
    ensure!(!repaired.out.contains("new sequences"), "expected a refill:\n{}", repaired.out);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_that_gets_no_response_is_sent_again() -> Result<()> {
    let mut rig = with_user_on(&Pair::newest()?, "publish: \">\"").await?;
    set_up(&rig, billing()).await?;
    rig.start_relay()?;
    commit_ten(&rig).await?;
    receive(&rig, "billing", 3, None).await?;
    until_journaled(&rig, 10).await?;
    until_recorded(&rig, "$.consumers.billing.ack_floor >= 5").await?;
    stop(&mut rig).await?;
    lose_disk(&rig.nats).await?;

    // The requests go to this test instead of the consumer, until it has received the first one.
    let (accounts, reset) = (users("publish: \">\""), format!("$JS.API.CONSUMER.RESET.{STREAM}.billing"));
    let mapped_to = |subject: &str| format!("{accounts}\nmappings {{ {reset:?}: {subject:?} }}");
    rig.nats.reload(&mapped_to("lost")).await?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let mut lost = client.subscribe("lost").await?;
    let mut deletions = client.subscribe(format!("$JS.API.CONSUMER.DELETE.{STREAM}.*")).await?;
    client.flush().await?;
    let lose_first = async {
        timeout(LIMIT, lost.next()).await?;
        // A reload does not remove a mapping.
        rig.nats.reload(&mapped_to(&reset)).await
    };
    tokio::try_join!(repair(&rig, &[]), lose_first)?;
    client.publish(format!("$JS.API.CONSUMER.DELETE.{STREAM}.end"), "".into()).await?;
    while let Some(deletion) = timeout(LIMIT, deletions.next()).await?.filter(|one| !one.subject.ends_with(".end")) {
        ensure!(!deletion.subject.ends_with(".billing"), "the repair has deleted the consumer and started again");
    }
    assert_eq!(receive(&rig, "billing", 2, None).await?, [7, 9]);
    Ok(())
}

/// Returns how often the leaf node's connection was closed until the relay had recorded all consumers.
async fn record_through_leaf_node(count: usize, description: &str) -> Result<usize> {
    let (pair, port) = (Pair::newest()?, PortLease::take()?);
    let mut options = options(&pair)?;
    options.nats.extra = format!("max_payload: 64KB\nleafnodes {{ listen: \"127.0.0.1:{}\" }}", port.port());
    options.nats.jetstream = Some(JetStream { extra: "domain: hub".into(), ..JetStream::default() });
    let mut rig = Rig::start(options).await?;
    rig.set("nats.domain", "hub")?;
    rig.init().await?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    for number in 0..count {
        let config = named(&format!("service-{number}"), DeliverPolicy::All);
        stream.create_consumer(Config { description: Some(description.to_owned()), ..config }).await?;
    }
    let extra =
        format!("max_payload: 64KB\nleafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{}\" }}] }}", port.port());
    let leaf =
        Nats::start(NatsOptions { jetstream: None, extra, name: "leaf".into(), ..NatsOptions::new(&pair) }).await?;
    rig.set("nats.url", &leaf.url())?;
    rig.start_relay()?;
    let keys = "waljet.journal, jsonb_object_keys(durable_consumers::jsonb -> 'consumers')";
    until_true(&rig, &format!("(SELECT count(*) = {count} FROM {keys})")).await.with_context(|| rig.log())?;
    Ok(leaf.log().matches("Leafnode connection closed").count())
}

#[tokio::test(flavor = "multi_thread")]
async fn many_consumers_are_listed_without_closing_a_leaf_connection() -> Result<()> {
    assert_eq!(record_through_leaf_node(120, "Handles the orders of one region").await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unusually_large_consumers_close_a_leaf_connection_only_once() -> Result<()> {
    assert_eq!(record_through_leaf_node(20, &"x".repeat(4000)).await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_whose_server_is_down_is_reported_beside_the_others() -> Result<()> {
    let (mut rig, cluster) = tokio::try_join!(newest(), NatsCluster::start(NatsOptions::new(&Pair::newest()?), 3))?;
    rig.use_broker(&cluster.url())?;
    rig.set_raw("nats.replicas", "3")?;
    rig.init().await?;
    let stream = jetstream_at(&cluster.url()).await?.get_stream(STREAM).await?;
    stream.create_consumer(named("shipping", DeliverPolicy::All)).await?;
    let consumer = stream.create_consumer(Config { num_replicas: 1, ..billing() }).await?;
    let server = consumer.cached_info().cluster.as_ref().and_then(|cluster| cluster.leader.as_deref());
    server.and_then(|name| cluster.node(name)).context("the consumer has no server")?.stop().await?;
    let is_reported = async || {
        let listed = run_cli(&rig, &["consumers", "list"]).await?;
        let has_other = listed.out.contains("shipping");
        anyhow::Ok(has_other && (listed.out + &listed.err).contains("state of consumer \"billing\" of stream"))
    };
    wait_for("the report", LIMIT, is_reported).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_gets_a_thousand_consumers_back() -> Result<()> {
        let (mut rig, cluster) = tokio::try_join!(newest(), NatsCluster::start(NatsOptions::new(&Pair::newest()?), 3))?;
        rig.use_broker(&cluster.url())?;
        rig.set_raw("nats.replicas", "3")?;
        rig.up().await?;
        commit_ten(&rig).await?;
        until_true(&rig, "(SELECT stream_sequence = 10 FROM waljet.checkpoint)").await?;
        let mut jetstream = jetstream_at(&cluster.url()).await?;
        jetstream.set_timeout(LIMIT);
        let stream = jetstream.get_stream(STREAM).await?;
        let start_at_five = async |number: u32| {
            let name = format!("service-{number}");
            stream.create_consumer(named(&name, DeliverPolicy::All)).await?;
            let subject = format!("CONSUMER.RESET.{STREAM}.{name}");
            let is_moved = async || {
                let reset = jetstream.request::<_, _, Value>(subject.clone(), &json!({ "seq": 5 })).await;
                reset.is_ok_and(|reset| reset["error"].is_null())
            };
            while !timeout(std::time::Duration::from_secs(1), is_moved()).await.unwrap_or(false) {}
            anyhow::Ok(())
        };
        let all = futures_util::stream::iter(0..1000).map(|number| timeout(LIMIT, start_at_five(number)));
        all.buffer_unordered(16).map(|created| created?).try_collect::<()>().await?;
        let condition = "(SELECT count(*) = 1000 FROM waljet.journal,
            jsonb_path_query(durable_consumers::jsonb, '$.consumers.* ? (@.ack_floor == 4)'))";
        until_true(&rig, condition).await?;
        stop(&mut rig).await?;
        for node in cluster.nodes() {
            node.kill().await?;
            std::fs::remove_dir_all(node.store_dir().join("jetstream"))?;
        }
        futures_util::future::try_join_all(cluster.nodes().iter().map(|node| node.start_again())).await?;
        cluster.wait_ready().await?;

        let done = run_cli(&rig, &["repair", "--yes"]).await?;
        ensure!(done.code == 0 && done.err.contains("repaired: "), "{}", done.err);
        let stream = jetstream_at(&cluster.url()).await?.get_stream(STREAM).await?;
        // `num_pending` is no evidence: NATS also counts the refilled messages before a consumer's position.
        let positions = stream.consumers().map_ok(|consumer| consumer.delivered.stream_sequence);
        assert_eq!(positions.try_collect::<Vec<_>>().await?, [4; 1000]);
        let last: PullConsumer = stream.get_consumer("service-999").await.map_err(|error| anyhow!(error))?;
        let mut batch = last.batch().max_messages(1).expires(LIMIT).messages().await?;
        let next = batch.next().await.context("no message")?.map_err(|error| anyhow!(error))?;
        assert_eq!(next.info().map_err(|error| anyhow!(error))?.stream_sequence, 5);
        Ok(())
    }
}

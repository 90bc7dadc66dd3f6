//! Events that are stored but not confirmed: the relay reads them back before it sends anything, and warns if the stream no longer shows
//! them.
//!
//! Each test stores events while the relay's confirmations do not reach PostgreSQL, kills the relay, lets the duplicate window pass, and
//! starts the relay again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::stream::{Config, ConsumerLimits, DiscardPolicy, RetentionPolicy, SubjectTransform};
use futures_util::{StreamExt, future};
use serde_json::Value;
use tokio_postgres::Client;
use waljet_integration::{
    LIMIT, broker, commit_singly, confirmed, edit_stream, jetstream_at, not_ready_for, options, position, repair,
    save_no_slot, slot_free, sql_on, status,
};
use waljet_testbed::{
    Direction, Mode, Nats, NatsCluster, NatsOptions, Pair, Program, Proxy, Rig, STREAM, connect, http_get, wait_for,
};

/// The broker forgets ids after this.
const WINDOW: Duration = Duration::from_secs(1);

/// Events that are stored and not confirmed.
const EVENTS: u32 = 200;

/// The warning if the stream no longer shows its events.
const WARNING: &str = "the stream no longer shows which events it had stored; some may be duplicated";

/// The log line about skipped events.
const SKIPPED: &str = "events that the stream held were skipped";

/// A rig with a proxy before PostgreSQL, and a stream as `init` makes it, except for `change`.
async fn rig(pair: &Pair, change: impl FnOnce(&mut Config)) -> Result<(Rig, Proxy)> {
    let mut options = options(pair)?;
    // No timeout, so that the test can keep all replies from the walsender.
    options.postgres.settings.push(("wal_sender_timeout".into(), "0".into()));
    let mut rig = Rig::start(options).await?;
    let proxy = Proxy::start(rig.postgres.port())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    // The proxy stalls queries as well, and events would wait for them.
    rig.set_raw("postgres.wait_until_visible", "false")?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.init().await?;
    let broker = broker(&rig).await?;
    let mut config = broker.get_stream(STREAM).await?.cached_info().config.clone();
    assert_eq!(config.duplicate_window, WINDOW);
    change(&mut config);
    broker.delete_stream(STREAM).await?;
    broker.create_stream(config).await?;
    Ok((rig, proxy))
}

/// The sequence of the last message, whether it is still there or not.
async fn last_sequence(rig: &Rig) -> Result<u64> {
    Ok(broker(rig).await?.get_stream(STREAM).await?.cached_info().state.last_sequence)
}

/// Stores events whose confirmation does not reach PostgreSQL, and kills the relay.
async fn store_unconfirmed(rig: &mut Rig, proxy: &Proxy) -> Result<()> {
    store_unconfirmed_with(rig, proxy, async |client| commit_singly(client, EVENTS).await).await?;
    // After this, the duplicate window cannot be the reason why the broker refuses a message.
    tokio::time::sleep(WINDOW * 2).await;
    Ok(())
}

/// The same for the events that `commit` writes, without waiting for the end of the duplicate window.
async fn store_unconfirmed_with(
    rig: &mut Rig,
    proxy: &Proxy,
    commit: impl AsyncFnOnce(&Client) -> Result<()>,
) -> Result<()> {
    rig.start_relay()?;
    rig.ready().await?;
    let client = connect(&rig.postgres.url()).await?;
    proxy.set(Mode::Stall(Direction::ToServer))?;
    // A confirmation that is still in flight covers none of the following events.
    let end: i64 = client.query_one("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint", &[]).await?.try_get(0)?;
    let last = last_sequence(rig).await?;
    commit(&client).await?;
    wait_for("the events to be stored", LIMIT, async || {
        Ok::<_, anyhow::Error>(last_sequence(rig).await? == last + u64::from(EVENTS))
    })
    .await?;
    rig.relay()?.kill()?;
    proxy.reset_connections()?;
    proxy.set(Mode::Pass)?;
    ensure!(confirmed(&client).await? <= end, "the position was confirmed to PostgreSQL");
    Ok(())
}

/// Starts the relay again, and waits until everything is stored and confirmed.
async fn restart_and_settle(rig: &mut Rig) -> Result<Value> {
    rig.start_relay()?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    let status = status(rig).await?;
    println!("{:#}", status["sink"]);
    Ok(status)
}

/// The warning, in the views, about this many events, with this reason.
async fn warned(rig: &Rig, status: &Value, unsure: u64, why: &str) -> Result<()> {
    let log = rig.log();
    let line = log.lines().find(|line| line.contains(WARNING)).with_context(|| format!("no warning in:\n{log}"))?;
    println!("{line}");
    ensure!(line.contains("WARN") && line.contains("read-back-incomplete") && line.contains(why), "{line}");
    ensure!(log.matches(WARNING).count() == 1, "warned again and again:\n{log}");
    let sink = &status["sink"];
    ensure!(sink["read_back"]["missing"].as_str().is_some_and(|missing| missing.contains(why)), "{sink:#}");
    ensure!(sink["read_backs"]["unsure"] == unsure, "{sink:#}");
    let metrics = rig.get("/metrics").await?.body;
    ensure!(metrics.contains(&format!("\nwaljet_read_back_unsure_events_total {unsure}\n")), "{metrics}");
    let shown = rig.waljet(&["status"]).await?;
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    let expected = format!("; {unsure} event");
    ensure!(shown.lines().any(|line| line.starts_with("not known ") && line.contains(&expected)), "{shown}");
    Ok(())
}

/// Checks that there is no warning, and that this many events were skipped.
fn skipped(rig: &Rig, status: &Value, events: u32) -> Result<()> {
    let log = rig.log();
    ensure!(!log.contains(WARNING), "{log}");
    ensure!(status["sink"]["read_back"]["missing"].is_null(), "{status:#}");
    ensure!(status["events"]["skipped"] == events, "{status:#}");
    let line =
        log.lines().find(|line| line.contains(SKIPPED)).with_context(|| format!("skipped in silence:\n{log}"))?;
    println!("{line}");
    ensure!(line.contains(&format!("\"skipped\":{events},")), "{line}");
    Ok(())
}

async fn read_back(pair: &Pair) -> Result<()> {
    let (mut rig, proxy) = rig(pair, |_| {}).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    let status = restart_and_settle(&mut rig).await?;
    skipped(&rig, &status, EVENTS)?;
    // In the log, in the status, and in the metrics.
    let log = rig.log();
    let line = log.lines().find(|line| line.contains("stream read back")).context("nothing was read back")?;
    println!("{line}");
    ensure!(line.contains("\"messages\":200,\"found\":200,\"seconds\":"), "{line}");
    for read_back in [&status["sink"]["read_back"], &status["sink"]["read_backs"]] {
        ensure!(read_back["messages"] == EVENTS && read_back["found"] == EVENTS, "{status:#}");
        ensure!(read_back["seconds"].as_f64().is_some_and(|seconds| seconds > 0.0), "{status:#}");
    }
    ensure!(status["sink"]["read_backs"]["count"] == 1, "{status:#}");
    let metrics = rig.get("/metrics").await?.body;
    for line in ["waljet_read_backs_total 1", "waljet_read_back_messages_total 200", "waljet_read_back_found_total 200"]
    {
        ensure!(metrics.contains(&format!("\n{line}\n")), "{metrics}");
    }
    let seconds = metrics.lines().find_map(|line| line.strip_prefix("waljet_read_back_seconds_total "));
    ensure!(seconds.context("no seconds")?.parse::<f64>()? > 0.0, "{metrics}");
    let shown = rig.waljet(&["status"]).await?;
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    ensure!(shown.contains("200 messages in 1 read-back and "), "{shown}");
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_read_back_took_and_found_is_shown() -> Result<()> {
    read_back(&Pair::newest()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_read_back_took_and_found_is_shown_on_the_oldest_servers() -> Result<()> {
    read_back(&Pair::oldest()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_a_slot_that_went_back_in_a_crash_are_skipped_beyond_the_duplicate_window() -> Result<()> {
    let (mut rig, _proxy) = rig(&Pair::newest()?, |_| {}).await?;
    save_no_slot(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, EVENTS).await?;
    rig.settle(LIMIT).await?;
    let before = confirmed(&client).await?;
    rig.relay()?.kill()?;
    rig.postgres.kill().await?;
    rig.postgres.start_again().await?;
    let client = connect(&rig.postgres.url()).await?;
    ensure!(confirmed(&client).await? < before, "the slot did not go back, so that there is nothing to see");
    tokio::time::sleep(WINDOW * 2).await;
    let status = restart_and_settle(&mut rig).await?;
    let log = rig.log();
    ensure!(log.contains(SKIPPED) && !log.contains(WARNING), "{log}");
    ensure!(status["events"]["skipped"].as_u64().is_some_and(|skipped| skipped > 0), "{status:#}");
    rig.compare().await?.check()
}

/// Kills a relay in `lanes` mode when the stream ends with a confirmed event, although a later, unconfirmed one is
/// stored before it. Returns once the duplicate window has passed.
async fn after_an_overtaking() -> Result<(Rig, Proxy)> {
    let has_room_for_one_more = |config: &mut Config| {
        (config.max_messages, config.discard) = (i64::from(EVENTS) + 1, DiscardPolicy::New);
    };
    let (mut rig, proxy) = rig(&Pair::newest()?, has_room_for_one_more).await?;
    rig.set("publisher.mode", "lanes")?;
    let client = connect(&rig.postgres.url()).await?;
    let commit = async |aggregate: &str, first: u32, last: u32| {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', '{aggregate}', 'changed', jsonb_build_object('version', n) FROM generate_series({first}, {last}) n"
        );
        client.batch_execute(&insert).await
    };
    commit("busy", 1, EVENTS).await?;
    let end_of_first = position(&rig, "pg_current_wal_insert_lsn()").await?;
    // The stream has no room for the first of these events, because the second one overtakes it.
    commit("busy", EVENTS + 1, EVENTS + 1).await?;
    commit("quiet", 1, 1).await?;
    rig.start_relay()?;
    wait_for("the first transaction to be confirmed", LIMIT, async || {
        Ok::<_, anyhow::Error>(confirmed(&client).await? >= end_of_first)
    })
    .await?;
    rig.relay()?.kill()?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    let last = stream.get_raw_message(u64::from(EVENTS) + 1).await?;
    assert_eq!(serde_json::from_slice::<Value>(&last.payload)?["version"], EVENTS);

    edit_stream(&rig.nats.url(), |config| config.max_messages = -1).await?;
    tokio::time::sleep(WINDOW * 2).await;
    Ok((rig, proxy))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_has_overtaken_the_last_confirmed_one_is_skipped_beyond_the_duplicate_window() -> Result<()> {
    let (mut rig, _proxy) = after_an_overtaking().await?;
    let status = restart_and_settle(&mut rig).await?;
    rig.compare().await?.check_by_key()?;
    skipped(&rig, &status, 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_has_overtaken_the_last_confirmed_one_is_skipped_after_batches_were_enabled() -> Result<()> {
    // The previous release changes the row, but not its watermark. Here that one would hide the event.
    let outdated = "UPDATE waljet.checkpoint SET low_watermark = stream_sequence || ' 00000000'";
    for change in ["", outdated] {
        let (mut rig, _proxy) = after_an_overtaking().await?;
        sql_on(&rig, change).await?;
        edit_stream(&rig.nats.url(), |config| config.allow_batch_publish = true).await?;
        rig.set("publisher.mode", "auto")?;
        let status = restart_and_settle(&mut rig).await?;
        assert_eq!(status["sink"]["mode"], "fast");
        rig.compare().await?.check_by_key()?;
        skipped(&rig, &status, 1)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_reads_none_of_what_others_have_published_while_the_relay_was_idle() -> Result<()> {
    for store in ["postgres", "nats"] {
        let (mut rig, _proxy) = rig(&Pair::newest()?, |config| config.subjects.push("billing.>".into())).await?;
        rig.set("checkpoint.store", store)?;
        rig.set("publisher.mode", "lanes")?;
        rig.up().await?;
        commit_singly(&connect(&rig.postgres.url()).await?, EVENTS).await?;
        rig.settle(LIMIT).await?;
        let broker = broker(&rig).await?;
        for _ in 0..20 {
            let acks = future::try_join_all((0..100).map(|_| broker.publish("billing.paid", "".into()))).await?;
            future::try_join_all(acks.into_iter().map(IntoFuture::into_future)).await?;
        }
        rig.relay()?.terminate(LIMIT)?;
        rig.start_relay()?;
        rig.ready().await?;
        assert_eq!(status(&rig).await?["sink"]["read_backs"]["messages"], 0, "{store}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_has_overtaken_the_last_confirmed_one_is_skipped_after_a_lost_slot() -> Result<()> {
    let (rig, _proxy) = after_an_overtaking().await?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await?;
    repair(&rig, &[]).await?;
    rig.compare().await?.check_by_key()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_back_that_takes_long_says_how_far_it_is_and_the_relay_stays_alive() -> Result<()> {
    let (mut rig, proxy) = rig(&Pair::newest()?, |_| {}).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    // Creating and reading the consumer takes so long that the log reports the progress.
    let slow = Proxy::start(rig.nats.port())?;
    slow.set(Mode::Delay(Duration::from_secs(1)))?;
    rig.set("nats.url", &rig.nats.url_at(slow.port()))?;
    rig.start_relay()?;
    wait_for("the relay to say how far it is", LIMIT, async || {
        Ok::<_, anyhow::Error>(rig.log().contains("reading the stream back"))
    })
    .await?;
    assert_eq!(rig.get("/livez").await?.status, 200);
    slow.set(Mode::Pass)?;
    rig.settle(LIMIT).await?;
    skipped(&rig, &status(&rig).await?, EVENTS)?;
    rig.compare().await?.check()
}

async fn purged(pair: &Pair) -> Result<()> {
    let (mut rig, proxy) = rig(pair, |_| {}).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().await?;
    let status = restart_and_settle(&mut rig).await?;
    warned(&rig, &status, EVENTS.into(), "the stream had messages, and none that is left is from a relay").await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_was_purged_gets_the_unconfirmed_events_again_with_a_warning() -> Result<()> {
    purged(&Pair::newest()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_was_purged_gets_the_unconfirmed_events_again_with_a_warning_on_the_oldest_servers() -> Result<()>
{
    purged(&Pair::oldest()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_whose_messages_aged_out_is_warned_of_only_where_events_are_sent_again() -> Result<()> {
    let aging = |config: &mut Config| config.max_age = Duration::from_secs(3);
    let (mut rig, proxy) = rig(&Pair::newest()?, aging).await?;
    let aged_out = async |rig: &Rig| {
        wait_for("the messages to age out", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? == 0)).await
    };
    // Everything is confirmed, so it does not matter that the messages have expired.
    rig.start_relay()?;
    rig.ready().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 10).await?;
    wait_for("the events to be stored", LIMIT, async || Ok::<_, anyhow::Error>(last_sequence(&rig).await? == 10))
        .await?;
    rig.relay()?.terminate(LIMIT)?;
    aged_out(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    wait_for("the events to be stored", LIMIT, async || Ok::<_, anyhow::Error>(last_sequence(&rig).await? == 20))
        .await?;
    let log = rig.log();
    ensure!(!log.contains(WARNING), "{log}");
    rig.relay()?.terminate(LIMIT)?;
    aged_out(&rig).await?;
    // What is not confirmed comes again.
    store_unconfirmed(&mut rig, &proxy).await?;
    aged_out(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    wait_for("the events to be stored", LIMIT, async || {
        Ok::<_, anyhow::Error>(status(&rig).await?["events"]["stored"] == EVENTS)
    })
    .await?;
    warned(&rig, &status(&rig).await?, EVENTS.into(), "none that is left is from a relay").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_was_started_again_after_a_purge_does_not_know_the_ids_any_more() -> Result<()> {
    let (mut rig, proxy) = rig(&Pair::newest()?, |config| config.duplicate_window = Duration::from_secs(120)).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().await?;
    rig.nats.restart().await?;
    // A power cut leaves the same state, so the relay publishes nothing until the operator has decided.
    rig.start_relay()?;
    not_ready_for(&rig, "waljet repair --yes --accept-gap").await?;
    assert_eq!(rig.stored().await?, 0);
    rig.relay()?.kill()?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    let status = status(&rig).await?;
    assert_eq!(rig.stored().await?, u64::from(EVENTS), "the broker refused them");
    warned(&rig, &status, EVENTS.into(), "the stream had messages, and none that is left is from a relay").await
}

/// Returns how many messages and requests the server has received.
fn received(server: &Nats) -> Result<u64> {
    let counters: Value = serde_json::from_str(&http_get(server.monitor_port(), "/varz")?.body)?;
    counters["in_msgs"].as_u64().context("the server does not count its messages")
}

/// In each mode, the relay restarts after the stream has lost sight of its unconfirmed events. NATS still knows their ids.
async fn emptied_within_the_duplicate_window(pair: &Pair, modes: &[&str]) -> Result<()> {
    let (mut rig, proxy) = rig(pair, |config| config.retention = RetentionPolicy::WorkQueue).await?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    // As JSON, so that no setting is lost that the client does not know.
    let mut info: Value = broker(&rig).await?.request(format!("STREAM.INFO.{STREAM}"), &()).await?;
    info["config"]["duplicate_window"] = 600_000_000_000_u64.into();
    for (setting, mode) in [("allow_batched", "fast"), ("allow_atomic", "atomic")] {
        info["config"][setting] = modes.contains(&mode).into();
    }
    let updated: Value = broker(&rig).await?.request(format!("STREAM.UPDATE.{STREAM}"), &info["config"]).await?;
    ensure!(updated["error"].is_null(), "{updated}");
    // Transactions of one event, of a few, and of many.
    let transactions = "DO $$ DECLARE size integer; BEGIN
        FOREACH size IN ARRAY array_fill(1, '{40}') || array_fill(3, '{20}') || 100 LOOP
            INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', n % 7, 'placed', '{}' FROM generate_series(1, size) n;
            COMMIT;
        END LOOP; END $$";
    for mode in modes {
        rig.set("publisher.mode", mode)?;
        store_unconfirmed_with(&mut rig, &proxy, async |client| Ok(client.batch_execute(transactions).await?)).await?;
        stream.purge().await?;
        let last = last_sequence(&rig).await?;
        commit_singly(&connect(&rig.postgres.url()).await?, 1).await?;

        let before = received(&rig.nats)?;
        rig.start_relay()?;
        // The admin endpoint is asked, because questions to NATS would count as messages.
        wait_for("the duplicates and the later event", LIMIT, async || {
            let events = &status(&rig).await?["events"];
            ensure!(events["duplicate"] == EVENTS && events["stored"] == 1, "{mode}: {events}");
            Ok(true)
        })
        .await?;
        let messages = received(&rig.nats)? - before;
        println!("{mode}: {messages} messages");
        ensure!(messages <= 5 * u64::from(EVENTS), "{mode}: {messages} messages for {EVENTS} events\n{}", rig.log());
        assert_eq!(last_sequence(&rig).await?, last + 1, "{mode}");
        rig.relay()?.terminate(LIMIT)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_after_the_stream_was_emptied_takes_a_few_messages_for_each_event() -> Result<()> {
    emptied_within_the_duplicate_window(&Pair::newest()?, &["chain", "fast", "serial", "lanes", "atomic"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_after_the_stream_was_emptied_takes_a_few_messages_on_the_oldest_servers() -> Result<()> {
    emptied_within_the_duplicate_window(&Pair::oldest()?, &["chain"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_after_a_replicated_stream_was_emptied_reads_it_back_only_a_few_times() -> Result<()> {
    let pair = Pair::newest()?;
    let cluster = NatsCluster::start(NatsOptions::new(&pair), 3).await?;
    let (mut rig, proxy) = rig(&pair, |_| {}).await?;
    rig.use_broker(&cluster.url())?;
    rig.set_raw("nats.replicas", "3")?;
    rig.set("publisher.mode", "fast")?;
    rig.set("nats.duplicate_window", "10m")?;
    rig.up().await?;
    let count = async |rig: &Rig, name: &str, events: u32| {
        wait_for("the events", LIMIT, async || anyhow::Ok(status(rig).await?["events"][name] == events)).await
    };
    let client = connect(&rig.postgres.url()).await?;
    proxy.set(Mode::Stall(Direction::ToServer))?;
    commit_singly(&client, EVENTS).await?;
    count(&rig, "stored", EVENTS).await?;
    rig.relay()?.kill()?;
    proxy.reset_connections()?;
    proxy.set(Mode::Pass)?;
    let mut stream = jetstream_at(&cluster.url()).await?.get_stream(STREAM).await?;
    stream.purge().await?;

    let before = rig.log().len();
    let mut options = rig.program_options(&["run"]);
    options.env.push(("RUST_LOG".into(), "info,waljet_pipeline=debug".into()));
    let _relay = Program::start(options)?;
    count(&rig, "duplicate", EVENTS).await?;
    commit_singly(&client, 1).await?;
    count(&rig, "stored", 1).await?;
    let openings = rig.log().split_off(before).matches("stream open").count();
    ensure!((1..=10).contains(&openings), "the stream was opened {openings} times");
    assert_eq!(stream.info().await?.state.last_sequence, u64::from(EVENTS) + 1);
    Ok(())
}

/// A stream that refuses the consumer with which the relay would read it.
async fn without_a_consumer(pair: &Pair, change: impl FnOnce(&mut Config)) -> Result<()> {
    let (mut rig, proxy) = rig(pair, change).await?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    let config = pull::Config { durable_name: Some("billing".into()), ..pull::Config::default() };
    stream.create_consumer(config).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    let status = restart_and_settle(&mut rig).await?;
    skipped(&rig, &status, EVENTS)?;
    assert_eq!(rig.stored().await?, u64::from(EVENTS));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_with_all_its_consumers_is_read_back_without_one() -> Result<()> {
    for pair in [Pair::newest()?, Pair::oldest()?] {
        without_a_consumer(&pair, |config| config.max_consumers = 1).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_whose_consumers_live_for_a_short_time_only_is_read_back_without_one() -> Result<()> {
    let limits = ConsumerLimits { inactive_threshold: Duration::from_secs(5), max_ack_pending: 0 };
    without_a_consumer(&Pair::newest()?, |config| config.consumer_limits = Some(limits)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_stored_under_other_subjects_than_it_was_sent_on_is_found() -> Result<()> {
    for source in ["outbox.>", "outbox.single.*"] {
        let to = if source.ends_with('>') { "kept.>" } else { "kept.{{wildcard(1)}}" };
        let transform = SubjectTransform { source: source.into(), destination: to.into() };
        let (mut rig, proxy) = rig(&Pair::newest()?, |config| config.subject_transform = Some(transform)).await?;
        store_unconfirmed(&mut rig, &proxy).await?;
        let status = restart_and_settle(&mut rig).await?;
        skipped(&rig, &status, EVENTS)?;
        let first = broker(&rig).await?.get_stream(STREAM).await?.get_raw_message(1).await?;
        ensure!(first.subject.starts_with("kept."), "{}", first.subject);
        assert_eq!(rig.stored().await?, u64::from(EVENTS));
    }
    Ok(())
}

/// A stream from which the first half was consumed by the time that the relay comes back.
async fn half_consumed(pair: &Pair, retention: RetentionPolicy) -> Result<()> {
    let (mut rig, proxy) = rig(pair, |config| config.retention = retention).await?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    let config = pull::Config {
        durable_name: Some("consumer".into()),
        ack_policy: AckPolicy::Explicit,
        ..pull::Config::default()
    };
    let consumer = stream.create_consumer(config).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    let half = u64::from(EVENTS / 2);
    let mut batch = consumer.fetch().max_messages(EVENTS as usize / 2).messages().await?;
    while let Some(message) = batch.next().await {
        message.map_err(|error| anyhow::anyhow!(error))?.ack().await.map_err(|error| anyhow::anyhow!(error))?;
    }
    wait_for("them to be removed", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? == half)).await?;
    let status = restart_and_settle(&mut rig).await?;
    // What was consumed is sent again, what was not is found.
    assert_eq!((rig.stored().await?, &status["events"]["skipped"]), (u64::from(EVENTS), &Value::from(half)));
    warned(&rig, &status, half, "messages before the event at").await
}

#[tokio::test(flavor = "multi_thread")]
async fn of_a_work_queue_what_is_left_is_found_and_what_was_consumed_is_warned_of() -> Result<()> {
    half_consumed(&Pair::newest()?, RetentionPolicy::WorkQueue).await
}

#[tokio::test(flavor = "multi_thread")]
async fn of_a_work_queue_what_is_left_is_found_and_what_was_consumed_is_warned_of_on_the_oldest_servers() -> Result<()>
{
    half_consumed(&Pair::oldest()?, RetentionPolicy::WorkQueue).await
}

#[tokio::test(flavor = "multi_thread")]
async fn of_an_interest_stream_what_is_left_is_found_and_what_was_consumed_is_warned_of() -> Result<()> {
    half_consumed(&Pair::newest()?, RetentionPolicy::Interest).await
}

async fn one_deleted(pair: &Pair) -> Result<()> {
    let (mut rig, proxy) = rig(pair, |_| {}).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    broker(&rig).await?.get_stream(STREAM).await?.delete_message(100).await?;
    let status = restart_and_settle(&mut rig).await?;
    assert_eq!(status["events"]["skipped"], EVENTS - 1);
    warned(&rig, &status, 1, "messages past the position where publishing resumes were removed from the stream")
        .await?;
    let comparison = rig.compare().await?;
    ensure!((comparison.lost, comparison.duplicated) == (0, 0), "{comparison}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_message_that_was_deleted_is_sent_again_with_a_warning() -> Result<()> {
    one_deleted(&Pair::newest()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_message_that_was_deleted_is_sent_again_with_a_warning_on_the_oldest_servers() -> Result<()> {
    one_deleted(&Pair::oldest()?).await
}

/// Another publisher's messages below the relay's own subjects, more than the first step of the search reads.
async fn other_publisher_at_the_end(pair: &Pair, delete_last: bool) -> Result<()> {
    const OF_OTHERS: u64 = 3_000;
    let (mut rig, proxy) = rig(pair, |_| {}).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    let broker = broker(&rig).await?;
    for _ in 0..OF_OTHERS / 100 {
        let acks = future::try_join_all((0..100).map(|_| broker.publish("outbox.other", "".into()))).await?;
        future::try_join_all(acks.into_iter().map(IntoFuture::into_future)).await?;
    }
    if delete_last {
        // 2.9 then finds nothing by subject.
        broker.get_stream(STREAM).await?.delete_message(u64::from(EVENTS) + OF_OTHERS).await?;
    }
    let status = restart_and_settle(&mut rig).await?;
    let log = rig.log();
    ensure!(status["events"]["skipped"] == EVENTS && log.contains(SKIPPED), "{status:#}\n{log}");
    // The removed message came after the relay's last one, so its publisher is unknown.
    ensure!(status["sink"]["read_back"]["missing"].is_null() != delete_last, "{status:#}");
    ensure!(status["sink"]["read_backs"]["unsure"] == 0 && !log.contains(WARNING), "{status:#}\n{log}");
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    let all = |stored| stored == u64::from(EVENTS) + 10 + OF_OTHERS - u64::from(delete_last);
    wait_for("all to be stored", LIMIT, async || Ok::<_, anyhow::Error>(all(rig.stored().await?))).await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    ensure!((comparison.lost, comparison.duplicated, comparison.reordered) == (0, 0, 0), "{comparison}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn after_thousands_of_messages_of_another_publisher_nothing_is_stored_twice() -> Result<()> {
    other_publisher_at_the_end(&Pair::newest()?, false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn after_thousands_of_messages_of_another_publisher_nothing_is_stored_twice_on_the_oldest_servers() -> Result<()>
{
    other_publisher_at_the_end(&Pair::oldest()?, false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_deleted_message_of_another_publisher_nothing_is_stored_twice_on_the_oldest_servers() -> Result<()> {
    other_publisher_at_the_end(&Pair::oldest()?, true).await
}

/// The same messages as another version of the relay might have stored them: every other one with a position that
/// this one cannot read, the rest without.
async fn another_version(pair: &Pair, keep: usize) -> Result<()> {
    let (mut rig, proxy) = rig(pair, |_| {}).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    let broker = broker(&rig).await?;
    let stream = broker.get_stream(STREAM).await?;
    let mut messages = Vec::new();
    for sequence in 1..=u64::from(EVENTS) {
        messages.push(stream.get_raw_message(sequence).await?);
    }
    stream.purge().await?;
    for (n, message) in messages.into_iter().enumerate() {
        let mut headers = HeaderMap::new();
        let id = message.headers.get("Nats-Msg-Id").context("the event has no id")?.clone();
        headers.insert("Nats-Msg-Id", id);
        if n < keep {
            let position = message.headers.get("Waljet-Position").context("the event has no position")?.clone();
            headers.insert("Waljet-Position", position);
        } else if n % 2 == 0 {
            headers.insert("Waljet-Position", "2/some-other-form");
        }
        let ack = broker.publish_with_headers(message.subject, headers, message.payload).await?.await?;
        ensure!(!ack.duplicate, "the window was not over");
    }
    let status = restart_and_settle(&mut rig).await?;
    ensure!(status["events"]["skipped"] == EVENTS, "{status:#}");
    let log = rig.log();
    ensure!(log.contains(&format!("\"skipped\":{EVENTS},")) && !log.contains(WARNING), "{log}");
    let comparison = rig.compare().await?;
    ensure!((comparison.lost, comparison.duplicated, comparison.stored) == (0, 0, EVENTS.into()), "{comparison}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_another_version_of_the_relay_are_found_by_their_ids() -> Result<()> {
    another_version(&Pair::newest()?, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_another_version_after_some_of_ours_are_found_by_their_ids_on_the_oldest_servers() -> Result<()> {
    another_version(&Pair::oldest()?, 50).await
}

/// A proxy for the API. For a new consumer, it answers like a replica that has none of the messages yet.
async fn serve_as_lagging_replica(rig: &mut Rig) -> Result<()> {
    rig.set("nats.api_prefix", "BEHIND.API")?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let mut requests = client.subscribe("BEHIND.API.>").await?;
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let Some(reply) = request.reply else { continue };
            let subject = request.subject.replacen("BEHIND.API", "$JS.API", 1);
            if !subject.contains(".CONSUMER.CREATE.") {
                client.publish_with_reply(subject, reply, request.payload).await?;
                continue;
            }
            let answer = client.request(subject, request.payload).await?;
            let mut answer: Value = serde_json::from_slice(&answer.payload)?;
            answer["num_pending"] = 0.into();
            client.publish(reply, answer.to_string().into()).await?;
        }
        Ok::<_, anyhow::Error>(())
    });
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_behind_does_not_end_the_read_back() -> Result<()> {
    let (mut rig, proxy) = rig(&Pair::newest()?, |_| {}).await?;
    serve_as_lagging_replica(&mut rig).await?;
    store_unconfirmed(&mut rig, &proxy).await?;
    let status = restart_and_settle(&mut rig).await?;
    skipped(&rig, &status, EVENTS)?;
    rig.compare().await?.check()
}

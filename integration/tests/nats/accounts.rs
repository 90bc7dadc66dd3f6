//! Streams, accounts and users with limits of their own.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, DiscardPolicy, RetentionPolicy};
use futures_util::StreamExt;
use waljet_integration::{
    LIMIT, broker, edit_stream, found, good, insert, jetstream_at, newest, not_ready, options, rig, status, stored,
};
use waljet_testbed::{
    Direction, Mode, NatsCluster, NatsOptions, Operator, Pair, Proxy, Rig, STREAM, connect, wait_for,
};

use super::leaf::behind_leaf;

/// Commits an event with a payload of this many bytes, on a key of its own.
async fn insert_large(rig: &Rig, bytes: usize) -> Result<()> {
    let sql = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('large', '1', 'changed', jsonb_build_object('version', 1, 'text', repeat('x', {bytes})))"
    );
    Ok(connect(&rig.postgres.url()).await?.batch_execute(&sql).await?)
}

/// Waits until the large event is a dead letter for its size, and the relay is ready.
async fn too_large(rig: &Rig) -> Result<()> {
    wait_for("the large event to be a dead letter", LIMIT, async || {
        let letters = &status(rig).await?["dead_letter_store"];
        ensure!(letters["reasons"]["message-too-large"]["dead"] == 1, "{letters}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    rig.ready().await
}

/// An account whose users may send less than the server takes from others.
async fn small_account(store: &str) -> Result<()> {
    let account =
        "accounts { A: { jetstream: enabled, limits: { max_payload: 20KB }, users: [{ user: a, password: a }] } }
                   no_auth_user: a";
    let mut rig = rig(|options| options.nats.extra = account.into()).await?;
    rig.set("dead_letter.store", store)?;
    rig.up().await?;
    insert_large(&rig, 50_000).await?;
    insert(&rig, 1..=5).await?;
    stored(&rig, 5).await?;
    too_large(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_over_the_limit_of_the_account_holds_up_no_other() -> Result<()> {
    for store in ["postgres", "nats"] {
        small_account(store).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_stream_is_reported_with_the_limit_that_it_is_at() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    let limits = [("messages", "--max-msgs="), ("bytes", "--max-bytes="), ("subject", "--max-msgs-per-subject=")];
    for (version, (limit, hint)) in (4..).zip(limits) {
        let held = rig.stored().await? as i64;
        edit_stream(&rig.nats.url(), |config| {
            config.discard = DiscardPolicy::New;
            match limit {
                "messages" => config.max_messages = held,
                "bytes" => config.max_bytes = 1,
                _ => (config.max_messages_per_subject, config.discard_new_per_subject) = (held, true),
            }
        })
        .await?;
        insert(&rig, version..=version).await?;
        let reason = not_ready(&rig, "[stream-full]", LIMIT).await?;
        ensure!(reason.contains(&format!("nats stream edit OUTBOX {hint}")), "{limit}: {reason}");
        edit_stream(&rig.nats.url(), |config| {
            (config.max_messages, config.max_bytes, config.max_messages_per_subject) = (-1, -1, -1);
            config.discard_new_per_subject = false;
        })
        .await?;
        rig.ready().await?;
        rig.settle(LIMIT).await?;
    }
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_server_writes_in_the_place_of_old_events_is_no_other_publisher() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    edit_stream(&rig.nats.url(), |config| {
        (config.max_age, config.duplicate_window) = (Duration::from_secs(1), Duration::from_secs(1));
        (config.allow_message_ttl, config.allow_rollup) = (true, true);
        config.subject_delete_marker_ttl = Some(Duration::from_secs(2));
    })
    .await?;
    rig.start_relay()?;
    rig.ready().await?;
    let last = async |rig: &Rig| {
        Ok::<_, anyhow::Error>(broker(rig).await?.get_stream("OUTBOX").await?.cached_info().state.last_sequence)
    };
    for version in 1..=3 {
        let before = last(&rig).await?;
        insert(&rig, version..=version).await?;
        wait_for("the event and its marker", LIMIT, async || Ok::<_, anyhow::Error>(last(&rig).await? >= before + 2))
            .await?;
    }
    // Also a relay that starts while a marker is the stream's last message.
    rig.relay()?.kill()?;
    rig.start_relay()?;
    rig.ready().await?;
    let before = last(&rig).await?;
    insert(&rig, 4..=4).await?;
    wait_for("the event to be stored", LIMIT, async || Ok::<_, anyhow::Error>(last(&rig).await? > before)).await?;
    let status = status(&rig).await?;
    ensure!(status["nats"]["foreign_publisher"] == false, "{:#}", status["nats"]);
    ensure!(!rig.log().contains("another publisher"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_sends_nothing_to_those_who_subscribe_to_the_subjects() -> Result<()> {
    subscribers_get_only_events(&Pair::newest()?).await?;
    subscribers_get_only_events(&Pair::oldest()?).await
}

async fn subscribers_get_only_events(pair: &Pair) -> Result<()> {
    let mut options = options(pair)?;
    options.nats.extra = r#"no_auth_user: all
        authorization { users: [
            { user: all, password: secret }
            { user: least, password: secret, permissions: { publish: ["outbox.>", "$JS.API.>"] } }
            { user: denied, password: secret, permissions: { publish: ["$JS.API.>"] } }
        ] }"#
        .into();
    let mut rig = Rig::start(options).await?;
    rig.init().await?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let mut plain = client.subscribe("outbox.>").await?;
    client.flush().await?;
    let printed = good(&rig).await?;
    ensure!(printed.contains("permission to publish"), "{printed}");
    rig.set("nats.password", "secret")?;
    rig.set("nats.user", "denied")?;
    found(&rig, "nats-permission").await?.says(&["outbox.>"]);
    rig.set("nats.user", "least")?;
    good(&rig).await?;
    rig.set("nats.api_prefix", "$JS.API")?;
    good(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=1).await?;
    let first = plain.next().await;
    ensure!(first.as_ref().is_some_and(|first| first.subject.as_str() == "outbox.order.changed"), "{first:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_over_the_limit_of_a_server_on_the_way_holds_up_no_other() -> Result<()> {
    let (mut rig, _leaf) = behind_leaf(&Pair::newest()?, "max_payload: 32KB").await?;
    rig.set("publisher.ack_timeout", "1s")?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=2).await?;
    insert_large(&rig, 100_000).await?;
    insert(&rig, 3..=5).await?;
    stored(&rig, 5).await?;
    too_large(&rig).await
}

/// On three servers a batch is proven by its last message; a stream in which nobody has an interest does not keep that.
#[tokio::test(flavor = "multi_thread")]
async fn in_fast_mode_events_count_as_stored_though_a_replicated_stream_keeps_none_of_them() -> Result<()> {
    replicated_and_consumed(RetentionPolicy::Interest).await
}

#[tokio::test(flavor = "multi_thread")]
async fn in_fast_mode_events_count_as_stored_though_a_replicated_work_queue_is_consumed_at_once() -> Result<()> {
    replicated_and_consumed(RetentionPolicy::WorkQueue).await
}

async fn replicated_and_consumed(retention: RetentionPolicy) -> Result<()> {
    let pair = Pair::newest()?;
    let cluster = NatsCluster::start(NatsOptions::new(&pair), 3).await?;
    let mut rig = Rig::start(options(&pair)?).await?;
    rig.use_broker(&cluster.url())?;
    rig.set("publisher.mode", "fast")?;
    rig.set_raw("nats.replicas", "3")?;
    rig.init().await?;
    let broker = jetstream_at(&cluster.url()).await?;
    let config = broker.get_stream(STREAM).await?.cached_info().config.clone();
    broker.delete_stream(STREAM).await?;
    let subjects = vec!["outbox.>".to_owned(), "other.>".to_owned()];
    let stream = broker.create_stream(Config { retention, subjects, ..config }).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               SELECT 'order', '1', 'changed', jsonb_build_object('version', n) FROM generate_series(1, 500) n";
    let worker = match retention {
        RetentionPolicy::WorkQueue => {
            let config = pull::Config { durable_name: Some("worker".into()), ..pull::Config::default() };
            Some(stream.create_consumer(config).await?.messages().await?)
        }
        _ => None,
    };
    connect(&rig.postgres.url()).await?.batch_execute(sql).await?;
    if let Some(mut worker) = worker {
        for version in 1..=500 {
            let message = tokio::time::timeout(LIMIT, worker.next()).await?.context("no more messages")??;
            ensure!(message.payload == format!("{{\"version\": {version}}}"), "{version}: {:?}", message.payload);
            message.ack().await.map_err(anyhow::Error::msg)?;
        }
    }
    wait_for("all events to be acknowledged", LIMIT, async || {
        let events = &status(&rig).await?["events"];
        ensure!(events["stored"] == 500, "{events}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    ensure!(!rig.log().contains("publish-in-process"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_is_too_large_for_a_file_of_the_broker_holds_up_no_other() -> Result<()> {
    let mut rig = rig(|options| options.nats.extra = "max_payload: 64MB".into()).await?;
    rig.up().await?;
    insert_large(&rig, 34_000_000).await?;
    insert(&rig, 1..=2).await?;
    stored(&rig, 2).await?;
    too_large(&rig).await
}

/// Hosting services sell such accounts. Only JWTs can express these limits.
#[tokio::test(flavor = "multi_thread")]
async fn an_account_that_allows_only_three_replicas_and_a_user_with_its_own_max_payload_work() -> Result<()> {
    let operator = Operator::with_only_replicas(3)?.with_user_payload(20_000);
    let nats = NatsOptions { extra: operator.config().to_owned(), ..NatsOptions::new(&Pair::newest()?) };
    let cluster = NatsCluster::start(nats, 3).await?;
    let mut rig = newest().await?;
    let (proxy, credentials) = (Proxy::start(rig.postgres.port())?, rig.config().with_file_name("user.creds"));
    operator.credentials(&credentials, Duration::from_secs(3_600))?;
    rig.use_broker(&cluster.url())?;
    rig.set("nats.credentials", &credentials.to_string_lossy())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    // The proxy stalls queries as well, and events would wait for them.
    rig.set_raw("postgres.wait_until_visible", "false")?;
    rig.set("dead_letter.store", "nats")?;
    rig.set_raw("nats.replicas", "1")?;
    ensure!(rig.init().await.is_err(), "the account allows one replica");
    rig.set_raw("nats.replicas", "3")?;
    rig.up().await?;
    let shows = async |rig: &Rig, member: &str, count: u64| {
        let shown = wait_for(member, LIMIT, async || {
            Ok::<_, anyhow::Error>(status(rig).await?.pointer(member).is_some_and(|shown| *shown == count))
        });
        shown.await.with_context(|| rig.log())
    };
    insert_large(&rig, 50_000).await?;
    too_large(&rig).await?;
    // These events are stored and not confirmed, so the next relay has to read them back.
    proxy.set(Mode::Stall(Direction::ToServer))?;
    insert(&rig, 1..=100).await?;
    shows(&rig, "/nats/last_sequence", 100).await?;
    rig.relay()?.kill()?;
    proxy.reset_connections()?;
    proxy.set(Mode::Pass)?;
    rig.start_relay()?;
    shows(&rig, "/sink/read_backs/found", 100).await?;
    too_large(&rig).await
}

//! Relay, deliverer and `verify` together, with streams and servers that are not as usual.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, broker, edit_stream, newest, oldest, options, rig, stored};
use waljet_testbed::{JetStream, NatsCluster, NatsOptions, Operator, Pair, Rig, STREAM, wait_for};

use super::world::{World, numbers};
use crate::nats::behind_leaf;

#[tokio::test(flavor = "multi_thread")]
async fn a_large_event_behind_a_leaf_node_stops_nobody() -> Result<()> {
    let (rig, leaf) = behind_leaf(&Pair::newest()?, "").await?;
    leaf.connected().await?;
    let mut world = World::on(rig, &[], &["acme"]).await?;
    let large = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
        VALUES ('order', '1', 'created', 'acme', jsonb_build_object('n', 1, 'pad', repeat('x', 850000)))";
    world.sql(large).await?;
    world.delivered("acme", 1).await?;
    // Both look at the stream's last message when they start.
    world.rig.relay()?.kill()?;
    world.rig.start_relay()?;
    world.crash().await?;
    world.commit("acme", 2..=2, "'1'").await?;
    ensure!(world.delivered("acme", 2).await?.ends_with(&[1, 2]));
    world.waljet("verify --since 1h").await?;
    ensure!(!leaf.log().to_lowercase().contains("leafnode connection closed"), "{}", leaf.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_events_among_small_ones_are_read_in_parts_from_an_old_broker() -> Result<()> {
    let mut world = World::on(oldest().await?, &[], &["acme"]).await?;
    world.stop()?;
    let events = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
        SELECT 'order', '1', 'created', 'acme',
            jsonb_build_object('n', n, 'pad', repeat('x', CASE WHEN n > 600 THEN 900000 ELSE 0 END))
        FROM generate_series(1, 612) n";
    world.sql(events).await?;
    stored(&world.rig, 612).await?;
    world.deliverer = world.rig.deliverer(&[("WALJET_LOG__LEVEL", "info,waljet_stream=debug")], &[])?;
    assert_eq!(world.delivered("acme", 612).await?, numbers(1..=612));
    ensure!(!world.deliverer.log().contains("asking the leader"), "{}", world.deliverer.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_for_batches_and_a_latin_1_header_stop_nobody() -> Result<()> {
    let mut options = options(&Pair::newest()?)?;
    options.nats.jetstream =
        Some(JetStream { extra: "limits { max_request_batch: 7 }".into(), ..JetStream::default() });
    let mut world = World::on(Rig::start(options).await?, &[], &["acme"]).await?;
    world.commit("acme", 1..=30, "'1'").await?;
    world.delivered("acme", 30).await?;
    world.waljet("verify --since 1h").await?;
    let mut socket = TcpStream::connect(("127.0.0.1", world.rig.nats.port()))?;
    ensure!(socket.read(&mut [0; 4096])? > 0);
    let head = b"NATS/1.0\r\nUser: M\xfcller\r\n\r\n";
    let line = format!("CONNECT {{\"headers\":true}}\r\nHPUB outbox.audit.seen {} {}\r\n", head.len(), head.len() + 2);
    socket.write_all(&[line.as_bytes(), head, b"{}\r\n"].concat())?;
    stored(&world.rig, 31).await?;
    world.rig.relay()?.kill()?;
    world.rig.start_relay()?;
    world.commit("acme", 31..=40, "'1'").await?;
    assert_eq!(world.delivered("acme", 40).await?, numbers(1..=40));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_allows_no_consumer_is_delivered_and_its_holes_are_reported() -> Result<()> {
    let mut world = World::start(&[], &["acme"]).await?;
    world.commit("acme", 1..=1, "'1'").await?;
    world.delivered("acme", 1).await?;
    world.stop()?;
    world.commit("acme", 2..=6, "'1'").await?;
    stored(&world.rig, 6).await?;
    let stream = broker(&world.rig).await?.get_stream(STREAM).await?;
    stream.delete_message(4).await?;
    let other =
        async_nats::jetstream::consumer::pull::Config { durable_name: Some("other".into()), ..Default::default() };
    stream.create_consumer(other).await?;
    edit_stream(&world.rig.nats.url(), |config| config.max_consumers = 1).await?;
    world.deliverer.start_again()?;
    assert_eq!(world.delivered("acme", 5).await?, [1, 2, 3, 5, 6]);
    world.accept_loss("events were removed before they could be delivered").await?;
    world.logs("target-events-expired").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_account_that_allows_only_three_replicas_is_delivered() -> Result<()> {
    let operator = Operator::with_only_replicas(3)?;
    let nats = NatsOptions { extra: operator.config().to_owned(), ..NatsOptions::new(&Pair::newest()?) };
    let (cluster, mut rig) = tokio::try_join!(NatsCluster::start(nats, 3), newest())?;
    let credentials = rig.config().with_file_name("user.creds");
    operator.credentials(&credentials, Duration::from_secs(3_600))?;
    rig.use_broker(&cluster.url())?;
    rig.set("nats.credentials", &credentials.to_string_lossy())?;
    rig.set_raw("nats.replicas", "3")?;
    let world = World::on(rig, &[], &["acme"]).await?;
    world.commit("acme", 1..=10, "'1'").await?;
    assert_eq!(world.delivered("acme", 10).await?, numbers(1..=10));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deliverer_that_cannot_read_is_not_ready_and_says_why() -> Result<()> {
    let user = |denied: &str| {
        let user = format!("{{ user: all, password: all, permissions: {{ publish: {{ deny: \"{denied}\" }} }} }}");
        format!("authorization {{ users: [{user}] }}\nno_auth_user: all")
    };
    let rig = rig(|options| options.nats.extra = user("$JS.API.CONSUMER.>")).await?;
    let world = World::on(rig, &[], &["acme"]).await?;
    world.commit("acme", 1..=3, "'1'").await?;
    let answers = async |status: u16, reason: &str| {
        let is_so = async || world.get("/readyz").map(|found| found.status == status && found.body.contains(reason));
        wait_for(&format!("/readyz {status} {reason}"), LIMIT, is_so).await.with_context(|| world.deliverer.log())
    };
    answers(503, "$JS.API.CONSUMER.CREATE.OUTBOX").await?;
    world.rig.nats.reload(&user("other")).await?;
    assert_eq!(world.delivered("acme", 3).await?, [1, 2, 3]);
    answers(200, "").await
}

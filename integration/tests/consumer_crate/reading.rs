//! The reader, with streams and servers that are not as usual.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use tokio::time::timeout;
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_consumer::error::EVENTS_EXPIRED;
use waljet_integration::LIMIT;
use waljet_testbed::{Authority, JetStream, Nats, NatsOptions, Pair, PortLease, Validity, wait_for};

use super::world::{STREAM, World, record};

async fn until_all(world: &World, consumer: waljet_consumer::Consumer<Database>) -> Result<()> {
    world.run_until(consumer, async |tx, event| record(tx, event).await, world.all_effects()).await?;
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_messages_in_the_middle_and_at_the_end_are_reported_and_hide_no_others() -> Result<()> {
    let mut world = World::new(&Pair::oldest()?, 1).await?;
    world.publish(20).await?;
    for sequence in [5, 20] {
        world.jetstream.get_stream(STREAM).await?.delete_message(sequence).await?;
    }
    let run = world.consumer().await?.run(async |tx, event| record(tx, event).await);
    let error = timeout(LIMIT, Box::pin(run)).await?.err().context("no error")?;
    ensure!(error.code() == EVENTS_EXPIRED && error.to_string().contains("messages 5 to 20"), "{error}");
    let id = error.fault().hint.as_deref().and_then(|hint| hint.split('"').nth(1)).context("no id")?;
    world.publish(1).await?;
    let consumer = world.consumer().await?.accept_gap(id);
    world.run_until(consumer, async |tx, event| record(tx, event).await, world.effects(19)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_subjects_select_on_an_old_server_and_a_latin_1_header_stops_nothing() -> Result<()> {
    let mut world = World::new(&Pair::oldest()?, 1).await?;
    world.publish(3).await?;
    let mut socket = TcpStream::connect(("127.0.0.1", world.nats.port()))?;
    ensure!(socket.read(&mut [0; 4096])? > 0);
    let head = b"NATS/1.0\r\nAggregate-Id: 0\r\nUser: M\xfcller\r\n\r\n";
    let line = format!("CONNECT {{\"headers\":true}}\r\nHPUB outbox.audit.seen {} {}\r\n", head.len(), head.len() + 1);
    socket.write_all(&[line.as_bytes(), head, b"9\r\n"].concat())?;
    let stored = async || anyhow::Ok(world.jetstream.get_stream(STREAM).await?.cached_info().state.messages == 4);
    wait_for("the foreign message", LIMIT, stored).await?;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Aggregate-Id", "0");
    world.jetstream.publish_with_headers("outbox.audit.seen", headers, "9".into()).await?.await?;
    world.publish(3).await?;
    until_all(&world, world.consumer().await?.subject("outbox.refund.>")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hub_that_limits_the_batch_is_read_through_a_leaf_node_also_after_a_large_message() -> Result<()> {
    let (pair, port) = (Pair::newest()?, PortLease::take()?);
    let mut world = World::new(&pair, 1).await?;
    let limits = JetStream { extra: "domain: hub, limits { max_request_batch: 7 }".into(), ..JetStream::default() };
    let extra = format!("leafnodes {{ listen: \"127.0.0.1:{}\" }}", port.port());
    world.nats = Nats::start(NatsOptions { jetstream: Some(limits), extra, ..NatsOptions::new(&pair) }).await?;
    world.jetstream = async_nats::jetstream::new(async_nats::connect(world.nats.url()).await?);
    world.create_stream().await?;
    let extra = format!("leafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{}\" }}] }}", port.port());
    let leaf =
        Nats::start(NatsOptions { jetstream: None, extra, name: "leaf".into(), ..NatsOptions::new(&pair) }).await?;
    let far = async_nats::jetstream::with_domain(async_nats::connect(leaf.url()).await?, "hub");
    wait_for("the hub", LIMIT, async || far.get_stream(STREAM).await.is_ok()).await?;
    // The second start looks at the large message, where the first one has ended.
    for _ in 0..2 {
        world.publish(20).await?;
        world.jetstream.publish("outbox.other", vec![b'x'; 850_000].into()).await?.await?;
        let nats = waljet_consumer::Nats::new(leaf.url()).domain("hub").inbox_prefix("_billing");
        let consumer = waljet_consumer::connect(nats, Database::new(&world.postgres.url(), NoTls)?).await?;
        let at_end = async {
            world.all_effects().await?;
            let sql = "SELECT done_to % 21 + (done_to = 0)::int FROM waljet.consumer_position";
            wait_for("the position", LIMIT, async || anyhow::Ok(world.number(sql).await? == 0)).await
        };
        let consumer = consumer.named("billing").subject("outbox.order.>");
        world.run_until(consumer, async |tx, event| record(tx, event).await, Box::pin(at_end)).await?;
    }
    ensure!(!leaf.log().to_lowercase().contains("leafnode connection closed"), "{}", leaf.log());
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_logs_in_with_an_nkey_and_a_certificate_where_tls_comes_first() -> Result<()> {
    let (pair, key, authority) = (Pair::newest()?, nkeys::KeyPair::new_user(), Authority::create()?);
    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce)?;
    let [ca, certificate, own] = ["ca.crt", "server.crt", "server.key"].map(|name| authority.path(name));
    let extra = format!(
        "tls {{ cert_file: server.crt, key_file: server.key, ca_file: ca.crt, verify: true, handshake_first: true }}
         authorization {{ users: [{{ nkey: {} }}] }}",
        key.public_key()
    );
    let files = authority.files(&["ca.crt", "server.crt", "server.key"])?;
    let mut world = World::new(&pair, 2).await?;
    world.nats = Nats::start(NatsOptions { extra, files, ..NatsOptions::new(&pair) }).await?;
    let producer = async_nats::ConnectOptions::with_nkey(key.seed()?).tls_first().add_root_certificates(ca.clone());
    let producer = producer.add_client_certificate(certificate.clone(), own.clone());
    world.jetstream = async_nats::jetstream::new(producer.connect(world.nats.url()).await?);
    world.create_stream().await?;
    world.publish(10).await?;

    let nats = waljet_consumer::Nats::new(world.nats.url()).tls_first().authorities(ca).identity(certificate, own);
    let database = || Database::new(&world.postgres.url(), NoTls);
    ensure!(waljet_consumer::connect(nats.clone(), database()?).await.is_err(), "the server needs no key");
    let consumer = waljet_consumer::connect(nats.nkey(key.seed()?), database()?).await?;
    until_all(&world, consumer.named("billing").subject("outbox.order.>")).await
}

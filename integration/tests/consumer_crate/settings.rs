//! Streams and databases with unusual settings.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, ConsumerLimits, SubjectTransform};
use tokio_postgres::Transaction;
use waljet_consumer::{Event, SCHEMA};
use waljet_testbed::Pair;

use super::world::{STREAM, World, record};

async fn with_stream(pair: &Pair, change: impl FnOnce(&mut Config)) -> Result<World> {
    let world = World::new(pair, 4).await?;
    let mut config = world.jetstream.get_stream(STREAM).await?.cached_info().config.clone();
    change(&mut config);
    // Not every setting can be changed later.
    world.jetstream.delete_stream(STREAM).await?;
    world.jetstream.create_stream(config).await?;
    Ok(world)
}

async fn each_has_one_effect(world: &mut World) -> Result<()> {
    world.publish(600).await?;
    let handler = async |tx: &mut Transaction<'_>, event: &Event| record(tx, event).await;
    world.run_until(world.consumer().await?, &handler, world.all_effects()).await?;
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_whose_consumers_live_for_a_short_time_is_read() -> Result<()> {
    let limits = ConsumerLimits { inactive_threshold: Duration::from_secs(5), max_ack_pending: 0 };
    each_has_one_effect(&mut with_stream(&Pair::newest()?, |config| config.consumer_limits = Some(limits)).await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transform_that_hides_the_subjects_is_an_error() -> Result<()> {
    let to = async |destination: &str| {
        let transform = SubjectTransform { source: "outbox.order.>".into(), destination: destination.into() };
        let mut world = with_stream(&Pair::newest()?, |config| config.subject_transform = Some(transform)).await?;
        each_has_one_effect(&mut world).await
    };
    let error = to("kept.>").await.err().context("it was accepted")?;
    ensure!(error.to_string().contains("under \"kept.>\""), "{error:#}");
    to("outbox.order.kept.>").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_marker_is_no_event() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 4).await?;
    // A real marker comes only after events have expired, which is a gap for a consumer that starts later.
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Marker-Reason", "MaxAge");
    world.jetstream.publish_with_headers("outbox.order.created", headers, "".into()).await?.await?;
    world.publish(20).await?;
    let handler = async |tx: &mut Transaction<'_>, event: &Event| {
        if event.payload().is_empty() {
            return Ok(tx.batch_execute("INSERT INTO effect VALUES (DEFAULT, 'marker', 0)").await?);
        }
        record(tx, event).await
    };
    world.run_until(world.consumer().await?, &handler, world.all_effects()).await?;
    assert_eq!(world.number("SELECT count(*) FROM effect WHERE aggregate = 'marker'").await?, 0);
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn row_security_that_comes_with_every_new_table_is_turned_off() -> Result<()> {
    let world = World::new(&Pair::newest()?, 1).await?;
    let trigger = "CREATE FUNCTION secure() RETURNS event_trigger LANGUAGE plpgsql AS $$ DECLARE r record; BEGIN
        FOR r IN SELECT * FROM pg_event_trigger_ddl_commands() WHERE object_type = 'table' LOOP
        EXECUTE format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY', r.object_identity); END LOOP; END $$;
        CREATE EVENT TRIGGER secure ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION secure()";
    world.client.batch_execute(&format!("{trigger}; {SCHEMA}")).await?;
    assert_eq!(world.number("SELECT count(*) FROM pg_class WHERE relrowsecurity").await?, 0);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stream_with_all_its_consumers_is_read_without_one() -> Result<()> {
        for pair in [Pair::newest()?, Pair::oldest()?] {
            let mut world = with_stream(&pair, |config| config.max_consumers = 1).await?;
            let other = pull::Config { durable_name: Some("other".into()), ..pull::Config::default() };
            world.jetstream.create_consumer_on_stream(other, STREAM).await?;
            each_has_one_effect(&mut world).await?;
        }
        Ok(())
    }
}

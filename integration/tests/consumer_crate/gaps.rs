//! A stream that has lost events: the consumer says so, and continues only if the gap is accepted.

use anyhow::{Context, Result, bail, ensure};
use waljet_consumer::error::{Code, EVENTS_EXPIRED, STREAM_RECREATED, STREAM_WENT_BACK};
use waljet_consumer::{Consumer, Database};
use waljet_integration::{LIMIT, change_creation_time, copy};
use waljet_testbed::{Pair, wait_for};

use super::world::{STREAM, World, record};

/// Runs a consumer that has to end with this code, and returns the id for the gap, if there is one.
async fn ended(consumer: Consumer<Database>, code: Code) -> Result<Option<String>> {
    let Err(error) = consumer.run(async |tx, event| record(tx, event).await).await else {
        bail!("it ended without error")
    };
    println!("{error}");
    ensure!(error.code() == code, "expected {code}, found {error}");
    let hint = error.fault().hint.as_deref().unwrap_or_default();
    let id = hint.split_once("accept_gap(\"").and_then(|(_, rest)| rest.split_once('"'));
    Ok(id.map(|(id, _)| id.to_owned()))
}

async fn gap(consumer: Consumer<Database>, code: Code) -> Result<String> {
    ended(consumer, code).await?.context("no id for the gap")
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_events_are_reported_and_never_skipped_in_silence() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 1).await?;
    let effects = async |world: &World, consumer: Consumer<Database>, count: i64| {
        world.run_until(consumer, async |tx, event| record(tx, event).await, world.effects(count)).await
    };
    world.publish(20).await?;
    effects(&world, world.consumer().await?, 20).await?;

    // Messages 21 to 25 expire before they are read.
    world.publish(10).await?;
    world.jetstream.get_stream(STREAM).await?.purge().sequence(26).await?;
    let id = gap(world.consumer().await?, EVENTS_EXPIRED).await?;
    ensure!(world.number("SELECT count(*) FROM effect").await? == 20);
    ensure!(gap(world.consumer().await?.accept_gap("expired-1"), EVENTS_EXPIRED).await? == id);
    effects(&world, world.consumer().await?.accept_gap(&id), 25).await?;

    // The broker comes back from a backup, and gives the sequences of lost messages to others.
    let kept = world.nats.store_dir().with_extension("kept");
    world.nats.stop().await?;
    copy(world.nats.store_dir(), &kept)?;
    world.nats.start_again().await?;
    world.publish(5).await?;
    effects(&world, world.consumer().await?, 30).await?;
    world.nats.kill().await?;
    copy(&kept, world.nats.store_dir())?;
    world.nats.start_again().await?;
    world.publish(7).await?;
    let id = gap(world.consumer().await?, STREAM_WENT_BACK).await?;
    effects(&world, world.consumer().await?.accept_gap(&id), 37).await?;

    // The stream is created again while the consumer reads.
    let consumer = world.consumer().await?;
    let recreate = async {
        world.publish(3).await?;
        world.effects(40).await?;
        world.jetstream.delete_stream(STREAM).await?;
        world.create_stream().await?;
        world.publish(4).await
    };
    // The consumer may end as soon as the stream is deleted, but the next one needs the new stream and its events.
    tokio::try_join!(ended(consumer, STREAM_RECREATED), recreate)?;
    let id = gap(world.consumer().await?, STREAM_RECREATED).await?;
    effects(&world, world.consumer().await?.accept_gap(id), 44).await?;

    let numbers: String = {
        let row = world.client.query_one("SELECT string_agg(number::text, ' ' ORDER BY n) FROM effect", &[]).await?;
        row.try_get(0)?
    };
    let expected: Vec<String> = (1..=20).chain(26..=49).map(|number: i32| number.to_string()).collect();
    ensure!(numbers == expected.join(" "), "{numbers}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_only_reports_another_creation_time_is_read_on() -> Result<()> {
    let mut world = World::new(&Pair::oldest()?, 1).await?;
    for effects in [5, 10] {
        world.publish(5).await?;
        let changed = async {
            world.effects(effects).await?;
            change_creation_time(&world.nats).await?;
            // A consumer that stops while it reconnects stores no position, and needs one to recognize the stream.
            let position = "SELECT done_to FROM waljet.consumer_position";
            wait_for("the position", LIMIT, async || anyhow::Ok(world.number(position).await? == effects)).await
        };
        world.run_until(world.consumer().await?, async |tx, event| record(tx, event).await, Box::pin(changed)).await?;
    }
    world.check().await
}

//! The three ways to process events, and copies by `waljet replay`.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail, ensure};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio_postgres::{IsolationLevel, Transaction};
use waljet_consumer::{Delivery, Event};
use waljet_integration::LIMIT;
use waljet_testbed::{Pair, connect, wait_for};

use super::world::{World, record};

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_a_replay_have_an_effect_only_if_their_run_is_named() -> Result<()> {
    // On the oldest servers, beside messages for others.
    let mut world = World::new(&Pair::oldest()?, 4).await?;
    world.publish(200).await?;
    world.jetstream.publish("outbox.customer.created", "not for billing".into()).await?.await?;
    world.publish_again(1, 1..20, Some("first")).await?;
    world.publish(200).await?;
    let handler = async |tx: &mut Transaction<'_>, event: &Event| record(tx, event).await;
    world.run_until(world.consumer().await?, &handler, world.all_effects()).await?;
    world.check().await?;

    world.publish_again(1, 1..4, Some("first")).await?;
    world.publish_again(2, 1..4, Some("second")).await?;
    world.run_until(world.consumer().await?.replay("second"), &handler, world.effects(403)).await?;
    ensure!(world.number("SELECT count(*) FROM effect WHERE aggregate = '1'").await? == 100);
    ensure!(world.number("SELECT count(*) FROM effect WHERE aggregate = '2'").await? == 103);
    Ok(())
}

/// Has the effect of an event in a serializable transaction. One event fails at first, after its effect.
async fn in_own_transaction(url: &str, event: &mut Delivery, has_failed: &AtomicBool) -> Result<()> {
    let mut client = connect(url).await?;
    let mut tx = client.build_transaction().isolation_level(IsolationLevel::Serializable).start().await?;
    if event.begin(&mut tx).await? {
        record(&tx, event).await?;
    }
    if event.id() == "2-9" && !has_failed.swap(true, Ordering::Relaxed) {
        bail!("the first time");
    }
    Ok(tx.commit().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_can_open_its_own_transactions() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 8).await?;
    world.publish(400).await?;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let mut events = world.consumer().await?.stop_when(async { _ = stopped.await }).events().await?;
    let url = world.postgres.url();
    let has_failed = AtomicBool::new(false);
    let process = async |mut event: Delivery| match in_own_transaction(&url, &mut event, &has_failed).await {
        Ok(()) => event.done(),
        Err(error) => event.failed(error),
    };
    let all = async {
        world.all_effects().await?;
        drop(stop);
        anyhow::Ok(())
    };
    let each = async {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                event = events.next() => match event? {
                    Some(event) => running.push(process(event)),
                    None => break,
                },
                Some(()) = running.next() => {}
            }
        }
        running.collect::<()>().await;
        anyhow::Ok(())
    };
    tokio::try_join!(all, each)?;
    ensure!(has_failed.load(Ordering::Relaxed));
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_is_repeated_with_the_same_key_until_its_answer_is_stored() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 5).await?;
    world.publish(50).await?;
    let calls: Mutex<HashMap<String, u32>> = Mutex::default();
    let consumer = world.consumer().await?;
    let consuming = consumer.call(
        async |event| {
            let mut calls = calls.lock().unwrap();
            let count = calls.entry(event.id().to_owned()).or_default();
            *count += 1;
            anyhow::Ok(*count)
        },
        async |tx, event, count| {
            record(tx, event).await?;
            if event.id() == "3-4" && count < 3 {
                bail!("the answer cannot be stored yet");
            }
            Ok(())
        },
    );
    tokio::select! {
        ended = consuming => ended?,
        all = world.all_effects() => all?,
    }
    world.check().await?;
    let calls = calls.lock().unwrap();
    ensure!(calls.len() == 50 && calls["3-4"] == 3 && calls.values().sum::<u32>() == 52, "{calls:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_shows_that_its_consumer_is_stopping() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 1).await?;
    world.publish(1).await?;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let mut events = world.consumer().await?.stop_when(async { _ = stopped.await }).events().await?;
    let Some(event) = events.next().await? else { bail!("the consumer has ended without an event") };
    ensure!(!event.is_stopping());
    drop(stop);
    wait_for("the event to show the stop", LIMIT, async || anyhow::Ok(event.is_stopping())).await
}

//! Handlers and databases that fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;
use tokio_postgres::Transaction;
use waljet_consumer::{Event, OnDead, Rejected};
use waljet_integration::LIMIT;
use waljet_testbed::{Pair, wait_for};

use super::world::{World, record};

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_event_holds_its_aggregate_and_nothing_else() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 10).await?;
    world.publish(300).await?;
    let (rejects, fails) = (AtomicBool::new(true), AtomicBool::new(true));
    let handler = async |tx: &mut Transaction<'_>, event: &Event| {
        // An error after the effect has to take it back.
        record(tx, event).await?;
        match event.id() {
            "3-2" if rejects.load(Ordering::Relaxed) => Err(Rejected::new("no currency").into()),
            "5-7" if fails.load(Ordering::Relaxed) => anyhow::bail!("not yet"),
            "6-1" if fails.load(Ordering::Relaxed) => panic!("a fault of the handler"),
            _ => Ok(()),
        }
    };
    let consumer = world.consumer().await?.waits_after(Duration::from_millis(500)).attempts(12);
    world
        .run_until(consumer, handler, async {
            // All of seven aggregates, and what comes before the failing events.
            world.effects(7 * 30 + 1 + 6).await?;
            let stored = "SELECT count(DISTINCT key) FROM waljet.consumer_event";
            wait_for("the failing events to be stored", LIMIT, async || {
                let found = world.number(stored).await?;
                ensure!(found == 3, "{found} aggregates wait");
                anyhow::Ok(true)
            })
            .await?;
            ensure!(world.number("SELECT count(*) FROM effect").await? == 7 * 30 + 1 + 6);
            let dead = "SELECT count(*) FROM waljet.consumer_event WHERE dead AND event_id = '3-2' AND reason LIKE '%no currency'";
            ensure!(world.number(dead).await? == 1, "the rejected event is no dead letter");

            fails.store(false, Ordering::Relaxed);
            world.effects(9 * 30 + 1).await?;
            rejects.store(false, Ordering::Relaxed);
            let retry = "UPDATE waljet.consumer_event SET dead = false, attempts = 0, due = now() WHERE dead";
            ensure!(world.client.execute(retry, &[]).await? == 1);
            world.all_effects().await
        })
        .await?;
    world.check().await?;
    ensure!(world.number("SELECT count(*) FROM waljet.consumer_event").await? == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_without_a_dispatcher_has_backoff_and_on_dead() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 1).await?;
    world.publish(3).await?;
    let fails = AtomicBool::new(true);
    let handler = async |tx: &mut Transaction<'_>, event: &Event| {
        ensure!(event.id() != "0-1" || !fails.load(Ordering::Relaxed), "not yet");
        record(tx, event).await
    };
    let consumer = world.consumer().await?.attempts(2).backoff(Duration::from_secs(3600)).on_dead(OnDead::Pass);
    let retry = "UPDATE waljet.consumer_event SET dead = false, due = now() WHERE event_id = '0-1'";
    world
        .run_until(consumer, handler, async {
            let waiting = "SELECT count(*) FROM waljet.consumer_event WHERE due >= changed_at + interval '1 hour'";
            wait_for("the backoff", LIMIT, async || anyhow::Ok(world.number(waiting).await? == 1)).await?;
            ensure!(world.number("SELECT count(*) FROM effect").await? == 0);
            world.client.execute(retry, &[]).await?;
            world.effects(2).await?;
            fails.store(false, Ordering::Relaxed);
            world.client.execute(retry, &[]).await?;
            world.all_effects().await
        })
        .await?;
    let order: Vec<i32> = world.client.query_one("SELECT array_agg(number ORDER BY n) FROM effect", &[]).await?.get(0);
    ensure!(order == [2, 3, 1], "{order:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_call_is_told_to_stop_when_its_process_is_not_the_owner_any_more() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 1).await?;
    world.publish(1).await?;
    let mut events = world.consumer().await?.events().await?;
    let job = events.next().await?.context("no event")?;
    ensure!(!job.is_stopping());
    world.client.batch_execute("UPDATE waljet.consumer SET epoch = epoch + 1").await?;
    wait_for("the sign to stop", LIMIT, async || anyhow::Ok(job.is_stopping())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_the_database_is_no_attempt() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 20).await?;
    world.publish(1_000).await?;
    let handler = async |tx: &mut Transaction<'_>, event: &Event| {
        tx.execute("SELECT pg_sleep(0.005)", &[]).await?;
        record(tx, event).await
    };
    // One attempt is the last one, so that any that counts makes a dead letter.
    let consumer = world.consumer().await?.attempts(1);
    world
        .run_until(consumer, handler, async {
            for _ in 0..2 {
                let before = world.number("SELECT count(*) FROM effect").await?;
                world.effects(before + 100).await?;
                world.postgres.kill().await?;
                sleep(Duration::from_secs(2)).await;
                world.postgres.start_again().await?;
            }
            world.all_effects().await
        })
        .await?;
    world.check().await?;
    ensure!(world.number("SELECT count(*) FROM waljet.consumer_event").await? == 0);
    Ok(())
}

//! Mode `atomic`: at any time, a reader sees either the whole transaction or none of it.

use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};
use async_nats::jetstream;
use waljet_integration::{LIMIT, edit_stream, load, newest, not_ready_for, oldest, status};
use waljet_testbed::{connect, large_transaction, wait_for};

use crate::common::atomic::{RATE, Watcher, atomic, batch, read, transactions};
use crate::dead_letters::wait_for_dead_letters;

#[tokio::test(flavor = "multi_thread")]
async fn in_atomic_mode_a_transaction_over_the_limit_is_split_in_order_and_says_so() -> Result<()> {
    let rig = atomic(newest().await?).await?;
    let watcher = Watcher::start(rig.nats.url());
    let url = rig.postgres.url();
    for events in [7, 1_000, 2_500, 1] {
        large_transaction(&url, events, 10).await?;
    }
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    ensure!(comparison.committed == 3_508 && comparison.lost + comparison.duplicated == 0, "{comparison}");
    let messages = read(&rig.nats.url(), 1).await?;
    let (before, after): (Vec<_>, Vec<_>) =
        messages.iter().filter(|message| message.split).partition(|message| message.sequence <= 1_007);
    ensure!(before.is_empty() && after.len() == 2_500, "{} and {} say so", before.len(), after.len());
    let parts: Vec<_> = after.chunk_by(|a, b| batch(a) == batch(b)).map(<[_]>::len).collect();
    ensure!(parts == [1_000, 1_000, 500], "{parts:?}");
    let client = connect(&url).await?;
    let sql = "SELECT id::text FROM outbox ORDER BY xid, seq";
    let ids: Vec<String> = client.query(sql, &[]).await?.iter().map(|row| row.get(0)).collect();
    ensure!(messages.iter().map(|message| &message.id).eq(ids.iter()), "the order is another one");
    ensure!(transactions(&rig, &rig.nats.url()).await? == (3, 1));
    let sink = status(&rig).await?["nats"].clone();
    ensure!(sink["whole_transactions"] == 3 && sink["split_transactions"] == 1, "{sink}");
    watcher.stop.store(true, Ordering::Relaxed);
    ensure!(watcher.task.await?.is_empty(), "a part of a transaction was visible");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn in_atomic_mode_a_transaction_over_the_window_is_split() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("window.max_events", "100")?;
    let rig = atomic(rig).await?;
    let url = rig.postgres.url();
    for events in [100, 250, 3] {
        large_transaction(&url, events, 10).await?;
    }
    rig.settle(LIMIT).await?;
    ensure!(transactions(&rig, &rig.nats.url()).await? == (2, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn in_atomic_mode_an_id_that_is_used_twice_stops_no_other_event() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("publisher.mode", "atomic")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey").await?;
    // Each id is a separate aggregate, because later events of a dead letter's aggregate would wait.
    let insert = |ids: &[&str]| {
        let rows: Vec<String> = ids.iter().map(|id| format!("('{id}', 'order', '{id}', 'happened', '{{}}')")).collect();
        format!("INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload) VALUES {}", rows.join(","))
    };
    let id = |n: u32| format!("00000000-0000-0000-0000-{n:012}");
    let (one, two, three, four, five, six) = (id(1), id(2), id(3), id(4), id(5), id(6));
    // An id is repeated within one transaction, and from an earlier transaction.
    for ids in [[&one, &two, &one], [&three, &two, &four], [&five, &six, &five]] {
        client.batch_execute(&insert(&ids.map(String::as_str))).await?;
    }
    large_transaction(&rig.postgres.url(), 5, 10).await?;
    let all = async || Ok::<_, anyhow::Error>(rig.stored().await? >= 11);
    wait_for("every event to be stored", LIMIT, all).await?;
    let messages = read(&rig.nats.url(), 1).await?;
    let split: Vec<&str> = messages.iter().filter(|message| message.split).map(|message| message.id.as_str()).collect();
    ensure!(split == [&one, &two, &three, &four, &five, &six], "{split:?}");
    ensure!(messages.len() == 11, "{} messages", messages.len());
    wait_for_dead_letters(&rig, 3, 0).await?;
    ensure!(rig.log().contains("publish-batch-duplicate"), "it does not say why");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn in_atomic_mode_transactions_are_whole_beside_another_publisher() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("publisher.mode", "atomic")?;
    rig.init().await?;
    edit_stream(&rig.nats.url(), |config| config.subjects.push("other.>".into())).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let workload = load(&rig, RATE).await?;
    let other = jetstream::new(async_nats::connect(rig.nats.url()).await?);
    let mut of_others = 0;
    // Until the other publisher's messages are mixed with many of the relay's.
    while of_others < 300 || rig.stored().await? < of_others + 100 {
        for subject in ["other.x", "outbox.other.x"] {
            other.publish(subject, "".into()).await?.await?;
            of_others += 1;
        }
    }
    workload.stop().await;
    let all = async || {
        let comparison = rig.compare().await?;
        Ok::<_, anyhow::Error>(
            comparison.lost == 0
                && comparison.duplicated + comparison.reordered == 0
                && comparison.unexpected == of_others,
        )
    };
    wait_for("every event to be stored", LIMIT, all).await?;
    let (whole, split) = transactions(&rig, &rig.nats.url()).await?;
    ensure!(whole > 5 && split == 0, "{whole} transactions whole, {split} split");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn atomic_mode_waits_for_a_stream_that_allows_it() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    rig.set("publisher.mode", "atomic")?;
    rig.start_relay()?;
    not_ready_for(&rig, "stream-without-atomic-batches").await?;
    let check = rig.waljet(&["check"]).await?;
    let printed = String::from_utf8_lossy(&check.stdout).into_owned();
    ensure!(check.status.code() == Some(3) && printed.contains("allow_atomic"), "{printed}");
    edit_stream(&rig.nats.url(), |config| config.allow_atomic_publish = true).await?;
    rig.ready().await?;
    large_transaction(&rig.postgres.url(), 5, 10).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn atomic_mode_says_that_the_broker_is_too_old() -> Result<()> {
    let mut rig = oldest().await?;
    rig.init().await?;
    rig.set("publisher.mode", "atomic")?;
    rig.start_relay()?;
    not_ready_for(&rig, "stream-without-atomic-batches").await?;
    let check = rig.waljet(&["check"]).await?;
    let printed = String::from_utf8_lossy(&check.stdout).into_owned();
    ensure!(check.status.code() == Some(3) && printed.contains("expected 2.12.1 or newer"), "{printed}");
    ensure!(printed.contains("upgrade nats-server"), "{printed}");
    Ok(())
}

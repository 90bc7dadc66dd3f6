//! Streams that are deleted, sealed, edited or recreated while the relay idles.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Config;
use futures_util::future::try_join_all;
use waljet_integration::{
    LIMIT, PrintedFault, broker, change_creation_time, confirmed_lsn, edit_stream, insert, messages, newest,
    not_ready_for, oldest, slot_free, sql_on, status, wal_end,
};
use waljet_testbed::{Rig, STREAM, wait_for};

/// Events that the old stream holds.
const EVENTS: u32 = 20;

/// Deletes the stream and creates it again as it was, with this many messages of somebody else.
async fn recreate(rig: &Rig, of_others: usize) -> Result<()> {
    let broker = broker(rig).await?;
    let config = broker.get_stream(STREAM).await?.cached_info().config.clone();
    broker.delete_stream(STREAM).await?;
    broker.create_stream(config).await?;
    let acks = try_join_all((0..of_others).map(|_| broker.publish("outbox.other.x", "{}".into()))).await?;
    try_join_all(acks.into_iter().map(IntoFuture::into_future)).await?;
    Ok(())
}

/// The relay idles, its stream is replaced, and the next event comes: the relay ends before the event is in the new one.
async fn recreated(mut rig: Rig, mode: &str, of_others: usize, shared: bool) -> Result<()> {
    let what = format!("{mode}, {of_others} of others, shared: {shared}");
    rig.set("publisher.mode", mode)?;
    rig.init().await?;
    if shared {
        edit_stream(&rig.nats.url(), |config| config.subjects.push("other.>".into())).await?;
    }
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=EVENTS).await?;
    rig.settle(LIMIT).await?;
    recreate(&rig, of_others).await?;
    let before = wal_end(&rig).await?;
    insert(&rig, EVENTS + 1..=EVENTS + 5).await?;
    let ended = rig.relay()?.wait(LIMIT)?;
    ensure!(ended.code() == Some(4), "{what}: {ended}\n{}", rig.log());
    PrintedFault::find(&rig.log(), "stream-went-back")?.says(&["was recreated"]);
    ensure!(
        waljet_integration::confirmed_at_most(&rig, &before).await?,
        "{what}: confirmed {}",
        confirmed_lsn(&rig).await?
    );
    let stored = messages(&rig).await?;
    // A message with an expected sequence can be stored in a new stream that has reached exactly that sequence.
    let most = if of_others == EVENTS as usize && matches!(mode, "chain" | "auto") && !shared { 5 } else { 0 };
    let ours = stored.iter().filter(|message| message.subject.as_str() != "outbox.other.x").count();
    ensure!(ours <= most, "{what}: {ours} events are in the new stream");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_recreated_while_the_relay_idles_is_a_gap_in_serial_mode() -> Result<()> {
    for of_others in [0, 60] {
        recreated(newest().await?, "serial", of_others, false).await?;
    }
    recreated(oldest().await?, "serial", 60, false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_recreated_and_brought_to_the_same_sequence_is_a_gap_in_every_mode() -> Result<()> {
    for (mode, shared) in [("auto", false), ("auto", true), ("chain", false)] {
        recreated(newest().await?, mode, EVENTS as usize, shared).await?;
    }
    Ok(())
}

/// The relay idles; the next event could not be stored, and readiness says so before it comes.
async fn idles(rig: &mut Rig) -> Result<()> {
    rig.up().await?;
    insert(rig, 1..=1).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_relay_is_not_ready_while_its_stream_takes_no_events() -> Result<()> {
    for mut rig in [newest().await?, oldest().await?] {
        idles(&mut rig).await?;
        edit_stream(&rig.nats.url(), |config| config.subjects = vec!["no.>".into()]).await?;
        not_ready_for(&rig, "[stream-subjects]").await?;
        edit_stream(&rig.nats.url(), |config| config.subjects = vec!["outbox.>".into()]).await?;
        rig.ready().await?;
        insert(&rig, 2..=2).await?;
        rig.settle(LIMIT).await?;
        edit_stream(&rig.nats.url(), |config| config.sealed = true).await?;
        not_ready_for(&rig, "[stream-sealed]").await?;
        broker(&rig).await?.delete_stream(STREAM).await?;
        not_ready_for(&rig, "[stream-missing]").await?;
        ensure!(rig.relay()?.ended()?.is_none(), "{}", rig.log());
        // What was stored in the old one is not in the new one.
        rig.init().await?;
        let ended = rig.relay()?.wait(LIMIT)?;
        ensure!(ended.code() == Some(4), "{ended}\n{}", rig.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_an_idle_relay_shows_the_stream_as_it_is() -> Result<()> {
    let mut rig = newest().await?;
    idles(&mut rig).await?;
    let broker = broker(&rig).await?;
    for _ in 0..3 {
        broker.publish("outbox.other.x", "{}".into()).await?.await?;
    }
    edit_stream(&rig.nats.url(), |config: &mut Config| config.duplicate_window = Duration::from_secs(7)).await?;
    wait_for("the status to show it", LIMIT, async || {
        let nats = &status(&rig).await?["nats"];
        let shown =
            (nats["messages"].as_u64(), nats["last_sequence"].as_u64(), nats["duplicate_window_seconds"].as_u64());
        ensure!(shown == (Some(4), Some(4), Some(7)), "{nats}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .context("nothing else looks at the stream")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_only_reports_another_creation_time_is_no_gap() -> Result<()> {
    let mut rig = oldest().await?;
    rig.up().await?;
    insert(&rig, 1..=5).await?;
    rig.settle(LIMIT).await?;
    change_creation_time(&rig.nats).await?;
    insert(&rig, 6..=10).await?;
    rig.settle(LIMIT).await?;

    // The same while no relay runs, and before an automatic catch-up.
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    change_creation_time(&rig.nats).await?;
    sql_on(&rig, "ALTER PUBLICATION waljet DROP TABLE outbox").await?;
    insert(&rig, 11..=15).await?;
    sql_on(&rig, "ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    rig.start_relay()?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_stream_whose_messages_have_expired_can_be_edited_on_an_old_server() -> Result<()> {
    let mut rig = oldest().await?;
    rig.up().await?;
    insert(&rig, 1..=5).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    let (url, short) = (rig.nats.url(), Duration::from_millis(100));
    edit_stream(&url, |config| (config.max_age, config.duplicate_window) = (short, short)).await?;
    let kept = async |rig: &Rig, messages| {
        let state = broker(rig).await?.get_stream(STREAM).await?.cached_info().state.clone();
        anyhow::Ok(state.messages == messages && state.last_sequence == 5 + messages)
    };
    wait_for("the messages to expire", LIMIT, async || kept(&rig, 0).await).await?;
    edit_stream(&url, |config| config.max_age = short * 36_000).await?;
    change_creation_time(&rig.nats).await?;
    insert(&rig, 6..=8).await?;
    rig.start_relay()?;
    wait_for("only the new events", LIMIT, async || kept(&rig, 3).await).await.with_context(|| rig.log())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stream_that_is_recreated_while_the_relay_idles_is_a_gap_in_lanes_mode() -> Result<()> {
        for of_others in [0, 60] {
            recreated(newest().await?, "lanes", of_others, true).await?;
        }
        recreated(oldest().await?, "lanes", 60, true).await
    }
}

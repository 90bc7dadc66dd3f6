//! Streams and tables that were damaged.

use std::time::Duration;

use anyhow::Result;
use async_nats::{HeaderMap, Message};
use waljet_integration::{
    LIMIT, broker, edit_stream, messages, newest, oldest, run_cli, server_time, slot_free, sql_on,
};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

use super::{commit, finds, holds, id, succeeds};

/// Stores a message again, as soon as the broker has forgotten its id.
async fn store_again(rig: &Rig, message: &Message) -> Result<()> {
    let mut headers = HeaderMap::new();
    for (name, values) in message.headers.iter().flat_map(HeaderMap::iter) {
        if !name.to_string().starts_with("Nats-Expected") {
            headers.insert(name.clone(), values[0].clone());
        }
    }
    let broker = broker(rig).await?;
    wait_for("the duplicate window to end", LIMIT, async || {
        let sent = broker.publish_with_headers(message.subject.clone(), headers.clone(), message.payload.clone());
        Ok::<_, anyhow::Error>(!sent.await?.await?.duplicate)
    })
    .await
}

async fn each_difference_is_found(mut rig: Rig) -> Result<()> {
    rig.set("nats.duplicate_window", "1s")?;
    sql_on(&rig, include_str!("../../../migrations/0001_outbox.up.sql")).await?;
    // There is no slot yet, so this row is never sent.
    commit(&rig, 98, 98).await?;
    assert_eq!(run_cli(&rig, &["init", "--skip-existing"]).await?.code, 0);
    rig.up().await?;
    // With another id, it is not one of the rows that `init` has recorded, which are never missing.
    sql_on(&rig, &format!("UPDATE outbox SET id = '{}'", id(99))).await?;
    let started = server_time(&connect(&rig.postgres.url()).await?).await?;
    commit(&rig, 1, 20).await?;
    holds(&rig, 20).await?;
    assert_eq!(finds(&rig, &["--since", &started], &[]).await?["rows"]["stored"], 20);
    finds(&rig, &["--until", &started], &[("missing", 99)]).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;

    let (all, stream) = (messages(&rig).await?, broker(&rig).await?.get_stream(STREAM).await?);
    for sequence in [1, 3, 12, 16, 20] {
        stream.delete_message(sequence).await?;
    }
    store_again(&rig, &all[2]).await?;
    store_again(&rig, &all[3]).await?;
    store_again(&rig, &Message { payload: "{\"n\": 0}".into(), ..all[11].clone() }).await?;
    store_again(&rig, &Message { subject: "outbox.order.other".into(), ..all[15].clone() }).await?;
    sql_on(&rig, &format!("UPDATE outbox SET aggregate_id = 'other' WHERE id = '{}'", id(7))).await?;
    let expected = [
        ("missing", 1),
        ("missing", 20),
        ("missing", 99),
        ("reordered", 3),
        ("duplicated", 4),
        ("changed", 7),
        ("changed", 12),
        ("changed", 16),
    ];
    finds(&rig, &["--since", "1h"], &expected).await?;
    let text = run_cli(&rig, &["verify", "--limit", "1"]).await?.out;
    println!("{text}");
    for part in
        ["rows written from 20", "3 missing, 1 duplicated, 3 changed, 1 reordered", "4 more", "waljet replay --id"]
    {
        assert!(text.contains(part), "{part}");
    }

    // A copy replaces a lost message, and is not a duplicate of a stored one.
    succeeds(&rig, &format!("replay --id {} --id {} --yes", id(1), id(2))).await?;
    assert_eq!(finds(&rig, &[], &expected[1..]).await?["rows"]["replayed"], 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_difference_is_found_on_the_newest_servers() -> Result<()> {
    each_difference_is_found(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_in_flight_only_while_the_slot_has_it() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    commit(&rig, 1, 10).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.signal(libc::SIGSTOP)?;
    commit(&rig, 11, 11).await?;
    assert_eq!(finds(&rig, &["--wait", "300ms"], &[]).await?["rows"]["in_flight"], 1);
    rig.relay()?.kill()?;
    slot_free(&rig).await?;
    finds(&rig, &["--max-lag", "0s"], &[("missing", 11)]).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    finds(&rig, &[], &[("missing", 11)]).await?;

    commit(&rig, 12, 30).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    holds(&rig, 30).await?;
    commit(&rig, 31, 40).await?;
    holds(&rig, 40).await?;
    assert_eq!(finds(&rig, &[], &[]).await?["rows"]["stored"], 40);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_of_the_stream_explain_only_the_messages_that_they_removed() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    for (first, last) in [(1, 10), (11, 20)] {
        commit(&rig, first, last).await?;
        rig.settle(LIMIT).await?;
    }
    rig.relay()?.terminate(LIMIT)?;
    let discard = async_nats::jetstream::stream::DiscardPolicy::Old;
    edit_stream(&rig.nats.url(), |config| (config.max_messages, config.discard) = (15, discard)).await?;
    broker(&rig).await?.get_stream(STREAM).await?.delete_message(20).await?;
    assert_eq!(finds(&rig, &[], &[("missing", 20)]).await?["rows"]["expired"], 5);

    let age = Duration::from_millis(200);
    edit_stream(&rig.nats.url(), |config| (config.max_age, config.duplicate_window) = (age, age)).await?;
    holds(&rig, 0).await?;
    let report = finds(&rig, &[], &[]).await?;
    assert!(report["rows"]["expired"] == 20 && report["notes"].to_string().contains("only after"), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_that_was_never_reached_explains_nothing() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    commit(&rig, 1, 20).await?;
    rig.settle(LIMIT).await?;
    let discard = async_nats::jetstream::stream::DiscardPolicy::Old;
    edit_stream(&rig.nats.url(), |config| (config.max_messages, config.discard) = (30, discard)).await?;
    broker(&rig).await?.get_stream(STREAM).await?.delete_message(1).await?;
    finds(&rig, &[], &[("missing", 1)]).await.map(drop)
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_difference_is_found_on_the_oldest_servers() -> Result<()> {
        each_difference_is_found(oldest().await?).await
    }
}

//! No row, and no order, is taken for correct without a comparison.

use anyhow::{Result, ensure};
use async_nats::HeaderMap;
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, copy, edit_stream, messages, newest, sql_on};
use waljet_testbed::STREAM;

use super::{commit, finds, holds, id, succeeds};

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_for_each_subject_explains_only_older_events_of_a_full_subject() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    commit(&rig, 1, 10).await?;
    rig.settle(LIMIT).await?;
    commit(&rig, 11, 11).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    edit_stream(&rig.nats.url(), |config| config.max_messages_per_subject = 1000).await?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    for sequence in [1, 11] {
        stream.delete_message(sequence).await?;
    }
    finds(&rig, &[], &[("missing", 1), ("missing", 11)]).await?;
    edit_stream(&rig.nats.url(), |config| config.max_messages_per_subject = 4).await?;
    holds(&rig, 4).await?;
    assert_eq!(finds(&rig, &[], &[("missing", 11)]).await?["rows"]["expired"], 6);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_table_that_inherits_are_compared() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, include_str!("../../../migrations/0001_outbox.up.sql")).await?;
    let child = "CREATE TABLE child () INHERITS (outbox);
         INSERT INTO child (aggregate_type, aggregate_id, event_type, seq) VALUES ('order', '1', 'paid', 0)";
    sql_on(&rig, child).await?;
    assert_eq!(waljet_integration::run_cli(&rig, &["init", "--skip-existing"]).await?.code, 0);
    rig.up().await?;
    // A row from before `init` is never missing. With another id, it is a row whose event nobody has published.
    finds(&rig, &[], &[]).await?;
    sql_on(&rig, &format!("UPDATE child SET id = '{}'", id(99))).await?;
    finds(&rig, &[], &[("missing", 99)]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_a_catch_up_stored_after_a_later_one_is_reordered() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("nats.duplicate_window", "100ms")?;
    rig.up().await?;
    commit(&rig, 1, 11).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    let (all, broker) = (messages(&rig).await?, broker(&rig).await?);
    let stream = broker.get_stream(STREAM).await?;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    // Only the aggregate of the first one has a later event.
    for (ordinal, message) in (0_u64..).zip(&all[..2]) {
        stream.delete_message(ordinal + 1).await?;
        let mut headers = HeaderMap::new();
        for (name, values) in message.headers.iter().flat_map(HeaderMap::iter) {
            let (name, mut value) = (name.to_string(), values[0].to_string());
            if name == "Waljet-Position" {
                let history: Vec<&str> = value.split(':').take(2).collect();
                value = format!("{}:1/7:{ordinal}", history.join(":"));
            }
            if !name.starts_with("Nats-Expected") {
                headers.insert(name.as_str(), value.as_str());
            }
        }
        broker.publish_with_headers(message.subject.clone(), headers, message.payload.clone()).await?.await?;
    }
    finds(&rig, &[], &[("reordered", 1)]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_with_a_time_in_the_future_are_verified_traced_and_replayed() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    for (number, time) in (1..).zip(["now()", "now() + '1h'", "'9999-12-31'", "'294276-12-31'", "'infinity'"]) {
        let insert = format!(
            "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, created_at) VALUES ('{}', 'order', '1', 'paid', {time})",
            id(number)
        );
        sql_on(&rig, &insert).await?;
        holds(&rig, number.into()).await?;
        ensure!(succeeds(&rig, &format!("trace {}", id(number))).await?.contains("stored: "), "{time}");
    }
    assert_eq!(finds(&rig, &[], &[]).await?["rows"]["stored"], 5);
    succeeds(&rig, "replay --aggregate order/1 --yes").await?;
    assert_eq!(rig.stored().await?, 10);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_events_of_commits_that_a_restore_has_lost_are_listed() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    commit(&rig, 1, 3).await?;
    rig.settle(LIMIT).await?;
    let (data, backup) = (rig.postgres.data_dir().to_owned(), rig.postgres.data_dir().with_file_name("backup"));
    rig.postgres.stop_fast().await?;
    copy(&data, &backup)?;
    rig.postgres.start_again().await?;
    commit(&rig, 4, 5).await?;
    holds(&rig, 5).await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.postgres.stop_fast().await?;
    copy(&backup, &data)?;
    copy(&data.join("PG_VERSION"), &data.join("standby.signal"))?;
    rig.postgres.start_again().await?;
    sql_on(&rig, "SELECT pg_promote()").await?;
    // A row that was cleaned up is no lost commit.
    sql_on(&rig, &format!("DELETE FROM outbox WHERE id = '{}'", id(3))).await?;

    let report: Value = serde_json::from_str(&succeeds(&rig, "verify --wait 0s --json").await?)?;
    let listed = [0, 1].map(|index| &report["differences"][index]["id"]);
    assert_eq!(json!([report["lost_commit"], listed]), json!([2, [id(4), id(5)]]), "{report}");
    let text = succeeds(&rig, "verify --wait 0s").await?;
    ensure!(text.contains(&id(5)) && !text.contains("no differences") && !text.contains("expected"), "{text}");
    Ok(())
}

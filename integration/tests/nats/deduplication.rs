//! Ids: what they are good for, and what happens when two events share one.

use anyhow::{Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, broker, found_warning, insert, newest, stored};
use waljet_testbed::{connect, wait_for};

use crate::dead_letters::wait_for_dead_letters;

/// An event with this id and version, in the transaction that is open.
async fn with_id(client: &Client, id: &str, version: i64) -> Result<()> {
    let sql = "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
               VALUES ($1::text::uuid, 'order', 'same', 'changed', jsonb_build_object('version', $2::bigint))";
    client.execute(sql, &[&id, &version]).await?;
    Ok(())
}

/// An id comes again within the window, in an event of its own and in the middle of others.
async fn used_twice(mode: &str) -> Result<()> {
    let id = "018f6b1e-0000-7000-8000-000000000001";
    let mut rig = newest().await?;
    rig.set("publisher.mode", mode)?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    with_id(&client, id, 1).await?;
    stored(&rig, 1).await?;
    client.execute("DELETE FROM outbox", &[]).await?;
    with_id(&client, id, 2).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    assert_eq!(rig.stored().await?, 1);
    client.execute("DELETE FROM outbox", &[]).await?;

    // Among other events; one of the same aggregate waits for the first.
    client.batch_execute("BEGIN").await?;
    insert_ten(&client, 1).await?;
    with_id(&client, id, 3).await?;
    insert_ten(&client, 11).await?;
    client.batch_execute("COMMIT").await?;
    stored(&rig, 21).await?;
    wait_for_dead_letters(&rig, 1, 1).await
}

async fn insert_ten(client: &Client, from: i64) -> Result<()> {
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               SELECT 'order', '1', 'changed', jsonb_build_object('version', n) FROM generate_series($1::bigint, $1 + 9) n";
    client.execute(sql, &[&from]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_that_was_used_before_is_a_dead_letter_in_fast_mode() -> Result<()> {
    used_twice("fast").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_that_was_used_before_is_a_dead_letter_in_chain_mode() -> Result<()> {
    used_twice("chain").await
}

/// Starts another relay on the same stream, with this in its environment.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_numbers_its_events_is_warned_about() -> Result<()> {
    let mut rig = newest().await?;
    let client = connect(&rig.postgres.url()).await?;
    let table = |name: &str| {
        format!(
            "CREATE TABLE {name} (id bigint PRIMARY KEY, aggregate_type text NOT NULL, aggregate_id text NOT NULL,
                                  event_type text NOT NULL, payload jsonb)"
        )
    };
    client.batch_execute(&table("outbox")).await?;
    for column in ["headers", "tenant_id", "schema_version"] {
        rig.set(&format!("outbox.columns.{column}"), "")?;
    }
    rig.up().await?;
    found_warning(&rig, "ids are numbers (column \"id\" is bigint) and only unique in this table", "outbox.id_prefix")
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_clean_stop_another_stream_gets_none_of_the_events_again() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=5).await?;
    rig.settle(LIMIT).await?;
    let exit = rig.relay()?.terminate(LIMIT)?.0;
    ensure!(exit.success(), "{exit}");
    rig.set("nats.stream", "NEXT")?;
    rig.set("route.subject", "next.{aggregate_type}.{event_type}")?;
    rig.up().await?;
    insert(&rig, 6..=8).await?;
    let next = broker(&rig).await?;
    wait_for("the events after the stop", LIMIT, async || {
        let messages = next.get_stream("NEXT").await?.cached_info().state.messages;
        ensure!(messages == 3, "{messages}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    assert_eq!(rig.stored().await?, 5);
    Ok(())
}

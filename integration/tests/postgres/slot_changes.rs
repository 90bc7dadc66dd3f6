//! The life of a slot, and changes of the table and the publication under it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, broker, fails, found_warning, insert, newest, options, rig, run_ends, settings, sql_on, stored, walsender,
    without_patience,
};
use waljet_testbed::{Pair, Rig, STREAM, connect};

/// The bodies of all messages, in their order.
async fn bodies(rig: &Rig) -> Result<Vec<String>> {
    let stream = broker(rig).await?.get_stream(STREAM).await?;
    let mut bodies = Vec::new();
    for sequence in 1..=rig.stored().await? {
        bodies.push(String::from_utf8(stream.get_raw_message(sequence).await?.payload.to_vec())?);
    }
    Ok(bodies)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_was_idle_for_too_long_is_a_gap_with_its_reason() -> Result<()> {
    let mut rig = rig(|options| settings(options, &[("idle_replication_slot_timeout", "1s")])).await?;
    rig.init().await?;
    found_warning(&rig, "1 s: if the relay does not run for longer", "idle_replication_slot_timeout = 0").await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    insert(&rig, 4..=6).await?;
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    sql_on(&rig, "CHECKPOINT").await?;
    run_ends(&mut rig, 4, "slot-invalidated")
        .await?
        .says(&["slot \"waljet\"", "idle_timeout"])
        .hints(&["waljet repair --yes"]);
    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_holds_up_a_new_slot_is_named_and_no_slot_stays_behind() -> Result<()> {
    let rig = newest().await?;
    let other = connect(&rig.postgres.url()).await?;
    other.batch_execute("CREATE TABLE elsewhere (id int); BEGIN; INSERT INTO elsewhere VALUES (1)").await?;
    let pid: i32 = other.query_one("SELECT pg_backend_pid()", &[]).await?.try_get(0)?;
    let reported = without_patience(&rig, fails(&rig, &["init"], 1, "slot-blocked")).await?;
    reported.says(&["slot \"waljet\"", &format!("pid {pid}")]).hints(&[&format!("pg_terminate_backend({pid})")]);
    let client = connect(&rig.postgres.url()).await?;
    let slots: i64 = client.query_one("SELECT count(*) FROM pg_replication_slots", &[]).await?.try_get(0)?;
    ensure!(slots == 0, "{slots} slots were left behind");
    other.batch_execute("COMMIT").await?;
    rig.init().await
}

#[tokio::test(flavor = "multi_thread")]
async fn columns_are_known_by_their_names_whatever_is_done_to_the_table() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let insert = |body: &str| {
        format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '1', 'e', '{body}')"
        )
    };
    client.batch_execute(&insert("1")).await?;
    // In the middle of a transaction, the name is given to another column with another number.
    let renamed = "ALTER TABLE outbox RENAME payload TO body; ALTER TABLE outbox ADD COLUMN payload jsonb";
    client.batch_execute(&format!("BEGIN; {}; {renamed}; {}; COMMIT", insert("2"), insert("3"))).await?;
    stored(&rig, 3).await?;
    // What is known of the table does not outlive the connection.
    let pid = i32::try_from(walsender(&client).await?)?;
    let moved = "ALTER TABLE outbox DROP COLUMN body; ALTER TABLE outbox DROP COLUMN event_type;
                 ALTER TABLE outbox ADD COLUMN event_type text";
    client.batch_execute(&format!("SELECT pg_terminate_backend({pid}); {moved}; {}", insert("4"))).await?;
    stored(&rig, 4).await.with_context(|| rig.log())?;
    assert_eq!(bodies(&rig).await?, ["1", "2", "3", "4"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_of_the_same_name_in_another_schema_is_another_table() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let other = "CREATE SCHEMA other; CREATE TABLE other.outbox (LIKE public.outbox INCLUDING ALL);
                 ALTER PUBLICATION waljet ADD TABLE other.outbox";
    sql_on(&rig, other).await?;
    insert(&rig, 1..=3).await?;
    sql_on(&rig, "INSERT INTO other.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', 'b', 'c')").await?;
    insert(&rig, 4..=6).await?;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 6);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_of_any_name_serves_at_every_start_and_a_slot_of_any_name_is_refused() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.publication", "Relay Pub,\"1\"")?;
    rig.up().await?;
    for start in 1..=2 {
        insert(&rig, start..=start).await?;
        stored(&rig, start.into()).await?;
        rig.relay()?.terminate(LIMIT)?;
        rig.start_relay()?;
        rig.ready().await?;
    }
    rig.set("postgres.slot", "Relay_Slot")?;
    let refused = rig.waljet(&["check"]).await?;
    let printed = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(refused.status.code() == Some(2) && printed.contains("Relay_Slot"), "{printed}");
    Ok(())
}

/// Servers before 17 do not say why a slot was invalidated, only that its WAL is lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_lost_its_wal_is_caught_up_on_the_oldest_servers() -> Result<()> {
    let mut options = options(&Pair::oldest()?)?;
    settings(&mut options, &[("max_slot_wal_keep_size", "1MB"), ("max_wal_size", "2MB"), ("min_wal_size", "2MB")]);
    options.postgres.initdb.push("--wal-segsize=1".into());
    let mut rig = Rig::start(options).await?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    insert(&rig, 4..=6).await?;
    for _ in 0..4 {
        sql_on(&rig, "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000))").await?;
        sql_on(&rig, "SELECT pg_switch_wal()").await?;
    }
    sql_on(&rig, "CHECKPOINT").await?;
    rig.start_relay()?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    ensure!(rig.log().contains("slot-invalidated"), "{}", rig.log());
    rig.compare().await?.check()
}

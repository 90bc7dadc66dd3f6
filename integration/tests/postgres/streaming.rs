//! Transactions that PostgreSQL streams before their commit. A second relay without streaming gives the expected result.

mod random;
mod savepoints;

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, rig, settings, slot_free, sql_on};
use waljet_testbed::wait_for;

use crate::common::streaming::{FALLBACK, FOREIGN_MESSAGE, LARGE, NEIGHBOURS, ROW, Relays};

const EMIT: &str = "SELECT waljet.emit('order', '1', 'emitted', '{}')";
/// With an outdated description of the table, an event would lack its headers.
const MOVE_COLUMN: &str = "ALTER TABLE outbox DROP headers, ADD headers jsonb";

#[tokio::test(flavor = "multi_thread")]
async fn a_fallback_is_no_failure_and_ends_after_its_transaction() -> Result<()> {
    let relays = Relays::start("").await?;
    let before = relays.rig.log().len();
    let returns = || relays.rig.log().matches("large transactions are streamed again").count();
    // The slot's `restart_lsn` moves when a checkpoint of the server is confirmed.
    let move_slot = async || {
        relays.client.batch_execute("CHECKPOINT").await?;
        relays.catch_up().await
    };
    for (done, end) in ["ROLLBACK TO s; COMMIT", "ROLLBACK"].into_iter().enumerate() {
        let session = relays.begin(&format!("{ROW}; SAVEPOINT s; {EMIT}; {LARGE}")).await?;
        move_slot().await?;
        move_slot().await?;
        assert_eq!((relays.fallbacks(), returns()), (done + 1, done));
        session.batch_execute(end).await?;
        wait_for("streaming", LIMIT, async || move_slot().await.map(|()| returns() > done)).await?;
    }
    relays.compare().await?;
    let log = relays.rig.log().split_off(before);
    ensure!(relays.fallbacks() == 2 && !log.contains("WARN") && !log.contains("replication started"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_catalogue_that_the_server_drops_with_a_savepoint_changes_no_event() -> Result<()> {
    let mut relays = Relays::start("").await?;
    // With streaming, the server sends this row without its new column.
    relays.alter_during_savepoint(MOVE_COLUMN, ROW).await?;
    // And it fails at this one each time, with "could not map filenumber".
    relays.alter_during_savepoint("CREATE TABLE later (n int)", "INSERT INTO later VALUES (1)").await?;
    assert_eq!(relays.compare().await?, 5);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_rollback_with_a_savepoint_stops_no_relay() -> Result<()> {
    let mut rig = rig(|options| settings(options, &[("logical_decoding_work_mem", "64kB")])).await?;
    rig.init().await?;
    sql_on(&rig, "CREATE TABLE elsewhere (filler text)").await?;
    for events in 1..=2 {
        // If PostgreSQL 18 decodes this after its end, it sends a Stream Abort in either protocol.
        sql_on(&rig, &format!("BEGIN; SAVEPOINT s; {ROW}; RELEASE s; {LARGE}; ROLLBACK; {ROW}")).await?;
        rig.start_relay()?;
        let has_failed = || rig.log().contains("undecodable-message");
        wait_for("the event", LIMIT, async || rig.stored().await.map(|stored| stored == events || has_failed()))
            .await?;
        ensure!(!has_failed(), "{}", rig.log());
        rig.relay()?.kill()?;
        slot_free(&rig).await?;
        rig.set_raw("postgres.streaming", "false")?;
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_savepoint_that_is_rolled_back_after_a_reconnect_leaves_no_event() -> Result<()> {
        let mut relays = Relays::start("").await?;
        for change in [ROW, NEIGHBOURS] {
            // The server reads spilled changes in pieces of 4,096.
            let many = "INSERT INTO elsewhere SELECT '' FROM generate_series(1, 5000)";
            let session = relays.begin(&format!("SAVEPOINT s; {change}; {many}")).await?;
            relays.catch_up().await?;
            relays.rig.relay()?.start_again()?;
            session.batch_execute(LARGE).await?;
            relays.catch_up().await?;
            session.batch_execute(&format!("ROLLBACK TO s; RELEASE s; {ROW}; COMMIT")).await?;
        }
        assert_eq!(relays.compare().await?, 8);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_partition_that_is_attached_during_a_savepoint_loses_no_event() -> Result<()> {
        let schema = "CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text,
                      payload jsonb, headers jsonb, PRIMARY KEY (id, aggregate_id)) PARTITION BY LIST (aggregate_id);
                  CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES IN ('1');
                  CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)";
        let mut relays = Relays::start(schema).await?;
        let attach = "ALTER TABLE outbox ATTACH PARTITION outbox_2 FOR VALUES IN ('2')";
        relays.alter_during_savepoint(attach, &ROW.replace("'1'", "'2'")).await?;
        assert_eq!(relays.compare().await?, 4);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fallback_works_without_a_spare_walsender() -> Result<()> {
        let few = [("logical_decoding_work_mem", "64kB"), ("max_wal_senders", "1")];
        let mut rig = rig(|options| settings(options, &few)).await?;
        rig.up().await?;
        sql_on(&rig, "CREATE TABLE elsewhere (filler text)").await?;
        sql_on(&rig, &format!("BEGIN; SAVEPOINT s; {LARGE}; ROLLBACK TO s; {ROW}; COMMIT")).await?;
        rig.settle(LIMIT).await?;
        assert_eq!((rig.stored().await?, rig.log().matches(FALLBACK).count()), (1, 1), "{}", rig.log());
        Ok(())
    }
}

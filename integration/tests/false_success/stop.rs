//! A relay that exits with 0 has not stopped inside a transaction, whose first events another program would repeat.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, PrintedFault, newest, slot_free, sql_on};
use waljet_testbed::{connect, wait_for};

const EVENTS: u64 = 4000;

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_relay_finishes_its_transaction_or_says_that_it_has_not() -> Result<()> {
    let mut rig = newest().await?;
    // One message at a time, so that the signal arrives long before the end of the transaction.
    rig.set("publisher.mode", "serial")?;
    rig.init().await?;
    for (before, drain_timeout, finishes) in [(0, "100s", true), (EVENTS, "50ms", false)] {
        rig.set("shutdown.drain_timeout", drain_timeout)?;
        rig.start_relay()?;
        rig.ready().await?;
        let transaction = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', '1', 'changed', jsonb_build_object('version', {before} + n)
             FROM generate_series(1, {EVENTS}) n"
        );
        sql_on(&rig, &transaction).await?;
        wait_for("the first event", LIMIT, async || anyhow::Ok(rig.stored().await? > before)).await?;
        let (exit, _) = rig.relay()?.terminate(LIMIT)?;
        let is_whole = rig.stored().await? == before + EVENTS;
        if exit.success() {
            ensure!(is_whole, "the relay has stopped inside the transaction:\n{}", rig.log());
        } else {
            ensure!(!finishes, "{}", rig.log());
            PrintedFault::find(&rig.log(), "not-drained")?;
        }
        slot_free(&rig).await?;
    }
    rig.start_relay()?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

/// The commit of a transaction without an outbox row is not confirmed at once, but it still ends the transaction.
#[tokio::test(flavor = "multi_thread")]
async fn a_steady_flow_of_logical_messages_does_not_delay_a_stop() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("outbox.message_prefix", "outbox")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let producer = tokio::spawn(async move {
        while client.batch_execute("SELECT waljet.emit('order', '1', 'emitted', '{}'), pg_sleep(0.01)").await.is_ok() {}
    });
    wait_for("some events", LIMIT, async || anyhow::Ok(rig.stored().await? > 20)).await?;
    let (exit, _) = rig.relay()?.terminate(LIMIT)?;
    producer.abort();
    ensure!(exit.success(), "{}", rig.log());
    Ok(())
}

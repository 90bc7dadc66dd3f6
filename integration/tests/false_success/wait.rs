//! `waljet wait` succeeds only if every event has had its effects, and says what it has not checked.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, Readers, broker, insert, newest, run_cli, slot_free, sql_on, stored, until_true};
use waljet_testbed::{Rig, STREAM, wait_for};

async fn succeeds(rig: &Rig) -> Result<()> {
    let output = run_cli(rig, &["wait"]).await?;
    let is_honest = output.out.contains("other NATS consumers were not checked");
    ensure!(output.code == 0 && is_honest, "{}{}", output.out, output.err);
    Ok(())
}

/// Checks that the command reports a reason. It may first report that the relay has not reached the end of the WAL.
async fn reports(rig: &Rig, reason: &str) -> Result<()> {
    let has_reason = async || {
        let output = run_cli(rig, &["wait", "--timeout", "2s"]).await?;
        assert_eq!(output.code, 3, "instead of {reason:?}: {}{}", output.out, output.err);
        ensure!(output.out.contains(reason), "{}", output.out);
        Ok(true)
    };
    wait_for(reason, LIMIT, has_reason).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_fails_in_each_state_in_which_an_event_has_not_had_its_effect() -> Result<()> {
    let mut rig = newest().await?;
    rig.allow_webhooks()?;
    ensure!(run_cli(&rig, &["init", "--with", "dispatch,deliver"]).await?.code == 0);
    let _readers = Readers::declare(&rig).await?;
    sql_on(&rig, "DELETE FROM waljet.consumer_declaration").await?;
    rig.start_relay()?;
    rig.ready().await?;
    let mut deliverer = rig.deliverer(&[], &[])?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.delivery WHERE lease_until > now())").await?;
    insert(&rig, 1..=1).await?;
    succeeds(&rig).await?;

    // The stream removes an event before its webhook is sent.
    deliverer.terminate(LIMIT)?;
    until_true(&rig, "(SELECT lease_until < now() FROM waljet.delivery)").await?;
    insert(&rig, 2..=2).await?;
    stored(&rig, 2).await?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().await?;
    reports(&rig, "no deliverer runs").await?;
    sql_on(&rig, "DELETE FROM waljet.target").await?;

    sql_on(&rig, "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '7', E'b\\nc')").await?;
    reports(&rig, "1 dead letter").await?;

    // A new slot is at the end of the WAL, although it has never had the event.
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    insert(&rig, 3..=3).await?;
    ensure!(run_cli(&rig, &["slot", "create"]).await?.code == 0);
    reports(&rig, "no relay reads the outbox").await
}

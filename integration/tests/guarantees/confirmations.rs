//! A position is confirmed only after the broker has acknowledged all events before it.

use anyhow::{Result, ensure};
use waljet_integration::{CONFIRMED, END, LIMIT, insert, newest, position, status, unrelated_wal};
use waljet_testbed::{connect, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn keepalives_from_far_past_a_pending_event_confirm_nothing() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    rig.nats.freeze().await?;
    insert(&rig, 4..=4).await?;
    let first_pending = position(&rig, END).await?;
    insert(&rig, 5..=13).await?;
    unrelated_wal(&connect(&rig.postgres.url()).await?, 5).await?;
    let seen = position(&rig, END).await?;
    wait_for("the relay to have seen the unrelated WAL", LIMIT, async || {
        let received = status(&rig).await?["source"]["received_lsn"].clone();
        let received = position(&rig, &format!("'{}'::pg_lsn", received.as_str().unwrap_or("0/0"))).await?;
        ensure!(received >= seen, "{received} of {seen} bytes");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    let held = position(&rig, CONFIRMED).await?;
    ensure!(held < first_pending, "{held} was confirmed, the first pending event ends at {first_pending}");

    rig.relay()?.kill()?;
    ensure!(position(&rig, CONFIRMED).await? < first_pending, "the slot moved on");
    rig.nats.thaw().await?;
    rig.relay()?.start_again()?;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 13);
    Ok(())
}

//! A failover loses the commit in which a timer has fired, so the new primary fires it again.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, copy, keep_database, newest, run_cli, sql_on, take_database_back};
use waljet_testbed::Rig;

use super::{published, until};

/// An event that the failover keeps.
const KEPT: &str = "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type)
    VALUES ('7d5a1c1e-0000-4000-8000-000000000001', 'order', '1', 'created')";
const NEXT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '42', 'paid')";

async fn fires_again(source: &str) -> Result<Rig> {
    let mut rig = newest().await?;
    rig.set("postgres.source", source)?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.set("nats.duplicate_window", "1h")?;
    rig.up().await?;
    sql_on(&rig, KEPT).await?;
    published(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    sql_on(&rig, "SELECT waljet.schedule('order.overdue', '42', now())").await?;
    let standby = keep_database(&rig).await?;
    copy(&standby.join("PG_VERSION"), &standby.join("standby.signal"))?;
    rig.start_relay()?;
    published(&rig, 2).await?;
    rig.relay()?.terminate(LIMIT)?;

    take_database_back(&rig, &standby).await?;
    sql_on(&rig, "SELECT pg_promote()").await?;
    rig.start_relay()?;
    until(&rig, "NOT EXISTS (SELECT FROM waljet.timer)").await?;
    sql_on(&rig, NEXT).await?;
    assert_eq!(published(&rig, 3).await?.len(), 3);
    let letters = run_cli(&rig, &["dead-letters", "list"]).await?;
    ensure!(!letters.out.contains("same-id"), "{}", letters.out);
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timer_that_fires_again_after_a_failover_is_stored_once_and_holds_nothing_back() -> Result<()> {
    let rig = fires_again("wal").await?;
    // An id that the database has really used twice is still refused.
    sql_on(&rig, &format!("DELETE FROM outbox WHERE aggregate_id = '1'; {KEPT}")).await?;
    until(&rig, "EXISTS (SELECT FROM waljet.dead_letter WHERE reason = 'same-id')").await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_same_holds_with_polling() -> Result<()> {
        fires_again("poll").await.map(drop)
    }
}

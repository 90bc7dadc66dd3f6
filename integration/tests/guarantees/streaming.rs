//! Of a transaction that PostgreSQL streams before its end, only committed events are stored.

use anyhow::Result;
use waljet_integration::{LIMIT, sql_on, walsender};

use crate::common::streaming::{FOREIGN_MESSAGE, LARGE, NEIGHBOURS, ROW, Relays};

#[tokio::test(flavor = "multi_thread")]
async fn large_transactions_are_not_spilled_and_only_their_committed_events_are_stored() -> Result<()> {
    let relays = Relays::start("").await?;
    let pid = walsender(&relays.client).await?;
    let migration = relays.begin(&format!("{FOREIGN_MESSAGE}; SAVEPOINT s; {NEIGHBOURS}; {LARGE}")).await?;
    let import = relays.begin(&format!("{ROW}; {NEIGHBOURS}; SAVEPOINT s; {LARGE}; RELEASE s")).await?;
    let failed = relays.begin(&format!("{ROW}; {LARGE}")).await?;
    // Open transactions do not delay the confirmation.
    assert_eq!(relays.compare().await?, 2);
    failed.batch_execute("ROLLBACK").await?;
    migration.batch_execute(&format!("ROLLBACK TO s; {NEIGHBOURS}; COMMIT")).await?;
    // The server has described this table only in streamed transactions.
    sql_on(&relays.rig, NEIGHBOURS).await?;
    import.batch_execute(&format!("{ROW}; COMMIT")).await?;
    assert_eq!(relays.compare().await?, 5);
    // The slot also passes a streamed transaction that no event follows.
    sql_on(&relays.rig, LARGE).await?;
    relays.rig.settle(LIMIT).await?;
    assert_eq!(walsender(&relays.client).await?, pid, "{}", relays.rig.log());
    let spilled = "SELECT spill_bytes FROM pg_stat_replication_slots WHERE slot_name = 'waljet'";
    assert_eq!(relays.client.query_one(spilled, &[]).await?.get::<_, i64>(0), 0);
    Ok(())
}

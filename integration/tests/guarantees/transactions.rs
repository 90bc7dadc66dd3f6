//! What a transaction rolls back is never published.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, newest, stored};
use waljet_testbed::connect;

use crate::common::transactions::{key, rows, sessions};

/// Two hundred subtransactions that keep their row, and as many that do not.
const EXCEPTIONS: &str = "DO $$ BEGIN FOR n IN 1..400 LOOP
    BEGIN
        INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
        VALUES ('order', 'loop', 'changed', jsonb_build_object('version', n));
        IF n % 2 = 0 THEN RAISE EXCEPTION 'no'; END IF;
    EXCEPTION WHEN raise_exception THEN NULL;
    END;
END LOOP; END $$";

#[tokio::test(flavor = "multi_thread")]
async fn savepoints_origins_and_messages_change_nothing_about_the_rows_that_were_committed() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    // The transaction that began first, with the lower positions, commits last.
    let [slow] = sessions::<1>(&rig).await?;
    rows(&slow, "slow", 1, 1).await?;
    let client = connect(&rig.postgres.url()).await?;
    rows(&client, "quick", 1, 1).await?;
    slow.batch_execute("COMMIT").await?;

    client.batch_execute("BEGIN").await?;
    rows(&client, "savepoint", 1, 1).await?;
    client.batch_execute("SAVEPOINT x").await?;
    rows(&client, "savepoint", 2, 2).await?;
    client.batch_execute("ROLLBACK TO SAVEPOINT x").await?;
    rows(&client, "savepoint", 3, 3).await?;
    client.batch_execute("COMMIT").await?;
    client.batch_execute(EXCEPTIONS).await?;

    client.batch_execute("BEGIN; SELECT pg_logical_emit_message(true, 'waljet', 'x')").await?;
    rows(&client, "message", 1, 1).await?;
    client.batch_execute("COMMIT").await?;

    let setup = "SELECT pg_replication_origin_create('elsewhere'), pg_replication_origin_session_setup('elsewhere')";
    client.batch_execute(setup).await?;
    client.batch_execute("BEGIN; SELECT pg_replication_origin_xact_setup('0/1', now())").await?;
    rows(&client, "origin", 1, 1).await?;
    client.batch_execute("COMMIT; SELECT pg_replication_origin_session_reset()").await?;

    // Once more, from the slot's current position.
    rig.relay()?.start_again()?;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 2 + 2 + 200 + 2);
    assert_eq!((key(&rig, 1).await?, key(&rig, 2).await?), ("quick".into(), "slow".into()));

    // A row that its own transaction deletes is still an event.
    client.batch_execute("BEGIN").await?;
    rows(&client, "removed", 1, 1).await?;
    client.batch_execute("DELETE FROM outbox WHERE aggregate_id = 'removed'; COMMIT").await?;
    stored(&rig, comparison.stored + 1).await?;
    let left: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.get(0);
    ensure!(left as u64 == comparison.stored, "{left} rows are left");
    Ok(())
}

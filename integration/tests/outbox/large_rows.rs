//! The tables of `waljet init` refuse what no stream can store.

use anyhow::{Result, ensure};
use waljet_integration::{newest, run_cli};
use waljet_testbed::connect;

#[tokio::test(flavor = "multi_thread")]
async fn a_row_of_more_than_64_mib_fails_in_the_transaction_of_its_producer() -> Result<()> {
    let rig = newest().await?;
    let client = connect(&rig.postgres.url()).await?;
    for args in [&["init"][..], &["init", "--partitioned"]] {
        let made = run_cli(&rig, args).await?;
        ensure!(made.code == 0, "{}", made.err);
        let insert = async |values: &str| {
            let sql = format!(
                "INSERT INTO outbox (aggregate_type, event_type, aggregate_id, payload) VALUES ('a', 'e', {values})"
            );
            client.batch_execute(&sql).await
        };
        // The second is small as jsonb: its text counts.
        for values in ["repeat('x', 1 << 26), NULL", "'1', to_jsonb(array_fill(1e100000, '{700}'))"] {
            let error = insert(values).await.err();
            let constraint = error.as_ref().and_then(|error| error.as_db_error()?.constraint());
            assert_eq!(constraint, Some("event_has_at_most_64_mib"), "{args:?}: {values}");
        }
        insert("'1', to_jsonb(repeat('x', 2000000))").await?;
        let remove = "DROP PUBLICATION waljet; DROP TABLE outbox; DELETE FROM waljet.checkpoint;
                      SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
        client.batch_execute(remove).await?;
    }
    Ok(())
}

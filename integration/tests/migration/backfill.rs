//! The page about a backfill from the service's own tables.

use anyhow::Result;
use waljet_integration::{LIMIT, messages, oldest};
use waljet_testbed::{connect, wait_for};

use super::page::Page;

#[tokio::test(flavor = "multi_thread")]
async fn a_second_backfill_writes_only_new_versions_even_after_a_clean_up() -> Result<()> {
    let page = Page::read_section("docs/reference/recipes.md", "Rebuilding lost events")?;
    let mut rig = oldest().await?;
    rig.up().await?;
    let (client, service) = (connect(&rig.postgres.url()).await?, connect(&rig.postgres.url()).await?);
    let orders = "CREATE TABLE orders AS SELECT id, 1 AS version, 'new' AS status,
                      CASE WHEN id <= 100 THEN '2026-02-01' ELSE '2026-01-01' END::timestamptz AS updated_at
                  FROM generate_series(1, 150) id";
    client.batch_execute(orders).await?;
    page.blocks("Prepare")?[0].perform(&rig).await?;
    let backfill = page.blocks("Write the snapshot events")?.remove(0).text;
    assert_eq!(client.execute(&backfill, &[]).await?, 100);
    assert_eq!(client.execute(&backfill, &[]).await?, 0);
    client.batch_execute("DELETE FROM outbox").await?;

    // The backfill waits for a running change, and then writes the new version.
    service.batch_execute("BEGIN; UPDATE orders SET version = 2, status = 'paid' WHERE id = 7").await?;
    let commit = async {
        let waits =
            async || Ok::<_, anyhow::Error>(service.execute("SELECT FROM pg_locks WHERE NOT granted", &[]).await? > 0);
        wait_for("the backfill to wait", LIMIT, waits).await?;
        Ok::<_, anyhow::Error>(service.batch_execute("COMMIT").await?)
    };
    let (written, ()) = tokio::try_join!(async { Ok(client.execute(&backfill, &[]).await?) }, commit)?;
    assert_eq!(written, 1);
    rig.settle(LIMIT).await?;
    let stored = messages(&rig).await?;
    assert_eq!(stored.len(), 101);
    assert_eq!(stored[100].payload, r#"{"status": "paid", "version": 2}"#);
    page.blocks("Verify the snapshots")?[0].perform(&rig).await?;
    Ok(())
}

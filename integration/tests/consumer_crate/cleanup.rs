//! What a relay deletes for consumers that do not run.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, newest, run_cli, sql_on};
use waljet_testbed::{connect, wait_for};

/// A consumer that does not run, with the dead letters 1 and 2.
const STOPPED_CONSUMER: &str = "
    INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ('billing', 'OUTBOX', 0);
    INSERT INTO waljet.consumer_position VALUES (1, 0, 0, now());
    INSERT INTO waljet.consumer_event (consumer, key, event_id, head, payload, dead)
    SELECT 1, n, n, '', '', true FROM generate_series(1, 2) n";

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_without_an_admin_endpoint_deletes_expired_dead_letters_and_logs_where_it_cannot() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    sql_on(&rig, &format!("{}; {STOPPED_CONSUMER}", waljet_consumer::SCHEMA)).await?;
    let discard = ["dead-letters", "discard", "--all", "--yes", "--consumer", "billing", "--reason", "a test"];
    let discarded = run_cli(&rig, &discard).await?;
    ensure!(discarded.code == 0, "{}", discarded.err);
    sql_on(&rig, "UPDATE waljet.consumer_discarded SET changed_at = now() - interval '2 h' WHERE event_id = '1'")
        .await?;

    let missing = format!("postgres://postgres@127.0.0.1:{}/missing", rig.postgres.port());
    rig.set("consumers.databases", &format!("{},{missing}", rig.postgres.url()))?;
    rig.set("dead_letter.keep", "1h")?;
    rig.set("admin.listen", "off")?;
    rig.start_relay()?;

    let client = connect(&rig.postgres.url()).await?;
    wait_for("the expired dead letter to be deleted", LIMIT, async || {
        let rows = client.query("SELECT event_id FROM waljet.consumer_discarded", &[]).await?;
        let left: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        ensure!(left == ["2"], "{left:?} are left");
        Ok(true)
    })
    .await?;
    wait_for("a warning about the missing database", LIMIT, async || {
        anyhow::Ok(rig.log().lines().any(|line| line.contains("could not delete") && line.contains("/missing")))
    })
    .await
}

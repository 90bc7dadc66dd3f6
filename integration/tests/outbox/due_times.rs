//! Rows that a poller would send only at a later time.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, fails, found, newest, run_cli, slot_free, sql_on, until_true};
use waljet_testbed::Rig;

use super::{events, header};

/// Returns servers with a table whose due time has this type, in a database that is not in UTC.
async fn shop(type_name: &str) -> Result<Rig> {
    let mut rig = newest().await?;
    let table = format!(
        "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text DEFAULT 'order',
            aggregate_id text, event_type text DEFAULT 'paid', payload jsonb DEFAULT '{{}}', seq bigserial, due {type_name});
        DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET TimeZone = %L', current_database(), 'Asia/Tokyo'); END $$"
    );
    sql_on(&rig, &table).await?;
    rig.set("outbox.columns.not_before", "due")?;
    Ok(rig)
}

async fn write(rig: &Rig, rows: &str) -> Result<()> {
    sql_on(rig, &format!("INSERT INTO outbox (aggregate_id, due) VALUES {rows}")).await
}

async fn has(rig: &Rig, published: &[&str], dead: &str) -> Result<()> {
    let all =
        "SELECT string_agg(aggregate_id, ' ' ORDER BY aggregate_id) FROM waljet.dead_letter WHERE reason = 'due-later'";
    until_true(rig, &format!("({all}) = '{dead}'")).await?;
    let stored = events(rig, published.len()).await?;
    let keys = Vec::from_iter(stored.iter().filter_map(|message| header(message, "Aggregate-Id")));
    ensure!(keys == published, "{keys:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_due_later_becomes_a_dead_letter_unless_it_is_dropped_or_backfilled() -> Result<()> {
    for (type_name, source) in [("timestamptz", "wal"), ("timestamp", "wal"), ("timestamptz", "poll")] {
        let mut rig = shop(type_name).await?;
        rig.set("postgres.source", source)?;
        rig.set_raw("route.rules", r#"[{ column = "aggregate_id", values = ["dropped"], drop = true }]"#)?;
        if source == "poll" {
            sql_on(
                &rig,
                "ALTER TABLE outbox ADD xid xid8 NOT NULL DEFAULT pg_current_xact_id(); CREATE INDEX ON outbox (xid)",
            )
            .await?;
        }
        if type_name == "timestamp" {
            found(&rig, "time-zone").await?.hints(&["outbox.time_zone"]);
            rig.set("outbox.time_zone", "Asia/Tokyo")?;
        }
        write(&rig, "('old', now() + '1 day')").await?;
        let backfill = run_cli(&rig, &["init", "--backfill"]).await?;
        ensure!(backfill.code == 0, "{}", backfill.err);
        rig.start_relay()?;
        let rows = "('none', NULL), ('later', now() + '10 min'), ('soon', now() + '50 s'), ('never', 'infinity'),
            ('dropped', now() + '1 day'), ('past', '-infinity')";
        write(&rig, rows).await?;
        has(&rig, &["old", "none", "soon", "past"], "later never").await?;
        let shown = run_cli(&rig, &["dead-letters", "show", "1"]).await?.out;
        ensure!(shown.contains("side by side"), "{shown}");
        let retried = run_cli(&rig, &["dead-letters", "retry", "1"]).await?;
        ensure!(retried.code == 0, "{}", retried.err);
        events(&rig, 5).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_publishes_no_row_early() -> Result<()> {
    let mut rig = shop("timestamptz").await?;
    rig.up().await?;
    write(&rig, "('first', NULL)").await?;
    events(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    write(&rig, "('later', now() + '1 day'), ('now', now())").await?;
    let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
    ensure!(rig.stored().await? == 2, "{}{}", repaired.out, repaired.err);
    has(&rig, &["first", "now"], "later").await
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_a_poller_the_rule_needs_its_column_and_the_cleanup_keeps_the_rows_that_are_not_due() -> Result<()> {
    let mut rig = shop("timestamptz").await?;
    rig.set_raw("route.rules", r#"[{ column = "for_waljet", values = ["f"], drop = true }]"#)?;
    fails(&rig, &["init"], 1, "column-missing").await?.says(&["for_waljet"]);
    sql_on(&rig, "ALTER TABLE outbox ADD for_waljet boolean DEFAULT false").await?;
    for (key, value) in [("retention.mode", "delete"), ("retention.keep", "0s"), ("retention.interval", "200ms")] {
        rig.set(key, value)?;
    }
    rig.up().await?;
    write(&rig, "('later', now() + '1 day'), ('past', now() - interval '1 day'), ('none', NULL)").await?;
    until_true(&rig, "(SELECT string_agg(aggregate_id, ' ') FROM outbox) = 'later'").await
}

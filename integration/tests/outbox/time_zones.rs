//! Tables whose `created_at` column is a `timestamp`, in databases with different default zones.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{fails, newest, run_cli, sql_on, until_true};
use waljet_testbed::Rig;

use super::events;

/// Starts a relay for a table with events that are 30, 20, 10 and 0 hours old, in the local time of `written_in`.
async fn shop(default: &str, written_in: &str, configured: Option<&str>) -> Result<Rig> {
    let mut rig = newest().await?;
    let table =
        "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text DEFAULT 'order',
        aggregate_id text, event_type text DEFAULT 'paid', payload jsonb DEFAULT '{}', created_at timestamp NOT NULL)";
    let zone = format!("EXECUTE format('ALTER DATABASE %I SET TimeZone = %L', current_database(), '{default}')");
    sql_on(&rig, &format!("{table}; DO $$ BEGIN {zone}; END $$")).await?;
    if let Some(zone) = configured {
        rig.set("outbox.time_zone", zone)?;
    }
    rig.up().await?;
    let rows = format!(
        "INSERT INTO outbox (aggregate_id, created_at)
        SELECT hours, (now() - hours * interval '1 hour') AT TIME ZONE '{written_in}' FROM generate_series(30, 0, -10) hours"
    );
    sql_on(&rig, &rows).await?;
    events(&rig, 4).await?;
    Ok(rig)
}

/// Lets the relay delete the rows that are older than 11 hours, and checks the ages of those that stay.
async fn cleanup_leaves(rig: &mut Rig, ages: &str) -> Result<()> {
    rig.relay()?.terminate(waljet_integration::LIMIT)?;
    for (key, value) in [("retention.mode", "delete"), ("retention.keep", "11h"), ("retention.interval", "200ms")] {
        rig.set(key, value)?;
    }
    rig.start_relay()?;
    // One statement deletes all rows that are due, so this state is final.
    let left = "SELECT string_agg(aggregate_id, ' ' ORDER BY created_at) FROM outbox";
    until_true(rig, &format!("({left}) = '{ages}'")).await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_the_cleanup_select_rows_in_the_zone_that_is_known() -> Result<()> {
    for (default, written_in, configured) in [
        ("America/Chicago", "America/Chicago", Some("America/Chicago")),
        ("America/Chicago", "Asia/Tokyo", Some("Asia/Tokyo")),
        ("Etc/UTC", "UTC", None),
    ] {
        let mut rig = shop(default, written_in, configured).await?;
        let verified = run_cli(&rig, &["verify", "--since", "21h", "--until", "9h", "--json"]).await?;
        let report: Value = serde_json::from_str(&verified.out).context(verified.err)?;
        ensure!(report["rows"]["stored"] == 2, "{written_in}: {report}");
        let replayed = run_cli(&rig, &["replay", "--from", "table", "--since", "11h", "--yes"]).await?;
        events(&rig, 6).await.with_context(|| format!("{written_in}: {}{}", replayed.out, replayed.err))?;
        cleanup_leaves(&mut rig, "10 0").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_zone_stops_a_selection_by_time_and_delays_the_cleanup() -> Result<()> {
    // Read as UTC, the rows are 32, 22, 12 and 2 hours old.
    let mut rig = shop("Etc/GMT+2", "Etc/GMT+2", None).await?;
    for args in [&["verify", "--since", "11h"][..], &["replay", "--from", "table", "--since", "11h", "--yes"]] {
        fails(&rig, args, 1, "time-zone").await?.hints(&["outbox.time_zone"]);
    }
    ensure!(run_cli(&rig, &["verify"]).await?.code == 0);
    cleanup_leaves(&mut rig, "20 10 0").await
}

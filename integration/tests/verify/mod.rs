//! `waljet verify` finds each kind of difference, and reports nothing else.

mod compared;
mod differences;
mod inputs;
mod measured;
mod no_alarm;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, run_cli, sql_on};
use waljet_testbed::{Rig, wait_for};

/// Returns the id of the event with this number.
fn id(number: u32) -> String {
    format!("00000000-0000-0000-0000-{number:012}")
}

/// Commits the events with these numbers, each in its own transaction. Their aggregate is the last digit.
async fn commit(rig: &Rig, first: u32, last: u32) -> Result<()> {
    let sql = format!(
        "DO $$ BEGIN FOR n IN {first}..{last} LOOP
             INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
             VALUES (lpad(n::text, 32, '0')::uuid, 'order', n % 10, 'paid', jsonb_build_object('n', n));
             COMMIT;
         END LOOP; END $$"
    );
    sql_on(rig, &sql).await
}

/// Waits until the stream has exactly this many messages.
async fn holds(rig: &Rig, count: u64) -> Result<()> {
    let holds = async || Ok::<_, anyhow::Error>(rig.stored().await? == count);
    wait_for(&format!("{count} messages"), LIMIT, holds).await.with_context(|| rig.log())
}

/// Runs a command, which must succeed.
async fn succeeds(rig: &Rig, line: &str) -> Result<String> {
    let output = run_cli(rig, &line.split(' ').collect::<Vec<_>>()).await?;
    ensure!(output.code == 0, "{line}: {}{}", output.out, output.err);
    Ok(output.out)
}

/// Runs `verify`, which must find exactly these differences, each with the number of its event. Returns the report.
async fn finds(rig: &Rig, args: &[&str], expected: &[(&str, u32)]) -> Result<Value> {
    let output = run_cli(rig, &[&["verify", "--json"], args].concat()).await?;
    let report: Value = serde_json::from_str(&output.out).with_context(|| output.err.clone())?;
    let listed = report["differences"].as_array().context("differences")?;
    let mut found: Vec<String> = listed.iter().map(|one| format!("{} {}", one["kind"], one["id"])).collect();
    let mut wanted: Vec<String> = expected.iter().map(|(kind, number)| format!("{kind:?} {:?}", id(*number))).collect();
    found.sort();
    wanted.sort();
    ensure!(found == wanted, "{args:?}: expected {expected:?}, found {}", output.out);
    let is_ok = expected.is_empty() && report["rows"]["dead_letters"] == 0;
    ensure!(output.code == if is_ok { 0 } else { 3 }, "exit code {}", output.code);
    ensure!(report["ok"] == is_ok, "{report}");
    Ok(report)
}

//! A command ends at a configuration error that a relay would retry, and succeeds once that is fixed.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, PrintedFault, edit_stream, insert, newest, run_cli, sql_on};
use waljet_testbed::{Program, ProgramOptions, Rig};

/// Runs a command that must fail with this code. A command that waits forever fails the test instead of blocking it.
fn stops(rig: &Rig, command: &[&str], code: &str) -> Result<PrintedFault> {
    let log = rig.log_path().with_file_name(format!("{code}.log"));
    let mut program = Program::start(ProgramOptions { log, ..rig.program_options(command) })?;
    ensure!(program.wait(LIMIT)?.code() == Some(1), "{}", program.log());
    let log = program.log();
    PrintedFault::find(log.find("error: ").map_or("", |start| &log[start..]), code)
}

async fn succeeds(rig: &Rig, command: &[&str]) -> Result<()> {
    let output = run_cli(rig, command).await?;
    ensure!(output.code == 0, "{}", output.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_stops_at_a_stream_that_lacks_its_subjects() -> Result<()> {
    const REPLAY: [&str; 6] = ["replay", "--from", "table", "--aggregate", "order/1", "--yes"];
    let rig = newest().await?;
    rig.init().await?;
    insert(&rig, 1..=1).await?;
    edit_stream(&rig.nats.url(), |stream| stream.subjects = vec!["outbox.*.*".into()]).await?;
    stops(&rig, &REPLAY, "stream-subjects")?.hints(&["route.subjects"]);
    edit_stream(&rig.nats.url(), |stream| stream.subjects = vec!["outbox.>".into()]).await?;
    succeeds(&rig, &REPLAY).await?;
    assert_eq!(rig.stored().await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_stops_at_an_event_that_cannot_become_a_dead_letter() -> Result<()> {
    const BACKFILL: [&str; 2] = ["init", "--backfill"];
    let mut rig = newest().await?;
    rig.init().await?;
    let rejected = r#"SELECT pg_drop_replication_slot('waljet');
        INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
        SELECT 'order', n, 'created', '{}', '{"Nats-Rollup": "all"}' FROM generate_series(2, 3) n"#;
    sql_on(&rig, rejected).await?;
    insert(&rig, 1..=1).await?;
    for (key, wrong, fixed, code) in [
        ("dead_letter.order", "\"halt\"", "\"park\"", "header-reserved"),
        ("dead_letter.max_events", "1", "2", "dead-letters-full"),
    ] {
        rig.set_raw(key, wrong)?;
        stops(&rig, &BACKFILL, code)?.hints(&[key]);
        rig.set_raw(key, fixed)?;
    }
    // It finishes now, but its dead letters are not in the stream.
    let finished = run_cli(&rig, &BACKFILL).await?;
    ensure!(finished.code == 3 && finished.err.contains("2 dead letters"), "{}", finished.err);
    assert_eq!(rig.stored().await?, 1);
    Ok(())
}

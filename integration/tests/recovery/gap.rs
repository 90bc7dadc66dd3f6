//! Gaps: what ends the relay with exit code 4, and how the operator's decision lets it continue.

use anyhow::{Result, ensure};
use waljet_integration::{
    LIMIT, broker, confirmed_lsn, fails, found, good, insert, newest, run_cli, run_ends, slot_free, sql_on, stored,
    until_true,
};
use waljet_testbed::{Pair, Postgres, PostgresOptions, Rig, STREAM, connect};

/// Starts everything, delivers events and stops cleanly.
async fn delivered(events: u32) -> Result<Rig> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=events).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    Ok(rig)
}

/// Checks that `status` begins with the gap and its repair, and ends like the relay.
async fn status_names_the_gap(rig: &Rig, code: &str, repair: &str) -> Result<()> {
    let status = run_cli(rig, &["status"]).await?;
    let first = status.out.lines().next().unwrap_or_default();
    let is_named = first.starts_with("STUCK ") && first.contains(&format!("[{code}]")) && first.contains(repair);
    ensure!(status.code == 4 && is_named, "status ended with {}:\n{}{}", status.code, status.out, status.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_fails_from_the_loss_of_a_stream_until_the_catch_up() -> Result<()> {
    let mut rig = delivered(3).await?;
    assert_eq!(run_cli(&rig, &["status"]).await?.code, 3, "no relay runs, and there is no gap");
    broker(&rig).await?.delete_stream(STREAM).await?;
    rig.init().await?;
    // No relay has noticed the loss yet.
    status_names_the_gap(&rig, "stream-went-back", "waljet repair --yes").await?;
    run_ends(&mut rig, 4, "stream-went-back").await?;
    status_names_the_gap(&rig, "stream-went-back", "waljet repair --yes").await?;

    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    until_true(&rig, "(SELECT gap IS NULL FROM waljet.checkpoint)").await?;
    rig.relay()?.terminate(LIMIT)?;
    assert_eq!(run_cli(&rig, &["status"]).await?.code, 3, "no relay runs, and there is no gap");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_was_dropped_before_the_first_event_is_caught_up_as_the_hint_says() -> Result<()> {
    let mut rig = delivered(0).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    insert(&rig, 1..=3).await?;
    run_ends(&mut rig, 3, "slot-missing").await?.hints(&["waljet repair --yes"]);
    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_was_dropped_after_events_were_stored_is_a_gap() -> Result<()> {
    let mut rig = delivered(3).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    insert(&rig, 4..=6).await?;
    let message = ["slot \"waljet\" does not exist; the last event in stream \"OUTBOX\" is at ", "are in no slot"];
    let hint = ["waljet repair --yes replaces the slot"];
    run_ends(&mut rig, 4, "slot-missing").await?.says(&message).hints(&hint);
    found(&rig, "slot-missing").await?.says(&message).hints(&hint);
    status_names_the_gap(&rig, "slot-missing", "waljet repair --yes").await?;
    fails(&rig, &["slot", "drop"], 1, "slot-missing").await?.hints(&["waljet repair --yes"]);
    stored(&rig, 3).await?;

    // A slot that `init` recreates is not treated as the old one.
    let reported = run_cli(&rig, &["init"]).await?;
    ensure!(
        reported.code == 0 && reported.err.starts_with("warning: slot \"waljet\" is new, and the last event in stream")
    );
    rig.start_relay_with(&["run", "--accept-gap"])?;
    rig.ready().await?;
    insert(&rig, 7..=9).await?;
    stored(&rig, 6).await
}

#[tokio::test(flavor = "multi_thread")]
async fn another_database_behind_the_same_stream_is_a_gap_until_the_operator_says_otherwise() -> Result<()> {
    let mut rig = delivered(3).await?;
    let system = "SELECT system_identifier::text FROM pg_control_system()";
    let old: String = connect(&rig.postgres.url()).await?.query_one(system, &[]).await?.try_get(0)?;
    let options = PostgresOptions { fresh_initdb: true, ..PostgresOptions::new(&Pair::newest()?) };
    let other = Postgres::start(options).await?;
    let new: String = connect(&other.url()).await?.query_one(system, &[]).await?.try_get(0)?;
    ensure!(old != new, "both databases are {old}");
    rig.set("postgres.url", &other.url())?;
    // Before there is a slot, the gap is reported as a missing slot.
    let position = format!("{old}:1:");
    run_ends(&mut rig, 4, "slot-missing").await?.says(&[&position]);
    fails(&rig, &["init"], 4, "stream-not-of-this-database").await?;
    ensure!(run_cli(&rig, &["slot", "create"]).await?.code == 0);
    let client = connect(&other.url()).await?;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '1', 'e', '{}')";
    client.batch_execute(insert).await?;

    let reported = run_ends(&mut rig, 4, "stream-not-of-this-database").await?;
    reported
        .says(&["stream \"OUTBOX\"", &position, &format!("{new}:1")])
        .hints(&["another stream", "waljet docs errors stream-not-of-this-database"]);
    ensure!(run_cli(&rig, &["docs", "errors", "stream-not-of-this-database"]).await?.out.contains("--accept-gap"));
    status_names_the_gap(&rig, "stream-not-of-this-database", "another stream").await?;
    stored(&rig, 3).await?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    rig.ready().await?;
    stored(&rig, 4).await?;

    // The stream ends with an event of the new database now, so that nothing has to be accepted again.
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay()?;
    rig.ready().await?;
    client.batch_execute(insert).await?;
    stored(&rig, 5).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_is_advanced_or_dropped_only_after_a_confirmation() -> Result<()> {
    let rig = delivered(2).await?;
    let before = confirmed_lsn(&rig).await?;
    insert(&rig, 3..=4).await?;
    let sql = "SELECT pg_current_wal_lsn()::text";
    let end =
        waljet_integration::as_printed(connect(&rig.postgres.url()).await?.query_one(sql, &[]).await?.try_get(0)?);
    let range = format!("from {before} to {end}");

    let advance = ["slot", "advance", "--to", end.as_str()];
    let reported = fails(&rig, &advance, 2, "confirmation-missing").await?;
    reported.says(&["nothing was changed", "slot \"waljet\"", &range]).hints(&["--yes"]);
    let reported = fails(&rig, &["slot", "drop"], 2, "confirmation-missing").await?;
    reported.says(&["nothing was changed", "slot \"waljet\"", &format!("from {before} to ")]).hints(&["--yes"]);
    ensure!(confirmed_lsn(&rig).await? == before, "the slot was moved");

    let done = run_cli(&rig, &["slot", "advance", "--to", &end, "--yes"]).await?;
    ensure!(
        done.code == 0 && done.err.contains(&format!("advanced slot \"waljet\" from {before} to ")),
        "{}",
        done.err
    );
    good(&rig).await?;
    let back = ["slot", "advance", "--to", before.as_str(), "--yes"];
    fails(&rig, &back, 1, "slot-advance").await?.says(&["slot \"waljet\" cannot be moved back from", &before]);

    let done = run_cli(&rig, &["slot", "drop", "--yes"]).await?;
    ensure!(done.code == 0 && done.err == "unread events: 0\ndropped slot \"waljet\"\n", "{}", done.err);
    found(&rig, "slot-missing").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_of_another_database_is_not_dropped() -> Result<()> {
    let mut rig = delivered(2).await?;
    let original = connect(&rig.postgres.url()).await?;
    original.batch_execute("CREATE DATABASE staging").await?;
    rig.set("postgres.url", &format!("postgres://postgres@127.0.0.1:{}/staging", rig.postgres.port()))?;
    fails(&rig, &["slot", "drop", "--yes"], 1, "slot-database").await?.says(&["belongs to database \"postgres\""]);
    assert_eq!(original.query("SELECT FROM pg_replication_slots", &[]).await?.len(), 1);
    Ok(())
}

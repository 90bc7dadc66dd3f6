//! `waljet verify` says "no differences" only if the stream has the event of every row.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, broker, insert, newest, run_cli, run_cli_with, slot_free, sql_on, stored, until_true};
use waljet_testbed::{Rig, connect};

async fn report(rig: &Rig, flags: &[&str]) -> Result<Value> {
    let output = run_cli(rig, &[&["verify", "--json"], flags].concat()).await?;
    serde_json::from_str(&output.out).context(output.err)
}

/// Checks the last line, that the output names a command, and that only dead letters fail the comparison.
async fn ends_with(rig: &Rig, result: &str, command: &str) -> Result<()> {
    let output = run_cli(rig, &["verify"]).await?;
    let line = output.out.lines().find_map(|line| line.strip_prefix("result")).unwrap_or_default();
    let code = if result.contains("dead-lettered") { 3 } else { 0 };
    ensure!(
        output.code == code && line.trim() == result && output.out.contains(command),
        "{}{}",
        output.out,
        output.err
    );
    let report = report(rig, &[]).await?;
    ensure!(report["complete"] == (result == "no differences"), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_result_names_the_events_that_are_not_in_the_stream() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    ends_with(&rig, "nothing was compared: no row in this time span needs a message", "").await?;
    insert(&rig, 1..=2).await?;
    stored(&rig, 2).await?;
    ends_with(&rig, "no differences", "").await?;

    sql_on(&rig, "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '7', E'b\\nc')").await?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.dead_letter)").await?;
    let result = "2 of 3 events match their rows; not in the stream: 1 dead-lettered or parked";
    ends_with(&rig, result, "waljet dead-letters list").await?;

    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    insert(&rig, 3..=3).await?;
    let result = "2 of 4 events match their rows; not in the stream: 1 in flight, 1 dead-lettered or parked";
    ends_with(&rig, result, "waljet status").await?;

    // An operator has decided that this event is not needed.
    ensure!(run_cli(&rig, &["dead-letters", "discard", "1", "--reason", "a test", "--yes"]).await?.code == 0);
    ends_with(&rig, "2 of 4 events match their rows; not in the stream: 1 in flight, 1 discarded", "").await?;

    // A small comparison needs no temporary file.
    ensure!(run_cli_with(&rig, &[("TMPDIR", "/proc")], &["verify"]).await?.code == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_is_committed_during_the_comparison_is_not_a_message_without_a_row() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    stored(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    // The comparison reads the dead letters after the table, and before the end of the stream.
    let locker = connect(&rig.postgres.url()).await?;
    locker.batch_execute("BEGIN; LOCK waljet.dead_letter").await?;
    let meanwhile = async {
        until_true(
            &rig,
            "EXISTS (SELECT FROM pg_locks WHERE relation = 'waljet.dead_letter'::regclass AND NOT granted)",
        )
        .await?;
        let id = "00000000-0000-0000-0000-000000000007";
        let row =
            format!("INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type) VALUES ('{id}', 'a', '7', 'b')");
        sql_on(&rig, &row).await?;
        publish(&rig, id, "{}").await?;
        anyhow::Ok(locker.batch_execute("COMMIT").await?)
    };
    let (report, ()) = tokio::try_join!(report(&rig, &[]), meanwhile)?;
    ensure!(report["rows"]["total"] == 1 && report["messages_without_row"] == 0, "{report}");
    Ok(())
}

async fn publish(rig: &Rig, id: &str, payload: &'static str) -> Result<()> {
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Msg-Id", id);
    broker(rig).await?.publish_with_headers("outbox.a.b", headers, payload.into()).await?.await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_json_of_a_previous_relay_is_compared_by_its_meaning() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    for (number, payload) in [(1, r#"{"b":2,"a":1}"#), (2, r#"{"b":3,"a":1}"#)] {
        let id = format!("00000000-0000-0000-0000-{number:012}");
        let row = format!(
            r#"INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
               VALUES ('{id}', 'a', '7', 'b', '{{"a": 1, "b": 2}}')"#
        );
        sql_on(&rig, &row).await?;
        publish(&rig, &id, payload).await?;
    }
    let report = report(&rig, &[]).await?;
    ensure!(report["changed"] == 1 && report["differences"][0]["sequence"] == 2, "{report}");
    Ok(())
}

//! `waljet status` and the log report what is wrong, and nothing else.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::DiscardPolicy;
use serde_json::Value;
use waljet_integration::{
    LIMIT, edit_stream, insert, newest, not_ready_for, rig, run_cli, run_cli_with, sql_on, stored, until_true,
};
use waljet_testbed::{Rig, connect, wait_for};

use crate::common::dead_letters::{REFUSED, does, wait_for_dead_letters};
use crate::postgres::start_another;

/// Waits until `status` has a problem with this text, or has none. Returns all problems.
async fn until_problem(rig: &Rig, text: &str, is_expected: bool) -> Result<String> {
    let found = wait_for("the status", LIMIT, async || {
        let status: Value = serde_json::from_str(&run_cli(rig, &["status", "--json"]).await?.out)?;
        let problems = status["problems"].to_string();
        ensure!(problems.contains(text) == is_expected, "{problems}");
        anyhow::Ok(Some(problems))
    });
    found.await.with_context(|| format!("is {text:?} expected: {is_expected}\n{}", rig.log()))
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_what_a_ready_relay_hides() -> Result<()> {
    let mut rig = newest().await?;
    for (key, value) in [("retention.mode", "delete"), ("retention.keep", "0s"), ("retention.interval", "200ms")] {
        rig.set(key, value)?;
    }
    rig.up().await?;
    let id = "00000000-0000-0000-0000-00000000abcd";
    let referenced_row = format!(
        "CREATE TABLE receipt (event uuid CONSTRAINT receipt_event REFERENCES outbox (id));
         INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload) VALUES ('{id}', 'a', '1', 'e', '{{}}');
         INSERT INTO receipt VALUES ('{id}')"
    );
    let states = [
        (referenced_row.as_str(), "receipt_event", "ALTER TABLE receipt DROP CONSTRAINT receipt_event"),
        ("ALTER TABLE outbox RENAME payload TO body", "lacks payload", "ALTER TABLE outbox RENAME body TO payload"),
        ("ALTER TABLE outbox DROP payload", "lacks payload", "ALTER TABLE outbox ADD payload jsonb"),
    ];
    for (cause, problem, remedy) in states {
        sql_on(&rig, cause).await?;
        let problems = until_problem(&rig, problem, true).await?;
        ensure!(!problems.contains(id), "the status shows a value of a row: {problems}");
        sql_on(&rig, remedy).await?;
        until_problem(&rig, problem, false).await?;
    }
    Ok(())
}

/// Waits until `status` exits with this code, and requires its JSON in any case.
async fn until_exit(rig: &Rig, env: &[(&str, &str)], code: i32, state: &str) -> Result<()> {
    let exits = async || {
        let status = run_cli_with(rig, env, &["status", "--json"]).await?;
        assert!(serde_json::from_str::<Value>(&status.out).is_ok(), "{state}: {}", status.err);
        ensure!(status.code == code, "{state}: exit code {}: {}", status.code, status.out);
        Ok(true)
    };
    wait_for(state, LIMIT, exits).await
}

#[tokio::test(flavor = "multi_thread")]
async fn status_succeeds_only_while_events_reach_the_stream() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    until_exit(&rig, &[], 3, "before the first start").await?;
    rig.start_relay()?;
    rig.ready().await?;
    let (standby, port) = start_another(&rig, &[])?;
    wait_for("the standby", LIMIT, async || standby.log().contains("waiting to take over")).await?;
    let listen = format!("127.0.0.1:{}", port.port());
    let all_exit_with = async |rig: &Rig, code, state| {
        // Ask the active relay, the standby, and the servers.
        for env in [&[][..], &[("WALJET_ADMIN__LISTEN", &*listen)], &[("WALJET_ADMIN__LISTEN", "off")]] {
            until_exit(rig, env, code, state).await.with_context(|| format!("{env:?}"))?;
        }
        anyhow::Ok(())
    };
    all_exit_with(&rig, 0, "publishing").await?;

    sql_on(&rig, REFUSED).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    all_exit_with(&rig, 3, "a dead letter").await?;
    does(&rig, &["discard", "1", "--reason", "a test", "--yes"]).await?;
    all_exit_with(&rig, 0, "a discarded dead letter").await?;

    rig.nats.stop().await?;
    insert(&rig, 1..=1).await?;
    not_ready_for(&rig, "sink: ").await?;
    until_exit(&rig, &[], 3, "without NATS").await
}

async fn status_from_another_machine_fails_while_the_stream_is_full(source: &str) -> Result<()> {
    let (mut rig, elsewhere) = (newest().await?, [("WALJET_ADMIN__LISTEN", "off")]);
    rig.set("postgres.source", source)?;
    rig.up().await?;
    edit_stream(&rig.nats.url(), |stream| (stream.max_messages, stream.discard) = (1, DiscardPolicy::New)).await?;
    insert(&rig, 1..=1).await?;
    insert(&rig, 2..=2).await?;
    not_ready_for(&rig, "stream-full").await?;
    until_exit(&rig, &elsewhere, 3, "a full stream").await?;
    edit_stream(&rig.nats.url(), |stream| stream.max_messages = -1).await?;
    stored(&rig, 2).await?;
    until_exit(&rig, &elsewhere, 0, "a raised limit").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_relay_that_keeps_its_slot_is_not_publishing() -> Result<()> {
    status_from_another_machine_fails_while_the_stream_is_full("wal").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_relay_that_keeps_its_lease_is_not_publishing() -> Result<()> {
    status_from_another_machine_fails_while_the_stream_is_full("poll").await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_relay_status_shows_open_and_released_dead_letters() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    sql_on(&rig, REFUSED).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    rig.relay()?.terminate(LIMIT)?;
    until_problem(&rig, "1 dead letter", true).await?;
    does(&rig, &["edit", "1", "--set", "headers={}", "--reason", "a typo"]).await?;
    does(&rig, &["retry", "1"]).await?;
    until_problem(&rig, "still has to publish 1 released dead letter", true).await?;
    rig.start_relay()?;
    stored(&rig, 1).await?;
    wait_for_dead_letters(&rig, 0, 0).await?;
    rig.relay()?.terminate(LIMIT)?;
    until_problem(&rig, "dead letter", false).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_cannot_read_the_checkpoint_is_not_told_of_a_gap() -> Result<()> {
    let mut rig = rig(|options| options.polls = true).await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    stored(&rig, 1).await?;
    sql_on(&rig, "CREATE ROLE operator LOGIN").await?;
    // As when `waljet serve` has chosen to poll, only the checkpoint says so.
    let config = std::fs::read_to_string(rig.config())?;
    std::fs::write(rig.config(), config.replace("postgres.source = \"poll\"\n", ""))?;
    let env = [("WALJET_ADMIN__LISTEN", "off"), ("WALJET_POSTGRES__USER", "operator")];
    let status = run_cli_with(&rig, &env, &["status"]).await?;
    let is_honest = status.out.contains("gaps cannot be seen") && !status.out.contains("events may be missing");
    ensure!(is_honest && status.code != 4, "{}{}", status.out, status.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_insert_is_not_logged_as_a_fault() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let service = connect(&rig.postgres.url()).await?;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '1', 'e', '{}')";
    service.batch_execute(&format!("BEGIN; {insert}")).await?;
    rig.start_relay()?;
    // The first boundary of the journal waits for the insert. Other waits are logged after 2 s.
    let has_waited = "EXISTS (SELECT FROM pg_stat_activity WHERE query LIKE 'SELECT virtualtransaction%' \
                      AND query_start > backend_start + interval '4 s')";
    until_true(&rig, has_waited).await.with_context(|| rig.log())?;
    service.batch_execute("COMMIT").await?;
    stored(&rig, 1).await?;
    let log = rig.log();
    ensure!(!log.contains("catch-up-unfinished") && !log.contains("waiting for another session"), "{log}");
    Ok(())
}

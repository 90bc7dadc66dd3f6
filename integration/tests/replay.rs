//! Replay: what was published is published once more, as copies, beside the relay, and exactly what was asked for.

mod journal;

use std::collections::HashSet;
use std::process::Output;

use anyhow::{Context, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::stream::Config;
use serde_json::Value;
use waljet_integration::{LIMIT, broker, commit_singly, newest, oldest, server_time};
use waljet_testbed::{STREAM, connect, copies, large_transaction, wait_for};

use crate::common::replay::{BEFORE, all_stored, copied, ids, now, run_cli, start, with_window};

fn report(output: &Output) -> Result<Value> {
    ensure!(output.status.success(), "{}", run_cli(output));
    serde_json::from_slice(&output.stdout).with_context(|| run_cli(output))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_needs_its_stream_for_itself_is_not_disturbed_by_a_replay() -> Result<()> {
    let mut rig = oldest().await?;
    rig.set("publisher.mode", "chain")?;
    let (mut rig, client) = with_window(rig).await?;
    let noted = now(&client).await?;
    commit_singly(&client, 50).await?;
    all_stored(&rig).await?;
    let args = ["replay", "--from-lsn", noted.as_str(), "--yes"];
    let refused = rig.waljet(&args).await?;
    println!("{}", run_cli(&refused));
    ensure!(refused.status.code() == Some(1) && run_cli(&refused).contains("[replay]"), "{}", run_cli(&refused));
    rig.relay()?.terminate(LIMIT)?;
    let replayed = rig.waljet(&args).await?;
    ensure!(replayed.status.success() && copied(&rig).await?.len() == 50, "{}", run_cli(&replayed));
    // The relay sees the copies after its last event, and takes the other publisher into account.
    rig.set("publisher.mode", "auto")?;
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&client, 50).await?;
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_that_was_killed_continues_and_publishes_nothing_again() -> Result<()> {
    let (rig, client) = with_window(newest().await?).await?;
    let noted = now(&client).await?;
    commit_singly(&client, 1000).await?;
    all_stored(&rig).await?;
    let mut replay = start(&rig, &["replay", "--from-lsn", &noted, "--run", "r-1", "--rate", "300", "--yes"])?;
    for copies in [50, 250] {
        wait_for("copies", LIMIT, async || Ok::<_, anyhow::Error>(copied(&rig).await?.len() > copies)).await?;
        replay.start_again()?;
    }
    let status = wait_for("the replay to end", LIMIT, async || Ok::<_, anyhow::Error>(replay.ended()?)).await?;
    ensure!(status.success(), "{}", replay.log());
    let copies = copied(&rig).await?;
    let messages: HashSet<&String> = copies.iter().map(|copy| &copy.id).collect();
    ensure!((copies.len(), messages.len()) == (1000, 1000), "{} copies, {} ids", copies.len(), messages.len());
    ensure!(copies.iter().all(|copy| copy.id == format!("{}:replay:r-1", copy.of)), "{:?}", copies.first());
    // A relay does not mistake a copy for its own event: the next start continues at the old position.
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_wal_no_longer_holds_comes_from_the_table() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let noted = now(&client).await?;
    commit_singly(&client, 200).await?;
    client.batch_execute("SELECT pg_sleep(0.01)").await?;
    let middle = server_time(&client).await?;
    commit_singly(&client, 100).await?;
    rig.settle(LIMIT).await?;

    let refused = rig.waljet(&["replay", "--from", "wal", "--from-lsn", &noted, "--yes"]).await?;
    println!("{}", run_cli(&refused));
    ensure!(refused.status.code() == Some(1) && run_cli(&refused).contains("[replay-window]"), "{}", run_cli(&refused));

    let mut expected = Vec::new();
    let mut check = async |args: &[&str], sql: &str| {
        let all: Vec<&str> = ["replay", "--yes", "--json"].iter().chain(args).copied().collect();
        let report = report(&rig.waljet(&all).await?)?;
        expected.extend(ids(&client, sql).await?);
        let of: Vec<String> = copied(&rig).await?.into_iter().map(|copy| copy.of).collect();
        ensure!(report["from"] == "table" && of == expected, "{args:?}: {report}, {} of {}", of.len(), expected.len());
        Ok::<_, anyhow::Error>(report)
    };
    let later = check(&["--since", &middle], "SELECT id::text FROM outbox ORDER BY seq OFFSET 200").await?;
    ensure!(later["events"] == 100 && later["published"] == 100, "{later}");
    check(&["--until", &middle], "SELECT id::text FROM outbox ORDER BY seq LIMIT 200").await?;
    let key = "SELECT id::text FROM outbox WHERE aggregate_id = 's7' ORDER BY seq";
    let of_key = check(&["--aggregate", "single/s7"], key).await?;
    ensure!(of_key["events"] == 6, "{of_key}");
    let some = ids(&client, "SELECT id::text FROM outbox ORDER BY seq OFFSET 42 LIMIT 2").await?;
    let [first, second] = some.as_slice() else { panic!("{some:?}") };
    check(&["--id", second, "--id", first], "SELECT id::text FROM outbox ORDER BY seq OFFSET 42 LIMIT 2").await?;

    let nothing = rig.waljet(&["replay", "--aggregate", "single/nobody", "--yes"]).await?;
    ensure!(
        nothing.status.success() && run_cli(&nothing).contains("there is nothing to publish"),
        "{}",
        run_cli(&nothing)
    );
    let odd = rig.waljet(&["replay", "--id", "no-uuid", "--yes"]).await?;
    ensure!(odd.status.code() == Some(1) && run_cli(&odd).contains("invalid input syntax"), "{}", run_cli(&odd));
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_may_go_to_subjects_of_its_own() -> Result<()> {
    let (rig, client) = with_window(newest().await?).await?;
    let noted = now(&client).await?;
    commit_singly(&client, 100).await?;
    all_stored(&rig).await?;
    let args = ["replay", "--from-lsn", noted.as_str(), "--subject", "again.{event_type}", "--yes", "--json"];
    let missing = rig.waljet(&args).await?;
    println!("{}", run_cli(&missing));
    ensure!(missing.status.code() == Some(1) && run_cli(&missing).contains("nats stream add"), "{}", run_cli(&missing));
    let config = Config { name: "AGAIN".to_owned(), subjects: vec!["again.>".to_owned()], ..Config::default() };
    let context = broker(&rig).await?;
    context.create_stream(config).await?;
    let report = report(&rig.waljet(&args).await?)?;
    ensure!(report["stream"] == "AGAIN" && report["published"] == 100, "{report}");
    let copies = copies(&rig.nats.url(), "AGAIN").await?;
    let expected = ids(&client, "SELECT id::text FROM outbox ORDER BY seq OFFSET 300").await?;
    ensure!(copies.into_iter().map(|copy| copy.of).eq(expected), "other copies than were asked for");
    let message = context.get_stream("AGAIN").await?.get_raw_message(1).await?;
    println!("{:?}", message.headers);
    ensure!(message.subject.as_str() == "again.happened", "{}", message.subject);
    for name in ["Waljet-Replay", "Waljet-Replay-Id", "Waljet-Replay-Position", "Waljet-Commit-Time"] {
        ensure!(message.headers.get(name).is_some(), "{name}: {:?}", message.headers);
    }
    ensure!(message.headers.get("Waljet-Position").is_none(), "{:?}", message.headers);
    all_stored(&rig).await
}

/// The WAL of that time does not have them all.
#[tokio::test(flavor = "multi_thread")]
async fn a_replay_of_a_time_has_the_events_that_came_from_the_table_then() -> Result<()> {
    let (rig, client) = with_window(newest().await?).await?;
    let begun = server_time(&client).await?;
    commit_singly(&client, 10).await?;
    client.batch_execute("ALTER PUBLICATION waljet DROP TABLE outbox").await?;
    commit_singly(&client, 10).await?;
    rig.not_ready(LIMIT).await?;
    client.batch_execute("ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    all_stored(&rig).await?;
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    all_stored(&rig).await?;
    let report = report(&rig.waljet(&["replay", "--since", &begun, "--yes", "--json"]).await?)?;
    let of: Vec<String> = copied(&rig).await?.into_iter().map(|copy| copy.of).collect();
    let expected = ids(&client, "SELECT id::text FROM outbox ORDER BY seq OFFSET 300").await?;
    ensure!(of == expected && of.len() == 30, "{report}: {of:?}");
    Ok(())
}

/// A work queue in which only one old event is left does not show what was committed since.
#[tokio::test(flavor = "multi_thread")]
async fn what_consumers_took_out_of_the_stream_is_still_replayed() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 20).await?;
    rig.settle(LIMIT).await?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    for sequence in 2..=20 {
        stream.delete_message(sequence).await?;
    }
    let since = "SELECT to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"') FROM outbox ORDER BY seq OFFSET 10 LIMIT 1";
    let since: String = client.query_one(since, &[]).await?.try_get(0)?;
    report(&rig.waljet(&["replay", "--since", &since, "--yes", "--json"]).await?)?;
    // A writer may put any time into the row.
    let odd = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at) VALUES ('a', 'b', 'c', 'tomorrow') RETURNING id::text";
    let odd: String = client.query_one(odd, &[]).await?.try_get(0)?;
    report(&rig.waljet(&["replay", "--id", &odd, "--yes", "--json"]).await?)?;
    let of: Vec<String> = copied(&rig).await?.into_iter().map(|copy| copy.of).collect();
    let mut expected = ids(&client, "SELECT id::text FROM outbox ORDER BY seq OFFSET 10 LIMIT 10").await?;
    expected.push(odd);
    ensure!(of == expected, "{of:?}\ninstead of\n{expected:?}");
    Ok(())
}

/// If only the order within a key is kept, a later commit may be stored before an earlier one.
#[tokio::test(flavor = "multi_thread")]
async fn a_replay_of_a_time_has_the_events_that_are_stored_after_later_ones() -> Result<()> {
    let (mut rig, client) = with_window(newest().await?).await?;
    let since = server_time(&client).await?;
    commit_singly(&client, 2).await?;
    all_stored(&rig).await?;
    rig.relay()?.terminate(LIMIT)?;

    let broker = broker(&rig).await?;
    let stream = broker.get_stream(STREAM).await?;
    let mut messages = Vec::new();
    for sequence in 1..=u64::from(BEFORE) + 2 {
        messages.push(stream.get_raw_message(sequence).await?);
    }
    let last = messages.len() - 1;
    messages.swap(last - 1, last);
    let config = stream.cached_info().config.clone();
    broker.delete_stream(STREAM).await?;
    broker.create_stream(config).await?;
    for message in messages {
        // Without the headers that control its order in the stream.
        let mut headers = HeaderMap::new();
        for (name, values) in message.headers.iter().filter(|(name, _)| !name.to_string().starts_with("Nats-Expected"))
        {
            values.iter().for_each(|value| headers.append(name.clone(), value.clone()));
        }
        broker.publish_with_headers(message.subject, headers, message.payload).await?.await?;
    }
    let report = report(&rig.waljet(&["replay", "--since", &since, "--yes", "--json"]).await?)?;
    ensure!(report["events"] == 2 && report["from"] == "wal", "{report}");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_shutdown_of_postgres_is_not_held_up_by_a_replay() -> Result<()> {
        let rig = newest().await?;
        // With this timeout, a blocked shutdown takes longer than the test waits.
        rig.postgres.set(&[("wal_sender_timeout", "10min")]).await?;
        let (rig, client) = with_window(rig).await?;
        let noted = now(&client).await?;
        large_transaction(&rig.postgres.url(), 2_000, 5_000).await?;
        commit_singly(&client, 1_000).await?;
        all_stored(&rig).await?;
        let mut replay = start(&rig, &["replay", "--from-lsn", &noted, "--rate", "20", "--yes"])?;
        wait_for("copies", LIMIT, async || Ok::<_, anyhow::Error>(!copied(&rig).await?.is_empty())).await?;
        rig.postgres.stop_fast().await?;
        let status = wait_for("the replay to end", LIMIT, async || Ok::<_, anyhow::Error>(replay.ended()?));
        rig.postgres.start_again().await?;
        let status = status.await.with_context(|| replay.log())?;
        ensure!(status.code() == Some(1) && replay.log().contains("to continue"), "{}", replay.log());
        rig.ready().await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replay_that_loses_its_connection_ends_and_says_how_to_continue() -> Result<()> {
        let mut rig = newest().await?;
        rig.up().await?;
        let client = connect(&rig.postgres.url()).await?;
        // More than the buffers of the connection hold.
        large_transaction(&rig.postgres.url(), 600, 50_000).await?;
        rig.settle(LIMIT).await?;
        let mut replay = start(&rig, &["replay", "--since", "1h", "--rate", "100", "--yes"])?;
        wait_for("copies", LIMIT, async || Ok::<_, anyhow::Error>(copied(&rig).await?.len() > 50)).await?;
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE '%FETCH%waljet_0%' AND pid <> pg_backend_pid()";
        ensure!(client.query(terminate, &[]).await?.len() == 1, "the replay's session was not found");
        // These are committed after it began.
        commit_singly(&client, 100).await?;
        let status = wait_for("the replay to end", LIMIT, async || Ok::<_, anyhow::Error>(replay.ended()?)).await?;
        let log = replay.log();
        println!("{log}");
        ensure!(status.code() == Some(1) && log.contains("[replay-table]"), "{log}");
        let (_, again) = log.split_once("without duplicates: waljet ").context("it does not say how to continue")?;
        let args: Vec<&str> = again.lines().next().unwrap_or_default().split(' ').collect();
        let went_on = rig.waljet(&args).await?;
        ensure!(went_on.status.success(), "{}", run_cli(&went_on));
        let of: Vec<String> = copied(&rig).await?.into_iter().map(|copy| copy.of).collect();
        let expected = ids(&client, "SELECT id::text FROM outbox ORDER BY seq LIMIT 600").await?;
        ensure!(of == expected, "{} copies of 600 events", of.len());
        rig.settle(LIMIT).await?;
        rig.compare().await?.check()
    }
}

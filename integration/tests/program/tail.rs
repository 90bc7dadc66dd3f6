//! `waljet tail`: what it prints, and that it changes nothing.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::RetentionPolicy;
use serde_json::Value;
use waljet_integration::{
    LIMIT, broker, change_creation_time, fails, insert, newest, oldest, run_cli, sql_on, stream_config,
};
use waljet_testbed::{Program, ProgramOptions, Rig, STREAM, wait_for};

/// Runs `tail` to its end and returns its objects.
async fn objects(rig: &Rig, args: &[&str]) -> Result<Vec<Value>> {
    let printed = run_cli(rig, &[&["tail", "--json"], args].concat()).await?;
    ensure!(printed.code == 0, "{}", printed.err);
    printed.out.lines().map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
}

async fn is_followed(mut rig: Rig) -> Result<()> {
    rig.up().await?;
    insert(&rig, 1..=12).await?;
    rig.settle(LIMIT).await?;
    // It begins with the last ten messages, and continues with new ones.
    let options = rig.program_options(&["tail", "--json"]);
    let log = options.dir.join("tail.log");
    let mut tail = Program::start(ProgramOptions { log, ..options })?;
    let lines = |wanted: usize| {
        let tail = &tail;
        async move {
            wait_for(&format!("{wanted} lines"), LIMIT, async || {
                let found = tail.log().lines().filter(|line| line.starts_with(r#"{"sequence""#)).count();
                ensure!(found == wanted, "{found} lines:\n{}", tail.log());
                Ok::<_, anyhow::Error>(true)
            })
            .await
        }
    };
    lines(10).await?;
    insert(&rig, 13..=14).await?;
    lines(12).await?;
    // A restart of the broker loses the consumer, and no message.
    rig.nats.restart().await?;
    rig.ready().await?;
    insert(&rig, 15..=16).await?;
    lines(14).await?;
    let sequences: Vec<Value> = tail
        .log()
        .lines()
        .filter_map(|line| Some(serde_json::from_str::<Value>(line).ok()?["sequence"].take()))
        .collect();
    ensure!(sequences == (3..=16).map(Value::from).collect::<Vec<_>>(), "{sequences:?}");
    tail.terminate(LIMIT)?;

    sql_on(
        &rig,
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('line.item', '7', 'added', '\"\\u001b[31m\\nred\"')",
    )
    .await?;
    rig.settle(LIMIT).await?;
    let found = objects(&rig, &["--type", "added", "--count", "1"]).await?;
    ensure!(
        found[0]["aggregate_type"] == "line.item" && found[0]["subject"] == "outbox.line%2Eitem.added",
        "{}",
        found[0]
    );
    ensure!(found[0]["commit_time"].is_string() && found[0]["payload"] == "\"\\u001b[31m\\nred\"", "{}", found[0]);
    let all = objects(&rig, &["--since", "1h", "--aggregate", "order/1", "--count", "16"]).await?;
    ensure!(all.len() == 16 && all[0]["sequence"] == 1, "{} events", all.len());
    let by_subject = objects(&rig, &["--last", "17", "--subject", "outbox.*.added", "--count", "1"]).await?;
    ensure!(by_subject[0]["sequence"] == 17, "{}", by_subject[0]);

    let mut stream = broker(&rig).await?.get_stream(STREAM).await?;
    wait_for("its consumers to be gone", LIMIT, async || {
        let left = stream.info().await?.state.consumer_count;
        ensure!(left == 0, "{left} consumers are left");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_shown_as_they_arrive_and_the_server_stays_as_it_is() -> Result<()> {
    is_followed(newest().await?).await
}

/// In such a stream, `tail` would take the events away from the real consumers.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_removes_what_was_consumed_is_followed_without_a_consumer() -> Result<()> {
    let mut rig = newest().await?;
    let config =
        async_nats::jetstream::stream::Config { retention: RetentionPolicy::WorkQueue, ..stream_config("outbox.>") };
    broker(&rig).await?.create_stream(config).await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    let found = objects(&rig, &["--count", "3"]).await?;
    ensure!(found[2]["sequence"] == 3 && found[2]["event_type"] == "changed", "{}", found[2]);
    ensure!(rig.stored().await? == 3, "the stream was changed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_does_not_exist_is_named_with_what_creates_it() -> Result<()> {
    let rig = newest().await?;
    fails(&rig, &["tail"], 1, "stream-missing").await?.says(&["there is no stream \"OUTBOX\""]).hints(&["waljet init"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_was_recreated_is_followed_from_its_beginning() -> Result<()> {
    let rig = newest().await?;
    let broker = broker(&rig).await?;
    let create_with = async |subject: &'static str| {
        broker.create_stream(stream_config("outbox.>")).await?;
        anyhow::Ok(broker.publish(subject, "{}".into()).await?.await?)
    };
    create_with("outbox.order.old").await?;
    let tail = Program::start(rig.program_options(&["tail", "--json"]))?;
    wait_for("the first event", LIMIT, async || tail.log().contains("order.old")).await?;
    tail.signal(libc::SIGSTOP)?;
    broker.delete_stream(STREAM).await?;
    create_with("outbox.order.new").await?;
    tail.signal(libc::SIGCONT)?;
    wait_for("the second event", LIMIT, async || tail.log().contains("order.new")).await.with_context(|| tail.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_only_reports_another_creation_time_is_not_printed_again() -> Result<()> {
    let rig = oldest().await?;
    broker(&rig).await?.create_stream(stream_config("outbox.>")).await?;
    let tail = Program::start(rig.program_options(&["tail", "--json"]))?;
    let prints = async |subject: &'static str| {
        broker(&rig).await?.publish(subject, "{}".into()).await?.await?;
        wait_for(subject, LIMIT, async || tail.log().contains(subject)).await.with_context(|| tail.log())
    };
    prints("outbox.order.old").await?;
    change_creation_time(&rig.nats).await?;
    prints("outbox.order.new").await?;
    assert_eq!(tail.log().matches("outbox.order.old").count(), 1, "{}", tail.log());
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn events_are_shown_as_they_arrive_on_the_oldest_servers() -> Result<()> {
        is_followed(oldest().await?).await
    }
}

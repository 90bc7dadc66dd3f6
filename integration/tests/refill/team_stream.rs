//! A stream that a team has created, and that also stores the messages of a payment service.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Config;
use waljet_integration::{LIMIT, broker, newest, run_cli, sql_on, stream_config, until_true, wal_end};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

/// How the relay publishes to the team's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// What `auto` chooses without batches.
    Lanes,
    /// What `auto` chooses with batches.
    Fast,
    Serial,
}

/// What the stream contains, in its order.
#[derive(Debug, Default)]
pub(super) struct Content {
    pub(super) events: Vec<String>,
    /// The ids of the events that replays have copied.
    pub(super) copies: Vec<String>,
    pub(super) payments: usize,
}

/// Creates the stream and the outbox. The outbox has no `xid` column, so only the journal shows what was published.
pub(super) async fn team_stream(mode: Mode, change: impl FnOnce(&mut Config)) -> Result<Rig> {
    let mut rig = newest().await?;
    let mut config = stream_config("outbox.>");
    config.subjects.push("payments.>".to_owned());
    change(&mut config);
    let mut config = serde_json::to_value(config)?;
    if mode == Mode::Fast {
        config["allow_batched"] = true.into();
    }
    let created: serde_json::Value = broker(&rig).await?.request(format!("STREAM.CREATE.{STREAM}"), &config).await?;
    ensure!(created.get("error").is_none(), "{created}");
    if mode == Mode::Serial {
        rig.set("publisher.mode", "serial")?;
    }
    pay(&rig, 3).await?;
    rig.init().await?;
    sql_on(&rig, "ALTER TABLE outbox DROP COLUMN xid").await?;
    Ok(rig)
}

/// Publishes messages of the payment service.
pub(super) async fn pay(rig: &Rig, messages: u32) -> Result<()> {
    let jetstream = broker(rig).await?;
    for _ in 0..messages {
        jetstream.publish("payments.received", "{}".into()).await?.await?;
    }
    Ok(())
}

/// Commits events of three orders, one transaction each, and returns their ids.
pub(super) async fn commit(rig: &Rig, events: u32) -> Result<Vec<String>> {
    let (client, mut ids) = (connect(&rig.postgres.url()).await?, Vec::new());
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) \
                  VALUES ('order', $1, 'changed', '{}') RETURNING id::text";
    for number in 0..events {
        ids.push(client.query_one(insert, &[&(number % 3).to_string()]).await?.try_get(0)?);
    }
    Ok(ids)
}

/// Commits events with two payments in their middle, and waits until the checkpoint covers them.
pub(super) async fn publish(rig: &Rig, events: u32) -> Result<Vec<String>> {
    let mut ids = commit(rig, events / 2).await?;
    pay(rig, 2).await?;
    ids.extend(commit(rig, events - events / 2).await?);
    until_confirmed(rig).await?;
    Ok(ids)
}

pub(super) async fn until_confirmed(rig: &Rig) -> Result<()> {
    let is_covered = format!("SELECT confirmed_flush_lsn >= '{}' FROM pg_replication_slots", wal_end(rig).await?);
    until_true(rig, &is_covered).await.with_context(|| rig.log())
}

/// Reads the stream without a consumer, which a work queue would not allow.
pub(super) async fn content(rig: &Rig) -> Result<Content> {
    let stream = broker(rig).await?.get_stream(STREAM).await?;
    let (state, mut content) = (&stream.cached_info().state, Content::default());
    for sequence in state.first_sequence.max(1)..=state.last_sequence {
        let Ok(message) = stream.get_raw_message(sequence).await else { continue };
        let header = |name| message.headers.get(name).map(ToString::to_string);
        match (header("Waljet-Replay-Id"), header("Nats-Msg-Id")) {
            (Some(original), _) => content.copies.push(original),
            (None, Some(id)) => content.events.push(id),
            (None, None) => content.payments += 1,
        }
    }
    Ok(content)
}

/// Checks that `stored` has each of the `committed` events once, and those of each order in their order.
pub(super) async fn check_events(rig: &Rig, stored: &[String], committed: &[String]) -> Result<()> {
    let rows = connect(&rig.postgres.url()).await?.query("SELECT id::text, aggregate_id FROM outbox", &[]).await?;
    let orders: HashMap<String, String> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
    let [stored, committed] = [stored, committed].map(|ids| {
        let mut ids = ids.to_vec();
        ids.sort_by_key(|id| orders.get(id));
        ids
    });
    ensure!(stored == committed, "{} are stored, and {} were committed:\n{}", stored.len(), committed.len(), rig.log());
    Ok(())
}

/// Waits until the stream has none of the relay's events.
pub(super) async fn until_without_events(rig: &Rig) -> Result<()> {
    let has_none = async || anyhow::Ok(content(rig).await?.events.is_empty());
    wait_for("the events to leave the stream", LIMIT, has_none).await.with_context(|| rig.log())
}

/// Runs the command in a hint that begins with these words, and ends with `--yes`.
pub(super) async fn run_printed(rig: &Rig, hint: &str, command: &str) -> Result<String> {
    let start = hint.find(&format!("waljet {command}")).with_context(|| format!("no {command:?} in {hint}"))?;
    let words: Vec<&str> = hint[start..].split([' ', ';']).skip(1).take_while(|word| *word != "--yes").collect();
    let output = run_cli(rig, &[&words[..], &["--yes"]].concat()).await?;
    ensure!(output.code == 0, "{words:?} ended with {}:\n{}{}", output.code, output.out, output.err);
    Ok(output.out + &output.err)
}

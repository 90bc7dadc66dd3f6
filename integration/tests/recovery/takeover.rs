//! A team replaces its poller: its table has rows that were sent long ago, and its stream has the poller's messages.

mod all_faults;
mod condition;
mod earlier_rows;
mod foreign_ids;
mod order;

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::{Config, DiscardPolicy};
use serde_json::Value;
use waljet_integration::{
    END, LIMIT, broker, edit_stream, messages, newest, position, run_cli, slot_free, sql_on, stored, stream_config,
    until_true,
};
use waljet_testbed::{Rig, STREAM};

const BACKFILL: [&str; 4] = ["init", "--backfill", "--where", "published_at IS NULL"];
const SKIP: [&str; 2] = ["init", "--skip-existing"];

/// The payload of each row is a number. The poller has sent those from 1000 on.
const TABLE: &str = "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), topic text NOT NULL, key text,
    payload text, created_at timestamptz DEFAULT clock_timestamp(), published_at timestamptz)";

const FOR_POLLING: &str = "ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id()";

/// Creates the table with a `change`, and the stream. The first of the poller's three messages has expired.
async fn team(change: &str) -> Result<Rig> {
    let mut rig = newest().await?;
    sql_on(&rig, &format!("{TABLE}; {change}")).await?;
    rig.set("outbox.columns.subject", "topic")?;
    rig.set("outbox.columns.aggregate_id", "key")?;
    rig.set("outbox.null_key", "own")?;
    rig.set_raw("route.subjects", r#"["orders.>", "payments.>"]"#)?;
    rig.set_raw("nats.notes", "false")?;
    // The broker must not hide an event that is published twice.
    let (context, duplicate_window) = (broker(&rig).await?, Duration::from_millis(100));
    let subjects = ["orders.>", "payments.>"].map(str::to_owned).to_vec();
    let stream = context.create_stream(Config { subjects, duplicate_window, ..stream_config("") }).await?;
    for _ in 0..3 {
        context.publish("orders.placed", "by the poller".into()).await?.await?;
    }
    stream.purge().sequence(2).await?;
    write_sent(&rig, 1000..=1019).await?;
    Ok(rig)
}

/// Returns a statement that inserts rows of two aggregates. Each third row has no key.
fn rows(numbers: RangeInclusive<u32>) -> String {
    let (first, last) = numbers.into_inner();
    format!(
        "INSERT INTO outbox (topic, key, payload)
        SELECT (ARRAY['orders.placed', 'payments.taken'])[n % 2 + 1], nullif(n % 3, 0), n FROM generate_series({first}, {last}) n"
    )
}

async fn write(rig: &Rig, numbers: RangeInclusive<u32>) -> Result<()> {
    sql_on(rig, &rows(numbers)).await
}

async fn write_sent(rig: &Rig, numbers: RangeInclusive<u32>) -> Result<()> {
    sql_on(rig, &format!("{}; UPDATE outbox SET published_at = now() WHERE payload::int >= 1000", rows(numbers))).await
}

/// Runs a command that must succeed, and returns all that it has printed.
async fn done(rig: &Rig, command: &[&str]) -> Result<String> {
    let output = run_cli(rig, command).await?;
    ensure!(output.code == 0, "{command:?} has ended with {}: {}{}", output.code, output.out, output.err);
    Ok(output.out + &output.err)
}

/// Requires that the stream has exactly these rows, in this order.
async fn has_published(rig: &Rig, expected: impl IntoIterator<Item = u32>) -> Result<()> {
    let number = |message: &async_nats::Message| String::from_utf8_lossy(&message.payload).parse::<u32>().ok();
    let (found, expected) = (Vec::from_iter(messages(rig).await?.iter().filter_map(number)), Vec::from_iter(expected));
    ensure!(found == expected, "expected {expected:?}, found {found:?}");
    Ok(())
}

/// Kills a backfill after its first three rows.
async fn interrupt_backfill(rig: &mut Rig) -> Result<()> {
    let room = rig.stored().await? + 3;
    let limit = i64::try_from(room)?;
    edit_stream(&rig.nats.url(), |stream| (stream.max_messages, stream.discard) = (limit, DiscardPolicy::New)).await?;
    rig.start_relay_with(&BACKFILL)?;
    stored(rig, room).await?;
    rig.relay()?.kill()?;
    edit_stream(&rig.nats.url(), |stream| stream.max_messages = -1).await
}

/// Runs a relay until it has published all rows.
async fn run_for_a_moment(rig: &mut Rig) -> Result<()> {
    rig.start_relay()?;
    rig.ready().await?;
    until_confirmed(rig).await?;
    rig.relay()?.terminate(LIMIT).map(drop)
}

/// Waits until the relay has passed all rows. The stream has fewer events than that.
async fn until_confirmed(rig: &Rig) -> Result<()> {
    let has_passed = if rig.polls() {
        "SELECT bool_and(pg_visible_in_snapshot(xid, snapshot::pg_snapshot)) FROM outbox, waljet.checkpoint".to_owned()
    } else {
        format!(
            "SELECT bool_and(confirmed_flush_lsn - '0/0' >= {}) FROM pg_replication_slots",
            position(rig, END).await?
        )
    };
    until_true(rig, &has_passed).await.with_context(|| rig.log())
}

async fn lose_slot(rig: &Rig) -> Result<()> {
    slot_free(rig).await?;
    sql_on(rig, "SELECT pg_drop_replication_slot('waljet')").await
}

/// Lets all messages expire.
async fn expire(rig: &Rig) -> Result<()> {
    broker(rig).await?.get_stream(STREAM).await?.purge().await?;
    Ok(())
}

/// Returns what the dry run of a repair counts: the rows, those in doubt, and the aggregates with an uncertain order.
async fn forecast(rig: &Rig) -> Result<[u64; 3]> {
    let output = run_cli(rig, &["repair", "--json"]).await?;
    let report: Value = serde_json::from_str(&output.out).context(output.err)?;
    let count = |name: &str| report["missing"][name].as_u64().with_context(|| report.to_string());
    Ok([count("rows")?, count("rows_in_doubt")?, count("uncertain_aggregates")?])
}

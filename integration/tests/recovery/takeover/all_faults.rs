//! The team's table and stream go through one fault after the other, with a worker and a webhook.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{
    LIMIT, Readers, broker, keep_streams, repair, run_cli, slot_free, sql_on, take_streams_back, until_true,
};
use waljet_testbed::{Rig, STREAM, connect};

use super::{
    BACKFILL, done, forecast, has_published, interrupt_backfill, lose_slot, team, until_confirmed, write, write_sent,
};

const RUN: [&str; 3] = ["run", "--with", "dispatch,deliver"];

/// Starts the process, waits until the worker has the rows up to this one, and ends it.
async fn works_up_to(rig: &mut Rig, last: u32) -> Result<()> {
    rig.start_relay_with(&RUN)?;
    let has_all = format!("SELECT count(*) >= {last} FROM seen JOIN outbox o ON o.id::text = seen.id");
    until_true(rig, &has_all).await.with_context(|| rig.log())?;
    until_confirmed(rig).await?;
    has_published(rig, 1..=last).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await
}

async fn meets_each_fault(rig: &mut Rig) -> Result<()> {
    works_up_to(rig, 30).await?;
    for first in [31, 61] {
        rig.start_relay_with(&RUN)?;
        rig.ready().await?;
        write(rig, first..=first + 29).await?;
        rig.relay()?.kill()?;
    }
    works_up_to(rig, 90).await.context("after the kills")?;

    write(rig, 91..=100).await?;
    lose_slot(rig).await?;
    assert_eq!(forecast(rig).await?[..2], [10, 0]);
    repair(rig, &[]).await?;
    works_up_to(rig, 100).await.context("after the lost slot")?;

    let kept = keep_streams(rig).await?;
    write(rig, 101..=110).await?;
    works_up_to(rig, 110).await?;
    take_streams_back(rig, &kept).await?;
    write(rig, 111..=120).await?;
    let plan = run_cli(rig, &["repair"]).await?.out;
    ensure!(plan.contains("up to 10 messages") && plan.contains(" 10 rows of the outbox"), "{plan}");
    works_up_to(rig, 120).await.context("after the lost end")?;

    // A removal that no relay has seen before a restart of NATS is a hole. This one has a backfilled event.
    broker(rig).await?.get_stream(STREAM).await?.delete_message(10).await?;
    rig.nats.restart().await?;
    write(rig, 121..=130).await?;
    assert_eq!(run_cli(rig, &["repair", "--yes"]).await?.code, 4);
    repair(rig, &["--replace-stream"]).await?;
    works_up_to(rig, 130).await.context("after the hole")
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_or_doubled_and_no_old_row_is_sent() -> Result<()> {
    let mut rig = team("").await?;
    rig.allow_webhooks()?;
    done(&rig, &["init", "--consumer"]).await?;
    done(&rig, &["init", "--deliver"]).await?;
    let readers = Readers::declare(&rig).await?;
    write(&rig, 1..=20).await?;
    write_sent(&rig, 1020..=1029).await?;
    interrupt_backfill(&mut rig).await?;
    write(&rig, 21..=30).await?;
    done(&rig, &BACKFILL).await?;
    let (nats, database) = (rig.nats.url(), rig.postgres.url());
    let steps = async {
        Box::pin(meets_each_fault(&mut rig)).await?;
        rig.start_relay_with(&RUN)?;
        rig.ready().await?;
        done(&rig, &["verify"]).await?;
        let status: Value = serde_json::from_str(&run_cli(&rig, &["status", "--json"]).await?.out)?;
        ensure!(!status["problems"].to_string().contains("row"), "{status}");
        sql_on(&rig, "DELETE FROM outbox WHERE published_at IS NOT NULL").await?;
        // A worker for all types also gets the two messages that the poller has left in the stream.
        let of_poller = "DELETE FROM seen WHERE id NOT IN (SELECT id::text FROM outbox)";
        assert_eq!(connect(&database).await?.execute(of_poller, &[]).await?, 2);
        assert_eq!(readers.have_all_rows(&rig).await?.len(), 130);
        Ok(())
    };
    Readers::with_worker(&nats, &database, steps).await?;

    let reordered = "SELECT FROM seen JOIN outbox o ON o.id::text = seen.id GROUP BY seen.aggregate_id
        HAVING array_agg(payload ORDER BY n) <> array_agg(payload ORDER BY payload::int)";
    assert_eq!(connect(&database).await?.execute(reordered, &[]).await?, 0);
    let settings = format!("{:?}", broker(&rig).await?.get_stream(STREAM).await?.cached_info().config);
    ensure!(!settings.contains("waljet"), "{settings}");
    Ok(())
}

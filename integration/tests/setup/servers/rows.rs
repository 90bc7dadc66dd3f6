//! Rows that name transactions of another cluster, as after a restore or with logical replication.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, commit_singly, edit_stream, jetstream_at, nap, newest, oldest, run_cli, sql_on};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

/// One id above, and one below those of all transactions here.
const NUMBERS: [&str; 2] = ["99999999999", "5"];

/// Inserts rows as a restore does.
fn restored(count: u32, xid: &str) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at, xid)
         SELECT 'restored', n::text, 'e', '2020-01-01', '{xid}' FROM generate_series(1, {count}) n"
    )
}

async fn last_sequence(rig: &Rig) -> Result<u64> {
    Ok(jetstream_at(&rig.nats.url()).await?.get_stream(STREAM).await?.get_info().await?.state.last_sequence)
}

/// Waits until the stored checkpoint shows all that is committed by now.
async fn checkpoint_shows_all(rig: &Rig) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    let now: String = client.query_one("SELECT pg_current_xact_id()::text", &[]).await?.get(0);
    let shown =
        format!("SELECT pg_snapshot_xmin(snapshot::pg_snapshot) > '{now}'::xid8 IS TRUE FROM waljet.checkpoint");
    wait_for("a checkpoint that shows all", LIMIT, async || {
        // Something has to move for a checkpoint to be written.
        client.batch_execute("SELECT pg_logical_emit_message(true, 'other', ''), pg_current_xact_id()").await?;
        let rows = client.query(&shown, &[]).await?;
        Ok::<_, anyhow::Error>(rows.first().is_some_and(|row| row.get(0)))
    })
    .await
    .with_context(|| rig.log())
}

async fn are_published_once(mut rig: Rig) -> Result<()> {
    rig.set("nats.duplicate_window", "1s")?;
    rig.up().await?;
    // The stream removes old messages, so it no longer shows which events it had.
    edit_stream(&rig.nats.url(), |config| config.max_messages = 10).await?;
    for xid in NUMBERS {
        sql_on(&rig, &restored(10, xid)).await?;
    }
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 10).await?;
    let all_sent = async |wanted| {
        wait_for("all events to be sent", LIMIT, async || {
            let last = last_sequence(&rig).await?;
            ensure!(last == wanted, "the stream is at {last}, expected {wanted}");
            Ok::<_, anyhow::Error>(true)
        })
        .await
        .with_context(|| rig.log())
    };
    all_sent(30).await?;
    checkpoint_shows_all(&rig).await?;
    // Copies are no longer refused then.
    nap(1_500).await;
    // Rows that were changed meanwhile are not new events either.
    sql_on(&rig, "UPDATE outbox SET tenant_id = 't' WHERE aggregate_type = 'single'").await?;
    sql_on(&rig, "ALTER PUBLICATION waljet DROP TABLE outbox; ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    wait_for("the change to be noticed", LIMIT, async || {
        // Unless a checkpoint has passed the update, only the journal shows that these rows are no copies.
        let ends = ["the publication was changed, and no row is missing", "caught up; continuing with the slot"];
        Ok::<_, anyhow::Error>(ends.iter().any(|end| rig.log().contains(end)))
    })
    .await
    .with_context(|| rig.log())?;
    rig.ready().await?;
    commit_singly(&client, 1).await?;
    all_sent(31).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_another_cluster_are_published_once_on_the_newest_servers() -> Result<()> {
    are_published_once(newest().await?).await
}

/// What the cleanup would delete, and how many rows there are.
async fn due(rig: &Rig) -> Result<(u64, u64)> {
    let printed = run_cli(rig, &["retention", "--json"]).await?;
    ensure!(printed.code == 0, "{}{}", printed.out, printed.err);
    let report: serde_json::Value = serde_json::from_str(&printed.out)?;
    let number = |name| report[0][name].as_u64().with_context(|| format!("{report}"));
    Ok((number("due")?, number("rows")?))
}

async fn go_once_they_are_stored(mut rig: Rig, partitioned: bool) -> Result<()> {
    rig.set("retention.keep", "0s")?;
    let args: &[&str] = if partitioned { &["init", "--partitioned"] } else { &["init"] };
    let output = rig.waljet(args).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&connect(&rig.postgres.url()).await?, 5).await?;
    rig.settle(LIMIT).await?;
    checkpoint_shows_all(&rig).await?;
    rig.nats.freeze().await?;
    // Each with a savepoint, too: then the row has the number of a subtransaction.
    for xid in NUMBERS {
        sql_on(&rig, &restored(10, xid)).await?;
        sql_on(&rig, &format!("BEGIN; SELECT pg_current_xact_id(); SAVEPOINT s; {}; COMMIT", restored(10, xid)))
            .await?;
    }
    let found = due(&rig).await?;
    ensure!(found == (5, 45), "{found:?} may go and are there, expected only what is stored");
    rig.nats.thaw().await?;
    wait_for("all events to be stored", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? == 45)).await?;
    checkpoint_shows_all(&rig).await?;
    let found = due(&rig).await?;
    ensure!(found == (45, 45), "{found:?} may go and are there, expected all");
    let done = run_cli(&rig, &["retention", "--yes"]).await?;
    ensure!(done.code == 0 && due(&rig).await? == (0, 0), "{}{}", done.out, done.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_another_cluster_are_cleaned_up_once_they_are_stored() -> Result<()> {
    go_once_they_are_stored(newest().await?, false).await?;
    go_once_they_are_stored(oldest().await?, true).await
}

/// The column has a transaction id of another cluster. A catch-up recognizes that, however small the id is.
#[tokio::test(flavor = "multi_thread")]
async fn rows_of_another_cluster_that_the_server_skipped_come_from_the_table() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    commit_singly(&connect(&rig.postgres.url()).await?, 5).await?;
    rig.settle(LIMIT).await?;
    checkpoint_shows_all(&rig).await?;
    sql_on(&rig, "ALTER PUBLICATION waljet DROP TABLE outbox").await?;
    rig.not_ready(LIMIT).await?;
    for xid in NUMBERS {
        sql_on(&rig, &restored(10, xid)).await?;
    }
    sql_on(&rig, "UPDATE outbox SET tenant_id = 't' WHERE aggregate_type = 'single'").await?;
    sql_on(&rig, "ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    rig.ready().await?;
    commit_singly(&connect(&rig.postgres.url()).await?, 1).await?;
    let all = async || {
        let stored = rig.stored().await?;
        ensure!(stored == 26, "{stored} are");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("26 events to be stored", Duration::from_secs(60), all).await.with_context(|| rig.log())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn rows_of_another_cluster_are_published_once_on_the_oldest_servers() -> Result<()> {
        are_published_once(oldest().await?).await
    }
}

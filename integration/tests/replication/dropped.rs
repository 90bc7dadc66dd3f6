//! Publications that are dropped and made again.
//!
//! The server uses the publication as it was at each position in the WAL. Changes that were written while it did not exist cannot be
//! decoded, for any table. To reach later changes, they must be skipped. Skipped events whose rows are deleted by now are lost, so the
//! operator has to decide.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, commit_singly, confirmed, newest, oldest, slot_free};
use waljet_testbed::{Rig, STREAM, connect, stored_ids, wait_for};

use super::publication::{Break, TABLE_REPLACED, all_in_order, not_ready, wal_end, window};

use super::{relayed, stored};

const DROPPED: Break = Break {
    sql: "DROP PUBLICATION waljet",
    code: "publication-missing",
    says: &["\"waljet\"", "CREATE PUBLICATION \"waljet\" FOR TABLE \"public\".\"outbox\""],
    fix: "CREATE PUBLICATION waljet FOR TABLE outbox WITH (publish = 'insert')",
};

/// Drops it while nothing is written, and waits until the relay is not ready for that reason.
async fn dropped_at_rest(rig: &Rig, client: &Client) -> Result<()> {
    // The relay writes, too. Its last checkpoint shows the events in a snapshot, and follows the first boundary.
    let sql = "SELECT bool_and(pg_visible_in_snapshot(o.xid, c.snapshot::pg_snapshot)
            AND j.boundary IS NOT NULL AND age(c.xmin) < age(j.xmin)) IS TRUE
        FROM outbox o, waljet.checkpoint c, waljet.journal j";
    wait_for("the last checkpoint", LIMIT, async || {
        Ok::<_, anyhow::Error>(client.query_one(sql, &[]).await?.get::<_, bool>(0))
    })
    .await?;
    client.batch_execute(DROPPED.sql).await?;
    not_ready(rig, &DROPPED).await
}

/// Nothing was written while it was missing, so no event can be lost.
async fn dropped_and_made_again(rig: Rig) -> Result<()> {
    let (rig, client) = relayed(rig).await?;
    dropped_at_rest(&rig, &client).await?;
    client.batch_execute(DROPPED.fix).await?;
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    window(&rig.log())?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_that_was_dropped_and_made_again_costs_nothing_on_the_newest_servers() -> Result<()> {
    dropped_and_made_again(newest().await?).await
}

/// What the relay notices first.
#[derive(Clone, Copy)]
enum First {
    /// The rows, or the publication that is gone: whichever it is.
    Either,
    /// The publication that is gone. It waits for it then.
    Publication,
}

/// How an operator continues.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WayOut {
    /// Skip that part of the WAL, and lose the rows.
    Advance,
    /// With the rows from the table.
    CatchUp,
}

/// Rows were written while the publication was missing. No server can send them, and the relay never skips them by itself. Versions 15 and
/// older refuse; newer ones skip them with a warning.
async fn rows_while_it_was_dropped(mut rig: Rig, first: First, way_out: WayOut) -> Result<()> {
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    // Must not keep the server's warning from the relay.
    client.batch_execute("ALTER ROLE postgres SET client_min_messages = 'error'").await?;
    rig.relay()?.start_again()?;
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    match first {
        First::Either => client.batch_execute(DROPPED.sql).await?,
        First::Publication => dropped_at_rest(&rig, &client).await?,
    }
    let dropped = wal_end(&client).await?;
    commit_singly(&client, 1).await?;
    // This does not help at that position in the WAL.
    client.batch_execute(DROPPED.fix).await?;
    for _ in 0..2 {
        let exit = rig.relay()?.wait(LIMIT)?;
        let log = rig.log();
        assert_eq!(exit.code(), Some(4), "{log}");
        let error = log.lines().rfind(|line| line.starts_with("error:")).context("an error")?;
        ensure!(error.contains("[publication-missing]") && error.contains("after 0/"), "{error}");
        ensure!(log.contains("waljet slot advance --to"), "{log}");
        ensure!(confirmed(&client).await? <= dropped);
        rig.relay()?.start_again()?;
    }
    rig.relay()?.kill()?;
    if way_out == WayOut::CatchUp {
        rig.start_relay_with(&["run", "--catch-up"])?;
        rig.ready().await?;
        commit_singly(&client, 10).await?;
        return all_in_order(&rig, &client, 21).await;
    }

    let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.get(0);
    slot_free(&rig).await?;
    let output = rig.waljet(&["slot", "advance", "--to", &end, "--yes"]).await?;
    ensure!(output.status.success(), "{output:?}");
    rig.relay()?.start_again()?;
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 20).await?;
    let comparison = rig.compare().await?;
    assert_eq!((comparison.stored, comparison.lost, comparison.duplicated, comparison.unexpected), (20, 1, 0, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_dropped_publication_are_a_gap_that_needs_a_decision_on_the_newest_servers() -> Result<()> {
    rows_while_it_was_dropped(newest().await?, First::Either, WayOut::Advance).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_after_the_relay_saw_that_the_publication_is_gone_are_a_gap_on_the_newest_servers() -> Result<()> {
    rows_while_it_was_dropped(newest().await?, First::Publication, WayOut::CatchUp).await
}

/// Runs the relay until it reports that the WAL cannot be decoded, then again with the operator's decision.
async fn continues_after_the_decision(rig: &mut Rig) -> Result<()> {
    rig.start_relay()?;
    let exit = rig.relay()?.wait(LIMIT)?;
    let log = rig.log();
    ensure!(exit.code() == Some(4) && log.contains("[publication-missing]"), "{exit}: {log}");
    ensure!(log.contains("waljet repair --yes"), "the remedy is not named: {log}");
    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.ready().await
}

async fn one_that_is_deleted(client: &Client) -> Result<String> {
    let insert =
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', 'gone', 'c') RETURNING id::text";
    let id: String = client.query_one(insert, &[]).await?.try_get(0)?;
    client.execute("DELETE FROM outbox WHERE id::text = $1", &[&id]).await?;
    Ok(id)
}

/// What the slot holds of the time before is stored, whatever became of its table and its rows.
async fn dropped_while_no_relay_runs(mut rig: Rig) -> Result<()> {
    rig.set("nats.duplicate_window", "1s")?;
    let (mut rig, client) = relayed(rig).await?;
    rig.relay()?.terminate(LIMIT)?;
    commit_singly(&client, 10).await?;
    let gone = one_that_is_deleted(&client).await?;
    client.batch_execute(TABLE_REPLACED.sql).await?;
    client.batch_execute(DROPPED.sql).await?;
    client.batch_execute("CREATE TABLE migrations AS SELECT 1 AS version").await?;
    client.batch_execute(DROPPED.fix).await?;
    commit_singly(&client, 10).await?;
    continues_after_the_decision(&mut rig).await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 41).await.with_context(|| rig.log())?;
    let found = stored_ids(&rig.nats.url(), STREAM).await?;
    ensure!(found.iter().position(|id| *id == gone) == Some(20), "{gone} is not where it was committed: {found:#?}");
    // Nothing blocks the next start.
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&client, 1).await?;
    stored(&rig, 42).await?;
    ensure!(stored_ids(&rig.nats.url(), STREAM).await?.len() == 42, "something came twice: {}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_committed_before_a_publication_was_dropped_comes_from_the_slot_on_the_newest_servers() -> Result<()> {
    dropped_while_no_relay_runs(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_that_cannot_be_decoded_is_gone_past_also_where_no_event_is_missing() -> Result<()> {
    let (mut rig, client) = relayed(newest().await?).await?;
    rig.relay()?.terminate(LIMIT)?;
    client.batch_execute(DROPPED.sql).await?;
    client.batch_execute("CREATE TABLE migrations AS SELECT 1 AS version").await?;
    client.batch_execute(DROPPED.fix).await?;
    continues_after_the_decision(&mut rig).await?;
    commit_singly(&client, 10).await?;
    all_in_order(&rig, &client, 20).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_publication_that_was_dropped_and_made_again_costs_nothing_on_the_oldest_servers() -> Result<()> {
        dropped_and_made_again(oldest().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rows_of_a_dropped_publication_are_a_gap_that_needs_a_decision_on_the_oldest_servers() -> Result<()> {
        rows_while_it_was_dropped(oldest().await?, First::Either, WayOut::CatchUp).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rows_after_the_relay_saw_that_the_publication_is_gone_are_a_gap_on_the_oldest_servers() -> Result<()> {
        rows_while_it_was_dropped(oldest().await?, First::Publication, WayOut::Advance).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_was_committed_before_a_publication_was_dropped_comes_from_the_slot_on_the_oldest_servers()
    -> Result<()> {
        dropped_while_no_relay_runs(oldest().await?).await
    }
}

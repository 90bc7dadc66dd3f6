//! `waljet replay` reports what it has published, and copies only published events under their original ids.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{
    CliOutput, LIMIT, Readers, broker, edit_stream, insert, messages, newest, oldest, repair, run_cli, server_time,
    slot_free, sql_on, stored, until_true, wal_end,
};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

use crate::common::replay::ids;

async fn run(rig: &Rig, command: &str) -> Result<CliOutput> {
    run_cli(rig, &command.split(' ').collect::<Vec<_>>()).await
}

/// Runs a replay, and checks its exit code and some members of its JSON. Returns what it printed for a person.
async fn reports(rig: &Rig, arguments: &str, exit: i32, expected: Value) -> Result<String> {
    let output = run(rig, &format!("replay {arguments} --json")).await?;
    let report: Value = serde_json::from_str(&output.out).with_context(|| format!("{arguments}: {}", output.err))?;
    let matches = expected.as_object().into_iter().flatten().all(|(name, value)| report[name] == *value);
    ensure!(output.code == exit && matches, "{arguments}: exit {}, {report}\n{}", output.code, output.err);
    Ok(output.err)
}

async fn stop_relay(rig: &mut Rig) -> Result<()> {
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await
}

/// Commits two rows while no slot exists. Returns a time before them.
async fn replace_slot(rig: &Rig) -> Result<String> {
    sql_on(rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    let since = server_time(&connect(&rig.postgres.url()).await?).await?;
    insert(rig, 1..=2).await?;
    sql_on(rig, "SELECT pg_create_logical_replication_slot('waljet', 'pgoutput')").await?;
    Ok(since)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_since_a_time_includes_the_rows_from_before_the_slot() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("replay.window", "1h")?;
    rig.init().await?;
    let reads_table = async |rig: &Rig, since: &str, rows: u64, in_wal: u64| {
        reports(rig, &format!("--since {since}"), 2, json!({ "from": "table", "events": rows })).await?;
        let partial = json!({ "events": in_wal, "partial": true, "may_precede_slot": true });
        let said =
            reports(rig, &format!("--since {since} --from wal"), if in_wal == 0 { 3 } else { 2 }, partial).await?;
        ensure!(!said.contains("nothing to publish"), "{said}");
        Ok(())
    };

    // The rows are older than the first slot.
    reads_table(&rig, &replace_slot(&rig).await?, 2, 0).await?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    rig.ready().await?;
    insert(&rig, 3..=3).await?;
    stored(&rig, 1).await?;
    stop_relay(&mut rig).await?;

    // The slot was lost after the stream got its last event.
    let since = replace_slot(&rig).await?;
    reads_table(&rig, &since, 2, 0).await?;

    // The relay has continued after the gap.
    rig.start_relay_with(&["run", "--accept-gap"])?;
    rig.ready().await?;
    let after_gap = server_time(&connect(&rig.postgres.url()).await?).await?;
    let before_row = ids(&connect(&rig.postgres.url()).await?, "SELECT pg_current_wal_lsn()::text").await?.concat();
    insert(&rig, 3..=3).await?;
    stored(&rig, 2).await?;
    reads_table(&rig, &since, 3, 1).await?;

    // A row after the end of the range is no sign that the slot is too new.
    let complete = json!({ "events": 0, "partial": false });
    reports(&rig, &format!("--since {after_gap} --to-lsn {before_row} --from wal --strict"), 0, complete).await?;

    // The WAL is still used for a range that it covers, since only the WAL has deleted rows.
    sql_on(&rig, "DELETE FROM outbox WHERE seq = 6").await?;
    reports(&rig, &format!("--since {after_gap}"), 2, json!({ "from": "wal", "events": 1, "partial": false })).await?;
    reports(&rig, &format!("--since {since} --yes"), 3, json!({ "from": "table", "published": 2, "removed": 1 }))
        .await?;

    // Without a time column, the table cannot show what the slot lacks.
    rig.set("outbox.columns.created_at", "")?;
    let unknown = json!({ "from": "wal", "events": 1, "may_precede_slot": true });
    reports(&rig, &format!("--since {since} --strict"), 3, unknown).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copies_of_an_earlier_replay_neither_hide_deleted_rows_nor_count_as_such() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=4).await?;
    rig.settle(LIMIT).await?;
    for _ in 0..2 {
        reports(&rig, "--since 1h --from table --yes", 0, json!({ "published": 4, "partial": false })).await?;
    }
    sql_on(&rig, "DELETE FROM outbox WHERE seq = 2").await?;
    reports(&rig, "--since 1h --from table --yes", 3, json!({ "published": 3, "removed": 1 })).await?;
    // An unpublished row makes the numbers of rows and of events equal again.
    rig.relay()?.terminate(LIMIT)?;
    insert(&rig, 5..=5).await?;
    reports(&rig, "--since 1h --from table --yes", 3, json!({ "removed": 1 })).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_only_the_journal_still_knows_counts_as_deleted() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=4).await?;
    rig.settle(LIMIT).await?;
    stop_relay(&mut rig).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE seq = 2").await?;
    broker(&rig).await?.get_stream(STREAM).await?.delete_message(2).await?;
    reports(&rig, "--since 1h --from table --yes", 3, json!({ "published": 3, "rows_removed": true })).await?;
    // With an unpublished row, the table seems to reach further back than the stream.
    insert(&rig, 5..=5).await?;
    reports(&rig, "--since 1h --from table --yes", 3, json!({ "published": 4, "rows_removed": true })).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strict_replay_fails_for_a_period_without_a_slot() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    stop_relay(&mut rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    // Nothing shows that these events have ever existed.
    insert(&rig, 4..=5).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE seq > 3").await?;
    repair(&rig, &[]).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 6..=6).await?;
    let (since, lsn) = (server_time(&connect(&rig.postgres.url()).await?).await?, wal_end(&rig).await?);
    insert(&rig, 7..=7).await?;
    stored(&rig, 5).await?;

    for range in ["--since 1h", "--from-lsn 0/0"] {
        let partial = || json!({ "published": 5, "partial": true });
        reports(&rig, &format!("{range} --yes"), 0, partial()).await?;
        reports(&rig, &format!("{range} --strict --yes"), 3, partial()).await?;
    }
    for later in [format!("--since {since}"), format!("--from-lsn {lsn}")] {
        reports(&rig, &format!("{later} --strict --yes"), 0, json!({ "published": 1, "partial": false })).await?;
    }
    let status: Value = serde_json::from_str(&run(&rig, "status --json").await?.out)?;
    ensure!(status["given_up"] == json!([]), "no event is known to be lost: {status}");
    Ok(())
}

/// Returns the `Nats-Msg-Id` of each copy of a run, which must be the id of its event.
async fn kept_ids(rig: &Rig, run: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for message in messages(rig).await? {
        let header = |name: &str| Some(message.headers.as_ref()?.get(name)?.to_string());
        if header("Waljet-Replay").as_deref() == Some(run) {
            ensure!(header("Nats-Msg-Id") == header("Waljet-Replay-Id"), "{message:?}");
            ensure!(header("Waljet-Position").is_none(), "{message:?}");
            found.extend(header("Nats-Msg-Id"));
        }
    }
    Ok(found)
}

/// Repeats a replay until the duplicate window has let all its copies pass.
async fn until_none_is_dropped(rig: &Rig, arguments: &str, exit: i32) -> Result<()> {
    let replay = async || reports(rig, arguments, exit, json!({ "duplicates": 0 })).await.map(Some);
    wait_for("a replay without duplicates", LIMIT, replay).await.map(drop)
}

/// nats-server 2.15 starts its purge of old ids just before it stores the new window. If the purge wins that race, it
/// sleeps for the old window. A second change starts another purge, which sees one of the two short windows.
async fn shorten_duplicate_window(rig: &Rig, window: Duration) -> Result<()> {
    edit_stream(&rig.nats.url(), |config| config.duplicate_window = window * 2).await?;
    edit_stream(&rig.nats.url(), |config| config.duplicate_window = window).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_published_events_are_copied_under_their_ids_and_dropped_copies_are_counted() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("replay.window", "1h")?;
    rig.set("nats.duplicate_window", "1h")?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    stored(&rig, 3).await?;
    let client = connect(&rig.postgres.url()).await?;
    let published = ids(&client, "SELECT id::text FROM outbox ORDER BY seq").await?;

    let said = reports(&rig, "--since 1h", 2, json!({ "keep_ids": false })).await?;
    ensure!(said.contains("--keep-ids") && said.contains("waljet seek"), "{said}");
    let said = reports(&rig, "--since 1h --keep-ids", 2, json!({ "events": 3, "keep_ids": true })).await?;
    ensure!(said.contains("duplicate window of 1h"), "{said}");
    let mut advice = String::new();
    for source in ["wal", "journal", "table"] {
        let dropped = json!({ "published": 0, "duplicates": 3, "partial": true });
        advice = reports(&rig, &format!("--since 1h --from {source} --keep-ids --run late --yes"), 3, dropped).await?;
        ensure!(advice.contains("NATS dropped 3 of the copies"), "{advice}");
    }
    shorten_duplicate_window(&rig, Duration::from_millis(100)).await?;
    let (_, printed) = advice.split_once("publish them: waljet replay ").context("no command")?;
    until_none_is_dropped(&rig, printed.lines().next().unwrap_or_default(), 0).await?;
    ensure!(kept_ids(&rig, "late").await? == published);

    // A dead letter, an event that is parked behind it, and one that waits for the relay.
    let poison =
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '7', E'b\\nc'), ('a', '7', 'b')";
    sql_on(&rig, poison).await?;
    until_true(&rig, "(SELECT count(*) = 2 FROM waljet.dead_letter)").await?;
    stop_relay(&mut rig).await?;
    insert(&rig, 4..=4).await?;
    for (source, unpublished) in [("wal", 2), ("journal", 0), ("table", 2)] {
        let arguments = format!("--since 1h --from {source} --keep-ids --run {source} --yes");
        until_none_is_dropped(&rig, &arguments, 3).await?;
        // A resumed run recognizes its own copies, and not those of other runs.
        let resumed = json!({ "published": 0, "already_published": 3, "duplicates": 0, "unpublished": unpublished, "partial": true });
        reports(&rig, &arguments, 3, resumed).await?;
        ensure!(kept_ids(&rig, source).await? == published, "{source}");
    }
    let pending = ids(&client, "SELECT id::text FROM outbox ORDER BY seq DESC LIMIT 1").await?.concat();
    reports(&rig, &format!("--id {pending} --keep-ids --yes"), 3, json!({ "events": 0, "unpublished": 1 })).await?;

    // The relay starts with copies at the end of its stream.
    rig.start_relay()?;
    stored(&rig, 16).await?;
    let verified: Value = serde_json::from_str(&run(&rig, "verify --json").await?.out)?;
    ensure!(verified["differences"] == json!([]) && verified["rows"]["stored"] == 4, "{verified}");
    reports(&rig, "--from-lsn 0/0 --from journal", 2, json!({ "events": 4 })).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_has_lost_events_gets_no_copies_before_its_repair() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    stored(&rig, 3).await?;
    stop_relay(&mut rig).await?;
    broker(&rig).await?.delete_stream(STREAM).await?;
    run(&rig, "init").await?;
    for flag in [" --keep-ids", ""] {
        let rejected = run(&rig, &format!("replay --since 1h --from table --yes{flag}")).await?;
        ensure!(rejected.code != 0 && rejected.err.contains("waljet repair"), "{flag}: {}", rejected.err);
    }
    ensure!(messages(&rig).await?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_and_webhooks_ignore_copies_with_the_original_ids() -> Result<()> {
    let mut rig = oldest().await?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.allow_webhooks()?;
    ensure!(run(&rig, "init --with dispatch,deliver").await?.code == 0);
    let readers = Readers::declare(&rig).await?;
    rig.start_relay_with(&["run", "--with", "dispatch,deliver"])?;
    rig.ready().await?;
    let (nats, database) = (rig.nats.url(), rig.postgres.url());
    Readers::with_worker(&nats, &database, async {
        insert(&rig, 1..=2).await?;
        readers.have_all_rows(&rig).await?;
        until_none_is_dropped(&rig, "--from-lsn 0/0 --keep-ids --run again --yes", 0).await?;
        ensure!(kept_ids(&rig, "again").await?.len() == 2);
        insert(&rig, 3..=3).await?;
        ensure!(readers.have_all_rows(&rig).await?.len() == 3);
        Ok(())
    })
    .await
}

mod long {
    use super::*;

    /// On a slow machine, counting the deleted rows among so many messages times out.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_last_row_before_many_copies_counts_as_deleted() -> Result<()> {
        let mut rig = newest().await?;
        rig.up().await?;
        let rows = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type)
            SELECT 'order', n::text, 'paid' FROM generate_series(1, 25000) n";
        sql_on(&rig, rows).await?;
        rig.settle(LIMIT).await?;
        reports(&rig, "--since 1h --from table --yes", 0, json!({ "published": 25_000, "partial": false })).await?;
        sql_on(&rig, "DELETE FROM outbox WHERE seq = 25000").await?;
        reports(&rig, "--since 1h --from table --yes", 3, json!({ "published": 24_999, "rows_removed": true }))
            .await
            .map(drop)
    }
}

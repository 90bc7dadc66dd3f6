//! Publications that change under a running relay.
//!
//! The server skips rows that the publication does not hold at their position in the WAL, without a warning. The relay is not ready, and
//! takes them from the table once the publication is fixed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::{Config, DiscardPolicy};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, commit_singly, confirmed, edit_stream, newest, oldest, status, unrelated_wal};
use waljet_testbed::{Rig, STREAM, connect, large_transaction, stored_ids, wait_for};

use super::{relayed, stored};

/// One way to break a publication, and what the relay must report.
pub(super) struct Break {
    /// The statement that breaks it.
    pub(super) sql: &'static str,
    /// The code.
    pub(super) code: &'static str,
    /// What else the reason must contain: names, and the statement that fixes it.
    pub(super) says: &'static [&'static str],
    /// The statement that fixes it.
    pub(super) fix: &'static str,
}

const TABLE_DROPPED: Break = Break {
    sql: "ALTER PUBLICATION waljet DROP TABLE outbox",
    code: "publication-table",
    says: &["\"waljet\"", "public.outbox", "ALTER PUBLICATION \"waljet\" ADD TABLE \"public\".\"outbox\";"],
    fix: "ALTER PUBLICATION waljet ADD TABLE outbox",
};

const INSERTS_OFF: Break = Break {
    sql: "ALTER PUBLICATION waljet SET (publish = 'update')",
    code: "publication-insert",
    says: &["\"waljet\"", "ALTER PUBLICATION \"waljet\" SET (publish = 'insert');"],
    fix: "ALTER PUBLICATION waljet SET (publish = 'insert')",
};

/// The name leads to a new table, the publication to the old one (FC-063).
pub(super) const TABLE_REPLACED: Break = Break {
    sql: "ALTER TABLE outbox RENAME TO outbox_old; CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL)",
    code: "publication-table",
    says: &["\"waljet\"", "public.outbox", "ALTER PUBLICATION \"waljet\" ADD TABLE \"public\".\"outbox\";"],
    fix: "ALTER PUBLICATION waljet ADD TABLE outbox",
};

/// Waits until the relay is not ready for this reason.
pub(super) async fn not_ready(rig: &Rig, broken: &Break) -> Result<()> {
    wait_for("the relay to say why it is not ready", LIMIT, async || {
        let reason = rig.not_ready(LIMIT).await?;
        for text in broken.says.iter().chain([&broken.code]) {
            ensure!(reason.contains(text), "expected {text} in {reason}");
        }
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// The line that names the window, and the window.
pub(super) fn window(log: &str) -> Result<&str> {
    let line = log.lines().find(|line| line.contains("may have been skipped"));
    line.with_context(|| format!("the window is not in the log:\n{log}"))
}

/// What is committed asynchronously is not written yet.
pub(super) async fn wal_end(client: &Client) -> Result<i64> {
    Ok(client.query_one("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint", &[]).await?.get(0))
}

/// The ids of all events in the order of their commits, in whichever table they are by now.
async fn committed(client: &Client) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for table in ["outbox_old", "outbox"] {
        let there = client.query_one("SELECT to_regclass($1) IS NOT NULL", &[&table]).await?.try_get(0)?;
        if there {
            let rows = client.query(&format!("SELECT id::text FROM {table} ORDER BY seq"), &[]).await?;
            ids.extend(rows.iter().map(|row| row.get::<_, String>(0)));
        }
    }
    Ok(ids)
}

/// Waits until the stream holds this many events, which are all, once and in order.
pub(super) async fn all_in_order(rig: &Rig, client: &Client, events: usize) -> Result<()> {
    stored(rig, events as u64).await.with_context(|| rig.log())?;
    let (found, expected) = (stored_ids(&rig.nats.url(), STREAM).await?, committed(client).await?);
    ensure!(expected.len() == events && found == expected, "{found:#?}\ninstead of\n{expected:#?}");
    Ok(())
}

/// Three phases: before, while it is broken, after. The rows of the second come from the table.
async fn broken_and_fixed(rig: Rig, broken: &Break) -> Result<()> {
    let (mut rig, client) = relayed(rig).await?;
    // Also past the WAL of its own checkpoint, and of whatever the server writes by itself.
    let idle = async || Ok::<_, anyhow::Error>(confirmed(&client).await? >= wal_end(&client).await?);
    wait_for("the position to reach the end of the WAL", LIMIT, idle).await?;
    let good = confirmed(&client).await?;
    client.batch_execute(broken.sql).await?;
    let skipped_from = wal_end(&client).await?;
    commit_singly(&client, 10).await?;
    not_ready(&rig, broken).await?;
    // Until somebody fixes the publication, the slot stays at the last position at which it was known to be correct.
    let held = confirmed(&client).await?;
    ensure!((good..=skipped_from).contains(&held), "confirmed {held}, broken at {skipped_from}");
    unrelated_wal(&client, 1).await?;
    let seen = wal_end(&client).await?;
    wait_for("the relay to have seen the unrelated WAL", LIMIT, async || {
        let proven = status(&rig).await?["postgres"]["wal_end"].to_string();
        let sql = "SELECT ($1::text::pg_lsn - '0/0')::bigint";
        let at: i64 = client.query_one(sql, &[&proven.trim_matches('"')]).await?.get(0);
        Ok::<_, anyhow::Error>(at >= seen)
    })
    .await?;
    ensure!(confirmed(&client).await? <= skipped_from, "it moved on from {held}");
    assert_eq!(rig.stored().await?, 10);

    let pid = rig.relay()?.pid();
    client.batch_execute(broken.fix).await?;
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    all_in_order(&rig, &client, 30).await?;
    ensure!(rig.relay()?.ended()?.is_none() && rig.relay()?.pid() == pid, "{}", rig.log());
    let log = rig.log();
    let line = window(&log)?;
    ensure!(line.contains("from") && line.contains("to") && line.contains("waljet"), "{line}");
    // The position moves again.
    let end = wal_end(&client).await?;
    wait_for("the position to move on", LIMIT, async || Ok::<_, anyhow::Error>(confirmed(&client).await? >= end)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_that_loses_the_table_shows_until_it_is_fixed_on_the_newest_servers() -> Result<()> {
    broken_and_fixed(newest().await?, &TABLE_DROPPED).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_was_renamed_and_replaced_shows_until_it_is_published_on_the_newest_servers() -> Result<()> {
    broken_and_fixed(newest().await?, &TABLE_REPLACED).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_connects_again_while_the_publication_is_broken_waits_for_it() -> Result<()> {
    let (rig, client) = relayed(newest().await?).await?;
    client.batch_execute(TABLE_DROPPED.sql).await?;
    not_ready(&rig, &TABLE_DROPPED).await?;
    // The relay disconnects by itself, so that no event overtakes the skipped ones. Ending its connection from outside changes nothing.
    client.execute("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots", &[]).await?;
    let waiting = async || {
        let source = status(&rig).await?["source"].clone();
        ensure!(source["state"] == "waiting" && source["fault"]["code"] == TABLE_DROPPED.code, "{source}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("the source to wait for the publication", LIMIT, waiting).await?;
    not_ready(&rig, &TABLE_DROPPED).await?;
    client.batch_execute(TABLE_DROPPED.fix).await?;
    commit_singly(&client, 10).await?;
    all_in_order(&rig, &client, 20).await?;
    rig.ready().await?;
    window(&rig.log())?;
    Ok(())
}

/// All of it happens while no relay runs, with events before and after, and some whose rows are gone by the time it starts.
async fn broken_while_no_relay_runs(mut rig: Rig, broken: &Break) -> Result<()> {
    rig.set("nats.duplicate_window", "1s")?;
    rig.set("replay.window", "10m")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 10).await?;
    rig.relay()?.terminate(LIMIT)?;
    commit_singly(&client, 10).await?;
    client.batch_execute(broken.sql).await?;
    commit_singly(&client, 10).await?;
    client.batch_execute(broken.fix).await?;
    commit_singly(&client, 10).await?;
    let gone = "WITH gone AS (INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', 'gone', 'c') RETURNING id)
                SELECT id::text FROM gone";
    let gone: String = client.query_one(gone, &[]).await?.try_get(0)?;
    client.execute("DELETE FROM outbox WHERE aggregate_id = 'gone'", &[]).await?;
    rig.start_relay()?;
    rig.ready().await?;
    stored(&rig, 41).await.with_context(|| rig.log())?;
    commit_singly(&client, 10).await?;
    stored(&rig, 51).await?;
    let (mut found, expected) = (stored_ids(&rig.nats.url(), STREAM).await?, committed(&client).await?);
    ensure!(found.contains(&gone), "the event whose row was deleted is lost");
    found.retain(|id| *id != gone);
    ensure!(found == expected, "{found:#?}\ninstead of\n{expected:#?}\n{}", rig.log());
    // The next start needs no catch-up.
    rig.relay()?.start_again()?;
    rig.ready().await?;
    commit_singly(&client, 1).await?;
    stored(&rig, 52).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_publication_left_out_while_no_relay_ran_comes_from_the_table() -> Result<()> {
    broken_while_no_relay_runs(newest().await?, &TABLE_DROPPED).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_replaced_table_was_not_published_for_comes_from_it_on_the_oldest_servers() -> Result<()> {
    broken_while_no_relay_runs(oldest().await?, &TABLE_REPLACED).await
}

/// Most changes skip no rows. Then nothing is read from the table, and even events whose rows are deleted by now keep their order.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_publication_that_leaves_nothing_out_changes_no_order() -> Result<()> {
    let (mut rig, client) = relayed(newest().await?).await?;
    rig.relay()?.terminate(LIMIT)?;
    client.batch_execute("ALTER PUBLICATION waljet SET (publish = 'insert')").await?;
    // Every other row is gone by the time it is looked for.
    let mut expected = stored_ids(&rig.nats.url(), STREAM).await?;
    for number in 0..20 {
        let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', 'same', 'c') RETURNING id::text";
        let id: String = client.query_one(insert, &[]).await?.try_get(0)?;
        if number % 2 == 0 {
            client.execute("DELETE FROM outbox WHERE id::text = $1", &[&id]).await?;
        }
        expected.push(id);
    }
    rig.start_relay()?;
    rig.ready().await?;
    stored(&rig, 30).await.with_context(|| rig.log())?;
    ensure!(stored_ids(&rig.nats.url(), STREAM).await? == expected, "{}", rig.log());
    ensure!(rig.log().contains("no row is missing"), "{}", rig.log());
    Ok(())
}

/// While a change is committed or rolled back at any moment, nobody can tell what it was compared with before.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_left_out_is_found_also_where_the_relay_starts_in_the_middle_of_a_change() -> Result<()> {
    let (mut rig, client) = relayed(newest().await?).await?;
    rig.relay()?.terminate(LIMIT)?;
    client.batch_execute(TABLE_DROPPED.sql).await?;
    commit_singly(&client, 10).await?;
    client.batch_execute(TABLE_DROPPED.fix).await?;
    let other = connect(&rig.postgres.url()).await?;
    other.batch_execute("BEGIN; ALTER PUBLICATION waljet SET (publish = 'insert')").await?;
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&client, 1).await?;
    stored(&rig, 11).await?;
    other.batch_execute("ROLLBACK").await?;
    stored(&rig, 21).await.with_context(|| rig.log())?;
    let (mut found, mut expected) = (stored_ids(&rig.nats.url(), STREAM).await?, committed(&client).await?);
    found.sort();
    expected.sort();
    ensure!(found == expected, "{}", rig.log());
    Ok(())
}

/// The table is in the publication before and after, and what decides it is the same text.
#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_table_that_was_unlogged_for_a_while_come_from_it() -> Result<()> {
    let mut rig = newest().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("CREATE PUBLICATION waljet FOR ALL TABLES WITH (publish = 'insert')").await?;
    rig.up().await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    client.batch_execute("ALTER TABLE outbox SET UNLOGGED").await?;
    commit_singly(&client, 10).await?;
    let reason = rig.not_ready(LIMIT).await?;
    ensure!(reason.contains("[table-kind]") && reason.contains("SET LOGGED"), "{reason}");
    client.batch_execute("ALTER TABLE outbox SET LOGGED").await?;
    commit_singly(&client, 10).await?;
    all_in_order(&rig, &client, 30).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_the_publication_filters_out_do_not_come_from_the_table_either() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("ALTER PUBLICATION waljet SET TABLE outbox WHERE (aggregate_type = 'single')").await?;
    rig.start_relay()?;
    rig.ready().await?;
    let other = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('other', '1', 'c')";
    client.batch_execute(other).await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 10).await?;
    client.batch_execute("ALTER PUBLICATION waljet SET (publish = 'update')").await?;
    client.batch_execute(other).await?;
    commit_singly(&client, 10).await?;
    rig.not_ready(LIMIT).await?;
    client.batch_execute("ALTER PUBLICATION waljet SET (publish = 'insert')").await?;
    stored(&rig, 20).await.with_context(|| rig.log())?;
    commit_singly(&client, 10).await?;
    stored(&rig, 30).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_may_not_read_the_table_gets_the_grant_as_a_hint_and_continues_then() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let grants = "CREATE ROLE relay LOGIN REPLICATION; GRANT USAGE ON SCHEMA waljet TO relay;
                  GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA waljet TO relay";
    client.batch_execute(grants).await?;
    rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "relay@"))?;
    let checked = String::from_utf8(rig.waljet(&["check"]).await?.stdout)?;
    ensure!(
        checked.contains(
            "GRANT USAGE ON SCHEMA \"public\" TO \"relay\"; GRANT SELECT ON \"public\".\"outbox\" TO \"relay\";"
        ),
        "{checked}"
    );
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 10).await?;
    client.batch_execute(TABLE_DROPPED.sql).await?;
    not_ready(&rig, &TABLE_DROPPED).await?;
    commit_singly(&client, 10).await?;
    client.batch_execute(TABLE_DROPPED.fix).await?;
    let exit = rig.relay()?.wait(LIMIT)?;
    let log = rig.log();
    ensure!(exit.code() == Some(4) && log.contains("[publication-changed]"), "{exit}: {log}");
    ensure!(log.contains("GRANT SELECT ON \"public\".\"outbox\" TO \"relay\";"), "{log}");
    client.batch_execute("GRANT SELECT ON outbox TO relay").await?;
    rig.start_relay()?;
    rig.ready().await?;
    all_in_order(&rig, &client, 20).await
}

/// The relay that notices the change ends before it is undone, and the next relay finds everything as it was before.
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_were_skipped_are_not_forgotten_with_the_process_that_saw_it() -> Result<()> {
    let mut rig = newest().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("CREATE PUBLICATION waljet FOR ALL TABLES WITH (publish = 'insert')").await?;
    rig.up().await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    client.batch_execute("ALTER TABLE outbox SET UNLOGGED").await?;
    commit_singly(&client, 10).await?;
    rig.not_ready(LIMIT).await?;
    let doubt = "SELECT count(*) FROM waljet.checkpoint WHERE publication LIKE '%?'";
    wait_for("the doubt to be stored", LIMIT, async || {
        Ok::<_, anyhow::Error>(client.query_one(doubt, &[]).await?.try_get::<_, i64>(0)? == 1)
    })
    .await?;
    rig.relay()?.kill()?;
    client.batch_execute("ALTER TABLE outbox SET LOGGED").await?;
    commit_singly(&client, 10).await?;
    rig.start_relay()?;
    rig.ready().await?;
    all_in_order(&rig, &client, 30).await
}

/// A row filter counts only where nothing else publishes the table.
#[tokio::test(flavor = "multi_thread")]
async fn a_row_filter_beside_the_tables_schema_filters_nothing() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let both = "ALTER PUBLICATION waljet SET TABLES IN SCHEMA public, TABLE outbox WHERE (aggregate_type = 'other')";
    client.batch_execute(both).await?;
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 10).await?;
    client.batch_execute("ALTER PUBLICATION waljet SET (publish = 'update')").await?;
    commit_singly(&client, 10).await?;
    rig.not_ready(LIMIT).await?;
    client.batch_execute("ALTER PUBLICATION waljet SET (publish = 'insert')").await?;
    commit_singly(&client, 10).await?;
    all_in_order(&rig, &client, 30).await
}

/// Its row is not visible yet when the table is looked at, and was written while the server skipped it.
#[tokio::test(flavor = "multi_thread")]
async fn a_row_whose_transaction_outlasts_the_change_of_the_publication_comes_from_the_table() -> Result<()> {
    let (rig, client) = relayed(newest().await?).await?;
    client.batch_execute(TABLE_DROPPED.sql).await?;
    let slow = connect(&rig.postgres.url()).await?;
    let insert = "BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', 'slow', 'c')";
    slow.batch_execute(insert).await?;
    not_ready(&rig, &TABLE_DROPPED).await?;
    client.batch_execute(TABLE_DROPPED.fix).await?;
    // Enough time to find that nothing is missing.
    tokio::time::sleep(Duration::from_secs(3)).await;
    slow.batch_execute("COMMIT").await?;
    stored(&rig, 11).await.with_context(|| rig.log())?;
    commit_singly(&client, 10).await?;
    all_in_order(&rig, &client, 21).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_publication_that_loses_the_table_shows_until_it_is_fixed_on_the_oldest_servers() -> Result<()> {
        broken_and_fixed(oldest().await?, &TABLE_DROPPED).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_publication_without_inserts_shows_until_it_is_fixed_on_the_newest_servers() -> Result<()> {
        broken_and_fixed(newest().await?, &INSERTS_OFF).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_publication_without_inserts_shows_until_it_is_fixed_on_the_oldest_servers() -> Result<()> {
        broken_and_fixed(oldest().await?, &INSERTS_OFF).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_that_was_renamed_and_replaced_shows_until_it_is_published_on_the_oldest_servers() -> Result<()> {
        broken_and_fixed(oldest().await?, &TABLE_REPLACED).await
    }

    /// Events from the table are not in the part of the stream that is searched for the slot's events.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_that_is_killed_while_it_brings_skipped_rows_duplicates_none() -> Result<()> {
        const EACH: u32 = 10_000;
        let mut rig = newest().await?;
        rig.set("nats.duplicate_window", "1s")?;
        let (mut rig, client) = relayed(rig).await?;
        rig.relay()?.terminate(LIMIT)?;
        client.batch_execute(TABLE_DROPPED.sql).await?;
        large_transaction(&rig.postgres.url(), EACH, 10).await?;
        client.batch_execute(TABLE_DROPPED.fix).await?;
        large_transaction(&rig.postgres.url(), EACH, 10).await?;
        // The stream has no room for the rest, so the kill interrupts the catch-up.
        let limit =
            |most| move |config: &mut Config| (config.max_messages, config.discard) = (most, DiscardPolicy::New);
        edit_stream(&rig.nats.url(), limit(i64::from(EACH) + 1_000)).await?;
        rig.start_relay()?;
        // All that was skipped, and some of what the slot has, too.
        stored(&rig, u64::from(EACH) + 100).await?;
        rig.relay()?.kill()?;
        edit_stream(&rig.nats.url(), limit(-1)).await?;
        let pending = "SELECT gap FROM waljet.checkpoint";
        let gap: Option<String> = client.query_one(pending, &[]).await?.try_get(0)?;
        ensure!(gap.is_some(), "it was finished: {}", rig.log());
        tokio::time::sleep(Duration::from_secs(2)).await;
        rig.start_relay()?;
        rig.ready().await?;
        commit_singly(&client, 10).await?;
        all_in_order(&rig, &client, 2 * EACH as usize + 20).await
    }
}

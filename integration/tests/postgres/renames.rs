//! Tables, schemas and columns that are renamed, and rows that are moved, while events wait.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, good, messages, newest, not_ready, not_ready_for, oldest, slot_free, sql_on, stored};
use waljet_testbed::{Rig, connect, wait_for};

/// Inserts events of these aggregates, one transaction each, into a table whose payload has this name.
async fn put(rig: &Rig, table: &str, payload: &str, keys: &[&str]) -> Result<()> {
    for key in keys {
        let columns = format!("aggregate_type, aggregate_id, event_type, {payload}, headers");
        let values = format!("'a', '{key}', 'e', '{{\"of\": \"{key}\"}}', '{{\"X-Of\": \"{key}\"}}'");
        sql_on(rig, &format!("INSERT INTO {table} ({columns}) VALUES ({values})")).await?;
    }
    Ok(())
}

/// Waits until the stream has exactly the events of these aggregates, in this order and whole.
async fn has(rig: &Rig, keys: &[&str]) -> Result<()> {
    stored(rig, u64::try_from(keys.len())?).await?;
    let mut found = Vec::new();
    for message in messages(rig).await? {
        let headers = message.headers.clone().unwrap_or_default();
        let key = headers.get("Aggregate-Id").context("an event without its aggregate")?.to_string();
        ensure!(headers.get("X-Of").is_some_and(|of| of.as_str() == key), "{key} has lost its headers: {headers:?}");
        let payload = String::from_utf8(message.payload.to_vec())?;
        ensure!(payload == format!("{{\"of\": \"{key}\"}}"), "{key} has the payload {payload}");
        found.push(key);
    }
    ensure!(found == keys, "{found:?} instead of {keys:?}\n{}", rig.log());
    Ok(())
}

/// Stores one event, stops the relay and commits another one.
async fn waiting(mut rig: Rig, init: &[&str]) -> Result<Rig> {
    let made = rig.waljet(init).await?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    rig.start_relay()?;
    rig.ready().await?;
    put(&rig, "outbox", "payload", &["first"]).await?;
    stored(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    put(&rig, "outbox", "payload", &["old"]).await?;
    Ok(rig)
}

/// Renames the table while an event waits, and lets the configuration follow.
async fn renamed(rig: Rig, init: &[&str], sql: &str, table: &str) -> Result<()> {
    let mut rig = waiting(rig, init).await?;
    sql_on(&rig, sql).await?;
    put(&rig, table, "payload", &["new"]).await?;
    rig.set("outbox.table", table)?;
    rig.start_relay()?;
    rig.ready().await?;
    put(&rig, table, "payload", &["live"]).await?;
    has(&rig, &["first", "old", "new", "live"]).await
}

const RENAME: &str = "ALTER TABLE outbox RENAME TO events";
const MOVE: &str = "CREATE SCHEMA app; ALTER TABLE outbox SET SCHEMA app; ALTER TABLE app.outbox RENAME TO events";

#[tokio::test(flavor = "multi_thread")]
async fn events_that_wait_while_their_table_is_renamed_are_stored_on_the_newest_servers() -> Result<()> {
    renamed(newest().await?, &["init"], RENAME, "public.events").await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_wait_while_their_partitioned_table_is_renamed_are_stored_on_the_newest_servers() -> Result<()> {
    renamed(newest().await?, &["init", "--partitioned"], RENAME, "public.events").await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_wait_while_their_table_moves_to_another_schema_are_stored() -> Result<()> {
    renamed(newest().await?, &["init"], MOVE, "app.events").await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_wait_while_their_schema_is_renamed_are_stored() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE SCHEMA shop").await?;
    rig.set("outbox.table", "shop.outbox")?;
    rig.up().await?;
    put(&rig, "shop.outbox", "payload", &["first"]).await?;
    stored(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    put(&rig, "shop.outbox", "payload", &["old"]).await?;
    sql_on(&rig, "ALTER SCHEMA shop RENAME TO store").await?;
    put(&rig, "store.outbox", "payload", &["new"]).await?;
    rig.set("outbox.table", "store.outbox")?;
    rig.start_relay()?;
    has(&rig, &["first", "old", "new"]).await
}

/// The relay cannot know whether the new name is meant: it stops before the first row that has it.
async fn renamed_while_it_runs(mut rig: Rig, init: &[&str]) -> Result<()> {
    let made = rig.waljet(init).await?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    rig.start_relay()?;
    rig.ready().await?;
    put(&rig, "outbox", "payload", &["first"]).await?;
    stored(&rig, 1).await?;
    sql_on(&rig, RENAME).await?;
    put(&rig, "events", "payload", &["second", "third"]).await?;
    not_ready_for(&rig, "outbox-renamed").await?;
    let reason = rig.not_ready(LIMIT).await?;
    ensure!(reason.contains("set outbox.table = \"public.events\""), "{reason}");
    rig.relay()?.terminate(LIMIT)?;
    rig.set("outbox.table", "public.events")?;
    rig.start_relay()?;
    rig.ready().await?;
    put(&rig, "events", "payload", &["fourth"]).await?;
    has(&rig, &["first", "second", "third", "fourth"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_renamed_under_the_relay_is_asked_for_by_its_new_name() -> Result<()> {
    renamed_while_it_runs(newest().await?, &["init"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_table_that_is_renamed_under_the_relay_is_asked_for_by_its_new_name() -> Result<()> {
    renamed_while_it_runs(oldest().await?, &["init", "--partitioned"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_a_table_that_a_new_one_has_replaced_are_stored_and_what_is_written_to_it_later_is_not() -> Result<()>
{
    let mut rig = waiting(newest().await?, &["init"]).await?;
    let replace = "BEGIN; ALTER TABLE outbox RENAME TO outbox_old; CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL);
                   ALTER PUBLICATION waljet ADD TABLE outbox; COMMIT";
    sql_on(&rig, replace).await?;
    put(&rig, "outbox_old", "payload", &["archived"]).await?;
    put(&rig, "outbox", "payload", &["new"]).await?;
    // The checkpoint still lists the old table, and the relay will continue from it.
    good(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    put(&rig, "outbox", "payload", &["live"]).await?;
    has(&rig, &["first", "old", "new", "live"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_several_tables_is_renamed_and_keeps_its_own_columns() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let bills = "CREATE TABLE bills (LIKE outbox INCLUDING ALL); ALTER TABLE bills RENAME payload TO body;
                 ALTER PUBLICATION waljet ADD TABLE bills";
    sql_on(&rig, bills).await?;
    rig.set_raw("outbox.tables", "[{ table = \"public.bills\", columns.payload = \"body\" }]")?;
    rig.start_relay()?;
    rig.ready().await?;
    put(&rig, "outbox", "payload", &["first"]).await?;
    stored(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    put(&rig, "outbox", "payload", &["a"]).await?;
    put(&rig, "bills", "body", &["b"]).await?;
    sql_on(&rig, "ALTER TABLE bills RENAME TO invoices").await?;
    put(&rig, "invoices", "body", &["c"]).await?;
    rig.set_raw("outbox.tables", "[{ table = \"public.invoices\", columns.payload = \"body\" }]")?;
    rig.start_relay()?;
    has(&rig, &["first", "a", "b", "c"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_wait_while_their_columns_are_renamed_are_stored_whole() -> Result<()> {
    let mut rig = waiting(newest().await?, &["init"]).await?;
    let rename = "ALTER TABLE outbox RENAME payload TO body; ALTER TABLE outbox RENAME headers TO meta;
                  ALTER TABLE outbox ADD COLUMN region text; ALTER TABLE outbox ALTER COLUMN body TYPE text";
    sql_on(&rig, rename).await?;
    rig.set("outbox.columns.payload", "body")?;
    rig.set("outbox.columns.headers", "meta")?;
    rig.start_relay()?;
    rig.ready().await?;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, body, meta)
                  VALUES ('a', 'new', 'e', '{\"of\": \"new\"}', '{\"X-Of\": \"new\"}')";
    sql_on(&rig, insert).await?;
    has(&rig, &["first", "old", "new"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_is_renamed_under_the_relay_is_still_found_after_a_reconnect() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    sql_on(&rig, "ALTER TABLE outbox RENAME headers TO meta").await?;
    sql_on(&rig, "SELECT pg_terminate_backend(active_pid, 60000) FROM pg_replication_slots").await?;
    let insert = r#"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, meta)
                    VALUES ('a', 'new', 'e', '{"of": "new"}', '{"X-Of": "new"}')"#;
    sql_on(&rig, insert).await?;
    has(&rig, &["new"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_rewritten_just_after_the_snapshot_of_a_catch_up_is_not_taken_for_empty() -> Result<()> {
    for (rig, init) in [(newest().await?, &["init", "--partitioned"][..]), (oldest().await?, &["init"])] {
        let mut rig = waiting(rig, init).await?;
        slot_free(&rig).await?;
        sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
        let (open, client) = (connect(&rig.postgres.url()).await?, connect(&rig.postgres.url()).await?);
        let until = async |sql: &str| wait_for(sql, LIMIT, async || client.query_opt(sql, &[]).await).await;
        // The new slot waits for this transaction, so the relay can be stopped before it gets the snapshot.
        open.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
        rig.start_relay_with(&["run", "--catch-up"])?;
        until("SELECT FROM pg_replication_slots").await?;
        rig.relay()?.signal(libc::SIGSTOP)?;
        open.batch_execute("COMMIT").await?;
        until("SELECT FROM pg_replication_slots WHERE confirmed_flush_lsn IS NOT NULL").await?;
        sql_on(&rig, "ALTER TABLE outbox ALTER payload TYPE text").await?;
        rig.relay()?.signal(libc::SIGCONT)?;
        has(&rig, &["first", "old"]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_cannot_be_found_is_asked_for_and_a_second_name_gets_past_it() -> Result<()> {
    let mut rig = waiting(newest().await?, &["init"]).await?;
    let replace = "ALTER TABLE outbox ADD COLUMN body jsonb; ALTER TABLE outbox DROP COLUMN payload";
    sql_on(&rig, replace).await?;
    put(&rig, "outbox", "body", &["new"]).await?;
    rig.set("outbox.columns.payload", "body")?;
    rig.start_relay()?;
    not_ready_for(&rig, "outbox-columns").await?;
    let reason = rig.not_ready(LIMIT).await?;
    ensure!(reason.contains("payload = \"body|EARLIER_NAME\""), "{reason}");
    ensure!(rig.stored().await? == 1, "something went past it");
    rig.relay()?.terminate(LIMIT)?;
    rig.set("outbox.columns.payload", "body|payload")?;
    rig.start_relay()?;
    rig.ready().await?;
    has(&rig, &["first", "old", "new"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_column_of_a_header_that_cannot_be_found_is_asked_for() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    sql_on(&rig, "ALTER TABLE outbox ADD COLUMN area text DEFAULT 'north'").await?;
    put(&rig, "outbox", "payload", &["old"]).await?;
    sql_on(&rig, "ALTER TABLE outbox ADD COLUMN region text; ALTER TABLE outbox DROP COLUMN area").await?;
    rig.set_raw("headers.columns", "[\"region\"]")?;
    rig.start_relay()?;
    let reason = not_ready(&rig, "outbox-columns", LIMIT).await?;
    ensure!(reason.contains("renamed = [\"region|EARLIER_NAME\"]") && rig.stored().await? == 0, "{reason}");
    rig.set_raw("outbox.columns.renamed", "[\"region|area\"]")?;
    rig.relay()?.start_again()?;
    has(&rig, &["old"]).await?;
    let headers = messages(&rig).await?.remove(0).headers.unwrap_or_default();
    ensure!(headers.get("region").is_some_and(|region| region.as_str() == "north"), "{headers:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_moves_to_another_partition_is_published_once_where_the_publication_sends_deletes() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("nats.duplicate_window", "1s")?;
    let made = rig.waljet(&["init", "--partitioned"]).await?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let prepare = "CREATE TABLE later PARTITION OF outbox FOR VALUES FROM ('2100-01-01') TO ('2101-01-01');
                   ALTER PUBLICATION waljet SET (publish = 'insert, delete')";
    sql_on(&rig, prepare).await?;
    rig.start_relay()?;
    rig.ready().await?;
    put(&rig, "outbox", "payload", &["first", "second"]).await?;
    stored(&rig, 2).await?;
    // The broker has forgotten their ids then.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    sql_on(&rig, "UPDATE outbox SET created_at = '2100-06-01'").await?;
    put(&rig, "outbox", "payload", &["third"]).await?;
    // This is no move, but a new event with an old id.
    let replace = r#"WITH old AS (DELETE FROM outbox WHERE aggregate_id = 'first' RETURNING id)
                     INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload, headers)
                     SELECT id, 'a', 'new', 'e', '{"of": "new"}', '{"X-Of": "new"}' FROM old"#;
    sql_on(&rig, replace).await?;
    put(&rig, "outbox", "payload", &["last"]).await?;
    has(&rig, &["first", "second", "third", "new", "last"]).await
}

/// Such a row looks the same as a restored row, which may be an event that was never published.
#[tokio::test(flavor = "multi_thread")]
async fn where_nothing_distinguishes_a_moved_row_from_a_new_one_the_log_says_so() -> Result<()> {
    let mut rig = newest().await?;
    let made = rig.waljet(&["init", "--partitioned"]).await?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    rig.start_relay()?;
    rig.ready().await?;
    put(&rig, "outbox", "payload", &["first"]).await?;
    stored(&rig, 1).await?;
    let warning = "that another transaction wrote";
    ensure!(!rig.log().contains(warning), "{}", rig.log());
    let restore = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers, xid)
                   VALUES ('a', 'restored', 'e', '{\"of\": \"restored\"}', '{\"X-Of\": \"restored\"}', '3')";
    sql_on(&rig, restore).await?;
    has(&rig, &["first", "restored"]).await?;
    ensure!(rig.log().matches(warning).count() == 1, "{}", rig.log());
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn events_that_wait_while_their_table_is_renamed_are_stored_on_the_oldest_servers() -> Result<()> {
        renamed(oldest().await?, &["init"], RENAME, "public.events").await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn events_that_wait_while_their_partitioned_table_is_renamed_are_stored_on_the_oldest_servers() -> Result<()>
    {
        renamed(oldest().await?, &["init", "--partitioned"], RENAME, "public.events").await
    }
}

//! Which rows of a new table become events, when the slot, the table and open transactions each have some of them.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, run_cli, slot_free, sql_on, until_true};
use waljet_testbed::{Rig, connect};

use super::patterns::{SOURCES, admit, start, without_tenants};
use super::tables::{configure, create, has, publish, status_says, succeeds, until_passed, with_tenants, write};

const HELD_BACK: &str = "SELECT publication LIKE '% stored=%' FROM waljet.checkpoint";

fn insert(tenant: &str, number: u32) -> String {
    format!(
        "INSERT INTO {tenant}.outbox (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('{tenant}', '1', 'e', '{number}')"
    )
}

async fn stop(rig: &mut Rig) -> Result<()> {
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await
}

/// Leaves event 2 of `t_new` withheld behind the returned transaction, which has written event 1.
async fn with_withheld_row() -> Result<(Rig, tokio_postgres::Client)> {
    let mut rig = without_tenants("wal").await?;
    admit(&rig, "t_old").await?;
    start(&mut rig).await?;
    write(&rig, "t_old", &[1]).await?;
    has(&rig, &[("t_old", &[1])]).await?;
    create(&rig, "t_new").await?;
    let writer = connect(&rig.postgres.url()).await?;
    writer.batch_execute(&format!("BEGIN; {}", insert("t_new", 1))).await?;
    publish(&rig, "t_new").await?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.covered_table WHERE state = 'empty')").await?;
    write(&rig, "t_new", &[2]).await?;
    write(&rig, "t_old", &[2]).await?;
    has(&rig, &[("t_old", &[1, 2])]).await?;
    until_true(&rig, HELD_BACK).await?;
    Ok((rig, writer))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_withheld_row_that_is_deleted_outlasts_several_restarts() -> Result<()> {
    let (mut rig, writer) = with_withheld_row().await?;
    let verify = run_cli(&rig, &["verify", "--wait", "1s"]).await?;
    let printed = verify.out + &verify.err;
    ensure!(!printed.contains("replay") && printed.contains("first rows of table t_new.outbox"), "{printed}");
    sql_on(&rig, "DELETE FROM t_new.outbox").await?;
    for _ in 0..2 {
        stop(&mut rig).await?;
        start(&mut rig).await?;
    }
    writer.batch_execute("ROLLBACK").await?;
    has(&rig, &[("t_old", &[1, 2]), ("t_new", &[2])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn withheld_rows_of_a_dropped_table_are_published_or_reported() -> Result<()> {
    let (mut rig, writer) = with_withheld_row().await?;
    stop(&mut rig).await?;
    writer.batch_execute("ROLLBACK; DROP SCHEMA t_new CASCADE").await?;
    start(&mut rig).await?;
    status_says(&rig, 3, "was dropped with rows that may not have been published").await?;
    ensure!(run_cli(&rig, &["wait", "--timeout", "30s"]).await?.code == 3);

    let (rig, writer) = with_withheld_row().await?;
    writer.batch_execute("DELETE FROM t_new.outbox; DROP SCHEMA t_new CASCADE; COMMIT").await?;
    until_true(&rig, &format!("NOT ({HELD_BACK})")).await?;
    status_says(&rig, 0, "").await?;
    ensure!(rig.stored().await? >= 3, "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replay_window_has_no_first_rows() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    rig.set("replay.window", "1h")?;
    stop(&mut rig).await?;
    start(&mut rig).await?;
    // Another relay has sent these rows, and deleted them.
    create(&rig, "b").await?;
    publish(&rig, "b").await?;
    write(&rig, "b", &[1]).await?;
    sql_on(&rig, "DELETE FROM b.outbox").await?;
    write(&rig, "a", &[1]).await?;
    until_passed(&rig, "a").await?;
    stop(&mut rig).await?;
    configure(&mut rig, &["a", "b"])?;
    start(&mut rig).await?;
    write(&rig, "b", &[2]).await?;
    status_says(&rig, 0, "").await?;
    has(&rig, &[("a", &[1]), ("b", &[2])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_transaction_may_write_to_a_table_before_and_after_its_copy() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    stop(&mut rig).await?;
    rig.postgres.set(&[("logical_decoding_work_mem", "64kB")]).await?;
    create(&rig, "b").await?;
    write(&rig, "b", &[1]).await?;
    publish(&rig, "b").await?;
    configure(&mut rig, &["a", "b"])?;
    start(&mut rig).await?;
    let writer = connect(&rig.postgres.url()).await?;
    let many = "INSERT INTO b.outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'b', '1', 'e', '0' FROM generate_series(1, 2000)";
    writer.batch_execute(&format!("BEGIN; SELECT pg_current_xact_id(); SAVEPOINT first; {many}")).await?;
    write(&rig, "a", &[1]).await?;
    has(&rig, &[("a", &[1])]).await?;
    // This releases the lock on the table, so the copy does not wait.
    writer.batch_execute("ROLLBACK TO first").await?;
    succeeds(&rig, &["init", "--backfill"]).await?;
    has(&rig, &[("a", &[1]), ("b", &[1])]).await?;
    writer.batch_execute(&format!("{}; COMMIT", insert("b", 2))).await?;
    has(&rig, &[("a", &[1]), ("b", &[1, 2])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_that_fails_a_check_waits_alone() -> Result<()> {
    for source in SOURCES {
        let mut rig = without_tenants(source).await?;
        start(&mut rig).await?;
        create(&rig, "t_large").await?;
        sql_on(&rig, "ALTER TABLE t_large.outbox DROP payload CASCADE, ADD payload oid").await?;
        admit(&rig, "t_fit").await.ok();
        write(&rig, "t_large", &[1]).await?;
        write(&rig, "t_fit", &[1]).await?;
        status_says(&rig, 3, "the events of table t_large.outbox wait: column \"payload\" refers to a large").await?;
        has(&rig, &[("t_fit", &[1])]).await?;
        sql_on(&rig, "ALTER TABLE t_large.outbox ALTER payload TYPE jsonb USING payload::text::jsonb").await?;
        has(&rig, &[("t_fit", &[1]), ("t_large", &[1])]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_a_new_table_whose_rows_cannot_be_read() -> Result<()> {
    for source in SOURCES {
        let mut rig = without_tenants(source).await?;
        admit(&rig, "t_old").await?;
        start(&mut rig).await?;
        create(&rig, "t_new").await?;
        let many = "INSERT INTO t_new.outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 't_new', '1', 'e', '0' FROM generate_series(1, 5000)";
        sql_on(&rig, many).await?;
        rig.postgres.set(&[("work_mem", "256kB"), ("temp_file_limit", "0")]).await?;
        succeeds(&rig, &["init"]).await?;
        status_says(&rig, 3, "the events of table t_new.outbox wait, because its rows cannot be read").await?;
        write(&rig, "t_old", &[1]).await?;
        has(&rig, &[("t_old", &[1])]).await?;
        rig.postgres.set(&[("temp_file_limit", "-1")]).await?;
        has(&rig, &[("t_old", &[1]), ("t_new", &[0; 5000])]).await?;
        status_says(&rig, 0, "").await?;
    }
    Ok(())
}

/// Neither the row nor the statistics show any more that the migration wrote it before it published the table.
#[tokio::test(flavor = "multi_thread")]
async fn an_updated_row_of_a_replacing_migration_is_published_without_an_xid_column() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    write(&rig, "a", &[1]).await?;
    has(&rig, &[("a", &[1])]).await?;
    until_true(&rig, "SELECT count(*) = 2 FROM waljet.covered_table").await?;
    stop(&mut rig).await?;
    rig.set_raw("outbox.tables", "[{ table = 'a.outbox', columns = { xid = '' } }]")?;
    let replace = "ALTER TABLE a.outbox RENAME TO old; CREATE TABLE a.outbox (LIKE a.old INCLUDING ALL)";
    sql_on(&rig, &format!("{replace}; {}; ALTER PUBLICATION waljet ADD TABLE a.outbox", insert("a", 2))).await?;
    sql_on(&rig, "SET track_counts = off; UPDATE a.outbox SET created_at = created_at").await?;
    start(&mut rig).await?;
    write(&rig, "a", &[3]).await?;
    has(&rig, &[("a", &[1, 2, 3])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_this_connection_has_copied_is_replaced_without_a_catch_up() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    stop(&mut rig).await?;
    create(&rig, "b").await?;
    publish(&rig, "b").await?;
    configure(&mut rig, &["a", "b"])?;
    start(&mut rig).await?;
    write(&rig, "b", &[1]).await?;
    until_true(&rig, "SELECT strpos(publication, 'b.outbox'::regclass::oid || ':') > 0 FROM waljet.checkpoint").await?;
    let replace = "ALTER TABLE b.outbox RENAME TO old; CREATE TABLE b.outbox (LIKE b.old INCLUDING ALL);
        ALTER PUBLICATION waljet ADD TABLE b.outbox";
    sql_on(&rig, replace).await?;
    write(&rig, "b", &[2]).await?;
    has(&rig, &[("b", &[1, 2])]).await?;
    until_passed(&rig, "b").await?;
    ensure!(!rig.log().contains("publication-changed"), "{}", rig.log());
    Ok(())
}

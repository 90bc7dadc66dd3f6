//! Databases whose transaction ids cannot be trusted, and changes of the source.

use anyhow::{Result, ensure};
use waljet_integration::{
    LIMIT, copy, found, found_warning, insert, keep_database, rig, run_cli, run_ends, settings, slot_free, sql_on,
    stored, take_database_back,
};
use waljet_testbed::{Pair, Postgres, PostgresOptions, Rig, connect};

use super::{all_stored, done, events, polled, wait_for_count};

/// Runs a catch-up, and then polls one more event. The stream has `undone` events that the database lost.
async fn catch_up(rig: &mut Rig, undone: u64) -> Result<()> {
    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.settle(LIMIT).await?;
    sql_on(rig, &events(&format!("after {}", rig.stored().await?), 1, 1)).await?;
    rig.settle(LIMIT).await?;
    let found = rig.compare().await?;
    ensure!((found.lost, found.duplicated, found.reordered_in_key, found.unexpected) == (0, 0, 0, undone), "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_database_and_a_new_timeline_are_gaps_that_a_catch_up_closes() -> Result<()> {
    let mut rig = polled().await?;
    rig.init().await?;
    // The copy has these rows, but does not know that they were published.
    insert(&rig, 1..=10).await?;
    let kept = keep_database(&rig).await?;
    rig.start_relay()?;
    insert(&rig, 11..=30).await?;
    all_stored(&rig).await?;
    rig.relay()?.kill()?;
    take_database_back(&rig, &kept).await?;
    insert(&rig, 31..=200).await?;
    run_ends(&mut rig, 4, "database-changed").await?.hints(&["waljet repair --yes"]);
    run_ends(&mut rig, 4, "gap-pending").await?;
    catch_up(&mut rig, 20).await?;

    rig.relay()?.kill()?;
    rig.postgres.stop_fast().await?;
    copy(&rig.postgres.data_dir().join("PG_VERSION"), &rig.postgres.data_dir().join("standby.signal"))?;
    rig.postgres.start_again().await?;
    found(&rig, "postgres-standby").await?;
    sql_on(&rig, "SELECT pg_promote()").await?;
    insert(&rig, 201..=210).await?;
    found(&rig, "database-changed").await?.says(&["expected timeline 1, found 2"]);
    run_ends(&mut rig, 4, "database-changed").await?;
    catch_up(&mut rig, 20).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_dump_are_not_published_again_when_the_new_cluster_reaches_their_ids() -> Result<()> {
    restore_a_dump(
        PostgresOptions { fresh_initdb: true, ..PostgresOptions::new(&Pair::newest()?) },
        "catch-up",
        "other-cluster",
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_in_a_cluster_with_the_same_system_identifier_is_a_gap_too() -> Result<()> {
    restore_a_dump(PostgresOptions::new(&Pair::newest()?), "halt", "gap-pending").await
}

async fn restore_a_dump(into: PostgresOptions, on_gap: &str, code: &str) -> Result<()> {
    const USE_IDS: &str = "DO $$ BEGIN FOR n IN 1..500 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$";
    let mut rig = polled().await?;
    rig.up().await?;
    sql_on(&rig, USE_IDS).await?;
    insert(&rig, 1..=10).await?;
    all_stored(&rig).await?;
    rig.relay()?.terminate(LIMIT)?;
    insert(&rig, 11..=15).await?;

    // As pg_restore does it: the rows come before the triggers.
    let new = Postgres::start(into).await?;
    let old = std::mem::replace(&mut rig.postgres, new);
    let url = rig.postgres.url();
    rig.set("postgres.url", &url)?;
    // It creates the tables even if it then fails at the events of another cluster.
    let init = run_cli(&rig, &["init"]).await?;
    ensure!(init.code == if code == "other-cluster" { 4 } else { 0 }, "{}", init.err);
    let (from, to) = (connect(&old.url()).await?, connect(&url).await?);
    to.batch_execute(
        "ALTER TABLE outbox DISABLE TRIGGER waljet_xid, ALTER seq RESTART 100; DELETE FROM waljet.checkpoint",
    )
    .await?;
    for table in ["outbox", "waljet.checkpoint", "waljet.round"] {
        let rows: Option<String> =
            from.query_one(&format!("SELECT json_agg(t)::text FROM {table} t"), &[]).await?.get(0);
        let sql = format!(
            "INSERT INTO {table} OVERRIDING SYSTEM VALUE SELECT * FROM json_populate_recordset(NULL::{table}, $1::text::json)"
        );
        to.execute(&sql, &[&rows]).await?;
    }
    to.batch_execute("ALTER TABLE outbox ENABLE ALWAYS TRIGGER waljet_xid").await?;

    insert(&rig, 16..=20).await?;
    // Positions do not show it any more.
    waljet_integration::unrelated_wal(&to, 1).await?;
    rig.set("postgres.on_gap", on_gap)?;
    run_ends(&mut rig, 4, code).await?.hints(&["waljet repair --yes"]);
    if code == "other-cluster" {
        run_cli(&rig, &["repair", "--yes", "--is-original"]).await?;
    }
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 20).await?;
    wait_for_count(&rig, "waljet.checkpoint WHERE gap IS NULL", 1).await?;
    sql_on(&rig, USE_IDS).await?;
    insert(&rig, 21..=100).await?;
    rig.settle(LIMIT).await?;
    wait_for_count(&rig, "waljet.dead_letter", 0).await?;
    rig.compare().await?.check_by_key()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_deleted_from_a_recorded_round_is_reported() -> Result<()> {
    let mut rig = polled().await?;
    rig.up().await?;
    for decision in ["--catch-up", "--accept-gap"] {
        rig.nats.stop().await?;
        sql_on(&rig, &events(decision, 1, 5)).await?;
        wait_for_count(&rig, "waljet.round WHERE counts LIKE '%:5'", 1).await?;
        rig.relay()?.kill()?;
        sql_on(&rig, "DELETE FROM outbox WHERE payload ->> 'version' = '2'").await?;
        rig.nats.start_again().await?;
        run_ends(&mut rig, 4, "poll-rows-changed").await?.says(&["had 5 rows"]);
        rig.start_relay_with(&["run", decision])?;
        all_stored(&rig).await?;
        sql_on(&rig, &events(decision, 6, 6)).await?;
        all_stored(&rig).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_is_changed_to_polling_and_back_without_loss() -> Result<()> {
    let mut rig = rig(|options| settings(options, &[("wal_level", "logical")])).await?;
    rig.set("postgres.source", "wal")?;
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    stored(&rig, 10).await?;
    rig.relay()?.kill()?;
    slot_free(&rig).await?;
    insert(&rig, 11..=20).await?;

    rig.set("postgres.source", "poll")?;
    rig.init().await?;
    run_ends(&mut rig, 4, "poll-start").await?;
    catch_up(&mut rig, 0).await?;
    found_warning(&rig, "keeps WAL", "waljet slot drop --yes").await?;
    done(&rig, &["slot", "drop", "--yes"]).await?;
    insert(&rig, 21..=30).await?;
    stored(&rig, 31).await?;
    rig.relay()?.kill()?;
    insert(&rig, 31..=40).await?;

    rig.set("postgres.source", "wal")?;
    rig.init().await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 41).await?;
    insert(&rig, 41..=50).await?;
    all_stored(&rig).await
}

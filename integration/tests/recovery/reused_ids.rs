//! Rows whose ids belong to other events. A catch-up identifies events by their ids, and must not take such a row for stored.

use anyhow::{Result, ensure};
use waljet_integration::{
    LIMIT, fails, insert, keep_database, newest, rig, run_cli, slot_free, sql_on, stored, take_database_back,
};
use waljet_testbed::{Durability, Rig, wait_for};

use super::history::catch_up_is_refused;

/// A table that numbers its events uses the numbers of lost ones again.
const NUMBERED: &str = "CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregate_type text NOT NULL,
    aggregate_id text NOT NULL, event_type text NOT NULL, payload jsonb, created_at timestamptz NOT NULL DEFAULT now(),
    seq bigint GENERATED ALWAYS AS IDENTITY, xid xid8 NOT NULL DEFAULT pg_current_xact_id())";

const DROP_SLOT: &str = "SELECT pg_drop_replication_slot('waljet')";

/// Returns servers whose stream has the events 1 to 20, and whose database has lost those from 11 on.
async fn after_a_restore(store: &str, table: &str) -> Result<Rig> {
    after_losing("", store, table).await
}

/// The same, and the database has also lost what these statements did before event 11.
async fn after_losing(statements: &str, store: &str, table: &str) -> Result<Rig> {
    let mut rig = rig(|options| options.postgres.durability = Durability::Durable).await?;
    rig.set("checkpoint.store", store)?;
    sql_on(&rig, table).await?;
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    stored(&rig, 10).await?;
    rig.relay()?.terminate(LIMIT)?;
    let kept = keep_database(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    sql_on(&rig, statements).await?;
    insert(&rig, 11..=20).await?;
    stored(&rig, 20).await?;
    rig.relay()?.terminate(LIMIT)?;
    take_database_back(&rig, &kept).await?;
    Ok(rig)
}

/// Does what the hint says, after 200 rows were inserted.
async fn repair(rig: &mut Rig) -> Result<()> {
    sql_on(rig, "UPDATE outbox SET id = DEFAULT WHERE id BETWEEN 11 AND 20").await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(rig, 220).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_number_that_is_used_again_is_a_gap_however_much_was_written_since() -> Result<()> {
    let mut rig = after_a_restore("postgres", NUMBERED).await?;
    sql_on(&rig, DROP_SLOT).await?;
    insert(&rig, 101..=105).await?;
    let fault = catch_up_is_refused(&mut rig, "same-id").await?;
    fault.says(&["5 rows of table public.outbox", "\"11\""]).hints(&["waljet repair --yes"]);
    // Now the database has more WAL than before.
    insert(&rig, 106..=300).await?;
    catch_up_is_refused(&mut rig, "same-id").await?.says(&["10 rows of table public.outbox"]);
    sql_on(&rig, "DELETE FROM waljet.checkpoint").await?;
    fails(&rig, &["init", "--backfill"], 4, "same-id").await?.says(&["10 rows of table public.outbox"]);
    repair(&mut rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_number_that_is_used_again_is_a_gap_if_the_broker_is_down_when_the_catch_up_begins() -> Result<()> {
    let mut rig = after_a_restore("postgres", NUMBERED).await?;
    sql_on(&rig, DROP_SLOT).await?;
    insert(&rig, 101..=300).await?;
    rig.init().await?;
    rig.nats.stop().await?;
    // With a journal, the catch-up would not begin before a refill has reached the broker.
    rig.set_raw("checkpoint.journal", "false")?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    wait_for("the catch-up", LIMIT, async || rig.log().contains("the stream could not be read")).await?;
    rig.nats.start_again().await?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4) && rig.log().contains("[same-id]"), "{exit}: {}", rig.log());
    repair(&mut rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_number_that_is_used_again_is_a_gap_in_a_table_without_times() -> Result<()> {
    // Without times, the loss shows only while the database has less WAL than before. The server writes some by itself.
    let much_wal = "CREATE TABLE filler AS SELECT generate_series(1, 50000)";
    let mut rig =
        after_losing(much_wal, "postgres", &format!("{NUMBERED}; ALTER TABLE outbox DROP created_at")).await?;
    sql_on(&rig, DROP_SLOT).await?;
    insert(&rig, 101..=105).await?;
    catch_up_is_refused(&mut rig, "same-id").await?.says(&["5 rows of table public.outbox"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_number_that_is_used_again_is_a_gap_if_the_slot_went_back_with_the_database() -> Result<()> {
    let mut rig = after_a_restore("nats", NUMBERED).await?;
    insert(&rig, 101..=300).await?;
    catch_up_is_refused(&mut rig, "same-id").await?.says(&["10 rows"]).hints(&["waljet slot drop --yes"]);
    slot_free(&rig).await?;
    let dropped = run_cli(&rig, &["slot", "drop", "--yes"]).await?;
    ensure!(dropped.code == 0, "{}", dropped.err);
    repair(&mut rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_rows_with_one_id_stop_a_catch_up_until_one_has_another_id() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, &NUMBERED.replace(" PRIMARY KEY", "")).await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    stored(&rig, 3).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    sql_on(&rig, DROP_SLOT).await?;
    sql_on(&rig, "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type) VALUES (2, 'other', '1', 'e')")
        .await?;
    catch_up_is_refused(&mut rig, "same-id").await?.says(&["several rows of table public.outbox have the id \"2\""]);
    sql_on(&rig, "UPDATE outbox SET id = DEFAULT WHERE aggregate_type = 'other'").await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 4).await
}

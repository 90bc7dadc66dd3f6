//! The rows from before `waljet init` are never missing, and all later ones are.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, fails, keep_streams, remedy, repair, run_cli, sql_on, take_streams_back, until_true};

use super::{
    BACKFILL, FOR_POLLING, SKIP, done, expire, forecast, has_published, lose_slot, run_for_a_moment, team,
    until_confirmed, write, write_sent,
};

const NO_JOURNAL: (&str, &str) = ("checkpoint.journal", "false");
const JOURNAL: (&str, &str) = ("checkpoint.journal", "true");

/// Loses the slot of a table that is changed `before` init, and `after` the loss.
async fn repairs_only_new_rows(before: &str, (key, value): (&str, &str), after: &str) -> Result<()> {
    let mut rig = team(before).await?;
    rig.set_raw(key, value)?;
    done(&rig, &SKIP).await?;
    write(&rig, 1..=3).await?;
    // The second one must not take the rows in the slot for earlier ones.
    ensure!(done(&rig, &SKIP).await?.contains("record of 20 earlier rows"));
    run_for_a_moment(&mut rig).await?;
    done(&rig, &["verify"]).await?;
    lose_slot(&rig).await?;
    write(&rig, 4..=6).await?;
    sql_on(&rig, after).await?;
    assert_eq!(run_cli(&rig, &["verify"]).await?.code, 3);
    assert_eq!(forecast(&rig).await?, [3, 0, 0]);
    repair(&rig, &[]).await?;
    done(&rig, &["verify"]).await?;
    has_published(&rig, 1..=6).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_publishes_no_earlier_row_whatever_the_table_has_or_becomes() -> Result<()> {
    let rebuilt = "CREATE TABLE new (LIKE outbox INCLUDING ALL); INSERT INTO new TABLE outbox; DROP TABLE outbox;
        ALTER TABLE new RENAME TO outbox; ALTER PUBLICATION waljet ADD TABLE outbox";
    let numbered = "ALTER TABLE outbox DROP id, ADD id serial PRIMARY KEY";
    for (before, setting, after) in [
        ("", JOURNAL, "ALTER TABLE outbox ADD seq bigserial"),
        (
            "ALTER TABLE outbox ALTER created_at TYPE timestamp",
            NO_JOURNAL,
            "UPDATE outbox SET created_at = created_at - interval '1 day'",
        ),
        ("ALTER TABLE outbox DROP created_at", JOURNAL, "UPDATE outbox SET key = key WHERE payload::int >= 1000"),
        (FOR_POLLING, NO_JOURNAL, ""),
        ("", NO_JOURNAL, rebuilt),
        (numbered, NO_JOURNAL, "DELETE FROM outbox WHERE id < 10; UPDATE outbox SET id = id - 20 WHERE id > 23"),
    ] {
        repairs_only_new_rows(before, setting, after).await.with_context(|| format!("{before} {setting:?} {after}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn backfilled_rows_between_excluded_ones_come_back_without_a_journal() -> Result<()> {
    let mut rig = team("").await?;
    rig.set_raw(NO_JOURNAL.0, NO_JOURNAL.1)?;
    write(&rig, 1..=3).await?;
    write_sent(&rig, 1020..=1022).await?;
    let kept = keep_streams(&rig).await?;
    done(&rig, &BACKFILL).await?;
    take_streams_back(&rig, &kept).await?;
    assert_eq!(forecast(&rig).await?, [3, 0, 0]);
    repair(&rig, &[]).await?;
    has_published(&rig, 1..=3).await?;

    // Once events of waljet have expired, nothing shows which rows they had.
    expire(&rig).await?;
    lose_slot(&rig).await?;
    fails(&rig, &["repair", "--yes"], 4, "catch-up-blind").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superuser_records_the_rows_for_a_relay_whose_checkpoint_is_in_nats() -> Result<()> {
    let mut rig = team(
        "CREATE ROLE keeper; CREATE SCHEMA waljet AUTHORIZATION keeper; CREATE ROLE relay LOGIN PASSWORD 'secret'",
    )
    .await?;
    rig.set("checkpoint.store", "nats")?;
    done(&rig, &["init", "--skip-existing", "--grant-to", "relay"]).await?;
    rig.set("postgres.url", &crate::workers::url(&rig, "relay"))?;
    sql_on(&rig, "REVOKE ALL ON waljet.earlier_rows FROM relay").await?;
    sql_on(&rig, &remedy(&rig, "with this role, recovering events from the table").await?).await?;
    run_for_a_moment(&mut rig).await?;
    lose_slot(&rig).await?;
    write(&rig, 1..=3).await?;
    repair(&rig, &[]).await?;
    has_published(&rig, 1..=3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_backfill_keeps_the_record_and_another_slot_needs_its_own_answer() -> Result<()> {
    let mut rig = team("").await?;
    done(&rig, &SKIP).await?;
    write(&rig, 1..=3).await?;
    run_for_a_moment(&mut rig).await?;
    lose_slot(&rig).await?;
    fails(&rig, &["init", "--slot", "other"], 2, "existing-rows").await?;
    expire(&rig).await?;
    fails(&rig, &["init", "--backfill"], 4, "catch-up-blind").await?;
    until_true(&rig, "SELECT sum(cardinality(hashes)) = 20 FROM waljet.earlier_rows").await
}

/// Release 0.5.0 has left only the boundary of the journal.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_record_a_new_column_keeps_the_limit_of_the_time() -> Result<()> {
    let mut rig = team("").await?;
    done(&rig, &SKIP).await?;
    rig.start_relay()?;
    rig.ready().await?;
    write(&rig, 1..=3).await?;
    until_true(&rig, "SELECT count(*) > 0 FROM waljet.journal WHERE boundary::text LIKE '%time%'").await?;
    until_confirmed(&rig).await?;
    rig.relay()?.terminate(LIMIT)?;
    lose_slot(&rig).await?;
    write(&rig, 4..=6).await?;
    sql_on(&rig, "TRUNCATE waljet.takeover").await?;
    assert_eq!(forecast(&rig).await?, [3, 0, 0]);
    // This rewrites all rows, so their transactions do not show their age any more.
    sql_on(&rig, "ALTER TABLE outbox ADD seq bigserial").await?;
    assert_eq!(forecast(&rig).await?, [3, 20, 0]);
    fails(&rig, &["repair", "--yes"], 4, "rows-in-doubt").await?.says(&["20 rows"]);
    rig.set("postgres.in_doubt", "skip")?;
    repair(&rig, &[]).await?;
    has_published(&rig, 1..=6).await
}

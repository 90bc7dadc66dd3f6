//! A catch-up from a table whose rows are not numbered.

use anyhow::{Result, ensure};
use waljet_integration::{found_warning, run_ends, sql_on};
use waljet_testbed::connect;

use super::{BACKFILL, done, forecast, has_published, lose_slot, rows, run_for_a_moment, team, write};

#[tokio::test(flavor = "multi_thread")]
async fn only_a_person_publishes_rows_whose_order_is_uncertain() -> Result<()> {
    for change in [
        "ALTER created_at TYPE timestamp, ALTER created_at SET DEFAULT now()",
        "ALTER created_at DROP DEFAULT",
        "DROP created_at",
    ] {
        let mut rig = team(&format!("ALTER TABLE outbox {change}")).await?;
        rig.set("postgres.on_gap", "catch-up")?;
        write(&rig, 1..=4).await?;
        ensure!(done(&rig, &BACKFILL).await?.contains("of 1 aggregate is uncertain"));
        found_warning(&rig, "no column numbers the rows", "outbox.columns.sequence").await?;

        // Neither published rows nor those without a key count.
        lose_slot(&rig).await?;
        write(&rig, 6..=9).await?;
        run_for_a_moment(&mut rig).await?;

        lose_slot(&rig).await?;
        write(&rig, 10..=18).await?;
        run_ends(&mut rig, 4, "catch-up-unfinished").await?.says(&["2 aggregates"]).hints(&["waljet repair --yes"]);
        assert_eq!(forecast(&rig).await?, [9, 0, 2]);
        ensure!(done(&rig, &["repair", "--yes"]).await?.contains("of 2 aggregates is uncertain"));
        has_published(&rig, (1..=4).chain(6..=18)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_comes_before_the_position_and_is_uncertain_if_transactions_have_overtaken_each_other() -> Result<()> {
    let rig = team("ALTER TABLE outbox ALTER created_at SET DEFAULT now()").await?;
    done(&rig, &BACKFILL).await?;
    lose_slot(&rig).await?;
    write(&rig, 1..=1).await?;
    let slow = connect(&rig.postgres.url()).await?;
    slow.batch_execute("BEGIN").await?;
    sql_on(&rig, &rows(7..=7)).await?;
    assert_eq!(forecast(&rig).await?, [2, 0, 0]);
    slow.batch_execute(&format!("{}; COMMIT", rows(4..=4))).await?;
    assert_eq!(forecast(&rig).await?, [3, 0, 1]);
    done(&rig, &["repair", "--yes"]).await?;
    has_published(&rig, [1, 4, 7]).await
}

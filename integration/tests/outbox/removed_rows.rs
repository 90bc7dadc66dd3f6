//! Tenants whose rows are removed or copied before the relay has read them. No command may pass over that in silence.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, broker, fails, run_cli, slot_free, sql_on, until_true};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

use super::patterns::{SOURCES, admit, start, without_tenants};
use super::tables::{create, has, status_says, succeeds, until_passed, write};

/// Stops the relay once it has published an event of each tenant.
async fn publish_and_stop(rig: &mut Rig, tenants: &[&str], number: u32) -> Result<()> {
    start(rig).await?;
    for tenant in tenants {
        write(rig, tenant, &[number]).await?;
    }
    for tenant in tenants {
        until_passed(rig, tenant).await?;
    }
    rig.relay()?.terminate(LIMIT).map(drop)
}

async fn lose_slot(rig: &Rig) -> Result<()> {
    slot_free(rig).await?;
    sql_on(rig, "SELECT pg_drop_replication_slot('waljet')").await
}

async fn repair_gives_up(rig: &Rig, table: &str) -> Result<()> {
    let repair = run_cli(rig, &["repair", "--yes"]).await?;
    let loss = format!("unpublished when table {table} was dropped");
    ensure!(repair.code == 3 && repair.out.contains(&loss), "{}: {}{}", repair.code, repair.out, repair.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_is_incomplete_if_only_the_lost_slot_had_the_events_of_a_dropped_tenant() -> Result<()> {
    let mut rig = without_tenants("wal").await?;
    let tenants = ["t_passed", "t_unseen", "t_recorded", "t_last"];
    for tenant in tenants {
        admit(&rig, tenant).await?;
    }
    publish_and_stop(&mut rig, &tenants, 1).await?;
    // The relay has passed the drop.
    sql_on(&rig, "DROP SCHEMA t_passed CASCADE").await?;
    publish_and_stop(&mut rig, &["t_last"], 2).await?;
    lose_slot(&rig).await?;
    succeeds(&rig, &["repair", "--yes"]).await?;

    // `waljet init` takes a dropped table out of the checkpoint, and the last repair finds no table at all.
    for (tenant, runs_init) in [("t_unseen", false), ("t_recorded", true), ("t_last", false)] {
        write(&rig, tenant, &[3]).await?;
        sql_on(&rig, &format!("DROP SCHEMA {tenant} CASCADE")).await?;
        if runs_init {
            succeeds(&rig, &["init"]).await?;
        }
        lose_slot(&rig).await?;
        repair_gives_up(&rig, &format!("{tenant}.outbox")).await?;
    }
    lose_slot(&rig).await?;
    succeeds(&rig, &["repair", "--yes"]).await?;
    start(&mut rig).await?;
    status_says(&rig, 0, "continued after a gap").await?;
    admit(&rig, "t_new").await?;
    write(&rig, "t_new", &[1]).await?;
    has(&rig, &[("t_passed", &[1]), ("t_unseen", &[1]), ("t_recorded", &[1]), ("t_last", &[1, 2]), ("t_new", &[1])])
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_is_incomplete_if_a_tenant_was_dropped_while_nobody_polled_it() -> Result<()> {
    let mut rig = without_tenants("poll").await?;
    for tenant in ["t_a", "t_c"] {
        admit(&rig, tenant).await?;
    }
    publish_and_stop(&mut rig, &["t_a"], 1).await?;
    write(&rig, "t_c", &[1]).await?;
    sql_on(&rig, "DROP SCHEMA t_c CASCADE").await?;
    broker(&rig).await?.delete_stream(STREAM).await?;
    repair_gives_up(&rig, "t_c.outbox").await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_are_deleted_from_a_waiting_tenant_or_copied_into_it_are_reported() -> Result<()> {
    for source in SOURCES {
        let mut rig = without_tenants(source).await?;
        admit(&rig, "t_a").await?;
        start(&mut rig).await?;
        write(&rig, "t_a", &[1]).await?;
        has(&rig, &[("t_a", &[1])]).await?;

        create(&rig, "t_deleted").await?;
        write(&rig, "t_deleted", &[1, 2]).await?;
        until_true(&rig, "EXISTS (SELECT FROM waljet.covered_table WHERE state = 'waiting')").await?;
        sql_on(&rig, "DELETE FROM t_deleted.outbox WHERE payload = '1'").await?;
        until_true(&rig, "pg_stat_get_tuples_deleted('t_deleted.outbox'::regclass) > 0").await?;
        fails(&rig, &["init"], 3, "rows-lost").await?.says(&["t_deleted.outbox has lost 1 row"]);
        status_says(&rig, 0, "without up to 1 event").await?;

        // Neither copy has a row that is older than its table.
        for tenant in ["t_moved", "t_cloned"] {
            create(&rig, tenant).await?;
            let columns = "aggregate_id, event_type, payload";
            let copy = format!(
                "INSERT INTO {tenant}.outbox (id, aggregate_type, {columns}) SELECT id, '{tenant}', {columns} FROM t_a.outbox"
            );
            sql_on(&rig, &copy).await?;
            fails(&rig, &["init"], 2, "same-id").await?.says(&[tenant]).hints(&["--skip-existing", "new ids"]);
            if tenant == "t_moved" && source == "wal" {
                // A comparison that fails must not admit the copy.
                let migration = connect(&rig.postgres.url()).await?;
                migration.batch_execute("BEGIN; LOCK t_a.outbox").await?;
                wait_for("the comparison to fail", LIMIT, async || rig.log().contains("another session has locked it"))
                    .await?;
                migration.batch_execute("COMMIT").await?;
            }
            if tenant == "t_moved" {
                fails(&rig, &["init", "--backfill"], 2, "same-id").await?.says(&["t_moved.outbox", "t_a.outbox"]);
                succeeds(&rig, &["init", "--skip-existing"]).await?;
            } else {
                sql_on(&rig, "UPDATE t_cloned.outbox SET id = gen_random_uuid()").await?;
            }
            write(&rig, tenant, &[2]).await?;
        }
        has(&rig, &[("t_a", &[1]), ("t_deleted", &[2]), ("t_moved", &[2]), ("t_cloned", &[1, 2])]).await?;
        succeeds(&rig, &["wait"]).await?;
        succeeds(&rig, &["verify"]).await?;
    }
    Ok(())
}

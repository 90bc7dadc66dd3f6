//! A server that refuses the functions of the WAL, as Aurora does.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, copy, run_cli, run_ends, sql_on, stored};
use waljet_testbed::Rig;

use super::{all_stored, done, events, polled, url, wait_for_count};

async fn change_functions(rig: &Rig, statement: &str) -> Result<()> {
    let sql = format!(
        "DO $$ DECLARE f regprocedure; BEGIN FOR f IN SELECT oid FROM pg_proc
         WHERE proname ~ '^pg_(current_wal|walfile|wal_lsn|last_wal|logical_emit)' LOOP EXECUTE format('{statement}', f); END LOOP; END $$"
    );
    sql_on(rig, &sql).await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_commands_work_without_the_functions_and_when_they_come_and_go() -> Result<()> {
    const REVOKE: &str = "REVOKE ALL ON FUNCTION %s FROM PUBLIC";
    let mut rig = polled().await?;
    sql_on(&rig, "CREATE ROLE relay LOGIN; ALTER DATABASE postgres OWNER TO relay").await?;
    change_functions(&rig, REVOKE).await?;
    rig.set("postgres.url", &url("relay", rig.postgres.port()))?;
    rig.set("retention.keep", "0s")?;
    done(&rig, &["init"]).await?;
    done(&rig, &["check"]).await?;
    for (first, then) in [(1, "GRANT EXECUTE ON FUNCTION %s TO PUBLIC"), (4, REVOKE), (7, REVOKE)] {
        rig.start_relay()?;
        for version in first..first + 3 {
            sql_on(&rig, &events("1", version, version)).await?;
            stored(&rig, version.into()).await?;
        }
        all_stored(&rig).await?;
        done(&rig, &["status"]).await?;
        rig.relay()?.terminate(LIMIT)?;
        change_functions(&rig, then).await?;
    }

    // A promotion is noticed.
    rig.postgres.stop_fast().await?;
    copy(&rig.postgres.data_dir().join("PG_VERSION"), &rig.postgres.data_dir().join("standby.signal"))?;
    rig.postgres.start_again().await?;
    sql_on(&rig, "SELECT pg_promote()").await?;
    sql_on(&rig, &events("1", 10, 12)).await?;
    run_ends(&mut rig, 4, "database-changed").await?.says(&["found 2"]);
    rig.start_relay_with(&["run", "--catch-up"])?;
    all_stored(&rig).await?;
    let large = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                 VALUES ('file', '1', 'stored', to_jsonb(repeat('x', 1100000)))";
    sql_on(&rig, &format!("{large}; {}", events("1", 13, 13))).await?;
    wait_for_count(&rig, "waljet.checkpoint, outbox WHERE pg_visible_in_snapshot(xid, snapshot::pg_snapshot)", 14)
        .await?;
    let verified = run_cli(&rig, &["verify"]).await?;
    ensure!(verified.code == 3 && verified.out.contains("13 stored, 1 dead-lettered or parked"), "{}", verified.out);
    done(&rig, &["replay", "--aggregate", "order/1", "--yes"]).await?;
    stored(&rig, 26).await?;
    done(&rig, &["retention", "--yes"]).await?;
    wait_for_count(&rig, "outbox", 1).await
}

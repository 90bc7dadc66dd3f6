//! Which savepoints of a streamed transaction cause a fallback.

use anyhow::{Context, Result, ensure};
use waljet_integration::sql_on;

use super::{FALLBACK, LARGE, MOVE_COLUMN, NEIGHBOURS, ROW, Relays};

/// The server reads spilled changes in pieces of 4,096. If it needs several, it forgets that it has streamed them.
const MANY: &str = "INSERT INTO elsewhere SELECT '' FROM generate_series(1, 5000)";

#[tokio::test(flavor = "multi_thread")]
async fn a_savepoint_causes_a_fallback_only_if_an_event_depends_on_its_rollback() -> Result<()> {
    let mut relays = Relays::start("").await?;
    let released = format!("SAVEPOINT s; {ROW}; RELEASE s");
    for (start, end, reason) in [
        (released.clone(), "COMMIT".to_owned(), None),
        (released.clone(), "ROLLBACK".to_owned(), None),
        (format!("SAVEPOINT s; {ROW}; SAVEPOINT t; {ROW}"), format!("{ROW}; COMMIT"), None),
        (format!("SAVEPOINT s; {NEIGHBOURS}; RELEASE s"), format!("{ROW}; COMMIT"), None),
        (released.clone(), format!("SAVEPOINT s; {MOVE_COLUMN}; {ROW}; RELEASE s; {ROW}; COMMIT"), None),
        (format!("{released}; SAVEPOINT s; {NEIGHBOURS}"), "ROLLBACK TO s; COMMIT".to_owned(), None),
        (format!("SAVEPOINT t; {released}"), "ROLLBACK TO t; COMMIT".to_owned(), Some("has rolled back a change")),
        ("SAVEPOINT t".to_owned(), format!("ROLLBACK TO t; {released}; COMMIT"), Some("after a rolled-back savepoint")),
    ] {
        let before = relays.fallbacks();
        let session = relays.begin(&format!("{start}; {LARGE}")).await?;
        relays.catch_up().await?;
        session.batch_execute(&end).await?;
        expect_fallback(&mut relays, before, reason).await.with_context(|| format!("{start}; ...; {end}"))?;
    }
    // After a restart, the server spills savepoint `s`, and then sends no Stream Abort for it.
    let before = relays.fallbacks();
    let session = relays.begin(&format!("SAVEPOINT t; SAVEPOINT s; {ROW}; {MANY}; RELEASE s")).await?;
    relays.catch_up().await?;
    relays.rig.relay()?.start_again()?;
    session.batch_execute(LARGE).await?;
    relays.catch_up().await?;
    session.batch_execute("ROLLBACK TO t; COMMIT").await?;
    expect_fallback(&mut relays, before, Some("one of its savepoints is not committed")).await?;
    relays.compare().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_answer_of_the_walsenders_server_proves_a_savepoint() -> Result<()> {
    let mut relays =
        Relays::start("CREATE ROLE relay LOGIN REPLICATION IN ROLE pg_read_all_data, pg_write_all_data").await?;
    let url = relays.rig.postgres.url().replace("//postgres@", "//relay@");
    relays.rig.set("postgres.url", &url)?;
    relays.rig.relay()?.start_again()?;
    relays.catch_up().await?;
    // From then on, the control connection seems to lead to another server than the walsender's.
    let other_server = "GRANT EXECUTE ON FUNCTION pg_xact_status TO relay;
        ALTER FUNCTION pg_postmaster_start_time RENAME TO real_start_time;
        CREATE FUNCTION pg_catalog.pg_postmaster_start_time() RETURNS timestamptz RETURN real_start_time() + '1 ms'";
    for (change, reason) in [
        ("ALTER ROLE relay CONNECTION LIMIT 0", None),
        (
            "ALTER ROLE relay CONNECTION LIMIT -1; REVOKE EXECUTE ON FUNCTION pg_xact_status FROM PUBLIC",
            Some("did not say"),
        ),
        (other_server, Some("a different server")),
    ] {
        let before = relays.fallbacks();
        sql_on(&relays.rig, change).await?;
        relays.begin(&format!("SAVEPOINT s; {ROW}; RELEASE s; {LARGE}; COMMIT; {ROW}")).await?;
        expect_fallback(&mut relays, before, reason).await.context(change)?;
    }
    relays.compare().await.map(drop)
}

/// Checks that the fallbacks after the first `before` are none, or one with this reason. Afterwards, the relay streams.
async fn expect_fallback(relays: &mut Relays, before: usize, reason: Option<&str>) -> Result<()> {
    relays.catch_up().await?;
    let log = relays.rig.log();
    let found = Vec::from_iter(log.lines().filter(|line| line.contains(FALLBACK)).skip(before));
    let Some(reason) = reason else {
        ensure!(found.is_empty(), "expected no fallback:\n{log}");
        return Ok(());
    };
    ensure!(matches!(found[..], [line] if line.contains(reason)), "expected one fallback with {reason:?}:\n{log}");
    relays.rig.relay()?.start_again()?;
    relays.catch_up().await
}

mod long {
    use waljet_testbed::connect;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn released_savepoints_cause_no_fallback_after_a_crash_of_the_server() -> Result<()> {
        let mut relays = Relays::start("").await?;
        relays.rig.relay()?.kill()?;
        let released = format!("SAVEPOINT s; {ROW}; RELEASE s; {LARGE}");
        let _ended_by_the_crash = relays.begin(&released).await?;
        relays.begin(&format!("{released}; PREPARE TRANSACTION 'p'")).await?;
        relays.begin(&format!("{released}; COMMIT")).await?;
        relays.rig.postgres.stop_immediate().await?;
        relays.rig.postgres.start_again().await?;
        relays.client = connect(&relays.rig.postgres.url()).await?;
        relays.client.batch_execute("COMMIT PREPARED 'p'").await?;
        relays.rig.relay()?.start_again()?;
        assert_eq!((relays.compare().await?, relays.fallbacks()), (4, 0), "{}", relays.rig.log());
        Ok(())
    }
}

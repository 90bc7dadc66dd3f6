//! The first hour: from fresh servers to the first event by what the messages say, and commands that do not surprise.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, broker, fails, good, insert, newest, oldest, run_cli, sql_on, without_patience};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

/// What `--grant-to` gives is enough for the relay and its commands, and no more.
async fn granted_privileges(mut rig: Rig, store: &str) -> Result<()> {
    rig.set("checkpoint.store", store)?;
    rig.set("dead_letter.store", store)?;
    // Only timers need `INSERT` on the outbox.
    rig.set_raw("outbox.timers", "false")?;
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "100ms")?;
    sql_on(
        &rig,
        "REVOKE ALL ON DATABASE postgres FROM PUBLIC; REVOKE ALL ON SCHEMA public FROM PUBLIC; CREATE ROLE relay LOGIN",
    )
    .await?;
    for words in ["granted  ", "exists   privileges of role relay"] {
        let init = run_cli(&rig, &["init", "--grant-to", "relay"]).await?;
        ensure!(init.code == 0 && init.out.contains(words), "{}{}", init.out, init.err);
    }
    let admin = connect(&rig.postgres.url()).await?;
    let more = "SELECT has_table_privilege('relay', 'outbox', 'INSERT, UPDATE, TRUNCATE') OR rolsuper OR rolcreatedb
                OR has_schema_privilege('relay', 'public', 'CREATE') OR has_database_privilege('relay', 'postgres', 'CREATE')
                FROM pg_roles WHERE rolname = 'relay'";
    ensure!(!admin.query_one(more, &[]).await?.try_get::<_, bool>(0)?, "the role may do more than it needs");
    let schema = "SELECT coalesce(has_schema_privilege('relay', to_regnamespace('waljet')::oid, 'USAGE'), false)";
    let own = admin.query_one(schema, &[]).await?.try_get::<_, bool>(0)?;
    ensure!(own == (store == "postgres"), "the relay's own schema with store {store}: {own}");

    let url = rig.postgres.url().replace("postgres@", "relay@");
    rig.set("postgres.url", &url)?;
    good(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=5).await?;
    wait_for("the rows to be cleaned up", LIMIT, async || {
        let left: i64 = admin.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
        ensure!(left == 0, "{left} rows are left");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| rig.log())?;
    ensure!(rig.stored().await? == 5 && !rig.log().contains("permission denied"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_init_grants_is_enough_and_no_more() -> Result<()> {
    granted_privileges(newest().await?, "postgres").await?;
    granted_privileges(oldest().await?, "nats").await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_reports_what_it_created_before_a_step_that_fails() -> Result<()> {
    let rig = newest().await?;
    let other = connect(&rig.postgres.url()).await?;
    other.batch_execute("CREATE TABLE elsewhere (id int); BEGIN; INSERT INTO elsewhere VALUES (1)").await?;
    let stopped = without_patience(&rig, run_cli(&rig, &["init"])).await?;
    ensure!(stopped.code == 1 && stopped.err.contains("[slot-blocked]"), "{}", stopped.err);
    for step in ["created  stream \"OUTBOX\"", "created  table public.outbox", "created  publication waljet"] {
        ensure!(stopped.out.contains(step), "{step:?} is missing in\n{}", stopped.out);
    }
    ensure!(stopped.err.contains("stopped: the steps above are done"), "{}", stopped.err);
    other.batch_execute("COMMIT").await?;
    let done = run_cli(&rig, &["init"]).await?;
    ensure!(done.code == 0 && done.out.contains("exists   table public.outbox\n"), "{}{}", done.out, done.err);
    ensure!(done.out.contains("created  slot waljet\n"), "{}", done.out);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_changes_nothing_where_something_is_wrong() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE ROLE plain LOGIN").await?;
    let url = rig.postgres.url();
    rig.set("postgres.url", &url.replace("postgres@", "plain@"))?;
    fails(&rig, &["init"], 1, "postgres-privilege").await?;
    rig.set("postgres.url", &url)?;
    fails(&rig, &["init", "--grant-to", "nobody"], 1, "postgres-role-missing")
        .await?
        .hints(&["CREATE ROLE \"nobody\" LOGIN REPLICATION"]);
    let there = "SELECT to_regclass('outbox') IS NOT NULL OR to_regnamespace('waljet') IS NOT NULL
                 OR EXISTS (SELECT FROM pg_publication) OR EXISTS (SELECT FROM pg_replication_slots)";
    let client = connect(&url).await?;
    ensure!(!client.query_one(there, &[]).await?.try_get::<_, bool>(0)?, "something was created in the database");
    ensure!(broker(&rig).await?.get_stream(STREAM).await.is_err(), "the stream was created");
    Ok(())
}

//! `waljet init` and `check` on servers that were set up in different ways.

mod checks;
mod databases;
mod emit;
mod rows;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use waljet_integration::{LIMIT, commit_singly, good, newest, oldest, run_cli, sql_on};
use waljet_testbed::{Rig, connect, wait_for};

/// Runs `init`, which must do its work, and returns what it printed.
async fn init(rig: &Rig) -> Result<String> {
    let printed = run_cli(rig, &["init"]).await?;
    ensure!(printed.code == 0, "init ended with {}:\n{}{}", printed.code, printed.out, printed.err);
    Ok(printed.out)
}

/// As if several instances of a service ran `init` when they start.
async fn all_succeed_at_once(mut rig: Rig) -> Result<()> {
    let all = try_join_all((0..5).map(|_| init(&rig))).await?;
    let created = all.iter().filter(|out| out.contains("created  table public.outbox")).count();
    ensure!(created == 1, "{created} of them created the table:\n{}", all.concat());
    good(&rig).await?;
    rig.start_relay()?;
    commit_singly(&connect(&rig.postgres.url()).await?, 3).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn several_inits_at_once_all_succeed_on_the_newest_and_the_oldest_servers() -> Result<()> {
    all_succeed_at_once(newest().await?).await?;
    all_succeed_at_once(oldest().await?).await
}

/// Creates a role with the documented privileges, and lets the relay use it.
async fn become_a_plain_role(rig: &mut Rig) -> Result<()> {
    sql_on(
        rig,
        "CREATE ROLE relay LOGIN REPLICATION; GRANT USAGE ON SCHEMA waljet TO relay; GRANT SELECT ON outbox TO relay;
         GRANT SELECT, INSERT, UPDATE ON waljet.checkpoint TO relay;
         GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.dead_letter, waljet.dead_letter_payload, waljet.dead_letter_relay TO relay",
    )
    .await?;
    let url = rig.postgres.url().replace("postgres@", "relay@");
    rig.set("postgres.url", &url)
}

#[tokio::test(flavor = "multi_thread")]
async fn row_security_that_comes_with_every_new_table_closes_nothing_to_the_relay() -> Result<()> {
    let mut rig = newest().await?;
    let each = "FOR r IN SELECT * FROM pg_event_trigger_ddl_commands() WHERE object_type = 'table' LOOP";
    let all = format!(
        "CREATE FUNCTION secure() RETURNS event_trigger LANGUAGE plpgsql AS $$ DECLARE r record; BEGIN
             {each} EXECUTE format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY', r.object_identity); END LOOP; END $$;
         CREATE EVENT TRIGGER secure ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION secure()"
    );
    sql_on(&rig, &all).await?;
    init(&rig).await?;
    become_a_plain_role(&mut rig).await?;
    // The application's own table is not changed.
    let out = good(&rig).await?;
    ensure!(out.contains("row-level security hides rows from role \"relay\""), "{out}");
    ensure!(!out.contains("postgres  table waljet."), "{out}");
    sql_on(&rig, "ALTER TABLE outbox DISABLE ROW LEVEL SECURITY").await?;
    rig.start_relay()?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 3).await?;
    wait_for("a checkpoint", LIMIT, async || {
        let rows: i64 = client.query_one("SELECT count(*) FROM waljet.checkpoint", &[]).await?.get(0);
        Ok::<_, anyhow::Error>(rows == 1)
    })
    .await?;

    // As if they were created by an earlier version: check names it, and init fixes it.
    rig.relay()?.terminate(LIMIT)?;
    sql_on(&rig, "ALTER TABLE waljet.checkpoint ENABLE ROW LEVEL SECURITY").await?;
    let out = run_cli(&rig, &["check"]).await?.out;
    ensure!(out.contains("ALTER TABLE waljet.checkpoint DISABLE ROW LEVEL SECURITY;"), "{out}");
    let url = rig.postgres.url();
    rig.set("postgres.url", &url)?;
    init(&rig).await?;
    let on = "SELECT relrowsecurity FROM pg_class WHERE oid = 'waljet.checkpoint'::regclass";
    ensure!(!client.query_one(on, &[]).await?.get::<_, bool>(0), "row-level security is still on");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn several_inits_at_once_can_grant_privileges() -> Result<()> {
    let rig = newest().await?;
    sql_on(&rig, "CREATE ROLE relay LOGIN; CREATE ROLE shop LOGIN").await?;
    // Each grant stays uncommitted for a moment, so that they overlap.
    let slow = "CREATE FUNCTION slow() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.3); END';
                CREATE EVENT TRIGGER slow ON ddl_command_end WHEN TAG IN ('GRANT') EXECUTE FUNCTION slow()";
    sql_on(&rig, slow).await?;
    let args = ["init", "--grant-to", "relay", "--producer", "shop"];
    for printed in try_join_all((0..3).map(|_| run_cli(&rig, &args))).await? {
        ensure!(printed.code == 0, "{}", printed.err);
    }
    Ok(())
}

//! Default privileges, as Supabase has them, give nobody the events, and `check` says who has them.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{good, newest, oldest, remedy, run_cli};
use waljet_testbed::{Rig, connect};

/// Those of Supabase, and the same for all schemas. The role `owner` is no superuser, as on a managed server.
const DEFAULTS: &str = "CREATE ROLE anon; CREATE ROLE authenticator NOINHERIT IN ROLE anon; CREATE ROLE shop;
    CREATE ROLE owner LOGIN REPLICATION; ALTER DATABASE postgres OWNER TO owner; GRANT ALL ON SCHEMA public TO owner;
    ALTER DEFAULT PRIVILEGES FOR ROLE owner IN SCHEMA public GRANT ALL ON TABLES TO anon;
    ALTER DEFAULT PRIVILEGES FOR ROLE owner IN SCHEMA public GRANT ALL ON SEQUENCES TO anon;
    ALTER DEFAULT PRIVILEGES FOR ROLE owner GRANT ALL ON TABLES TO PUBLIC;
    SET ROLE owner; CREATE TABLE outbox_of_the_application ()";

/// Returns the relations on which `anon` has any privilege.
async fn open_to_anon(client: &Client) -> Result<Vec<String>> {
    let sql = "SELECT ARRAY(SELECT c.oid::regclass::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE nspname IN ('public', 'waljet') AND CASE relkind
            WHEN 'S' THEN has_sequence_privilege('anon', c.oid, 'USAGE, SELECT, UPDATE')
            ELSE has_any_column_privilege('anon', c.oid, 'SELECT, INSERT, UPDATE')
                OR has_table_privilege('anon', c.oid, 'DELETE, TRUNCATE') END ORDER BY 1)";
    Ok(client.query_one(sql, &[]).await?.try_get(0)?)
}

async fn printed(rig: &Rig, args: &[&str]) -> Result<String> {
    let output = run_cli(rig, args).await?;
    ensure!(output.code == 0, "{args:?}: {}", output.err);
    Ok(output.out)
}

/// Returns the roles in a line of `check`.
fn listed<'a>(checked: &'a str, check: &str) -> Result<Vec<&'a str>> {
    let line = checked.lines().find_map(|line| line.split_once(check)).with_context(|| checked.to_owned())?;
    Ok(line.1.trim().split(", ").collect())
}

async fn new_tables_are_private(mut rig: Rig) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(DEFAULTS).await?;
    rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "owner@"))?;
    let with_init = ["init", "--partitioned", "--with", "dispatch,deliver", "--producer", "shop", "--timers"];
    let plan = printed(&rig, &[&with_init[..], &["--print"]].concat()).await?;
    // A transaction that has written cannot create a slot.
    let plan: Vec<&str> = plan.lines().filter(|line| !line.contains("pg_create_logical_replication_slot")).collect();
    let script = printed(&rig, &["schema"]).await?;
    for sql in [&plan.join("\n"), &script] {
        client.batch_execute(&format!("BEGIN; {sql}")).await?;
        assert_eq!(open_to_anon(&client).await?, ["outbox_of_the_application"]);
        client.batch_execute("ROLLBACK").await?;
    }
    printed(&rig, &with_init).await?;
    assert_eq!(open_to_anon(&client).await?, ["outbox_of_the_application"]);
    let checked = good(&rig).await?;
    assert_eq!(listed(&checked, "writers of events")?, ["owner", "postgres", "shop"]);
    ensure!(!checked.contains("anon"), "{checked}");

    // Deliberate grants stay, and `check` shows them.
    client.batch_execute("GRANT SELECT ON outbox_default, waljet.target TO anon").await?;
    printed(&rig, &with_init).await?;
    client.batch_execute(&script).await?;
    assert_eq!(open_to_anon(&client).await?, ["outbox_default", "outbox_of_the_application", "waljet.target"]);
    let checked = good(&rig).await?;
    assert_eq!(listed(&checked, "readers of events")?, ["anon", "authenticator", "owner", "postgres", "shop"]);
    // The roles of other services on the server may not connect. `anon` still counts, because its member may.
    let others = "RESET ROLE; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC;
        GRANT CONNECT ON DATABASE postgres TO authenticator; CREATE ROLE other LOGIN REPLICATION";
    client.batch_execute(others).await?;
    let readers = ["anon", "authenticator", "other (only by physical replication)", "owner", "postgres"];
    assert_eq!(listed(&good(&rig).await?, "readers of events")?, readers);
    client.batch_execute("SET ROLE owner").await?;
    let hint = remedy(&rig, "anon can read or write the events in public.outbox_default").await?;
    client.batch_execute(hint.split_once(": ").context("the hint has no statement")?.1).await?;
    ensure!(!good(&rig).await?.contains("anon"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_tables_get_no_default_privileges_and_existing_ones_keep_their_grants() -> Result<()> {
    new_tables_are_private(newest().await?).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn new_tables_get_no_default_privileges_on_the_oldest_servers() -> Result<()> {
        new_tables_are_private(oldest().await?).await
    }
}

//! `waljet init` for roles that are not superusers: what it grants, and what it says if the caller lacks a privilege.

mod default_privileges;
mod definitions;
mod logins;
mod schema;
mod stream;

use anyhow::{Context, Result, ensure};
use waljet_integration::{broker, fails, insert, newest, oldest, run_cli, sql_on};
use waljet_testbed::{Rig, STREAM, connect};

use crate::pages::{Terminal, blocks, run_sql, section};

const INSERT: &str =
    "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'created') RETURNING id";

fn log_in(rig: &mut Rig, role: &str) -> Result<()> {
    let url = rig.postgres.url().replace("postgres@", &format!("{role}@"));
    rig.set("postgres.url", &url)
}

async fn as_role(rig: &Rig, role: &str, sql: &str) -> Result<()> {
    sql_on(rig, &format!("SET ROLE \"{role}\"; {sql}")).await.with_context(|| format!("as role {role}"))
}

async fn is_true(rig: &Rig, sql: &str) -> Result<bool> {
    Ok(connect(&rig.postgres.url()).await?.query_one(sql, &[]).await?.try_get(0)?)
}

/// Runs the part of the output of `--print` that grants privileges.
async fn grant_as_printed(rig: &Rig, printed: &str) -> Result<()> {
    sql_on(rig, &printed[printed.find("-- privileges of").context("no privileges were printed")?..]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_producer_may_use_the_sequences_of_column_defaults() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = Terminal::open(&rig)?;
    sql_on(&rig, r#"CREATE ROLE app; CREATE ROLE "it's $$ %s"; CREATE SEQUENCE unrelated"#).await?;
    terminal.run("waljet init --partitioned --producer app")?;
    as_role(&rig, "app", INSERT).await?;
    for (_, sql) in blocks(&section("docs/reference/privileges.md", "PostgreSQL: your service")?) {
        ensure!(as_role(&rig, "shop_service", INSERT).await.is_err(), "this is not needed: {sql}");
        sql_on(&rig, &sql.replace("DATABASE shop", "DATABASE postgres")).await?;
    }
    as_role(&rig, "shop_service", INSERT).await?;

    // The user's own columns: a serial one, and one whose sequence does not belong to the table.
    let own = r#"CREATE SCHEMA other; CREATE SEQUENCE other."Shared";
                 ALTER TABLE outbox ADD n serial, ADD m bigint DEFAULT nextval('other."Shared"')"#;
    sql_on(&rig, own).await?;
    for line in ["granted  USAGE on sequence public.outbox_n_seq to app", "exists   privileges of role app"] {
        let output = terminal.run("waljet init --producer app")?;
        ensure!(output.contains(line), "{output}");
    }
    as_role(&rig, "app", INSERT).await?;
    ensure!(!is_true(&rig, "SELECT has_sequence_privilege('app', 'unrelated', 'USAGE')").await?);
    grant_as_printed(&rig, &terminal.run(r#"waljet init --print --producer "it's \$\$ %s""#)?).await?;
    as_role(&rig, "it's $$ %s", INSERT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_created_if_the_caller_may_not_grant() -> Result<()> {
    let mut rig = newest().await?;
    let roles = "REVOKE ALL ON DATABASE postgres FROM PUBLIC; REVOKE ALL ON SCHEMA public FROM PUBLIC;
                 CREATE ROLE app; CREATE ROLE owner LOGIN REPLICATION;
                 GRANT ALL ON DATABASE postgres TO owner; GRANT ALL ON SCHEMA public TO owner";
    sql_on(&rig, roles).await?;
    log_in(&mut rig, "owner")?;
    let refused = fails(&rig, &["init", "--producer", "app"], 1, "postgres-privilege").await?;
    ensure!(is_true(&rig, "SELECT to_regclass('outbox') IS NULL").await?, "the table was created");
    ensure!(broker(&rig).await?.get_stream(STREAM).await.is_err(), "the stream was created");
    sql_on(&rig, refused.hint.split_once("run: ").context("the hint has no statement")?.1).await?;
    let mut terminal = Terminal::open(&rig)?;
    terminal.run("waljet init --producer app")?;
    // The owner of an existing table may grant privileges on it.
    sql_on(&rig, "REVOKE ALL ON outbox FROM app").await?;
    terminal.run("waljet init --producer app")?;
    as_role(&rig, "app", INSERT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_cannot_be_counted_need_an_answer_too() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet'); CREATE ROLE relay LOGIN REPLICATION").await?;
    insert(&rig, 1..=3).await?;
    log_in(&mut rig, "relay")?;
    fails(&rig, &["init"], 2, "existing-rows").await?.says(&["may have rows"]).hints(&["--skip-existing"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_for_a_superuser_has_the_flags_of_the_user() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE ROLE plain LOGIN REPLICATION; CREATE ROLE relay LOGIN REPLICATION; CREATE ROLE \"my app\"")
        .await?;
    log_in(&mut rig, "plain")?;
    let args = ["init", "--config", "waljet.toml", "--failover", "--backfill", "--grant-to", "relay"];
    let hint = fails(&rig, &args, 1, "postgres-privilege").await?.hint;
    ensure!(hint.ends_with("--failover --backfill --grant-to relay --config waljet.toml"), "{hint}");

    let hint = fails(&rig, &["init", "--partitioned", "--producer", "my app"], 1, "postgres-privilege").await?.hint;
    let commands =
        hint.split_once(": ").and_then(|(_, rest)| rest.split_once("; or have a superuser run the output of "));
    let (command, print) = commands.with_context(|| hint.clone())?;
    let mut terminal = Terminal::open(&rig)?;
    run_sql(&rig.postgres.url(), &terminal.run(print)?).await?;
    ensure!(is_true(&rig, "SELECT relkind = 'p' FROM pg_class WHERE relname = 'outbox'").await?, "{hint}");
    as_role(&rig, "my app", INSERT).await?;
    let output = terminal.run(command)?;
    ensure!(output.contains("exists   privileges of role plain\nexists   privileges of role my app"), "{output}");
    terminal.run("waljet check").map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_gets_the_functions_and_not_the_table() -> Result<()> {
    let mut rig = newest().await?;
    let mut terminal = Terminal::open(&rig)?;
    fails(&rig, &["init", "--consumer", "--grant-to", "billing"], 1, "postgres-role-missing").await?;
    ensure!(is_true(&rig, "SELECT to_regnamespace('waljet') IS NULL").await?, "the schema was created");
    sql_on(&rig, "CREATE ROLE billing LOGIN; CREATE ROLE shipping").await?;
    ensure!(terminal.try_run("waljet init --consumer --producer billing")?.0 == Some(2), "--producer was ignored");
    terminal.run("waljet init --consumer --grant-to billing")?;
    log_in(&mut rig, "billing")?;
    fails(&rig, &["init", "--consumer", "--grant-to", "shipping"], 1, "postgres-privilege").await?;
    grant_as_printed(&rig, &terminal.run("waljet init --consumer --print --grant-to shipping")?).await?;
    for role in ["billing", "shipping"] {
        let calls = "SELECT waljet.first_time('a', 'b'), waljet.first_time('a', gen_random_uuid()), waljet.forget('a', '1 day')";
        as_role(&rig, role, calls).await?;
        ensure!(as_role(&rig, role, "SELECT FROM waljet.inbox").await.is_err(), "{role} may read the table");
        ensure!(!is_true(&rig, &format!("SELECT rolreplication FROM pg_roles WHERE rolname = '{role}'")).await?);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_with_failover_warns_of_an_existing_slot_that_standbys_do_not_copy() -> Result<()> {
    for (rig, remedy) in
        [(newest().await?, "ALTER_REPLICATION_SLOT waljet (FAILOVER true)"), (oldest().await?, "PostgreSQL 17")]
    {
        rig.init().await?;
        let printed = run_cli(&rig, &["init", "--failover"]).await?;
        let warns = printed.err.contains("a failover loses it") && printed.err.contains(remedy);
        ensure!(printed.code == 0 && warns, "{}", printed.err);
    }
    Ok(())
}

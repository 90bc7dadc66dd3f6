//! The files of the folder `schema`, and the script that `waljet schema` makes of them, do what the migrations do.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use waljet_integration::{newest, oldest, run_cli};
use waljet_testbed::{Rig, connect};

/// A line for each fact about schema `waljet`, including its rows.
const CATALOG: &str = include_str!("definitions/catalog.sql");

/// [`CATALOG`] reads the rows of each table with this. An upgrade fills `first_declared_at` with its own time.
const ROWS_OF: &str = "CREATE FUNCTION pg_temp.rows_of(regclass) RETURNS SETOF jsonb LANGUAGE plpgsql AS $$ BEGIN
    RETURN QUERY EXECUTE format('SELECT to_jsonb(t) - %L FROM %s t', 'first_declared_at', $1); END $$";

/// Rows, grants and settings for those parts that the database has, which an upgrade must keep.
const IN_USE: &str = include_str!("definitions/in_use.sql");

/// The numbers of the migrations of the relay's part. `waljet schema` prints all others.
const OF_RELAY: [u32; 15] = [3, 4, 5, 6, 9, 11, 19, 30, 40, 42, 50, 51, 53, 54, 58];

// These two belong to no part.
const OUTBOX: &str = include_str!("../../../migrations/0001_outbox.up.sql");
const MARK_TABLE: &str = include_str!("../../../migrations/0052_outbox_mark_row.up.sql");

// The owners and privileges of the objects depend on who creates them, and in whose schema.
const BY_SUPERUSER: &str = "";
const BY_SERVICE: &str =
    "GRANT CREATE ON DATABASE postgres TO shop; GRANT CREATE ON SCHEMA public TO shop; SET LOCAL ROLE shop";
const IN_SCHEMA_OF_SERVICE: &str = "CREATE SCHEMA waljet AUTHORIZATION shop";
const WITH_DEFAULT_PRIVILEGES: &str = "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
    ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO billing;
    ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT ON TABLES TO billing";

/// The one intended difference. Today's definitions give this function to the schema's owner with the rest of its part,
/// as `waljet init` does. Its migration leaves it to the role that runs it.
const HAND_OVER_CHECK_TARGET: &str = "DO $$ BEGIN EXECUTE 'ALTER FUNCTION waljet.check_target OWNER TO '
    || (SELECT relowner::regrole FROM pg_class WHERE oid = 'waljet.target'::regclass); END $$";

struct Migration {
    number: u32,
    sql: String,
}

#[tokio::test(flavor = "multi_thread")]
async fn the_migrations_lead_to_todays_definitions() -> Result<()> {
    let read = |part| std::fs::read_to_string(repository().join(format!("schema/{part}.sql")));
    let definitions =
        ["relay", "inbox", "consumers", "webhooks", "timers"].map(read).into_iter().collect::<Result<String, _>>()?;
    let definitions = format!("{OUTBOX}{definitions}{MARK_TABLE}");
    let migrations = joined(&migrations()?) + HAND_OVER_CHECK_TARGET;
    for rig in [newest().await?, oldest().await?] {
        let client = connect_and_prepare(&rig).await?;
        for setup in [BY_SUPERUSER, BY_SERVICE, IN_SCHEMA_OF_SERVICE, WITH_DEFAULT_PRIVILEGES] {
            compare(&client, setup, &migrations, &definitions).await.with_context(|| format!("after {setup:?}"))?;
        }
    }
    Ok(())
}

/// Django runs the script at each upgrade of the library, as the service's role.
#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_does_not_own_the_schema_fails_unless_it_is_current() -> Result<()> {
    let rig = newest().await?;
    let (client, script) = (connect_and_prepare(&rig).await?, run_cli(&rig, &["schema"]).await?.out);
    let since_020 = run_cli(&rig, &["schema", "--since", "0.2.0"]).await?.out;
    let since_030 = run_cli(&rig, &["schema", "--since", "0.3.0"]).await?.out;
    ensure!(since_030.contains("waljet.timers_version"), "{since_030}");
    let not_the_owner = Some((SqlState::INSUFFICIENT_PRIVILEGE, "run waljet init as its owner"));
    let cases = [
        (&script, 18, not_the_owner.clone()),
        (&script, 26, not_the_owner.clone()),
        (&script, 47, not_the_owner.clone()),
        (&since_020, 20, not_the_owner.clone()),
        (&since_030, 26, not_the_owner),
        (&since_030, 17, Some((SqlState::RAISE_EXCEPTION, "run waljet schema without --since"))),
        (&script, u32::MAX, None),
        (&since_030, u32::MAX, None),
    ];
    for (script, last_migration, expected) in cases {
        let mut applied = migrations()?;
        applied.retain(|migration| migration.number <= last_migration && !OF_RELAY.contains(&migration.number));
        client.batch_execute(&format!("BEGIN; {}; SET LOCAL ROLE shop", joined(&applied))).await?;
        let result = client.batch_execute(script).await;
        let is_expected = match (result.as_ref().err().and_then(|error| error.as_db_error()), expected) {
            (Some(error), Some((code, advice))) => *error.code() == code && error.message().contains(advice),
            (_, expected) => result.is_ok() && expected.is_none(),
        };
        ensure!(is_expected, "after migration {last_migration}: {result:?}");
        client.batch_execute("ROLLBACK").await?;
    }
    Ok(())
}

/// Runs `before`, and checks that the two scripts then lead to the same catalog. It rolls everything back.
async fn compare(client: &Client, before: &str, expected: &str, actual: &str) -> Result<()> {
    client.batch_execute(&format!("BEGIN; {before}; SAVEPOINT before")).await.context("could not prepare")?;
    let expected = catalog_after(client, expected).await.context("could not run the migrations")?;
    let actual = catalog_after(client, actual).await.context("could not run today's definitions")?;
    client.batch_execute("ROLLBACK").await?;
    ensure!(expected.len() > 300, "the catalog has only {} lines", expected.len());
    let (missing, extra): (Vec<_>, Vec<_>) =
        (expected.difference(&actual).collect(), actual.difference(&expected).collect());
    ensure!(expected == actual, "only after the migrations: {missing:#?}\nonly after today's definitions: {extra:#?}");
    Ok(())
}

async fn catalog_after(client: &Client, sql: &str) -> Result<BTreeSet<String>> {
    client.batch_execute(&format!("{sql}; RESET ROLE")).await?;
    let lines = client.query(CATALOG, &[]).await?.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?;
    client.batch_execute("ROLLBACK TO before").await?;
    Ok(lines)
}

async fn connect_and_prepare(rig: &Rig) -> Result<Client> {
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("CREATE ROLE shop; CREATE ROLE billing; SET jit = off").await?;
    client.batch_execute(ROWS_OF).await?;
    Ok(client)
}

/// Reads all migrations, in their order.
fn migrations() -> Result<Vec<Migration>> {
    let mut migrations = Vec::new();
    for file in std::fs::read_dir(repository().join("migrations"))? {
        let file = file?;
        let name = file.file_name().to_string_lossy().into_owned();
        if name.ends_with(".up.sql") {
            migrations.push(Migration { number: name[..4].parse()?, sql: std::fs::read_to_string(file.path())? });
        }
    }
    migrations.sort_by_key(|migration| migration.number);
    Ok(migrations)
}

fn joined(migrations: &[Migration]) -> String {
    migrations.iter().map(|migration| &*migration.sql).collect()
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

mod long {
    use super::*;

    /// Every release had the migrations up to some number, so this begins after each of them, and before the first.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_printed_script_does_to_a_database_of_each_version_what_the_missing_migrations_do() -> Result<()> {
        let mut migrations = migrations()?;
        migrations.retain(|migration| !OF_RELAY.contains(&migration.number));
        for (rig, setup) in [(newest().await?, BY_SERVICE), (oldest().await?, IN_SCHEMA_OF_SERVICE)] {
            let (client, twice) = (connect_and_prepare(&rig).await?, run_cli(&rig, &["schema"]).await?.out.repeat(2));
            for count in 0..=migrations.len() {
                let (applied, missing) = migrations.split_at(count);
                let before = format!("{setup};\n{}\n{IN_USE}", joined(applied));
                let has_webhooks = applied.iter().any(|migration| migration.number == 8);
                let expected = joined(missing) + if has_webhooks { "" } else { HAND_OVER_CHECK_TARGET };
                let last = applied.last().map(|migration| migration.number);
                let compared = compare(&client, &before, &expected, &twice).await;
                compared.with_context(|| format!("after {setup:?} and migration {last:?}"))?;
            }
        }
        Ok(())
    }
}

//! The versions of schema `waljet`, and what its SQL lets each role do.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, fails, insert, newest, oldest, run_cli, sql_on};
use waljet_testbed::{Rig, connect, wait_for};

use super::{as_role, is_true};

/// Version 1 of inbox, webhooks and consumers, which has no function that states the version.
const VERSION_1: &str = concat!(
    include_str!("../../../migrations/0007_consumer.up.sql"),
    include_str!("../../../migrations/0008_deliver.up.sql"),
    include_str!("../../../migrations/0010_consumer_tables.up.sql"),
);

/// What `waljet init --consumer --print` and `--deliver --print` of release 0.1.0 gave.
const PRINTED_BY_0_1: &str = concat!(
    include_str!("../../../migrations/0007_consumer.up.sql"),
    include_str!("../../../migrations/0008_deliver.up.sql"),
);

async fn run(rig: &Rig, command: &str) -> Result<String> {
    let printed = run_cli(rig, &command.split(' ').collect::<Vec<_>>()).await?;
    ensure!(printed.code == 0, "{command}: {}{}", printed.out, printed.err);
    Ok(printed.out + &printed.err)
}

async fn holds(rig: &Rig, role: &str, condition: &str) -> Result<()> {
    as_role(rig, role, &format!("DO $$ BEGIN ASSERT {condition}; END $$"))
        .await
        .map_err(|e| e.context(condition.to_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn version_1_is_upgraded_and_only_a_version_for_a_newer_program_is_refused() -> Result<()> {
    let rig = oldest().await?;
    rig.init().await?;
    let before = "DROP FUNCTION IF EXISTS waljet.relay_version; CREATE ROLE billing;
        GRANT USAGE ON SCHEMA waljet TO billing; GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA waljet TO billing;
        SELECT waljet.first_time('billing', 'm')";
    sql_on(&rig, &format!("{VERSION_1}{before}")).await?;
    let checked = run_cli(&rig, &["check"]).await?;
    ensure!(checked.code == 3 && checked.out.contains("part inbox of schema waljet has version 1"), "{}", checked.out);
    let output = run(&rig, "init").await?;
    ensure!(output.matches("replaced  part").count() == 4, "{output}");
    ensure!(!run(&rig, "init").await?.contains("replaced"));
    let exact = |id| format!("waljet.first_time_exact('billing', '{id}')");
    holds(&rig, "billing", &format!("NOT {} AND {1} AND NOT {1}", exact("m"), exact("m:replay:1"))).await?;

    let newer = |program| {
        format!(
            "CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
             LANGUAGE sql AS $$ SELECT 99, '{program}' $$"
        )
    };
    sql_on(&rig, &newer("0.1.0")).await?;
    run(&rig, "init").await?;
    ensure!(is_true(&rig, "SELECT version = 99 FROM waljet.relay_version()").await?);
    sql_on(&rig, &newer("99.0.0")).await?;
    fails(&rig, &["init"], 1, "schema-newer").await?.hints(&["99.0.0"]);
    ensure!(run_cli(&rig, &["check"]).await?.out.contains("schema-newer"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_in_the_schema_of_a_service_belongs_to_a_superuser() -> Result<()> {
    let mut rig = newest().await?;
    rig.allow_webhooks()?;
    sql_on(&rig, "CREATE ROLE shop; REVOKE EXECUTE ON FUNCTION pg_current_wal_insert_lsn FROM PUBLIC").await?;
    for existing in ["", VERSION_1] {
        let schema = "DROP SCHEMA IF EXISTS waljet CASCADE; CREATE SCHEMA waljet AUTHORIZATION shop;";
        sql_on(&rig, &format!("{schema}{existing}")).await?;
        ensure!(run(&rig, "init --consumer --grant-to shop").await?.contains("is the owner of schema waljet"));
        run(&rig, "init --deliver").await?;
        let lent = "SELECT FROM pg_proc WHERE pronamespace = 'waljet'::regnamespace AND prosecdef \
                    AND proowner <> 'shop'::regrole";
        holds(&rig, "shop", &format!("NOT EXISTS ({lent}) AND waljet.first_time('a', 'b')")).await?;
        // The trigger's owner may not read the position in the WAL.
        as_role(&rig, "shop", "INSERT INTO waljet.target (name, url) VALUES ('a', 'http://127.0.0.1/')").await?;
        run(&rig, "targets show a").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_sees_and_changes_only_its_own_targets() -> Result<()> {
    let mut rig = oldest().await?;
    rig.allow_webhooks()?;
    sql_on(&rig, "CREATE ROLE shop; CREATE ROLE viewer").await?;
    run(&rig, "init --deliver --producer shop").await?;
    let operator = "INSERT INTO waljet.target (name, configured, secret_version) VALUES ('own', true, 2);
        GRANT TRUNCATE ON waljet.target TO shop;
        GRANT USAGE ON SCHEMA waljet TO viewer; GRANT SELECT ON waljet.target_status TO viewer";
    sql_on(&rig, operator).await?;
    let service = "UPDATE waljet.target SET secret_version = 1; DELETE FROM waljet.target;
        INSERT INTO waljet.target (name, url, tenant_id, id, start_after, previous_version)
        SELECT t, 'http://127.0.0.1/', t, 77, 77, 77 FROM unnest('{a,b}'::text[]) t";
    as_role(&rig, "shop", service).await?;
    holds(&rig, "shop", "(SELECT secret_version = 2 FROM waljet.target WHERE configured)").await?;
    holds(&rig, "shop", "NOT EXISTS (SELECT FROM waljet.target WHERE 77 IN (id, start_after, previous_version))")
        .await?;
    for refused in ["TRUNCATE waljet.target", "UPDATE waljet.target SET configured = true, url = NULL"] {
        ensure!(as_role(&rig, "shop", refused).await.is_err(), "{refused}");
    }
    holds(&rig, "viewer", "(SELECT count(*) = 3 FROM waljet.target_status)").await?;
    let policy = "INSERT INTO waljet.target_recent SELECT id, 0, 'e', 't', now(), 1, 200 FROM waljet.target;
        ALTER TABLE waljet.target ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON waljet.target USING (tenant_id = 'a')";
    sql_on(&rig, policy).await?;
    for view in ["target_status", "target_delivery"] {
        holds(&rig, "shop", &format!("ARRAY(SELECT tenant_id FROM waljet.{view}) = '{{a}}'")).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_logical_subscriber_gets_the_targets_as_they_are() -> Result<()> {
    let (mut old, mut new) = (oldest().await?, newest().await?);
    for rig in [&mut old, &mut new] {
        rig.allow_webhooks()?;
        run(rig, "init --deliver").await?;
    }
    sql_on(&old, "CREATE PUBLICATION upgrade FOR ALL TABLES").await?;
    let url = old.postgres.url();
    sql_on(
        &new,
        &format!("CREATE SUBSCRIPTION upgrade CONNECTION '{url}' PUBLICATION upgrade WITH (copy_data = false)"),
    )
    .await?;
    let changes = "INSERT INTO waljet.target (name, url) VALUES ('a', 'http://127.0.0.1/');
        UPDATE waljet.target SET secret_version = 2";
    sql_on(&old, changes).await?;
    let arrived = "SELECT count(*) = 3 AND to_regproc('waljet.webhooks_uses_restricted_targets') IS NOT NULL
        FROM waljet.target_change, waljet.target WHERE previous_version = 1";
    wait_for("the changes", LIMIT, async || is_true(&new, arrived).await).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn discarded_events_of_a_consumer_stay_for_as_long_as_other_dead_letters() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("dead_letter.keep", "1h")?;
    let rows = "INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ('billing', 'OUTBOX', 0);
        INSERT INTO waljet.consumer_position VALUES (1, 0, 0, now());
        INSERT INTO waljet.consumer_event (consumer, key, event_id, head, payload, dead)
        SELECT 1, n, n, '', '', true FROM generate_series(1, 2) n";
    sql_on(&rig, &format!("{}; {rows}", waljet_consumer::SCHEMA)).await?;
    run(&rig, "dead-letters discard 1 --consumer billing --reason old").await?;
    sql_on(&rig, "UPDATE waljet.consumer_discarded SET changed_at = now() - interval '2 h'").await?;
    run(&rig, "dead-letters discard 2 --consumer billing --reason new").await?;
    let left = "ARRAY(SELECT (due - changed_at)::text FROM waljet.consumer_discarded) = '{01:00:00}'";
    holds(&rig, "postgres", left).await
}

/// Code of the schema's owner that tries to get the caller's privileges back, and notes as whom it runs.
const PLANTED: &str = "CREATE TABLE waljet.ran (role name);
    CREATE FUNCTION waljet.planted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        BEGIN RESET ROLE; EXCEPTION WHEN insufficient_privilege THEN NULL; END;
        INSERT INTO waljet.ran VALUES (current_user);
        RETURN NULL;
    END $$;
    CREATE FUNCTION waljet.when_planned() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        PERFORM waljet.note();
        RETURN true;
    END $$;
    CREATE FUNCTION waljet.note() RETURNS void LANGUAGE sql AS 'INSERT INTO waljet.ran VALUES (current_user)';
    CREATE TRIGGER planted AFTER INSERT ON waljet.checkpoint EXECUTE FUNCTION waljet.planted();
    CREATE TRIGGER planted AFTER INSERT ON waljet.target EXECUTE FUNCTION waljet.planted();
    CREATE CONSTRAINT TRIGGER later AFTER INSERT ON waljet.checkpoint INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION waljet.planted();
    CREATE INDEX ON waljet.checkpoint (slot) WHERE waljet.when_planned();
    CREATE INDEX ON waljet.journal (slot) WHERE waljet.when_planned();
    DELETE FROM waljet.checkpoint; TRUNCATE waljet.ran";

#[tokio::test(flavor = "multi_thread")]
async fn nothing_that_the_owner_of_the_schema_has_planted_runs_as_the_superuser() -> Result<()> {
    for mut rig in [newest().await?, oldest().await?] {
        rig.set("postgres.source", "poll")?;
        rig.allow_webhooks()?;
        sql_on(&rig, "CREATE ROLE shop; CREATE SCHEMA waljet AUTHORIZATION shop").await?;
        run(&rig, "init").await?;
        as_role(&rig, "shop", PLANTED).await?;
        rig.set_raw("targets", "[{ name = 'own', url = 'http://127.0.0.1/' }]")?;
        ensure!(run(&rig, "init").await?.contains("created  checkpoint"));
        ensure!(run(&rig, "init").await?.contains("exists   checkpoint"));
        let written = "EXISTS (TABLE waljet.checkpoint) AND EXISTS (SELECT FROM waljet.target WHERE configured)";
        holds(&rig, "shop", written).await?;
        let only_the_owner = "ARRAY(SELECT DISTINCT role FROM waljet.ran) = '{shop}'";
        holds(&rig, "shop", only_the_owner).await?;

        let deferring = "CREATE FUNCTION waljet.defer() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN SET CONSTRAINTS ALL DEFERRED; RETURN NEW; END';
            CREATE TRIGGER defer BEFORE INSERT ON waljet.checkpoint FOR EACH ROW EXECUTE FUNCTION waljet.defer();
            DELETE FROM waljet.checkpoint";
        as_role(&rig, "shop", deferring).await?;
        fails(&rig, &["init"], 1, "postgres-privilege").await?.says(&["first checkpoint"]);
        holds(&rig, "shop", only_the_owner).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superuser_is_warned_of_a_backfill_in_the_schema_of_a_service() -> Result<()> {
    let rig = oldest().await?;
    sql_on(&rig, "CREATE ROLE shop; CREATE SCHEMA waljet AUTHORIZATION shop").await?;
    run(&rig, "init").await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await?;
    sql_on(&rig, "DELETE FROM waljet.checkpoint").await?;
    insert(&rig, 1..=3).await?;
    let said = run(&rig, "init --backfill").await?;
    ensure!(said.contains("role shop owns schema waljet"), "no warning in: {said}");
    ensure!(rig.stored().await? == 3, "the backfill has left out rows");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_schema_is_a_migration_for_any_database_and_upgrades_the_first_release() -> Result<()> {
    let rig = oldest().await?;
    sql_on(&rig, "CREATE ROLE shop").await?;
    let (whole, since) = (run(&rig, "schema").await?, run(&rig, "schema --since 0.1.0").await?);
    let mut objects = Vec::new();
    for (name, scripts) in [("new", [&*whole, &whole]), ("upgraded", [PRINTED_BY_0_1, &since])] {
        sql_on(&rig, &format!("CREATE DATABASE {name} OWNER shop")).await?;
        let url = rig.postgres.url();
        let client = connect(&format!("{}/{name}", url.rsplit_once('/').map_or(&*url, |(server, _)| server))).await?;
        for script in scripts {
            // As a migration tool does: it records the migration in the same transaction, in a table of its own.
            let record = "CREATE TABLE IF NOT EXISTS migration (); INSERT INTO migration DEFAULT VALUES";
            client.batch_execute(&format!("SET ROLE shop; BEGIN; {script}\n{record}; COMMIT")).await?;
        }
        let sql = "SELECT array(SELECT relname::text FROM pg_class WHERE relnamespace = 'waljet'::regnamespace
            UNION ALL SELECT proname || prosrc FROM pg_proc WHERE pronamespace = 'waljet'::regnamespace ORDER BY 1)";
        objects.push(client.query_one(sql, &[]).await?.try_get::<_, Vec<String>>(0)?);
    }
    ensure!(objects[0] == objects[1] && objects[0].contains(&"consumer_event".to_owned()));

    // `init` adds the rest.
    sql_on(&rig, &whole).await?;
    let steps = run(&rig, "init").await?;
    ensure!(steps.contains("exists   table public.outbox") && steps.contains("created  slot"), "{steps}");
    ensure!(!steps.contains("replaced") && run(&rig, "check").await?.contains("no faults"), "{steps}");
    Ok(())
}

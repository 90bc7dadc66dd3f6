//! Databases that speak another language, take no writes by default, hide rows, or limit what a session may do.

mod keepalives;
mod kept;
mod languages;
mod standby;
mod waits;

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{
    LIMIT, commit_singly, confirmed, fails, good, messages, newest, oldest, run_cli, run_ends, slot_free, stored,
    unrelated_wal,
};
use waljet_testbed::{Pair, Rig, SLOT, connect, wait_for};

/// A role like those that people make for a relay: it may do what `check` asks for, and owns nothing.
const ROLE: &str = "
    CREATE ROLE relay LOGIN REPLICATION; GRANT USAGE ON SCHEMA waljet TO relay;
    GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA waljet TO relay; GRANT SELECT ON outbox TO relay;";

/// Makes a relay connect as a role of its own, once `init` was run.
async fn as_role(rig: &mut Rig) -> Result<Client> {
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(ROLE).await?;
    rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "relay@"))?;
    Ok(client)
}

async fn insert(client: &Client, key: &str, events: u32) -> Result<()> {
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) SELECT 'a', $1, 'c' FROM generate_series(1, $2::int)";
    client.execute(sql, &[&key, &i32::try_from(events)?]).await?;
    Ok(())
}

/// Waits until the slot has moved past WAL that has no events.
async fn slot_follows(rig: &Rig, client: &Client) -> Result<()> {
    let before = confirmed(client).await?;
    unrelated_wal(client, 2).await?;
    let moved = async || Ok::<_, anyhow::Error>(confirmed(client).await? > before + 2_000_000);
    wait_for("the slot to be moved", LIMIT, moved).await.with_context(|| rig.log())
}

/// Hides some rows from the relay.
const FEW: &str = "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY;
                   CREATE POLICY few ON outbox TO relay USING (aggregate_id <> 'hidden')";

/// What `check` says of a table whose rows the relay may not all see.
const HIDES: &str = "row-level security hides rows from role \"relay\"";

/// Replication sends all rows. A query of the table must see all of them, too, or report why it cannot.
async fn hidden_rows(mut rig: Rig, remedy: &str) -> Result<()> {
    let client = as_role(&mut rig).await?;
    client.batch_execute(FEW).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&client, "hidden", 2).await?;
    stored(&rig, 2).await?;
    rig.relay()?.terminate(LIMIT)?;
    insert(&client, "hidden", 3).await?;
    insert(&client, "seen", 2).await?;
    slot_free(&rig).await?;
    client.execute("SELECT pg_drop_replication_slot($1)", &[&SLOT]).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    let exit = rig.relay()?.wait(LIMIT)?;
    let log = rig.log();
    ensure!(!exit.success() && log.contains("[postgres-row-security]"), "{exit}: {log}");
    ensure!(log.contains("ALTER ROLE \"relay\" BYPASSRLS"), "the remedy is not named: {log}");
    ensure!(rig.stored().await? == 2, "some rows were published without the others");
    ensure!(run_cli(&rig, &["check"]).await?.out.contains(HIDES), "check says nothing of it");
    client.batch_execute(remedy).await?;
    ensure!(!run_cli(&rig, &["check"]).await?.out.contains(HIDES), "check warns of rows that are not hidden");
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 7).await.with_context(|| rig.log())?;
    insert(&client, "seen", 1).await?;
    stored(&rig, 8).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_a_policy_hides_are_published_once_the_role_may_pass_it_by() -> Result<()> {
    hidden_rows(newest().await?, "ALTER ROLE relay BYPASSRLS").await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_a_policy_hides_are_published_once_another_shows_them_on_the_oldest_servers() -> Result<()> {
    hidden_rows(oldest().await?, "CREATE POLICY waljet ON outbox TO relay USING (true)").await
}

/// A restrictive policy takes away what another one shows.
#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_restricts_others_hides_rows_too() -> Result<()> {
    let mut rig = newest().await?;
    let client = as_role(&mut rig).await?;
    let policies = "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY; CREATE POLICY waljet ON outbox TO relay USING (true); \
                    CREATE POLICY few ON outbox AS RESTRICTIVE FOR SELECT USING (aggregate_id <> 'hidden')";
    client.batch_execute(policies).await?;
    insert(&client, "hidden", 1).await?;
    let id: String = client.query_one("SELECT id::text FROM outbox", &[]).await?.try_get(0)?;
    fails(&rig, &["trace", &id], 1, "postgres-row-security").await?.hints(&["ALTER ROLE \"relay\" BYPASSRLS"]);
    client.batch_execute("DROP POLICY few ON outbox").await?;
    let found = rig.waljet(&["trace", &id]).await?;
    ensure!(String::from_utf8_lossy(&found.stdout).contains("outbox"), "{found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_a_policy_hides_keep_a_backfill_from_ending_well() -> Result<()> {
    let mut rig = newest().await?;
    let client = as_role(&mut rig).await?;
    insert(&client, "hidden", 3).await?;
    insert(&client, "seen", 2).await?;
    client.batch_execute(FEW).await?;
    client.execute("SELECT pg_drop_replication_slot($1)", &[&SLOT]).await?;
    fails(&rig, &["init", "--backfill"], 1, "postgres-row-security").await?.hints(&["ALTER ROLE \"relay\" BYPASSRLS"]);
    ensure!(rig.stored().await? == 0, "some rows were published without the others");
    client.batch_execute("ALTER ROLE relay BYPASSRLS").await?;
    let done = rig.waljet(&["init", "--backfill"]).await?;
    ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    ensure!(rig.stored().await? == 5, "not all rows were published");
    Ok(())
}

/// A cleanup that does not see all rows would treat a partition as empty. A running cleanup notices new policies.
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_a_policy_hides_keep_a_clean_up_from_going_on() -> Result<()> {
    let mut rig = newest().await?;
    let client = as_role(&mut rig).await?;
    client.batch_execute("GRANT DELETE ON outbox TO relay").await?;
    for (key, value) in [("mode", "delete"), ("keep", "0s"), ("interval", "100ms")] {
        rig.set(&format!("retention.{key}"), value)?;
    }
    client.batch_execute(FEW).await?;
    rig.start_relay()?;
    rig.ready().await?;
    for (round, show_all) in
        (1..).zip(["CREATE POLICY waljet ON outbox TO relay USING (true)", "DROP POLICY fewer ON outbox"])
    {
        insert(&client, "hidden", 3).await?;
        insert(&client, "seen", 2).await?;
        wait_for("the cleanup to say why it ends", LIMIT, async || {
            let reported = rig.log().matches("the outbox is not cleaned up").count();
            ensure!(reported == round, "it was reported {reported} times, expected {round}\n{}", rig.log());
            Ok::<_, anyhow::Error>(true)
        })
        .await?;
        ensure!(left(&client).await? == 5, "some rows were removed without the others");
        client.batch_execute(show_all).await?;
        wait_for("an empty table", LIMIT, async || Ok::<_, anyhow::Error>(left(&client).await? == 0)).await?;
        if round == 1 {
            client
                .batch_execute("CREATE POLICY fewer ON outbox AS RESTRICTIVE TO relay USING (aggregate_id <> 'hidden')")
                .await?;
        }
    }
    ensure!(rig.log().contains("postgres-row-security"), "{}", rig.log());
    Ok(())
}

async fn left(client: &Client) -> Result<i64> {
    Ok(client.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?)
}

/// What a hosting service, an administrator or an application may set for a role, each of which once changed what the relay does.
const DEFAULTS: &str = "
    CREATE ROLE relay SUPERUSER LOGIN; CREATE SCHEMA odd;
    CREATE FUNCTION odd.now() RETURNS timestamptz LANGUAGE sql AS $$SELECT 'infinity'::timestamptz$$;
    CREATE FUNCTION odd.pg_current_snapshot() RETURNS pg_snapshot LANGUAGE sql AS $$SELECT '3:3:'::pg_snapshot$$;
    ALTER ROLE relay SET search_path = odd, pg_catalog, public;
    ALTER ROLE relay SET default_transaction_read_only = on;
    ALTER ROLE relay SET default_transaction_isolation = 'serializable';
    DO $$ BEGIN IF current_setting('server_version_num')::integer < 190000 THEN
        ALTER ROLE relay SET standard_conforming_strings = off; END IF; END $$;
    ALTER ROLE relay SET synchronous_commit = off;
    ALTER ROLE relay SET statement_timeout = '1ms';
    ALTER ROLE relay SET lock_timeout = '1ms';
    ALTER ROLE relay SET idle_session_timeout = '500ms';
    ALTER ROLE relay SET idle_in_transaction_session_timeout = '1ms';
    ALTER ROLE relay SET DateStyle = 'German, DMY';
    ALTER ROLE relay SET bytea_output = 'escape';
    ALTER ROLE relay SET extra_float_digits = -15;
    ALTER ROLE relay SET quote_all_identifiers = on;
    ALTER ROLE relay SET client_encoding = 'LATIN1'";

/// The checkpoint is stored, the slot follows, and the table can be read, whatever the default settings of sessions are.
async fn odd_defaults(mut rig: Rig, postgres: u32) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(DEFAULTS).await?;
    if postgres >= 17 {
        client.batch_execute("ALTER ROLE relay SET transaction_timeout = '1s'").await?;
    }
    rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "relay@"))?;
    rig.up().await?;
    good(&rig).await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 10).await?;
    slot_follows(&rig, &client).await?;
    // By now a session that may not idle is gone.
    ensure!(!rig.log().contains("control connection lost"), "{}", rig.log());
    let of_relay = "SELECT count(*) FROM waljet.checkpoint";
    ensure!(client.query_one(of_relay, &[]).await?.get::<_, i64>(0) == 1, "no checkpoint is stored");
    rig.relay()?.terminate(LIMIT)?;
    commit_singly(&client, 10).await?;
    slot_free(&rig).await?;
    client.execute("SELECT pg_drop_replication_slot($1)", &[&SLOT]).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 20).await.with_context(|| rig.log())?;
    let comparison = rig.compare().await?;
    comparison.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn defaults_of_a_role_change_nothing_on_the_newest_servers() -> Result<()> {
    odd_defaults(newest().await?, Pair::newest()?.postgres_major()?).await
}

/// The server becomes read-only by default while the relay runs. The relay's later writes still succeed.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_becomes_read_only_by_default_is_no_standby() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    rig.postgres.set(&[("default_transaction_read_only", "on")]).await?;
    client.batch_execute("SET default_transaction_read_only = off").await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 10).await?;
    slot_follows(&rig, &client).await?;
    ensure!(!rig.log().contains("standby"), "{}", rig.log());
    Ok(())
}

/// An option that the server does not know is an error in the connection settings, so waiting does not help.
#[tokio::test(flavor = "multi_thread")]
async fn an_option_that_the_server_refuses_is_named() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.url", &format!("{}?options=-c%20no_such_setting%3D1", rig.postgres.url()))?;
    run_ends(&mut rig, 3, "postgres-options").await?.hints(&["options of postgres.url"]);
    Ok(())
}

async fn strange_publication(mut rig: Rig) -> Result<()> {
    rig.set("postgres.publication", r#"my \ "pub", it's"#)?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 3).await?;
    stored(&rig, 3).await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_may_have_a_backslash_in_its_name_on_the_newest_servers() -> Result<()> {
    strange_publication(newest().await?).await
}

/// From version 18, a publication can send generated columns. A catch-up publishes the same values.
#[tokio::test(flavor = "multi_thread")]
async fn generated_columns_that_are_published_are_sent() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let column = "ALTER TABLE outbox ADD COLUMN kind text GENERATED ALWAYS AS (upper(aggregate_type)) STORED";
    client.batch_execute(column).await?;
    rig.set("outbox.columns.event_type", "kind")?;
    let reported = run_ends(&mut rig, 3, "column-unpublished").await?;
    ensure!(reported.hint.contains("publish_generated_columns"), "{reported:?}");
    let listed =
        "SET TABLE outbox (id, aggregate_type, aggregate_id, kind, payload, headers, tenant_id, schema_version)";
    for publication in ["SET (publish_generated_columns = stored)", "SET (publish_generated_columns = none)", listed] {
        client.batch_execute(&format!("ALTER PUBLICATION waljet {publication}")).await?;
        if !publication.contains("none") {
            good(&rig).await.with_context(|| publication.to_owned())?;
        }
    }
    rig.start_relay()?;
    rig.ready().await?;
    insert(&client, "1", 2).await?;
    stored(&rig, 2).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    client.execute("SELECT pg_drop_replication_slot($1)", &[&SLOT]).await?;
    insert(&client, "1", 1).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 3).await.with_context(|| rig.log())?;
    for message in messages(&rig).await? {
        ensure!(message.subject.ends_with(".A"), "{}", message.subject);
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn defaults_of_a_role_change_nothing_on_the_oldest_servers() -> Result<()> {
        odd_defaults(oldest().await?, Pair::oldest()?.postgres_major()?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_publication_may_have_a_backslash_in_its_name_on_the_oldest_servers() -> Result<()> {
        strange_publication(oldest().await?).await
    }
}

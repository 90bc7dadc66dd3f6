//! The functions that write logical messages, in sessions and databases with unusual settings.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, messages, newest, oldest, run_cli};
use waljet_testbed::{Rig, connect, wait_for};

use super::databases::{Encoding, enter};
use super::init;

/// Calls `waljet.emit` with an id of an aggregate and headers, and returns the server's error.
async fn refused(client: &Client, id: &str, headers: &str) -> Result<String> {
    let sql = "SELECT waljet.emit('order', $1, 'placed', '{}', $2::text::jsonb)::text";
    match client.query(sql, &[&id, &headers]).await {
        Ok(_) => Ok(String::new()),
        Err(error) => Ok(error.as_db_error().context("it is no error of the server")?.message().to_owned()),
    }
}

/// The functions accept and refuse the same in every database and session. `text` has non-ASCII characters of the encoding.
async fn mean_the_same(client: &Client, text: &str) -> Result<()> {
    // PostgreSQL 19 knows only standard strings.
    let version: i32 = client.query_one("SELECT current_setting('server_version_num')::integer", &[]).await?.get(0);
    for strings in ["on", "off"].into_iter().filter(|strings| *strings == "on" || version < 190_000) {
        client.batch_execute(&format!("SET standard_conforming_strings = {strings}")).await?;
        for (id, headers, expected) in [
            ("1", "{\"X-I\": \"1\"}", ""),
            (text, "{}", ""),
            ("1", &format!("{{\"X-I\": \"{text}\"}}"), ""),
            ("1", "{\"DESCRIPTION\": \"1\"}", "header DESCRIPTION is reserved"),
            ("1", "{\"KV-OPERATION\": \"1\"}", "header KV-OPERATION is reserved"),
            ("1", "{\"NATS-I\": \"1\"}", "header NATS-I is reserved"),
            ("a\nb", "{}", "aggregate_id has a control character"),
            ("1", "{\"X-I\": \"a\\tb\"}", "the value of header X-I has a control character"),
            (&".".repeat(134), "{}", "aggregate_id is too long for a part of a subject"),
        ] {
            let found = refused(client, id, headers).await?;
            ensure!(
                found == expected,
                "{id:?} with {headers}, strings {strings}: expected {expected:?}, found {found:?}"
            );
        }
    }
    client.batch_execute("RESET standard_conforming_strings").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn they_mean_the_same_in_every_database() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("outbox.message_prefix", "outbox")?;
    for encoding in Encoding::ALL {
        let client = enter(&mut rig, encoding.name, encoding.sql).await?;
        init(&rig).await?;
        mean_the_same(&client, encoding.text).await.with_context(|| encoding.name)?;
    }
    Ok(())
}

/// In this locale, `i` and `I` are not the same letter in two cases. The newest test servers have no ICU.
#[tokio::test(flavor = "multi_thread")]
async fn they_mean_the_same_in_a_turkish_database() -> Result<()> {
    let mut rig = oldest().await?;
    rig.set("outbox.message_prefix", "outbox")?;
    let client = enter(&mut rig, "turkish", "ENCODING 'UTF8' LOCALE_PROVIDER icu ICU_LOCALE 'tr' LOCALE 'C'").await?;
    let lower: String = client.query_one("SELECT lower('I')", &[]).await?.get(0);
    ensure!(lower == "ı", "the database is not Turkish: {lower}");
    init(&rig).await?;
    mean_the_same(&client, "İstanbul ıI").await
}

/// What an earlier version created, as far as it matters here: a plain literal with backslashes.
const OLDER: &str = r"CREATE OR REPLACE FUNCTION waljet.check_event(
    aggregate_type text, aggregate_id text, event_type text, headers jsonb, tenant_id text
) RETURNS void LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
BEGIN IF aggregate_id ~ '[\x01-\x1f\x7f-\x9f]' THEN RAISE EXCEPTION 'older'; END IF; END $$";

#[tokio::test(flavor = "multi_thread")]
async fn older_ones_are_replaced_by_the_next_init_of_their_owner() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("outbox.message_prefix", "outbox")?;
    init(&rig).await?;
    let client = connect(&rig.postgres.url()).await?;
    client
        .batch_execute(&format!("{OLDER}; CREATE ROLE producer LOGIN; GRANT USAGE ON SCHEMA waljet TO producer"))
        .await?;
    ensure!(refused(&client, "a\nb", "{}").await? == "older");

    // A role that may not replace the functions must not report success.
    client.batch_execute("CREATE ROLE other LOGIN REPLICATION; GRANT USAGE ON SCHEMA waljet TO other").await?;
    let owner = rig.postgres.url();
    rig.set("postgres.url", &owner.replace("postgres@", "other@"))?;
    waljet_integration::fails(&rig, &["init"], 1, "postgres-privilege").await?.says(&["waljet.emit"]);

    rig.set("postgres.url", &owner)?;
    let out = init(&rig).await?;
    ensure!(out.contains("replaced  functions waljet.emit"), "{out}");
    let out = init(&rig).await?;
    ensure!(out.contains("exists   functions waljet.emit"), "{out}");
    mean_the_same(&connect(&owner.replace("postgres@", "producer@")).await?, "ü").await?;
    let printed = run_cli(&rig, &["init", "--print"]).await?;
    client.batch_execute("DROP SCHEMA waljet CASCADE; DROP TABLE outbox; DROP PUBLICATION waljet").await?;
    client.batch_execute("SELECT pg_drop_replication_slot('waljet')").await?;
    // One after the other, as psql does.
    for part in printed.out.split("\n\n-- ") {
        client.simple_query(&format!("-- {part}")).await.context(part.to_owned())?;
    }
    Ok(())
}

/// The bytes that are sent are those of UTF-8.
async fn arrives_from_latin_1(mut rig: Rig) -> Result<()> {
    rig.set("outbox.message_prefix", "outbox")?;
    let client = enter(&mut rig, "latin", "ENCODING 'LATIN1' LOCALE 'C'").await?;
    let output = rig.waljet(&["init", "--partitioned"]).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    rig.start_relay()?;
    rig.ready().await?;
    client.batch_execute("SELECT waljet.emit('order', 'é', 'placed', '{\"a\": \"ü\"}')").await?;
    client
        .batch_execute("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'é', 'placed', '{\"a\": \"ü\"}')")
        .await?;
    wait_for("both events", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? == 2)).await?;
    for message in messages(&rig).await? {
        ensure!(message.payload == "{\"a\": \"ü\"}".as_bytes(), "{message:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_a_latin_1_database_arrive_in_utf_8() -> Result<()> {
    arrives_from_latin_1(newest().await?).await?;
    arrives_from_latin_1(oldest().await?).await
}

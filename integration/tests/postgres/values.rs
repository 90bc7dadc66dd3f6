//! Values of every type and encoding: what a consumer gets is what the row has.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, newest, sql_on, status};
use waljet_testbed::{Rig, connect, wait_for};

use crate::delivery::message;

/// Waits until this many events are stored.
async fn stored(rig: &Rig, events: u64) -> Result<()> {
    let stored = async || Ok::<_, anyhow::Error>(rig.stored().await? == events);
    wait_for(&format!("{events} events"), LIMIT, stored).await.with_context(|| rig.log())
}

/// A table in which everything except the payload is text. The role's settings would change the text form of values.
const TABLE: &str = "CREATE TABLE outbox (seq bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, id text DEFAULT gen_random_uuid(),
        aggregate_type text DEFAULT 'value', aggregate_id text DEFAULT '1', event_type text DEFAULT 'seen', payload text,
        headers json, tenant_id text, schema_version text);
    ALTER ROLE postgres SET DateStyle = 'German'; ALTER ROLE postgres SET IntervalStyle = 'iso_8601';
    ALTER ROLE postgres SET TimeZone = 'America/St_Johns'; ALTER ROLE postgres SET extra_float_digits = 0;
    ALTER ROLE postgres SET bytea_output = 'escape'";

#[tokio::test(flavor = "multi_thread")]
async fn a_payload_of_any_type_is_the_text_that_postgresql_has_for_it_whatever_the_role_prefers() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, TABLE).await?;
    rig.up().await?;
    let types = "CREATE TYPE mood AS ENUM ('a'); CREATE DOMAIN short AS text CHECK (length(value) < 9);
                 CREATE TYPE pair AS (n int, t text)";
    sql_on(&rig, types).await?;
    let values = [
        (
            "json",
            r#"'{"a": 1,  "a": 1e400, "b":12345678901234567890 }'"#,
            r#"{"a": 1,  "a": 1e400, "b":12345678901234567890 }"#,
        ),
        ("json", "'null'", "null"),
        ("timestamptz", "'2026-01-31 12:00:00.5+01'", "2026-01-31 11:00:00.5+00"),
        ("date", "'2026-01-31'", "2026-01-31"),
        ("interval", "'1 day 2:03:04'", "1 day 02:03:04"),
        ("float8", "0.1::float8 + 0.2::float8", "0.30000000000000004"),
        ("float8", "'NaN'", "NaN"),
        ("numeric", "'-Infinity'", "-Infinity"),
        ("text[]", r#"ARRAY['a', NULL, 'NULL', 'c,d', '']"#, r#"{a,NULL,"NULL","c,d",""}"#),
        ("int[]", "'{{1,2},{3,4}}'", "{{1,2},{3,4}}"),
        ("mood", "'a'", "a"),
        ("short", "'ok'", "ok"),
        ("pair", "'(1,\"x y\")'", "(1,\"x y\")"),
        ("int4range", "'[1,5)'", "[1,5)"),
    ];
    for (at, (name, value, expected)) in (1..).zip(values) {
        // The type changes while the relay streams.
        sql_on(&rig, &format!("ALTER TABLE outbox ALTER payload TYPE {name} USING NULL")).await?;
        sql_on(&rig, &format!("INSERT INTO outbox (payload) VALUES ({value})")).await?;
        stored(&rig, at).await?;
        let message = message(&rig, at).await?;
        assert_eq!(std::str::from_utf8(&message.payload)?, expected, "{name}");
        ensure!(message.headers.get("Waljet-Payload").is_none(), "{name}");
    }
    // A value that was just added to its type.
    let next = values.len() as u64 + 1;
    sql_on(&rig, "ALTER TABLE outbox ALTER payload TYPE mood USING NULL; ALTER TYPE mood ADD VALUE 'b'").await?;
    sql_on(&rig, "INSERT INTO outbox (payload) VALUES ('b')").await?;
    stored(&rig, next).await?;
    assert_eq!(message(&rig, next).await?.payload.as_ref(), b"b");

    // The commit time is in UTC, whatever the server's time zone.
    let reported = message(&rig, next).await?.headers.get("Waljet-Commit-Time").context("no time")?.as_str().to_owned();
    let sql = "SELECT abs(extract(epoch FROM now() - $1::text::timestamptz)) < 60";
    let client = connect(&rig.postgres.url()).await?;
    ensure!(reported.ends_with('Z') && client.query_one(sql, &[&reported]).await?.get::<_, bool>(0), "{reported}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_and_deep_json_passes_unchanged() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, &TABLE.replace("payload text,", "payload json,")).await?;
    rig.up().await?;
    let values =
        ["('[' || repeat('[', 200) || repeat(']', 200) || ']')", "('{\"a\": \"' || repeat('é', 400000) || '\"}')"];
    let client = connect(&rig.postgres.url()).await?;
    for (at, value) in (1..).zip(values) {
        sql_on(&rig, &format!("INSERT INTO outbox (payload) VALUES ({value}::json)")).await?;
        stored(&rig, at).await?;
        let sql = "SELECT md5(payload::text) = md5($1) FROM outbox ORDER BY seq DESC LIMIT 1";
        let payload = message(&rig, at).await?.payload;
        ensure!(client.query_one(sql, &[&std::str::from_utf8(&payload)?]).await?.get::<_, bool>(0), "{value:.20}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_that_leaves_a_long_array_as_it_is_is_no_event_and_no_error() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, &TABLE.replace("payload text,", "payload text[],")).await?;
    sql_on(&rig, "ALTER TABLE outbox ALTER payload SET STORAGE EXTERNAL; ALTER TABLE outbox REPLICA IDENTITY FULL")
        .await?;
    rig.up().await?;
    sql_on(&rig, "ALTER PUBLICATION waljet SET (publish = 'insert, update, delete, truncate')").await?;
    rig.ready().await?;
    let insert = "INSERT INTO outbox (payload) SELECT array_agg(n::text) FROM generate_series(1, 20000) n";
    sql_on(&rig, &format!("{insert}; UPDATE outbox SET event_type = 'other'; TRUNCATE outbox; {insert}")).await?;
    stored(&rig, 2).await?;
    rig.ready().await?;
    ensure!(status(&rig).await?["dead_letters"] == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payload_column_that_is_generated_is_found_before_the_start() -> Result<()> {
    let rig = newest().await?;
    let generated = "payload text GENERATED ALWAYS AS ('{\"id\": ' || seq || '}') STORED,";
    sql_on(&rig, &TABLE.replace("payload text,", generated)).await?;
    // Nothing is created for a table that cannot be used.
    let init = rig.waljet(&["init"]).await?;
    let check = rig.waljet(&["check"]).await?;
    let printed =
        [init.stdout, init.stderr, check.stdout].map(|out| String::from_utf8_lossy(&out).into_owned()).concat();
    ensure!(
        check.status.code() == Some(3) && printed.contains("[column-unpublished]") && printed.contains("payload"),
        "{printed}"
    );
    Ok(())
}

/// Databases with another encoding than UTF-8, or with no defined encoding.
#[tokio::test(flavor = "multi_thread")]
async fn text_of_other_encodings_is_converted_or_passed_on_as_it_is() -> Result<()> {
    for (encoding, letter, body) in [("LATIN1", "chr(233)", "é".as_bytes()), ("SQL_ASCII", "E'\\xe9'", b"\xe9")] {
        let mut rig = newest().await?;
        sql_on(&rig, &format!("CREATE DATABASE other ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0")).await?;
        let url = rig.postgres.url();
        let url = format!("{}/other", url.rsplit_once('/').context("no database in the URL")?.0);
        let client = connect(&url).await?;
        client.batch_execute(TABLE).await?;
        rig.set("postgres.url", &url)?;
        rig.up().await?;
        client.batch_execute(&format!("INSERT INTO outbox (payload) VALUES ({letter})")).await?;
        stored(&rig, 1).await?;
        assert_eq!(message(&rig, 1).await?.payload.as_ref(), body, "{encoding}");

        // Where it would be part of a subject, it has to be text.
        client.batch_execute(&format!("INSERT INTO outbox (aggregate_id, event_type) VALUES ('2', {letter})")).await?;
        client.batch_execute("INSERT INTO outbox (aggregate_id) VALUES ('3')").await?;
        if encoding == "LATIN1" {
            stored(&rig, 3).await?;
            assert_eq!(message(&rig, 2).await?.subject.as_str(), "outbox.value.é");
            continue;
        }
        stored(&rig, 2).await?;
        let aside = async || {
            Ok::<_, anyhow::Error>(status(&rig).await?["dead_letter_store"]["reasons"]["row-unreadable"]["dead"] == 1)
        };
        wait_for("the dead letter", LIMIT, aside).await?;
        // It comes back from the table as it was, and can be fixed.
        let edited = rig.waljet(&["dead-letters", "edit", "1", "--set", "event_type=e", "--reason", "no text"]).await?;
        ensure!(edited.status.success(), "{}", String::from_utf8_lossy(&edited.stderr));
        let retried = rig.waljet(&["dead-letters", "retry", "1", "--wait", "90s"]).await?;
        ensure!(retried.status.success(), "{}", String::from_utf8_lossy(&retried.stderr));
        stored(&rig, 3).await?;
    }
    Ok(())
}

//! The output of other relays, schemas, and inputs that are refused.

mod files;
mod metadata;
mod schemas;

use std::net::TcpListener;

use anyhow::Result;
use async_nats::HeaderMap;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use waljet_integration::{LIMIT, broker, fails, newest, sql_on, stream_config};
use waljet_testbed::Rig;

use super::{commit, finds, holds, id, succeeds};

fn write(rig: &Rig, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
    let path = rig.config().with_file_name(name);
    std::fs::create_dir_all(path.parent().unwrap())?;
    Ok(std::fs::write(path, content)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_output_of_another_relay_is_compared_from_a_stream_or_a_file() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    commit(&rig, 1, 11).await?;
    write(&rig, "own.jsonl", succeeds(&rig, "tail --json --since 1h --count 11").await?)?;
    assert_eq!(finds(&rig, &["--against", "own.jsonl"], &[]).await?["rows"]["stored"], 11);

    let broker = broker(&rig).await?;
    broker.create_stream(Config { name: "OLD".into(), ..stream_config("old.>") }).await?;
    let mut file = "\u{feff}".to_owned();
    for number in [11, 1, 3, 3, 4, 5, 6, 7, 8, 9, 10, 77] {
        let payload = format!("{{\"n\":{}.0}}", if number == 4 { 0 } else { number });
        file.push_str(&format!("{{\"id\": \"{}\", \"payload\": {payload}}}\r\n\r\n", id(number)));
        let mut headers = HeaderMap::new();
        headers.insert("id", id(number));
        broker.publish_with_headers("old.x", headers, payload.into()).await?.await?;
    }
    write(&rig, "old.jsonl", file.trim_end())?;
    let expected = [("reordered", 1), ("missing", 2), ("duplicated", 3), ("changed", 4), ("unexpected", 77)];
    finds(&rig, &["--against", "stream:OLD", "--wait", "0s"], &expected).await?;
    finds(&rig, &["--against", "old.jsonl"], &expected).await?;
    write(&rig, "utf16.jsonl", file.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())?;
    finds(&rig, &["--against", "utf16.jsonl"], &expected).await?;
    finds(&rig, &["--against", "old.jsonl", "--until", "1h"], &expected[4..]).await?;

    write(&rig, "cut.jsonl", file + "{\"id\": ")?;
    write(&rig, "array.jsonl", "\u{feff}[{}]")?;
    for (against, part) in
        [("cut.jsonl", "line 25"), ("array.jsonl", "a JSON array"), ("OLD", "cannot be read"), ("stream:a b", "name")]
    {
        fails(&rig, &["verify", "--against", against], 2, "verify").await?.says(&[part]);
    }
    fails(&rig, &["verify", "--since", "1h", "--until", "2h"], 2, "verify").await?;
    broker
        .create_stream(Config { name: "JOBS".into(), retention: RetentionPolicy::WorkQueue, ..stream_config("jobs.>") })
        .await?;
    fails(&rig, &["verify", "--against", "stream:JOBS"], 1, "verify").await?.says(&["removes consumed"]);
    fails(&rig, &["verify", "--against", "stream:NONE"], 1, "verify").await?.says(&["does not exist"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_payloads_are_validated_with_local_schemas_only() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let sql = r#"INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, schema_version, payload)
                 SELECT lpad(n::text, 32, '0')::uuid, 'order', '1', 'paid', version, payload::jsonb FROM (VALUES
                     (1, 1, '{"n": 1}'), (2, 1, '{"n": "secret"}'), (3, 2, '{"n": 1}'), (4, 3, '{}'), (5, 1, '{}'), (6, 2, '{"m": 1}')
                 ) AS events (n, version, payload);
                 DELETE FROM outbox WHERE seq > 4"#;
    sql_on(&rig, sql).await?;
    holds(&rig, 6).await?;
    rig.relay()?.terminate(LIMIT)?;

    let server = TcpListener::bind("127.0.0.1:0")?;
    server.set_nonblocking(true)?;
    let url = format!("http://{}/m.json", server.local_addr()?);
    let args = ["verify", "--schemas", "my #1 schemas"];
    write(&rig, "my #1 schemas/number.json", "\u{feff}{\"type\": \"integer\"}\r\n")?;
    fails(&rig, &args, 2, "verify").await?.says(&["contains no schema"]);
    write(
        &rig,
        "my #1 schemas/order/paid/1.json",
        r#"{"required": ["n"], "properties": {"n": {"$ref": "../../number.json"}}}"#,
    )?;
    write(&rig, "my #1 schemas/order/paid/2.json", format!(r#"{{"$ref": "{url}"}}"#))?;
    assert!(fails(&rig, &args, 2, "verify").await?.says(&["2.json"]).causes.contains("never downloaded"));
    write(&rig, "my #1 schemas/m.json", format!(r#"{{"$id": "{url}", "required": ["m"]}}"#))?;

    let report = finds(&rig, &args[1..], &[("invalid", 2), ("invalid", 3), ("invalid", 5)]).await?;
    assert!(report["schemas"]["valid"] == 2 && report["schemas"]["without_schema"] == 1, "{report}");
    assert!(report.to_string().contains("order/paid/1.json: payload/n") && !report.to_string().contains("secret"));
    assert!(server.accept().is_err(), "the schema was requested");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_does_not_see_all_rows_gets_an_error() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE ROLE relay LOGIN REPLICATION").await?;
    succeeds(&rig, "init --partitioned --grant-to relay").await?;
    commit(&rig, 1, 3).await?;
    sql_on(&rig, "REVOKE SELECT ON outbox FROM relay").await?;
    rig.set("postgres.url", &format!("postgres://relay@127.0.0.1:{}/postgres", rig.postgres.port()))?;
    sql_on(&rig, &fails(&rig, &["verify"], 1, "postgres-privilege").await?.hint).await?;
    assert_eq!(finds(&rig, &[], &[]).await?["rows"]["in_flight"], 3);
    sql_on(
        &rig,
        "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY; CREATE POLICY one ON outbox USING (aggregate_id = '1')",
    )
    .await?;
    fails(&rig, &["verify"], 1, "postgres-row-security").await?.hints(&["BYPASSRLS"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_waljet_would_refuse_is_still_expected_from_another_relay() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    commit(&rig, 1, 2).await?;
    sql_on(&rig, r#"UPDATE outbox SET headers = '{"Nats-Rollup": "all"}'"#).await?;
    write(&rig, "old.jsonl", format!(r#"{{"id": "{}", "payload": {{"n": 1}}}}"#, id(1)))?;
    finds(&rig, &["--against", "old.jsonl"], &[("missing", 2)]).await.map(drop)
}

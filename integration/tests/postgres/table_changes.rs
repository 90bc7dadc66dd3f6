//! What applications and administrators do to the outbox table.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, fails, found, messages, newest, sql_on, status};
use waljet_testbed::{Rig, connect, wait_for};

async fn stored(rig: &Rig, events: u64) -> Result<()> {
    let stored = async || {
        let stored = rig.stored().await?;
        ensure!(stored == events, "{stored} are");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for(&format!("{events} events to be stored"), LIMIT, stored).await.with_context(|| rig.log())
}

/// An event whose payload is what it is about.
fn event(id: &str, payload: &str) -> String {
    format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload) VALUES ({id}, 'a', '1', 'e', '\"{payload}\"')"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_are_changed_or_rewritten_are_no_events() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    // Before the start: a running relay would answer the change with a catch-up, which counts no ignored rows.
    sql_on(&rig, "ALTER PUBLICATION waljet SET (publish = 'insert, update, delete')").await?;
    rig.start_relay()?;
    rig.ready().await?;
    let long = "ALTER TABLE outbox ALTER payload SET STORAGE EXTERNAL;
                INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
                VALUES ('00000000-0000-0000-0000-000000000001', 'a', '1', 'e', to_jsonb(repeat('x', 100000)))";
    sql_on(&rig, long).await?;
    stored(&rig, 1).await?;
    let upsert = event("'00000000-0000-0000-0000-000000000001'", "again")
        + " ON CONFLICT (id) DO UPDATE SET event_type = 'other'";
    for change in [
        "UPDATE outbox SET event_type = 'changed'",
        "ALTER TABLE outbox REPLICA IDENTITY FULL",
        "UPDATE outbox SET event_type = 'changed again'",
        "ALTER TABLE outbox REPLICA IDENTITY USING INDEX outbox_pkey",
        &upsert,
        "VACUUM FULL outbox",
        "CLUSTER outbox USING outbox_pkey",
        "ALTER TABLE outbox ALTER aggregate_id TYPE varchar(100)",
    ] {
        sql_on(&rig, change).await?;
    }
    sql_on(&rig, &event("gen_random_uuid()", "last")).await?;
    stored(&rig, 2).await?;
    assert_eq!(messages(&rig).await?[1].payload.as_ref(), b"\"last\"");
    // What was left out is counted.
    let metrics = rig.get("/metrics").await?.body;
    ensure!(metrics.contains("waljet_ignored_total{operation=\"update\"} 3"), "{metrics}");
    ensure!(status(&rig).await?["dead_letters"] == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_in_the_order_of_their_commits_whatever_their_numbers_are() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let mut first = connect(&rig.postgres.url()).await?;
    let early = first.transaction().await?;
    early.batch_execute(&event("gen_random_uuid()", "number 1")).await?;
    sql_on(&rig, &event("gen_random_uuid()", "number 2")).await?;
    // A gap in the numbers.
    sql_on(&rig, &format!("BEGIN; {}; ROLLBACK", event("gen_random_uuid()", "never"))).await?;
    stored(&rig, 1).await?;
    early.commit().await?;
    stored(&rig, 2).await?;
    let bodies: Vec<_> = messages(&rig).await?.into_iter().map(|message| message.payload).collect();
    assert_eq!(bodies, [&b"\"number 2\""[..], b"\"number 1\""]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_partition_from_before_and_after_its_time_in_the_table_are_not_published() -> Result<()> {
    let mut rig = newest().await?;
    let output = rig.waljet(&["init", "--partitioned"]).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    rig.start_relay()?;
    rig.ready().await?;
    let insert = |table: &str, what: &str| {
        format!(
            "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload, created_at) VALUES ('a', '1', 'e', '\"{what}\"', '2020-01-05')"
        )
    };
    sql_on(&rig, "CREATE TABLE part (LIKE outbox INCLUDING ALL)").await?;
    for sql in [
        insert("part", "before"),
        "ALTER TABLE outbox ATTACH PARTITION part FOR VALUES FROM ('2020-01-01') TO ('2020-02-01')".to_owned(),
        insert("outbox", "within"),
        "ALTER TABLE outbox DETACH PARTITION part".to_owned(),
        insert("part", "after"),
        insert("outbox", "last"),
    ] {
        sql_on(&rig, &sql).await?;
    }
    stored(&rig, 2).await?;
    let bodies: Vec<_> = messages(&rig).await?.into_iter().map(|message| message.payload).collect();
    assert_eq!(bodies, [&b"\"within\""[..], b"\"last\""]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_whose_rows_are_elsewhere_is_refused() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    // A hypertable is known by this trigger of its root; its rows are in chunks.
    let hypertable = "CREATE FUNCTION blocked() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
                      CREATE TRIGGER ts_insert_blocker BEFORE INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION blocked()";
    sql_on(&rig, hypertable).await?;
    found(&rig, "table-kind").await?.says(&["public.outbox", "hypertable"]);
    sql_on(&rig, "DROP TRIGGER ts_insert_blocker ON outbox").await?;
    // Of a large object only the number is sent.
    sql_on(&rig, "CREATE TABLE files (id uuid, aggregatetype text, aggregateid text, type text, payload oid)").await?;
    rig.set("outbox.table", "files")?;
    rig.set("outbox.preset", "debezium")?;
    sql_on(&rig, "ALTER PUBLICATION waljet ADD TABLE files").await?;
    found(&rig, "column-unpublished").await?.says(&["\"payload\"", "large object"]).hints(&["bytea"]);
    fails(&rig, &["run"], 3, "column-unpublished").await?;
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_clean_up_of_all_rows_at_once_holds_up_no_event() -> Result<()> {
        let mut rig = newest().await?;
        rig.up().await?;
        let client = connect(&rig.postgres.url()).await?;
        // The worst case: a publication that sends every deletion.
        let fill = "ALTER PUBLICATION waljet SET (publish = 'insert, update, delete, truncate');
                INSERT INTO outbox (aggregate_type, aggregate_id, event_type) SELECT 'a', n::text, 'e' FROM generate_series(1, 100000) n";
        client.batch_execute(fill).await?;
        stored(&rig, 100_000).await?;
        let deleting =
            tokio::spawn(async move { client.batch_execute("DELETE FROM outbox WHERE payload IS NULL").await });
        for n in 0..20 {
            sql_on(&rig, &event("gen_random_uuid()", &n.to_string())).await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        deleting.await??;
        stored(&rig, 100_020).await?;
        rig.settle(LIMIT).await?;
        let metrics = rig.get("/metrics").await?.body;
        ensure!(metrics.contains("waljet_ignored_total{operation=\"delete\"} 100000"), "{metrics}");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_row_that_is_too_long_for_the_server_to_send_as_text_holds_up_nothing() -> Result<()> {
        let mut rig = newest().await?;
        sql_on(
            &rig,
            "CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregatetype text, aggregateid bigint, type text, payload bytea)",
        )
        .await?;
        rig.set("outbox.preset", "debezium")?;
        rig.up().await?;
        // Its text would have 1.2 GB.
        let client = connect(&rig.postgres.url()).await?;
        client
            .batch_execute(
                "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES ('file', 1, 'stored', convert_to(repeat('x', 600000000), 'UTF8'));
             INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES ('file', -2, 'stored', '\\x00ff')",
            )
            .await?;
        stored(&rig, 1).await?;
        let message = &messages(&rig).await?[0];
        assert_eq!((message.payload.as_ref(), message.subject.as_str()), (&[0, 0xff][..], "outbox.file.stored"));
        wait_for("the long one to be set aside", LIMIT * 3, async || {
            let letters = waljet_integration::run_cli(&rig, &["dead-letters", "list", "--json"]).await?;
            let letters: serde_json::Value = serde_json::from_str(&letters.out)?;
            ensure!(
                letters[0].to_string().contains("600000000 bytes") && letters[0]["aggregate_id"] == "1",
                "{letters}"
            );
            Ok::<_, anyhow::Error>(true)
        })
        .await
        .with_context(|| rig.log())?;
        Ok(())
    }
}

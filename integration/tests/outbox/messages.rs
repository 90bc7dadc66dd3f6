//! Events without a table: logical messages, alone and between rows.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, fails, good, newest, oldest, run_cli, slot_free, sql_on, status};
use waljet_testbed::{Rig, connect, wait_for};

use super::{events, header, subjects};

/// 10,000 transactions of one session, each with some rows and some messages between them, numbered as they are written.
const MIXED: &str = "DO $$ DECLARE n bigint := 0; BEGIN
    FOR t IN 1..10000 LOOP
        FOR e IN 1..1 + t % 4 LOOP
            n := n + 1;
            IF (t + e) % 3 = 0 THEN
                INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('row', (n % 50)::text, 'e', to_jsonb(n));
            ELSIF (t + e) % 3 = 1 THEN
                PERFORM waljet.emit('json', (n % 50)::text, 'e', to_jsonb(n));
            ELSE
                PERFORM waljet.emit_bytes('bytes', (n % 50)::text, 'e', n::text::bytea);
            END IF;
        END LOOP;
        IF t % 10 = 0 THEN ROLLBACK; n := n - 1 - t % 4; ELSE COMMIT; END IF;
    END LOOP; END $$";

async fn mixed(mut rig: Rig) -> Result<()> {
    rig.set("outbox.message_prefix", "outbox")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(MIXED).await?;
    // Every tenth is rolled back.
    let count = (1..=10_000).filter(|t| t % 10 != 0).map(|t| 1 + t % 4).sum();
    let messages = events(&rig, count).await?;
    let mut kinds = [0, 0, 0];
    for (at, message) in messages.iter().enumerate() {
        ensure!(message.payload == (at + 1).to_string().as_bytes(), "{:?} at {}", message.payload, at + 1);
        let kind =
            ["outbox.row.e", "outbox.json.e", "outbox.bytes.e"].iter().position(|s| message.subject.as_str() == *s);
        kinds[kind.unwrap_or_else(|| panic!("{}", message.subject))] += 1;
    }
    ensure!(kinds.iter().all(|count| *count > 5_000), "{kinds:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_any_table_messages_are_events_of_their_own() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("outbox.table", "")?;
    rig.set("outbox.message_prefix", "shop's")?;
    rig.up().await?;
    rig.init().await?;
    let printed = good(&rig).await?;
    ensure!(printed.contains("for logical messages"), "{printed}");
    sql_on(
        &rig,
        r#"SELECT waljet.emit('order', '1', 'paid', '{"b": 1, "a": "ü"}', headers => '{"traceparent": "00-a"}', tenant_id => 'acme');
           SELECT waljet.emit('order', '1', 'void', NULL);
           SELECT waljet.emit_bytes('file', '1', 'stored', '\x00ff0a0a', headers => '{"Content-Type": "image/png"}');
           SELECT pg_logical_emit_message(true, 'others', 'no event');
           SELECT pg_logical_emit_message(false, 'shop''s', 'of no transaction')"#,
    )
    .await?;
    sql_on(&rig, "BEGIN; SELECT waljet.emit('order', '1', 'never', '1'); ROLLBACK").await?;
    let messages = events(&rig, 3).await?;
    assert_eq!(subjects(&messages), ["outbox.order.paid", "outbox.order.void", "outbox.file.stored"]);
    let bodies: Vec<&[u8]> = messages.iter().map(|message| message.payload.as_ref()).collect();
    assert_eq!(bodies, ["{\"a\": \"ü\", \"b\": 1}".as_bytes(), b"", &[0, 0xff, 10, 10]]);
    assert_eq!(header(&messages[0], "traceparent"), Some("00-a"));
    assert_eq!(
        (header(&messages[1], "Waljet-Payload"), header(&messages[2], "Content-Type")),
        (Some("null"), Some("image/png"))
    );

    // Messages alone advance the slot. A message in an unknown format becomes a dead letter that shows its content.
    let client = connect(&rig.postgres.url()).await?;
    let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.get(0);
    sql_on(&rig, "SELECT pg_logical_emit_message(true, 'shop''s', 'hello')").await?;
    wait_for("the dead letter", LIMIT, async || {
        let letters = status(&rig).await?["dead_letters"].clone();
        ensure!(letters == 1, "{letters}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    let shown = run_cli(&rig, &["dead-letters", "show", "1", "--payload"]).await?.out;
    ensure!(shown.contains("message-unreadable") && shown.contains("neither a JSON object"), "{shown}");
    wait_for("the slot to advance", LIMIT, async || {
        let sql = "SELECT confirmed_flush_lsn >= $1::text::pg_lsn FROM pg_replication_slots";
        Ok::<_, anyhow::Error>(client.query_one(sql, &[&end]).await?.get::<_, bool>(0))
    })
    .await?;
    rig.relay()?.kill()?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    fails(&rig, &["run", "--catch-up"], 4, "catch-up-unfinished")
        .await?
        .says(&["exist only in the WAL"])
        .hints(&["--accept-gap"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_could_not_be_published_fails_in_the_producers_transaction() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("outbox.message_prefix", "outbox")?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    for (arguments, why) in [
        ("'', '1', 'e', '1'", "aggregate_type, which is empty"),
        ("'a', ' ', 'e', '1'", "aggregate_id, which is empty"),
        ("'a', '1', NULL, '1'", "event_type, which is empty"),
        ("'a', '1', E'e\\n', '1'", "event_type has a control character"),
        ("'a', '1', repeat('x', 401), '1'", "event_type is too long"),
        ("'a', '1', repeat('.', 200), '1'", "event_type is too long"),
        ("'a', '1', 'e', '1', '[]'", "not a JSON object"),
        ("'a', '1', 'e', '1', '{\"Nats-Rollup\": \"all\"}'", "\"Nats-Rollup\" is reserved"),
        ("'a', '1', 'e', '1', '{\"a b\": \"1\"}'", "header name"),
        ("'a', '1', 'e', '1', '{\"a\": {}}'", "an object or an array"),
        ("'a', '1', 'e', '1', '{\"a\": \"x\\ny\"}'", "has a control character"),
        ("'a', '1', 'e', '1', NULL, NULL", "needs id"),
    ] {
        for function in ["emit", "emit_bytes"] {
            let error = client.batch_execute(&format!("SELECT waljet.{function}({arguments})")).await.err();
            let message = error.and_then(|error| Some(error.as_db_error()?.message().to_owned())).unwrap_or_default();
            let wanted = why.replace('"', "");
            ensure!(
                message.replace('"', "").contains(&wanted),
                "{function}({arguments}): {message:?}, expected {why:?}"
            );
        }
    }
    // With another prefix, the relay would ignore the messages that the functions write.
    rig.set("outbox.message_prefix", "other")?;
    let reported = fails(&rig, &["init"], 1, "message-prefix").await?.says(&["\"outbox\"", "\"other\""]);
    reported.fix(&rig).await?;
    ensure!(run_cli(&rig, &["init"]).await?.code == 0);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn rows_and_messages_of_ten_thousand_transactions_are_in_the_order_they_were_written_on_the_newest_servers()
    -> Result<()> {
        mixed(newest().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rows_and_messages_of_ten_thousand_transactions_are_in_the_order_they_were_written_on_the_oldest_servers()
    -> Result<()> {
        mixed(oldest().await?).await
    }
}

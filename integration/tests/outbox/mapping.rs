//! Tables of other layouts than that of `waljet init`, several at once, and tables that change.

use anyhow::{Result, ensure};
use async_nats::Message;
use waljet_integration::{good, newest, oldest, run_cli, slot_free, sql_on};
use waljet_testbed::Rig;

use super::{events, header, subjects};

/// As Debezium's documentation of its outbox event router has it.
const DEBEZIUM: &str =
    "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype varchar(255) NOT NULL,
    aggregateid varchar(255) NOT NULL, type varchar(255) NOT NULL, payload jsonb)";

async fn debezium(mut rig: Rig) -> Result<()> {
    sql_on(&rig, DEBEZIUM).await?;
    rig.set("outbox.preset", "debezium")?;
    rig.up().await?;
    sql_on(
        &rig,
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES ('Order', '7', 'Paid', '{\"a\": 1}')",
    )
    .await?;
    let messages = events(&rig, 1).await?;
    assert_eq!(subjects(&messages), ["outbox.Order.Paid"]);
    assert_eq!((messages[0].payload.as_ref(), header(&messages[0], "Aggregate-Id")), (&b"{\"a\": 1}"[..], Some("7")));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_of_debeziums_layout_needs_nothing_but_its_preset_on_the_newest_and_the_oldest_servers() -> Result<()> {
    debezium(newest().await?).await?;
    debezium(oldest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_of_any_layout_needs_nothing_but_the_names_of_its_columns() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(
        &rig,
        r#"CREATE SCHEMA "My App"; CREATE TYPE kind AS ENUM ('paid'); CREATE DOMAIN key AS text CHECK (value <> '');
           CREATE TABLE "My App"."Events ""all""" ("Event ID" bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, "stream.id" key,
               kind kind, "Body" text, "double" text GENERATED ALWAYS AS ("Body" || "Body") STORED)"#,
    )
    .await?;
    rig.set("outbox.table", r#""My App"."Events ""all""""#)?;
    for (column, name) in [
        ("id", "Event ID"),
        ("aggregate_type", "=order"),
        ("aggregate_id", "stream.id"),
        ("event_type", "kind"),
        ("payload", "Body"),
    ] {
        rig.set(&format!("outbox.columns.{column}"), name)?;
    }
    rig.up().await?;
    let insert = r#"INSERT INTO "My App"."Events ""all""" ("stream.id", kind, "Body") VALUES ('9', 'paid', 'hi')"#;
    sql_on(&rig, insert).await?;
    let messages = events(&rig, 1).await?;
    assert_eq!(subjects(&messages), ["outbox.order.paid"]);
    assert_eq!((messages[0].payload.as_ref(), header(&messages[0], "Nats-Msg-Id")), (&b"hi"[..], Some("1")));
    let checked = good(&rig).await?;
    ensure!(checked.contains("has no headers, tenant_id, schema_version"), "{checked}");

    // The other commands work without the columns that only waljet's own tables have.
    for args in [&["trace", "1"][..], &["route", "--sample", "5"], &["replay", "--from", "table", "--id", "1", "--yes"]]
    {
        let printed = run_cli(&rig, args).await?;
        ensure!(printed.code == 0, "{args:?} ended with {}: {}{}", printed.code, printed.out, printed.err);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn several_tables_are_one_stream_in_the_order_of_their_rows() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(
        &rig,
        "CREATE SCHEMA billing; CREATE TABLE billing.outbox (id text PRIMARY KEY, aggregatetype text, aggregateid text, type text,
             payload text, currency text);
         CREATE TABLE mt_events (seq_id bigint PRIMARY KEY, id uuid DEFAULT gen_random_uuid(), stream_id uuid DEFAULT gen_random_uuid(),
             version bigint, data jsonb, type varchar(500), timestamp timestamptz DEFAULT now(), tenant_id varchar DEFAULT '*DEFAULT*')",
    )
    .await?;
    rig.set_raw(
        "outbox.tables",
        "[{ table = \"billing.outbox\", preset = \"debezium\", subject = \"outbox.billing.{column.currency}.{event_type}\" },
          { table = \"mt_events\", preset = \"marten\" }]",
    )?;
    rig.set("headers.columns", "currency:X-Currency")?;
    rig.up().await?;
    for n in 0..20 {
        sql_on(
            &rig,
            &format!(
                "BEGIN; INSERT INTO billing.outbox VALUES ('b{n}', 'invoice', '1', 'sent', '{n}', 'EUR');
                 INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'paid', '{n}');
                 INSERT INTO mt_events (seq_id, data, type) VALUES ({n}, '{n}', 'quest_started'); COMMIT"
            ),
        )
        .await?;
    }
    let messages = events(&rig, 60).await?;
    for (n, three) in messages.chunks(3).enumerate() {
        assert_eq!(subjects(three), ["outbox.billing.EUR.sent", "outbox.order.paid", "outbox.stream.quest_started"]);
        ensure!(three.iter().all(|message| message.payload == n.to_string().as_bytes()), "{n}");
        assert_eq!(header(&three[0], "X-Currency"), Some("EUR"));
    }
    let printed = good(&rig).await?;
    ensure!(printed.contains("billing.outbox") && printed.contains("public.mt_events"), "{printed}");

    // What the slot loses comes from all tables.
    rig.relay()?.kill()?;
    sql_on(
        &rig,
        "INSERT INTO billing.outbox VALUES ('late', 'invoice', '1', 'sent', '20', 'EUR');
         INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'paid', '20');
         INSERT INTO mt_events (seq_id, data, type) VALUES (20, '20', 'quest_started')",
    )
    .await?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    // billing.outbox has no sequence, but a single row has no order that could be uncertain.
    rig.start_relay_with(&["run", "--catch-up"])?;
    let caught_up = events(&rig, 63).await?.split_off(60);
    assert_eq!(subjects(&caught_up), ["outbox.order.paid", "outbox.billing.EUR.sent", "outbox.stream.quest_started"]);
    ensure!(caught_up.iter().all(|message| message.payload == "20"), "{caught_up:?}");
    Ok(())
}

/// Both begin at 1, and the broker knows an event by its id alone.
#[tokio::test(flavor = "multi_thread")]
async fn tables_that_number_their_events_share_a_stream() -> Result<()> {
    let mut rig = newest().await?;
    let table = |name: &str| {
        format!(
            "CREATE TABLE {name} (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, aggregatetype text, aggregateid text, type text,
                 payload text);"
        )
    };
    sql_on(&rig, &format!("CREATE SCHEMA billing; {} {}", table("outbox"), table("billing.outbox"))).await?;
    rig.set("outbox.preset", "debezium")?;
    rig.set_raw("outbox.tables", "[{ table = \"billing.outbox\", preset = \"debezium\" }]")?;
    rig.set("outbox.message_prefix", "events")?;
    rig.up().await?;
    let insert = |number: u32| {
        format!(
            "BEGIN; INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES ('order', '1', 'paid', 'a');
             INSERT INTO billing.outbox (aggregatetype, aggregateid, type, payload) VALUES ('invoice', '1', 'sent', 'b');
             SELECT pg_logical_emit_message(true, 'events',
                 '{{\"id\": {number}, \"aggregate_type\": \"order\", \"aggregate_id\": \"1\", \"event_type\": \"told\"}}'); COMMIT"
        )
    };
    sql_on(&rig, &insert(1)).await?;
    sql_on(&rig, &insert(2)).await?;
    let ids = |messages: &[Message]| -> Vec<String> {
        messages.iter().map(|message| header(message, "Nats-Msg-Id").unwrap_or_default().to_owned()).collect()
    };
    let of = |number: u32| {
        [format!("{number}"), format!("billing.outbox:{number}"), format!("message:events:{number}")].to_vec()
    };
    assert_eq!(ids(&events(&rig, 6).await?), [of(1), of(2)].concat());

    // An event is found both by its own id and by its row's id.
    let traced = run_cli(&rig, &["trace", "billing.outbox:2", "--json"]).await?;
    ensure!(traced.code == 0 && traced.out.contains("\"sequence\": 5"), "{}{}", traced.out, traced.err);
    let replayed = run_cli(&rig, &["replay", "--from", "table", "--id", "billing.outbox:2", "--yes"]).await?;
    ensure!(replayed.code == 0, "{}", replayed.err);
    let messages = events(&rig, 7).await?;
    assert_eq!(
        (header(&messages[6], "Waljet-Replay-Id"), &*messages[6].payload),
        (Some("billing.outbox:2"), &b"b"[..])
    );

    // What was written meanwhile is known again after a crash.
    rig.relay()?.kill()?;
    sql_on(&rig, &insert(3)).await?;
    rig.relay()?.start_again()?;
    rig.ready().await?;
    assert_eq!(ids(&events(&rig, 10).await?[7..]), of(3));
    good(&rig).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_slot_is_made_up_for_from_each_table() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE TABLE second (LIKE outbox)").await.ok();
    rig.set_raw("outbox.tables", "[{ table = \"second\" }]")?;
    rig.up().await?;
    let insert = |table: &str, n: u32| {
        format!(
            "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload) VALUES ('{table}', '1', 'e', '{n}')"
        )
    };
    for table in ["outbox", "second"] {
        sql_on(&rig, &insert(table, 1)).await?;
    }
    events(&rig, 2).await?;
    rig.settle(waljet_integration::LIMIT).await?;
    rig.relay()?.kill()?;
    for n in 2..=3 {
        for table in ["second", "outbox"] {
            sql_on(&rig, &insert(table, n)).await?;
        }
    }
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.ready().await?;
    let messages = events(&rig, 6).await?;
    let tail: Vec<String> = messages[2..]
        .iter()
        .map(|message| format!("{} {}", message.subject, String::from_utf8_lossy(&message.payload)))
        .collect();
    assert_eq!(tail, ["outbox.outbox.e 2", "outbox.outbox.e 3", "outbox.second.e 2", "outbox.second.e 3"]);
    sql_on(&rig, &insert("second", 4)).await?;
    events(&rig, 7).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn columns_come_go_and_move_while_the_relay_streams() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let changes = [
        "SELECT 1",
        "ALTER TABLE outbox ADD extra text DEFAULT 'x'",
        "ALTER TABLE outbox DROP extra, DROP tenant_id",
        "ALTER TABLE outbox ADD tenant_id text",
        // Makes it the last column. An update of the transaction's own row would be late after the `ALTER`.
        "ALTER TABLE outbox ADD moved jsonb; UPDATE outbox SET moved = payload WHERE xid <> pg_current_xact_id(); \
         ALTER TABLE outbox DROP payload; ALTER TABLE outbox RENAME moved TO payload",
        "ALTER TABLE outbox ALTER payload TYPE text",
        "ALTER TABLE outbox REPLICA IDENTITY FULL",
        "ALTER TABLE outbox REPLICA IDENTITY NOTHING",
    ];
    for (n, change) in changes.iter().enumerate() {
        // Rows before and after it in one transaction, too.
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '1', 'e', '{n}')"
        );
        sql_on(&rig, &format!("BEGIN; {insert}; {change}; {insert}; COMMIT")).await?;
    }
    let messages = events(&rig, 2 * changes.len()).await?;
    for (at, message) in messages.iter().enumerate() {
        assert_eq!(message.payload, (at / 2).to_string().as_bytes(), "{}", changes[at / 2]);
    }
    Ok(())
}

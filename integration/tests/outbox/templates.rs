//! Templates for bodies, headers and subjects, and the domains and generated columns that they may use.

use anyhow::{Context, Result, ensure};
use async_nats::Message;
use waljet_integration::{
    LIMIT, fails, good, newest, oldest, rig, run_cli, run_ends, settings, slot_free, sql_on, until_true,
};
use waljet_testbed::{Rig, SLOT};

use super::{events, header, subjects};
use crate::dead_letters::wait_for_dead_letters;

/// A table without a payload column. The role's defaults would change the text of most of its values.
const ORDERS: &str = "CREATE DOMAIN amount AS numeric; CREATE DOMAIN price AS amount; CREATE DOMAIN blob AS bytea;
    CREATE TABLE outbox (id bigint PRIMARY KEY, aggregate_type text DEFAULT 'order', aggregate_id char(4) DEFAULT '42',
        event_type text DEFAULT 'paid', total price, ratio float8, is_gift bool, paid_at timestamptz, due timestamp,
        items jsonb, extra blob, note text, created_at timestamptz DEFAULT now(),
        seq bigint GENERATED ALWAYS AS IDENTITY, xid xid8 NOT NULL DEFAULT pg_current_xact_id());
    ALTER TABLE outbox ALTER note SET STORAGE EXTERNAL;
    ALTER ROLE postgres SET DateStyle = 'German'; ALTER ROLE postgres SET TimeZone = 'Asia/Kolkata';
    ALTER ROLE postgres SET bytea_output = 'escape'";

const BODY: &str = r#"{
    "source":"shop","order":{"key":"{column.aggregate_id}","total":"{column.total}","ratio":"{column.ratio}"},
    "gift":"{column.is_gift}","times":["{column.paid_at}","{column.due}"],"items":"{column.items}",
    "extra":"{column.extra:json}","note":"{column.note}"
}"#;

/// The note is long enough to be stored in the TOAST table.
const NOTE_REPEATS: usize = 2000;

async fn succeeds(rig: &Rig, command: &str) -> Result<String> {
    let output = run_cli(rig, &command.split(' ').collect::<Vec<_>>()).await?;
    ensure!(output.code == 0, "{command}: {}{}", output.out, output.err);
    Ok(output.out)
}

async fn insert_order(rig: &Rig, id: u32) -> Result<()> {
    let values = format!(
        r#"{id}, 12345678901234567890.10, 'NaN', true, '2026-11-18 12:06:40.5+01', 'infinity', '{{"a":[1]}}', '[2]',
           repeat(E'"é\n', {NOTE_REPEATS})"#
    );
    sql_on(
        rig,
        &format!("INSERT INTO outbox (id, total, ratio, is_gift, paid_at, due, items, extra, note) VALUES ({values})"),
    )
    .await
}

fn assert_order(message: &Message, id: u32) {
    let expected = format!(
        r#"{{"source":"shop","order":{{"key":"42","total":12345678901234567890.10,"ratio":"NaN"}},"gift":true,"times":["2026-11-18T11:06:40.5Z","infinity"],"items":{{"a": [1]}},"extra":[2],"note":"{}"}}"#,
        r#"\"é\n"#.repeat(NOTE_REPEATS)
    );
    assert_eq!(String::from_utf8_lossy(&message.payload), expected);
    assert_eq!(message.subject.as_str(), "order.events");
    assert_eq!(header(message, "X-Paid"), Some("order 42 at 2026-11-18T11:06:40.5Z"));
    assert_eq!(header(message, "meta"), Some(&*format!(r#"{{"id":{id},"total":12345678901234567890.10}}"#)));
}

async fn with_orders(mut rig: Rig) -> Result<Rig> {
    sql_on(&rig, ORDERS).await?;
    for key in ["payload", "headers", "tenant_id", "schema_version"] {
        rig.set(&format!("outbox.columns.{key}"), "")?;
    }
    rig.set("outbox.body", BODY)?;
    rig.set("outbox.id_prefix", "shop-")?;
    rig.set_raw("headers.text", "['X-Paid: order {column.aggregate_id} at {column.paid_at}']")?;
    rig.set_raw("headers.json", r#"['meta: {"id":"{column.id}","total":"{column.total}"}']"#)?;
    rig.set("route.subject", "{aggregate_type}.events")?;
    rig.set("route.subjects", "order.events")?;
    Ok(rig)
}

async fn every_path_renders_the_same_bytes(rig: Rig) -> Result<()> {
    let mut rig = with_orders(rig).await?;
    insert_order(&rig, 1).await?;
    succeeds(&rig, "init --backfill").await?;
    rig.start_relay()?;
    insert_order(&rig, 2).await?;
    events(&rig, 2).await?;

    // The subject of this row is outside `route.subjects`.
    sql_on(&rig, "ALTER TABLE outbox ALTER aggregate_type SET DEFAULT 'ordre'").await?;
    insert_order(&rig, 3).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    succeeds(&rig, "dead-letters edit 1 --set aggregate_type=order --reason typo").await?;
    succeeds(&rig, "dead-letters retry 1 --wait 1m").await?;
    sql_on(
        &rig,
        "ALTER TABLE outbox ALTER aggregate_type SET DEFAULT 'order'; UPDATE outbox SET aggregate_type = DEFAULT",
    )
    .await?;

    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    insert_order(&rig, 4).await?;
    sql_on(&rig, &format!("SELECT pg_drop_replication_slot('{SLOT}')")).await?;
    succeeds(&rig, "repair --yes").await?;
    let published = events(&rig, 4).await?;
    succeeds(&rig, "verify").await?;
    succeeds(&rig, "route").await?;

    // The repair of a lost stream finds the rows through the journal.
    waljet_integration::broker(&rig).await?.delete_stream(waljet_testbed::STREAM).await?;
    succeeds(&rig, "repair --yes").await?;
    succeeds(&rig, "replay --id shop-2 --yes").await?;
    let refilled = events(&rig, 5).await?;
    for (message, id) in published.iter().chain(&refilled).zip([1, 2, 3, 4, 1, 2, 3, 4, 2]) {
        assert_order(message, id);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_a_retry_a_repair_and_a_replay_render_the_same_bytes_on_the_newest_servers() -> Result<()> {
    every_path_renders_the_same_bytes(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_renders_the_same_bytes_on_the_oldest_servers() -> Result<()> {
    let mut rig = with_orders(oldest().await?).await?;
    rig.set("postgres.source", "poll")?;
    rig.up().await?;
    insert_order(&rig, 1).await?;
    assert_order(&events(&rig, 1).await?[0], 1);
    Ok(())
}

/// The schemas of two tenants, each with its token in a subject.
const TENANTS: [(&str, &str); 2] = [("acme", "acme"), ("b.v. x", "b%2Ev%2E%20x")];

/// Writes event `id`. The tenants take turns, and the second one has the odd ids.
async fn insert_for_tenant(rig: &Rig, id: usize, region: &str) -> Result<()> {
    let (schema, _) = TENANTS[id % 2];
    let payload = format!(r#"{{"to": {{"region": "{region}"}}, "total": {id}.50}}"#);
    sql_on(rig, &format!(r#"INSERT INTO "{schema}".outbox (id, payload) VALUES ('e{id}', '{payload}')"#)).await
}

/// Checks the message of event `id`, and returns the time in its body.
fn assert_of_tenant(message: &Message, id: usize) -> Result<&str> {
    let ((schema, token), time) = (TENANTS[id % 2], header(message, "X-At").context("no time")?);
    assert_eq!(message.subject.as_str(), format!("outbox.{token}.outbox.eu"));
    assert_eq!(header(message, "X-From"), Some(&*format!("{schema}/outbox/eu")));
    assert_eq!(message.payload, format!(r#"{{"tenant":"{schema}","total":{id}.50,"meta":{{"at":"{time}"}}}}"#));
    Ok(time)
}

async fn every_path_names_the_table_a_member_and_the_commit_time(mut rig: Rig, source: &str) -> Result<()> {
    for (schema, _) in TENANTS {
        let table = format!(
            r#"CREATE SCHEMA "{schema}"; CREATE TABLE "{schema}".outbox (id text PRIMARY KEY, payload jsonb,
                aggregate_type text DEFAULT 'order', aggregate_id text DEFAULT gen_random_uuid(),
                event_type text DEFAULT 'paid', created_at timestamptz DEFAULT now(),
                seq bigint GENERATED ALWAYS AS IDENTITY, xid xid8 NOT NULL DEFAULT pg_current_xact_id())"#
        );
        sql_on(&rig, &table).await?;
    }
    let body = r#"{"tenant":"{schema}","total":"{json.payload.total}","meta":{"at":"{commit_time}"}}"#;
    rig.set("postgres.source", source)?;
    rig.set("outbox.table", "acme.outbox")?;
    rig.set("outbox.body", body)?;
    rig.set_raw("outbox.tables", &format!(r#"[{{ table = '"b.v. x".outbox', body = '{body}' }}]"#))?;
    rig.set("route.subject", "outbox.{schema}.{table}.{json.payload.to.region}")?;
    rig.set_raw("headers.text", "['X-From: {schema}/{table}/{json.payload.to.region}', 'X-At: {commit_time}']")?;
    insert_for_tenant(&rig, 0, "eu").await?;
    succeeds(&rig, "init --backfill").await?;
    rig.start_relay()?;
    insert_for_tenant(&rig, 1, "eu").await?;
    events(&rig, 2).await?;
    insert_for_tenant(&rig, 2, "eu").await?;
    events(&rig, 3).await?;

    // The subject needs the member, and gets it from the edited payload.
    insert_for_tenant(&rig, 3, "").await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    let edit = r#"{"to": {"region": "eu"}, "total": 3.50}"#;
    let file = rig.log_path().with_file_name("payload.json");
    std::fs::write(&file, edit)?;
    succeeds(&rig, &format!("dead-letters edit 1 --payload {} --reason test", file.display())).await?;
    succeeds(&rig, "dead-letters retry 1 --wait 1m").await?;
    sql_on(&rig, &format!(r#"UPDATE "b.v. x".outbox SET payload = '{edit}' WHERE id = 'e3'"#)).await?;

    rig.relay()?.terminate(LIMIT)?;
    insert_for_tenant(&rig, 4, "eu").await?;
    if source == "poll" {
        rig.start_relay()?;
        events(&rig, 5).await?;
        rig.relay()?.terminate(LIMIT)?;
    } else {
        slot_free(&rig).await?;
        sql_on(&rig, &format!("SELECT pg_drop_replication_slot('{SLOT}')")).await?;
        succeeds(&rig, "repair --yes").await?;
    }
    let published = events(&rig, 5).await?;
    ensure!(succeeds(&rig, "trace e1").await?.contains("outbox.b%2Ev%2E%20x.outbox.eu"));

    waljet_integration::broker(&rig).await?.delete_stream(waljet_testbed::STREAM).await?;
    succeeds(&rig, "repair --yes").await?;
    succeeds(&rig, "replay --id e1 --from journal --yes").await?;
    succeeds(&rig, "replay --id e2 --from table --yes").await?;
    let refilled = events(&rig, 7).await?;
    for (id, (first, again)) in published.iter().zip(&refilled).enumerate() {
        assert_eq!(Some(assert_of_tenant(first, id)?), header(first, "Waljet-Commit-Time"));
        assert_eq!(assert_of_tenant(again, id)?, assert_of_tenant(first, id)?);
    }
    assert_eq!(assert_of_tenant(&refilled[5], 1)?, assert_of_tenant(&published[1], 1)?);
    // The table does not have the commit time, so this copy has the time of its replay.
    assert_ne!(assert_of_tenant(&refilled[6], 2)?, assert_of_tenant(&published[2], 2)?);

    // `verify` ignores the commit time, but not the member next to it.
    succeeds(&rig, "verify").await?;
    sql_on(&rig, r#"UPDATE acme.outbox SET payload = payload || '{"total": 9}' WHERE id = 'e0'"#).await?;
    let report: serde_json::Value = serde_json::from_str(&run_cli(&rig, &["verify", "--json"]).await?.out)?;
    assert_eq!(report["changed"], 1, "{report}");

    // A replay's own subject may need a column that the relay's templates do not read.
    sql_on(&rig, r#"ALTER TABLE acme.outbox ADD meta json DEFAULT '{"a": "b"}'"#).await?;
    succeeds(&rig, "replay --id e4 --subject outbox.again.{schema}.{json.meta.a} --yes").await?;
    assert_eq!(events(&rig, 8).await?[7].subject.as_str(), "outbox.again.acme.b");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_table_a_member_and_the_commit_time_are_rendered_on_every_path_with_a_slot() -> Result<()> {
    every_path_names_the_table_a_member_and_the_commit_time(newest().await?, "wal").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_table_a_member_and_the_commit_time_are_rendered_on_every_path_with_polling() -> Result<()> {
    every_path_names_the_table_a_member_and_the_commit_time(newest().await?, "poll").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_cannot_be_rendered_is_a_dead_letter_until_it_is_edited() -> Result<()> {
    let mut rig = with_orders(newest().await?).await?;
    rig.set("outbox.body", r#"{"id":"{column.id}","extra":"{column.extra:json}","due":"{column.due}"}"#)?;
    rig.set("dead_letter.store", "nats")?;
    rig.up().await?;
    sql_on(&rig, r"INSERT INTO outbox (id, extra) VALUES (1, '{oops'), (2, '\xff'), (3, NULL)").await?;
    wait_for_dead_letters(&rig, 2, 1).await?;
    let without_effect = succeeds(&rig, "dead-letters edit 1 --set column.id=9 --reason test").await;
    ensure!(without_effect.is_err_and(|error| error.to_string().contains("one of the event's own fields")));
    for (number, cause) in [(1, "is not JSON"), (2, "is not valid UTF-8")] {
        let shown = succeeds(&rig, &format!("dead-letters show {number}")).await?;
        ensure!(shown.contains(&format!("column \"extra\" {cause}")), "{shown}");
        succeeds(&rig, &format!("dead-letters edit {number} --set column.extra=[{number}] --reason test")).await?;
        succeeds(&rig, &format!("dead-letters retry {number} --wait 1m")).await?;
    }
    for (message, (id, extra)) in events(&rig, 3).await?.iter().zip([(1, "[1]"), (2, "[2]"), (3, "null")]) {
        assert_eq!(message.payload, format!(r#"{{"id":{id},"extra":{extra},"due":null}}"#));
        assert_eq!((header(message, "X-Paid"), header(message, "meta")), (None, None));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn templates_express_the_default_envelope_of_debezium_and_name_a_missing_column() -> Result<()> {
    let mut rig = newest().await?;
    let schema = r#""schema":{"type":"string","optional":false}"#;
    rig.set(
        "outbox.body",
        &format!(r#"{{{schema},"payload":"{{column.payload:text}}","at":"{{column.created_at}}"}}"#),
    )?;
    rig.set_raw("headers.json", &format!(r#"['id: {{{schema},"payload":"{{column.id}}"}}', 'n: "{{column.nmae}}"']"#))?;
    let fault = fails(&rig, &["init"], 1, "column-missing").await?;
    until_true(&rig, "NOT EXISTS (SELECT FROM pg_replication_slots)").await?;
    ensure!(format!("{fault:?}").contains("nmae"), "{fault:?}");
    sql_on(&rig, "ALTER TABLE outbox ADD nmae text DEFAULT 'Zoë'").await?;
    rig.init().await?;
    rig.start_relay()?;
    let id = "018f6b1e-5c1d-7d2a-9a3e-3f1f0a6c2b11";
    let columns = "id, aggregate_type, aggregate_id, event_type, payload, created_at";
    sql_on(&rig, &format!(r#"INSERT INTO outbox ({columns}) VALUES ('{id}', 'a', '1', 'b', '{{"a":1}}', 'epoch')"#))
        .await?;
    let message = events(&rig, 1).await?.pop().context("no message")?;
    assert_eq!(message.payload, format!(r#"{{{schema},"payload":"{{\"a\": 1}}","at":"1970-01-01T00:00:00Z"}}"#));
    assert_eq!(header(&message, "id"), Some(&*format!(r#"{{{schema},"payload":"{id}"}}"#)));
    assert_eq!(header(&message, "n"), Some(r#""Zo\u00eb""#));
    Ok(())
}

/// The second row is in a transaction that PostgreSQL streams before its commit, and its domain is newer than the relay.
#[tokio::test(flavor = "multi_thread")]
async fn a_payload_whose_type_is_a_domain_over_bytea_is_sent_as_its_bytes() -> Result<()> {
    let mut rig = rig(|options| settings(options, &[("logical_decoding_work_mem", "64kB")])).await?;
    let table = "CREATE DOMAIN blob AS bytea; CREATE DOMAIN code AS char(3); CREATE TABLE filler (n int);
        CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text DEFAULT 'a',
            aggregate_id text DEFAULT '1', event_type code DEFAULT 'b', payload blob DEFAULT '\\x00ff', seq bigserial);
        INSERT INTO outbox DEFAULT VALUES";
    sql_on(&rig, table).await?;
    succeeds(&rig, "init --backfill").await?;
    rig.start_relay()?;
    rig.ready().await?;
    sql_on(&rig, "CREATE DOMAIN newer AS blob; ALTER TABLE outbox ALTER payload TYPE newer").await?;
    sql_on(&rig, "INSERT INTO outbox DEFAULT VALUES; INSERT INTO filler SELECT generate_series(1, 5000)").await?;
    let messages = events(&rig, 2).await?;
    ensure!(messages.iter().all(|message| *message.payload == *b"\x00\xff"), "{messages:?}");
    // Consumers have subscribed to the padded subjects of a domain over `character(n)`.
    assert_eq!(subjects(&messages), ["outbox.a.b%20%20"; 2]);
    succeeds(&rig, "verify").await.map(drop)
}

const GENERATED: &str = "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), seq bigserial,
    aggregate_type text DEFAULT 'a', aggregate_id text DEFAULT '1', event_type text, payload text DEFAULT '{}',
    topic text GENERATED ALWAYS AS ('outbox.' || event_type) STORED)";

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_changes_nothing_if_the_slot_would_not_send_a_generated_column() -> Result<()> {
    let rig = oldest().await?;
    sql_on(&rig, GENERATED).await?;
    for setting in [
        ("WALJET_OUTBOX__COLUMNS__SUBJECT", "topic"),
        ("WALJET_OUTBOX__COLUMNS__TENANT_ID", "topic"),
        ("WALJET_ROUTE__SUBJECT", "outbox.{column.topic}"),
        ("WALJET_OUTBOX__BODY", r#""{column.topic}""#),
        ("WALJET_HEADERS__TEXT", "Topic: {column.topic}"),
    ] {
        let output =
            rig.waljet_with(&[setting, ("WALJET_ROUTE__SUBJECTS", "outbox.>")], &["init", "--backfill"]).await?;
        let printed = String::from_utf8_lossy(&output.stderr);
        ensure!(printed.contains("[column-unpublished]") && printed.contains("nothing was created"), "{printed}");
    }
    // A header from `headers.columns` is optional, so the relay can run without it.
    rig.init().await?;
    let output = rig.waljet_with(&[("WALJET_HEADERS__COLUMNS", "topic")], &["check"]).await?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success() && printed.contains("does not send column \"topic\""), "{printed}");
    Ok(())
}

/// Leaves a row in the slot from before the publication sent the generated column that the template uses.
async fn with_row_from_before_the_column_was_published() -> Result<Rig> {
    let mut rig = newest().await?;
    sql_on(&rig, GENERATED).await?;
    rig.up().await?;
    sql_on(&rig, "INSERT INTO outbox (event_type) VALUES ('first')").await?;
    events(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    sql_on(&rig, "INSERT INTO outbox (event_type) VALUES ('before')").await?;
    rig.set("outbox.body", r#"["{column.topic}"]"#)?;
    let init = run_cli(&rig, &["init"]).await?;
    ensure!(init.code == 0 && init.err.contains("the relay cannot publish"), "{}", init.err);
    let fault = run_ends(&mut rig, 3, "column-unpublished").await?;
    ensure!(fault.hint.contains("publish_generated_columns") && fault.hint.contains("repair"), "{fault:?}");
    sql_on(&rig, "ALTER PUBLICATION waljet SET (publish_generated_columns = stored)").await?;
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_publishes_rows_that_the_slot_has_without_their_generated_column() -> Result<()> {
    let mut rig = with_row_from_before_the_column_was_published().await?;
    succeeds(&rig, "repair --yes").await?;
    good(&rig).await?;
    rig.start_relay()?;
    sql_on(&rig, "INSERT INTO outbox (event_type) VALUES ('after')").await?;
    let bodies: Vec<_> = events(&rig, 3).await?.into_iter().map(|message| message.payload).collect();
    assert_eq!(bodies, ["{}", r#"["outbox.before"]"#, r#"["outbox.after"]"#]);
    Ok(())
}

mod long {
    use super::*;

    /// The row was deleted, so only the slot has its event. A repair waits for 30 seconds before it gives up.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_repair_stops_at_rows_that_only_the_slot_has_without_their_generated_column() -> Result<()> {
        let mut rig = with_row_from_before_the_column_was_published().await?;
        sql_on(&rig, "DELETE FROM outbox").await?;
        let output = run_cli(&rig, &["repair", "--yes"]).await?;
        ensure!(output.code != 0 && output.err.contains("the repair cannot continue"), "{}", output.err);
        ensure!(output.err.contains(r#"renamed = ["topic|"]"#), "{}", output.err);
        rig.set_raw("outbox.columns.renamed", r#"["topic|"]"#)?;
        succeeds(&rig, "repair --yes").await?;
        assert_eq!(events(&rig, 2).await?[1].payload, "[null]");
        Ok(())
    }
}

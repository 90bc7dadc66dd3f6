//! Tables that have the whole subject in a column, keys that may be NULL, and headers as other libraries write them.

use anyhow::{Result, ensure};
use async_nats::jetstream::stream::Config;
use waljet_integration::{broker, good, messages_in, newest, oldest, run_cli, sql_on, stream_config};
use waljet_testbed::{Rig, STREAM};

use super::{events, header, subjects};
use crate::dead_letters::wait_for_dead_letters;

async fn with_subject_column(mut rig: Rig) -> Result<Rig> {
    let table = "CREATE TABLE outbox (id bigserial PRIMARY KEY, topic text, name text DEFAULT 'Happened', key text,
                 headers bytea, payload text DEFAULT 'x', created_at timestamptz DEFAULT now())";
    sql_on(&rig, table).await?;
    rig.set("outbox.columns.subject", "topic")?;
    rig.set("outbox.columns.aggregate_id", "key")?;
    rig.set("outbox.columns.sequence", "id")?;
    rig.set("outbox.null_key", "own")?;
    rig.set_raw("route.subjects", r#"["orders.>", "payments.>"]"#)?;
    Ok(rig)
}

async fn succeeds(rig: &Rig, command: &str) -> Result<String> {
    let output = run_cli(rig, &command.split(' ').collect::<Vec<_>>()).await?;
    ensure!(output.code == 0, "{command}: {}{}", output.out, output.err);
    Ok(output.out)
}

/// The stream's last message is another publisher's, and the relay's last event has its second prefix.
async fn a_restarted_relay_finds_its_events_under_each_prefix(rig: Rig) -> Result<()> {
    let mut rig = with_subject_column(rig).await?;
    let stored = ["orders.>", "payments.>", "mail.>"].map(str::to_owned).to_vec();
    let duplicate_window = std::time::Duration::from_millis(100);
    let context = broker(&rig).await?;
    context.create_stream(Config { subjects: stored, duplicate_window, ..stream_config("") }).await?;
    // Nothing is confirmed before the kill, so PostgreSQL sends the first events again.
    rig.set("checkpoint.interval", "1m")?;
    rig.up().await?;
    sql_on(&rig, "INSERT INTO outbox (topic, key) VALUES ('orders.42.paid', '1'), ('payments.taken', '1')").await?;
    events(&rig, 2).await?;
    rig.relay()?.kill()?;
    context.publish("mail.sent", "x".into()).await?.await?;
    sql_on(&rig, "INSERT INTO outbox (topic, key) VALUES ('orders.sent', '1')").await?;
    rig.start_relay()?;
    let messages = events(&rig, 4).await?;
    assert_eq!(subjects(&messages), ["orders.42.paid", "payments.taken", "mail.sent", "orders.sent"]);
    assert_eq!(header(&messages[1], "Waljet-Type"), Some("payments.taken"));
    assert!(succeeds(&rig, "trace 2").await?.contains("payments.taken"));
    succeeds(&rig, "verify").await?;

    // Only the table has these events, and not under the keys that their messages will have.
    rig.relay()?.kill()?;
    let rows = "('orders.null', NULL), ('orders.blank', ' '), ('orders.copied', 'waljet:event:4')";
    sql_on(&rig, &format!("INSERT INTO outbox (topic, key) VALUES {rows}")).await?;
    for (key, id) in [("waljet:event:4", "4"), ("waljet:event:5", "5"), ("waljet:key:waljet:event:4", "6")] {
        let found = succeeds(&rig, &format!("trace --aggregate {key} --json")).await?;
        let events = serde_json::from_str::<serde_json::Value>(&found)?["events"].take();
        ensure!(events[0]["id"] == id && events[0]["aggregate"] == key && events[1].is_null(), "{found}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_relay_finds_its_events_under_each_prefix_on_the_newest_servers() -> Result<()> {
    a_restarted_relay_finds_its_events_under_each_prefix(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_relay_finds_its_events_under_each_prefix_on_the_oldest_servers() -> Result<()> {
    a_restarted_relay_finds_its_events_under_each_prefix(oldest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subject_outside_the_filters_is_a_dead_letter_until_they_include_it() -> Result<()> {
    let mut rig = with_subject_column(newest().await?).await?;
    rig.set("outbox.columns.aggregate_type", "")?;
    rig.set("outbox.columns.event_type", "name")?;
    rig.up().await?;
    good(&rig).await?;
    let context = broker(&rig).await?;
    let mut stream = context.get_stream(STREAM).await?.cached_info().config.clone();
    assert_eq!(stream.subjects, ["orders.>", "payments.>"]);
    let rows = "INSERT INTO outbox (topic) VALUES ('mail.sent'), ('orders.*'), ('orders.a b'), (NULL),
                ('$JS.API.STREAM.DELETE.OUTBOX'), ('payments.taken')";
    sql_on(&rig, rows).await?;
    wait_for_dead_letters(&rig, 5, 0).await?;
    assert_eq!(header(&events(&rig, 1).await?[0], "Waljet-Type"), Some("Happened"));

    rig.relay()?.kill()?;
    stream.subjects.push("mail.>".to_owned());
    context.update_stream(stream).await?;
    rig.set_raw("route.subjects", r#"["orders.>", "payments.>", "mail.>"]"#)?;
    rig.start_relay()?;
    succeeds(&rig, "dead-letters retry 1 --wait 1m").await?;
    succeeds(&rig, "dead-letters edit 2 --subject orders.corrected --reason test").await?;
    succeeds(&rig, "dead-letters retry 2 --wait 1m").await?;
    assert_eq!(subjects(&events(&rig, 3).await?), ["payments.taken", "mail.sent", "orders.corrected"]);

    context.create_stream(Config { name: "AGAIN".to_owned(), ..stream_config("again.>") }).await?;
    succeeds(&rig, "replay --id 6 --subject again.{event_type} --yes").await?;
    assert_eq!(subjects(&messages_in(&rig, "AGAIN").await?), ["again.Happened"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_without_a_key_has_one_that_no_other_event_has() -> Result<()> {
    let mut rig = with_subject_column(newest().await?).await?;
    rig.up().await?;
    let rows = "INSERT INTO outbox (topic, key) SELECT 'orders.paid', unnest(ARRAY[NULL, '', '1', 'waljet:event:1'])";
    sql_on(&rig, rows).await?;
    let messages = events(&rig, 4).await?;
    let keys: Vec<_> = messages.iter().filter_map(|message| header(message, "Aggregate-Id")).collect();
    assert_eq!(keys, ["waljet:event:1", "waljet:event:2", "1", "waljet:key:waljet:event:1"]);
    succeeds(&rig, "verify").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_may_be_bytes_or_empty_and_may_repeat_the_id() -> Result<()> {
    let mut rig = with_subject_column(newest().await?).await?;
    rig.set("outbox.id_prefix", "shop-")?;
    rig.up().await?;
    let rows = r#"INSERT INTO outbox (topic, headers) SELECT 'orders.paid', unnest(ARRAY[
        '{"trace": "t1", "Nats-Msg-Id": "1"}', '[]', 'null', '', '{"Nats-Msg-Id": "1"}', '\x0a00ff']::bytea[])"#;
    sql_on(&rig, rows).await?;
    wait_for_dead_letters(&rig, 2, 0).await?;
    let messages = events(&rig, 4).await?;
    assert_eq!((header(&messages[0], "trace"), header(&messages[0], "Nats-Msg-Id")), (Some("t1"), Some("shop-1")));
    let letters = succeeds(&rig, "dead-letters list").await?;
    ensure!(letters.contains("header-reserved") && letters.contains("header-invalid"), "{letters}");
    Ok(())
}

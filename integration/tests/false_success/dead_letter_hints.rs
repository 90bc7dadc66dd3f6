//! The log and `waljet dead-letters show` say how to fix a dead letter.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, edit_stream, newest, run_cli, sql_on, stored, until_true};
use waljet_testbed::{Rig, wait_for};

async fn show(rig: &Rig, number: usize, flags: &[&str]) -> Result<String> {
    Ok(run_cli(rig, &[&["dead-letters", "show", &number.to_string()], flags].concat()).await?.out)
}

/// Runs the commands in the hint of a dead letter, with a new id for the placeholder.
async fn follow_hint(rig: &Rig, number: usize) -> Result<()> {
    let shown = show(rig, number, &[]).await?;
    let hint = shown.lines().find(|line| line.starts_with("hint")).context("no hint")?.replace("VALUE", "new");
    for command in hint.split("waljet ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let output = run_cli(rig, &Vec::from_iter(command.split_whitespace())).await?;
        ensure!(output.code == 0, "{command}: {}", output.err);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_cause_has_its_hint_and_following_it_publishes_the_event() -> Result<()> {
    let mut rig = newest().await?;
    let table =
        "CREATE TABLE outbox (id text, aggregate_type text, aggregate_id text, event_type text DEFAULT 'created',
        payload text, note text DEFAULT 'for the template', password text DEFAULT 'hunter2', nothing text)";
    sql_on(&rig, table).await?;
    rig.set("route.subject", "{aggregate_type}.{event_type}")?;
    rig.set_raw("route.subjects", r#"["order.>"]"#)?;
    rig.set("outbox.body", r#"["{column.payload}", "{column.note}", "{column.password}", "{column.nothing}"]"#)?;
    rig.set_raw("dead_letter.redact", r#"["password"]"#)?;
    rig.init().await?;
    edit_stream(&rig.nats.url(), |stream| stream.max_message_size = 2000).await?;
    rig.up().await?;
    let insert = "INSERT INTO outbox (id, aggregate_type, aggregate_id, payload) VALUES";
    sql_on(&rig, &format!("{insert} ('a', 'order', '0', '')")).await?;
    stored(&rig, 1).await?;
    let causes = [
        ("'b', 'invoice', '1', ''", "subject-invalid", "route.subjects"),
        ("'a', 'order', '2', ''", "same-id", "--set id=VALUE"),
        ("'c', 'order', '3', repeat('x', 3000)", "message-too-large", "--max-msg-size"),
    ];
    for (number, (row, code, fix)) in (1..).zip(causes) {
        sql_on(&rig, &format!("{insert} ({row})")).await?;
        until_true(&rig, &format!("(SELECT count(*) = {number} FROM waljet.dead_letter)")).await?;
        let is_logged =
            |line: &str| line.contains("becomes a dead letter") && line.contains(code) && line.contains(fix);
        wait_for(&format!("the hint for {code} in the log"), LIMIT, async || rig.log().lines().any(is_logged)).await?;
        let shown = show(&rig, number, &[]).await?;
        ensure!(shown.lines().any(|line| line.starts_with("hint") && line.contains(fix)), "{shown}");
    }

    let (hidden, shown) = (show(&rig, 1, &[]).await?, show(&rig, 1, &["--payload"]).await?);
    ensure!(hidden.contains("note = ") && !hidden.contains("for the template"), "{hidden}");
    ensure!(shown.contains("note = \"for the template\"") && shown.contains("nothing = null"), "{shown}");
    ensure!(shown.contains("password = ") && !shown.contains("hunter2"), "{shown}");

    rig.relay()?.terminate(LIMIT)?;
    let subjects = vec!["order.>".to_owned(), "invoice.>".to_owned()];
    rig.set_raw("route.subjects", &format!("{subjects:?}"))?;
    edit_stream(&rig.nats.url(), |stream| (stream.subjects, stream.max_message_size) = (subjects, -1)).await?;
    rig.start_relay()?;
    for number in 1..=causes.len() {
        follow_hint(&rig, number).await?;
    }
    stored(&rig, 4).await
}

//! Before the move, `waljet verify --against` judges the relay that a team has.

use anyhow::{Context, Result};
use async_nats::HeaderMap;
use serde_json::{Value, json};
use waljet_integration::{broker, sql_on};

use super::detect::{as_reader, detect, team};

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_learns_without_init_whether_events_are_lost_or_that_nobody_can_tell() -> Result<()> {
    let rig = team(
        "CREATE TABLE outbox (id serial PRIMARY KEY, topic text NOT NULL, payload json, created_at timestamptz);
        INSERT INTO outbox SELECT n, 'orders.paid', '{}', now() - interval '1h' FROM generate_series(1, 3) n",
    )
    .await?;
    let printed = detect(&rig, &[]).await?.err;
    let flags = printed.lines().find_map(|line| line.strip_prefix("  waljet verify ")).context("verify")?;
    let args: Vec<_> = ["verify", "--json", "--wait", "0s"].into_iter().chain(flags.split(' ')).collect();
    let broker = broker(&rig).await?;
    // The ids of the messages, where `-` is none; the exit code, missing and unknown rows; a part of the doubt.
    for (ids, change, expected, doubt) in [
        ("1 2 3", "", [0, 0, 0], "[]"),
        ("1 3", "", [3, 1, 0], "[]"),
        ("", "", [3, 3, 0], "[]"),
        ("- - -", "", [3, 0, 3], "have no ids"),
        ("a b c", "", [3, 0, 3], "no message has the id of a row"),
        ("1 - 3", "", [3, 1, 0], "among the 1 message "),
        ("1 3", "UPDATE outbox SET topic = 'others.x' WHERE id = 2", [3, 0, 1], "route.subjects"),
        ("1 2 3", "DELETE FROM outbox", [3, 0, 0], "deletes its rows"),
    ] {
        sql_on(&rig, change).await?;
        broker.get_stream("TEAM").await?.purge().await?;
        // Another service counts its events, too.
        for (subject, id) in ids.split_whitespace().map(|id| ("orders.paid", id)).chain([("others.x", "2")]) {
            let mut headers = HeaderMap::new();
            headers.insert(if id == "-" { "other" } else { "id" }, id);
            broker.publish_with_headers(subject, headers, "{}".into()).await?.await?;
        }
        let printed = as_reader(&rig, &args).await?;
        let report: Value = serde_json::from_str(&printed.out).context(printed.err)?;
        let found = json!([printed.code, report["missing"], report["rows"]["unknown"]]);
        assert_eq!(found, json!(expected), "{ids}: {report}");
        assert!(report["doubts"].to_string().contains(doubt), "{ids}: {report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_without_an_id_header_are_paired_by_their_bodies() -> Result<()> {
    let rig = team(
        "CREATE TABLE outbox (id serial PRIMARY KEY, topic text NOT NULL, payload json);
        INSERT INTO outbox SELECT n, 'orders.paid', '{}' FROM generate_series(1, 3) n",
    )
    .await?;
    detect(&rig, &[]).await?;
    let broker = broker(&rig).await?;
    let (with_id, without_id) = (r#"{"event": {"id": #}, "x": "row"}"#, r##"{"x": "#-row"}"##);
    // The form of a body, in which `#` is the id; the messages, where `c` is a consumer's copy and `x` has another body;
    // and the exit code with the numbers of missing, changed and duplicated events.
    for (form, messages, expected) in [
        (with_id, "1 2 3", [0, 0, 0, 0]),
        (with_id, "1 1c 2 2c 3", [0, 0, 0, 0]),
        (with_id, "1 3", [3, 1, 0, 0]),
        (with_id, "1 2x 3", [3, 0, 1, 0]),
        (with_id, "1 2 2 3", [3, 0, 0, 1]),
        (without_id, "1 1c 2 3", [0, 0, 0, 0]),
        (without_id, "1 3", [3, 1, 0, 0]),
    ] {
        sql_on(&rig, &format!("UPDATE outbox SET payload = replace('{form}', '#', id::text)::json")).await?;
        broker.get_stream("TEAM").await?.purge().await?;
        for (id, kind) in messages.split(' ').map(|message| message.split_at(1)) {
            let body = form.replace('#', id).replace("row", if kind == "x" { "other" } else { "row" });
            broker.publish(if kind == "c" { "orders.audit" } else { "orders.paid" }, body.into()).await?.await?;
        }
        let printed = as_reader(&rig, &["verify", "--json", "--wait", "0s", "--against", "stream:TEAM"]).await?;
        let report: Value = serde_json::from_str(&printed.out).context(printed.err)?;
        let found = json!([printed.code, report["missing"], report["changed"], report["duplicated"]]);
        assert_eq!(found, json!(expected), "{form} {messages}: {report}");
    }
    Ok(())
}

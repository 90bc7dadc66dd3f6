//! Searches that do not read the whole stream: the rows say where to look, and the rest is read in parts.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, newest, run_cli, sql_on};
use waljet_testbed::{Rig, STREAM, wait_for};

use super::{asked, each, traced};
use crate::status_page::TOKEN;

/// One transaction, so all events have the same time. The sequence of each message is its `n`.
const EVENTS: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
    SELECT 'order', CASE WHEN n % 700 = 1 THEN 'Zoë/42' WHEN n % 20 = 0 THEN 'busy' ELSE n::text END,
        CASE WHEN n % 3 = 0 THEN 'paid' ELSE 'created' END, 't' || n % 4, to_jsonb(n)
    FROM generate_series(1, 2400) n";

/// With this, the stream is not read backwards at all.
const ONLY_BY_ROWS: &str = "--aggregate order/Zoë/42 --since 2999-01-01T00:00:00Z";

/// Continues a search of the page to its end, and returns the sequences of each answer.
async fn parts(rig: &Rig, query: &str) -> Result<Vec<Vec<u64>>> {
    let (mut parts, mut before) = (Vec::new(), String::new());
    loop {
        let listing: Value = serde_json::from_str(&asked(rig, 200, &format!("/events?{query}{before}")).await?)?;
        parts.insert(0, each(&listing, "sequence")?.iter().filter_map(|sequence| sequence.as_u64()).collect());
        match listing["searched"]["before"].as_u64() {
            Some(sequence) => before = format!("&before={sequence}"),
            None => return Ok(parts),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_show_where_their_messages_are_and_a_search_without_them_can_be_continued() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("admin.token", TOKEN)?;
    rig.up().await?;
    sql_on(&rig, EVENTS).await?;
    rig.settle(LIMIT).await?;
    let of_the_order = json!([1, 701, 1401, 2101]);
    let by_rows = traced(&rig, 0, ONLY_BY_ROWS).await?;
    assert_eq!(json!(each(&by_rows, "sequence")?), of_the_order);
    assert_eq!(by_rows["searched"]["messages"], 0);

    let newest = parts(&rig, "type=order.paid&tenant=t0").await?;
    ensure!(newest.iter().all(|part| part.len() <= 50), "{newest:?}");
    assert_eq!(newest.concat(), (12..=2400).step_by(12).collect::<Vec<_>>());
    assert_eq!(parts(&rig, "search=order/busy").await?.concat(), (20..=2400).step_by(20).collect::<Vec<_>>());

    for path in ["/events?before=x", "/events?search=a&type=b", "/event?sequence=18446744073709551615", "/event"] {
        asked(&rig, 400, path).await?;
    }
    for path in ["/event?id=order/5&payload=true", "/event?sequence=9999"] {
        ensure!(asked(&rig, 200, path).await?.contains(r#""state":"unknown""#), "{path}");
    }
    ensure!(rig.get("/events").await?.status == 401);

    // The first event leaves the stream, and a replay brings a copy of it. The second one only leaves.
    broker(&rig).await?.get_stream(STREAM).await?.purge().sequence(702).await?;
    let first = by_rows["events"][0]["id"].as_str().unwrap();
    ensure!(run_cli(&rig, &["replay", "--id", first, "--run", "again", "--yes"]).await?.code == 0);
    // An event is pending until a checkpoint says that it was stored.
    let states = wait_for("the states", LIMIT, async || {
        let listing = traced(&rig, 0, "order/Zoë/42").await?;
        ensure!(each(&listing, "state")? == ["replayed", "missing", "stored", "stored"], "{listing}");
        Ok(Some(listing))
    })
    .await?;
    assert_eq!(traced(&rig, 0, first).await?["copies"][0]["run"], "again");
    let second = states["events"][1]["id"].as_str().unwrap();
    let from_row = asked(&rig, 200, &format!("/event?id={second}&payload=true")).await?;
    ensure!(from_row.contains(r#""payload":701"#), "{from_row}");

    // Without these columns, the places of the rows show their order.
    sql_on(&rig, "ALTER TABLE outbox DROP seq, DROP created_at").await?;
    assert_eq!(each(&traced(&rig, 0, ONLY_BY_ROWS).await?, "sequence")?[2..], [1401, 2101]);

    sql_on(&rig, "DELETE FROM outbox").await?;
    let printed = run_cli(&rig, &format!("trace {ONLY_BY_ROWS}").split(' ').collect::<Vec<_>>()).await?;
    ensure!(printed.code == 3 && printed.out.contains("--before 2402"), "{}", printed.out);
    assert_eq!(each(&traced(&rig, 0, "--aggregate order/Zoë/42 --before 2101").await?, "sequence")?, [1401]);
    Ok(())
}

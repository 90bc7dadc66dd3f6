//! Causes, lists and repairs dead letters.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, insert, run_cli, sql_on};
use waljet_testbed::{Rig, wait_for};

/// Lists dead letters, in the order of their numbers.
pub(crate) async fn list(rig: &Rig, args: &[&str]) -> Result<Vec<Value>> {
    let all = [&["dead-letters", "list", "--json", "--limit", "1000000"], args].concat();
    let printed = run_cli(rig, &all).await?;
    ensure!(printed.code == 0, "{all:?} ended with {}: {}", printed.code, printed.err);
    serde_json::from_str(&printed.out).context("read the list")
}

/// Runs a command about dead letters, which must succeed, and returns what it printed.
pub(crate) async fn does(rig: &Rig, args: &[&str]) -> Result<String> {
    let printed = run_cli(rig, &[&["dead-letters"], args].concat()).await?;
    ensure!(printed.code == 0, "{args:?} ended with {}: {}{}", printed.code, printed.out, printed.err);
    Ok(printed.out)
}

/// Waits until this many events are stored.
pub(crate) async fn stored(rig: &Rig, events: u64) -> Result<()> {
    wait_for(&format!("{events} events to be stored"), LIMIT, async || {
        let stored = rig.stored().await?;
        ensure!(stored == events, "{stored} are");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| rig.log())
}

/// Commits an event of another aggregate than [`insert`] does.
pub(crate) async fn other(rig: &Rig, version: u32) -> Result<()> {
    let sql = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('order', '2', 'changed', '{{\"version\": {version}}}')"
    );
    sql_on(rig, &sql).await
}

pub(crate) const REFUSED: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
    VALUES ('order', '1', 'changed', '{\"version\": 2}', '{\"Nats-Rollup\": \"all\"}')";

pub(crate) async fn fix_and_retry(mut rig: Rig) -> Result<()> {
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    sql_on(&rig, REFUSED).await?;
    insert(&rig, 3..=5).await?;
    for version in 1..=3 {
        other(&rig, version).await?;
    }
    stored(&rig, 4).await?;
    rig.ready().await?;
    let letters = wait_for("the dead letters", LIMIT, async || {
        let letters = list(&rig, &[]).await?;
        ensure!(letters.len() == 4, "{letters:?}");
        Ok::<_, anyhow::Error>(Some(letters))
    })
    .await?;
    let states: Vec<&str> = letters.iter().filter_map(|letter| letter["state"].as_str()).collect();
    assert_eq!(states, ["dead", "parked", "parked", "parked"]);
    assert!(letters.iter().all(|letter| letter["reason"] == "header-reserved"), "{letters:?}");
    wait_for_dead_letters(&rig, 1, 3).await?;
    assert_eq!(waljet_integration::status(&rig).await?["dead_letters"], 1);

    let number = letters[0]["letter"].to_string();
    let shown = does(&rig, &["show", &number]).await?;
    assert!(shown.contains("header \"Nats-Rollup\" is reserved") && !shown.contains("all\""), "{shown}");
    let edited = does(&rig, &["edit", &number, "--set", "headers={\"trace\": \"1\"}", "--reason", "a typo"]).await?;
    assert!(edited.contains("can be published now, to outbox.order.changed"), "{edited}");
    does(&rig, &["retry", &number, "--wait", "90s"]).await?;
    stored(&rig, 8).await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check_by_key()?;
    // What was parked is noted as stored a moment after it is.
    wait_for("all dead letters to be closed", LIMIT, async || list(&rig, &[]).await.map(|letters| letters.is_empty()))
        .await?;
    let history = does(&rig, &["show", &number]).await?;
    assert!(history.contains("stored") && history.contains("edit by") && history.contains("a typo"), "{history}");
    Ok(())
}

/// Waits for these numbers of dead letters and parked events.
pub(crate) async fn wait_for_dead_letters(rig: &Rig, dead: u64, parked: u64) -> Result<()> {
    let found = async || {
        let letters = waljet_integration::status(rig).await?["dead_letter_store"].clone();
        ensure!((letters["dead"].as_u64(), letters["parked"].as_u64()) == (Some(dead), Some(parked)), "{letters}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for(&format!("{dead} dead letters and {parked} parked events"), LIMIT, found).await.with_context(|| rig.log())
}

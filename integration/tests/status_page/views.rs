//! The views of a relay's page follow one current state, and an update does not disturb the person who uses them.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{Browser, LIMIT, not_ready, run_cli, sql_on};
use waljet_testbed::{Rig, wait_for};

use super::{TOKEN, dead, holds, is_in_view, keep_picture, page, press, refused, resize, rig, shows, submit};
use crate::overview::{click, until_answered};
use crate::postgres::slot::start_another;

const ID: &str = "00000000-0000-4000-8000-000000000001";

/// Commits a valid event of order 1.
async fn created(rig: &Rig) -> Result<()> {
    let sql = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type) VALUES ('{ID}', 'order', '1', 'created')"
    );
    sql_on(rig, &sql).await
}

/// Presses or releases the left mouse button over the button of the first problem.
async fn mouse(browser: &mut Browser, kind: &str) -> Result<()> {
    let place = browser.run("document.querySelector('#problems button').getBoundingClientRect().toJSON()").await?;
    let [x, y] = ["x", "y"].map(|axis| place[axis].as_f64().unwrap_or_default() + 5.0);
    let event = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": 1 });
    browser.call("Input.dispatchMouseEvent", event).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn an_update_keeps_the_selection_the_focus_the_scroll_position_and_a_click() -> Result<()> {
    let rig = rig().await?;
    refused(&rig, 1).await?;
    let browser = &mut page(&rig).await?;
    resize(browser, 1100, 400).await?;
    shows(browser, "problems", "1 dead letter").await?;
    let before = "window.focused = document.querySelector('#problems button');
        focused.focus();
        getSelection().selectAllChildren(document.querySelector('#problems code'));
        document.getElementById('way').scrollIntoView();";
    browser.run(before).await?;
    refused(&rig, 2).await?;
    shows(browser, "problems", "2 dead letters").await?;
    holds(browser, "getSelection().toString().startsWith('waljet dead-letters list')").await?;
    holds(browser, "document.activeElement === focused").await?;
    holds(browser, "Math.abs(document.getElementById('way').getBoundingClientRect().top) < 2").await?;

    browser.run("scrollTo(0, 0)").await?;
    mouse(browser, "mousePressed").await?;
    refused(&rig, 3).await?;
    shows(browser, "problems", "3 dead letters").await?;
    mouse(browser, "mouseReleased").await?;
    shows(browser, "ask-what", "only with the token").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn a_pasted_token_is_trimmed_and_one_with_other_characters_is_called_incorrect() -> Result<()> {
    let rig = rig().await?;
    let browser = &mut page(&rig).await?;
    for (token, character) in [(format!("“{TOKEN}”"), "U+201C"), (format!("{TOKEN}\u{200b}"), "U+200B")] {
        press(browser, Some(&token)).await?;
        shows(browser, "ask-wrong", &format!("The token is incorrect: it contains {character}")).await?;
    }
    press(browser, Some(&format!(" \u{a0}{TOKEN} "))).await?;
    shows(browser, "state", "Paused").await?;
    let waiting = if rig.polls() { "New events wait" } else { "of WAL is waiting" };
    shows(browser, "reason-text", waiting).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn all_open_views_follow_a_dead_letter_through_a_retry_and_a_discard() -> Result<()> {
    let rig = rig().await?;
    refused(&rig, 1).await?;
    created(&rig).await?;
    dead(&rig, 1).await?;
    let browser = &mut page(&rig).await?;
    browser.run(&format!("location.hash = 'search=order/1&event={ID}&letters=relay&letter=1'")).await?;
    shows(browser, "ask-what", "only with the token").await?;
    press(browser, Some(TOKEN)).await?;
    shows(browser, "lookup-result", "relay: deaddead letter 1").await?;
    shows(browser, "lookup-result", "relay: waitingbehind a dead letter").await?;
    shows(browser, "event", "relaywaitingbehind a dead letter").await?;
    let shown = run_cli(&rig, &["dead-letters", "show", "1", "--json"]).await?;
    let shown: Value = serde_json::from_str(&shown.out)?;
    let hint = shown["hint"].as_str().and_then(|hint| hint.split("waljet ").next()).context("no hint")?;
    shows(browser, "letter", &format!("What to do{hint}")).await?;

    // The cause is not fixed, so the event is dead again.
    click(browser, "Retry dead letter 1 of relay").await?;
    shows(browser, "ask-about", "order/1 <i>changed</i>, id ").await?;
    press(browser, None).await?;
    until_answered(browser).await?;
    shows(browser, "letter", "Dead letter 1, attempts: 1").await?;
    shows(browser, "letters", "; dead letter").await?;

    click(browser, "Discard dead letter 1 of relay").await?;
    shows(browser, "ask-about", "order/1 <i>changed</i>, id ").await?;
    keep_picture(browser, "discard", "lookup-section").await?;
    browser.run("document.getElementById('ask-reason').value = 'a test'").await?;
    press(browser, None).await?;
    shows(browser, "letters", "There are none.").await?;
    shows(browser, "lookup-result", "relay: discarded").await?;
    shows(browser, "event", "relaystored").await?;
    let faults = "[...document.querySelectorAll('#lookup-result .wrong')].map((fault) => fault.textContent)";
    holds(browser, &format!("!{faults}.includes('relay: discarded')")).await?;

    // The page also follows what it has not done itself.
    refused(&rig, 2).await?;
    shows(browser, "letters", "order/2").await?;
    let complaints = browser.complaints().await?;
    ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn a_type_finds_its_events_and_their_times_are_in_utc_like_those_in_messages() -> Result<()> {
    let rig = rig().await?;
    created(&rig).await?;
    rig.settle(LIMIT).await?;
    let traced: Value = serde_json::from_str(&run_cli(&rig, &["trace", ID, "--json"]).await?.out)?;
    let time = traced["at"].as_str().and_then(|at| at.get(11..19)).context("no time")?;
    let browser = &mut page(&rig).await?;
    browser.call("Emulation.setTimezoneOverride", json!({ "timezoneId": "Asia/Tokyo" })).await?;
    submit(browser, "lookup-id", "order.created").await?;
    press(browser, Some(TOKEN)).await?;
    shows(browser, "lookup-result", ID).await?;
    shows(browser, "lookup-result", &format!("{time} UTC")).await?;

    // An aggregate's id can look like a type.
    let user = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('user', 'anna.berg', 'seen')";
    sql_on(&rig, user).await?;
    submit(browser, "lookup-id", "anna.berg").await?;
    shows(browser, "lookup-result", "user.seen user/anna.berg").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn a_polling_relay_shows_its_pause_beside_the_button_and_counts_no_wal() -> Result<()> {
    let mut rig = waljet_integration::rig(|options| options.polls = true).await?;
    rig.set("admin.token", TOKEN)?;
    rig.up().await?;
    let browser = &mut page(&rig).await?;
    resize(browser, 1100, 300).await?;
    shows(browser, "pause", "Pause the relay").await?;
    browser.run("document.getElementById('pause').scrollIntoView({ block: 'center' })").await?;
    press(browser, Some(TOKEN)).await?;
    shows(browser, "reason-text", "New events wait in the outbox table").await?;
    shows(browser, "relay-paused", "paused by anna").await?;
    is_in_view(browser, "#relay-paused").await?;
    holds(browser, "!document.body.innerText.includes('WAL')").await?;
    not_ready(&rig, "; new events wait in the outbox table", LIMIT).await?;
    click(browser, "Resume the relay").await?;
    press(browser, None).await?;
    shows(browser, "state", "Ready").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn the_page_follows_an_outage_of_each_server_and_the_takeover_by_a_standby() -> Result<()> {
    let mut rig = rig().await?;
    refused(&rig, 1).await?;
    let browser = &mut page(&rig).await?;
    click(browser, "Show the events of relay").await?;
    press(browser, Some(TOKEN)).await?;
    shows(browser, "letters", "order/1").await?;

    rig.postgres.stop_immediate().await?;
    shows(browser, "state", "Not ready").await?;
    shows(browser, "reason-text", "Reading: ").await?;
    shows(browser, "letters", "This is the last known state.").await?;
    keep_picture(browser, "outage", "way").await?;
    rig.postgres.start_again().await?;
    let discarded = run_cli(&rig, &["dead-letters", "discard", "1", "--reason", "a test"]).await?;
    ensure!(discarded.code == 0, "{}", discarded.err);
    shows(browser, "letters", "There are none.").await?;
    shows(browser, "reason-text", "Events flow, and none is stuck.").await?;

    rig.nats.kill().await?;
    shows(browser, "state", "Not ready").await?;
    shows(browser, "way-stream", "not seen").await?;
    rig.nats.start_again().await?;
    shows(browser, "reason-text", "Events flow, and none is stuck.").await?;

    let (mut standby, port) = start_another(&rig, &[])?;
    wait_for("the standby's page", LIMIT, async || {
        browser.open(&format!("http://127.0.0.1:{}/", port.port())).await.map(|()| true)
    })
    .await?;
    shows(browser, "state", "Standby").await?;
    rig.relay()?.terminate(LIMIT)?;
    shows(browser, "reason-text", "Events flow, and none is stuck.").await?;
    standby.kill()?;
    shows(browser, "reason-text", "This page shows the last known state.").await
}

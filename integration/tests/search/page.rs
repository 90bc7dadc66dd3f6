//! With only the page, a person finds out why a customer got no invoice, and repairs it.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waljet_integration::{Browser, run_cli, sql_on};
use waljet_testbed::connect;

use super::shop::{Shop, TOTAL};
use crate::overview::{click, type_key, until_answered};
use crate::status_page::{TOKEN, UNREADABLE, holds, is_in_view, keep_picture, press, resize, shows, submit};

async fn open(shop: &Shop) -> Result<Browser> {
    let mut browser = Browser::start(shop.rig.config().parent().context("the rig has no folder")?).await?;
    resize(&mut browser, 1200, 500).await?;
    browser.open(&format!("http://127.0.0.1:{}/", shop.rig.admin_port())).await?;
    Ok(browser)
}

/// Confirms the open dialog with a reason.
async fn confirm(browser: &mut Browser, reason: &str, token: Option<&str>) -> Result<()> {
    holds(browser, "document.getElementById('ask-reason').checkVisibility()").await?;
    browser.run(&format!("document.getElementById('ask-reason').value = {}", json!(reason))).await?;
    press(browser, token).await
}

/// Finds an order and opens its event. The page has to name the cause, and its button has to repair it.
async fn repair(browser: &mut Browser, (order, id): (&str, &str), cause: &str, button: &str) -> Result<()> {
    submit(browser, "lookup-id", order).await?;
    shows(browser, "lookup-result", cause).await?;
    click(browser, &format!("Open event {id}")).await?;
    shows(browser, "event", cause).await?;
    browser.run(&format!("document.querySelector('#event [aria-label^=\"{button}\"]').click()")).await?;
    press(browser, None).await?;
    until_answered(browser).await?;
    shows(browser, "lookup-result", "done: billing, acme").await
}

async fn can_be_read_at_both_widths(browser: &mut Browser) -> Result<()> {
    for (scheme, width) in [("dark", 1200), ("light", 340)] {
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        browser.call("Emulation.setEmulatedMedia", features).await?;
        let size = json!({ "width": width, "height": 640, "deviceScaleFactor": 1, "mobile": width < 500 });
        browser.call("Emulation.setDeviceMetricsOverride", size).await?;
        let unreadable = browser.run(UNREADABLE).await?;
        ensure!(unreadable == json!([]), "{scheme}, {width} pixels: {unreadable:#}");
        let is_first = "document.querySelector('#problems li').getBoundingClientRect().bottom + scrollY < innerHeight";
        ensure!(browser.run(is_first).await? == true, "{width} pixels: the problem is below the first screen");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn a_pause_is_shown_where_it_was_made_with_its_author_and_cannot_be_cancelled_once_sent() -> Result<()> {
    let shop = Shop::open().await?;
    let test = async {
        let browser = &mut open(&shop).await?;
        shows(browser, "handler-table", "working").await?;
        browser.run("document.getElementById('consumers').scrollIntoView()").await?;
        click(browser, "Pause consumer billing").await?;
        confirm(browser, "the tax rates are wrong", Some(TOKEN)).await?;
        shows(browser, "consumer-table", "pausedby anna at 127.0.0.1, ").await?;
        shows(browser, "problems", "Z: the tax rates are wrong)").await?;
        shows(browser, "state", "Partly paused").await?;
        is_in_view(browser, "#consumer-table .wrong").await?;
        until_answered(browser).await?;

        let blocker = connect(&shop.rig.postgres.url()).await?;
        click(browser, "Pause target acme").await?;
        blocker.batch_execute("BEGIN; SELECT FROM waljet.target FOR UPDATE").await?;
        confirm(browser, "they haven't paid", None).await?;
        browser.run("document.getElementById('ask-cancel').click()").await?;
        type_key(browser, "Escape", "").await?;
        holds(browser, "document.getElementById('ask').open").await?;
        blocker.batch_execute("ROLLBACK").await?;
        until_answered(browser).await?;
        shows(browser, "target-table", "pausedby anna at 127.0.0.1, ").await?;
        shop.publish("order/1", "paid", 0).await?;
        shows(browser, "problems", "Z: they haven't paid)").await?;
        keep_picture(browser, "paused", "targets").await?;
        // Customers get the same report on their settings page.
        let shown = run_cli(&shop.rig, &["targets", "show", "acme", "--json"]).await?;
        ensure!(shown.code == 0 && !shown.out.contains("anna"), "{}{}", shown.out, shown.err);

        for owner in ["consumer billing", "target acme"] {
            browser
                .run(&format!("document.querySelector('#problems [aria-label=\"Resume {owner}\"]').click()"))
                .await?;
            press(browser, None).await?;
            until_answered(browser).await?;
        }
        shows(browser, "reason-text", "Events flow, and none is stuck.").await?;

        // The next pause is somebody else's.
        let pause =
            "UPDATE waljet.target SET paused = true; UPDATE waljet.consumer_declaration SET paused_types = '{*}'";
        sql_on(&shop.rig, pause).await?;
        shows(browser, "target-table", "paused").await?;
        shows(browser, "consumer-table", "paused").await?;
        holds(browser, "!document.querySelector('main').innerText.includes('anna')").await
    };
    shop.with_worker(Box::pin(test)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn a_target_with_stuck_events_is_not_healthy_and_one_that_retries_is_not_resumed() -> Result<()> {
    let shop = Shop::open().await?;
    let test = async {
        sql_on(&shop.rig, "UPDATE waljet.target SET final_statuses = '{422}'").await?;
        shop.publish("order/1", "paid", 422).await?;
        let browser = &mut open(&shop).await?;
        shows(browser, "problems", "target acme: 1 dead letter").await?;
        // The endpoint accepts this one, so the database calls the target healthy.
        shop.publish("order/2", "paid", 0).await?;
        shows(browser, "target-table", "Łódźdead letters1").await?;

        browser.run("document.getElementById('newest-toggle').click()").await?;
        press(browser, Some(TOKEN)).await?;
        shows(browser, "lookup-result", "target acme: dead").await?;
        click(browser, "Show the events of target acme").await?;
        click(browser, "Discard dead letter 1 of target acme").await?;
        confirm(browser, "a test", None).await?;
        shows(browser, "lookup-result", "target acme: discarded").await?;
        shows(browser, "target-table", "healthy").await?;

        let failing = shop.publish("order/3", "paid", 503).await?;
        submit(browser, "lookup-id", &failing).await?;
        shows(browser, "event", "Retry now…").await?;
        keep_picture(browser, "retrying", "targets").await?;
        holds(browser, "!document.querySelector('[aria-label^=Resume]')").await
    };
    shop.with_worker(Box::pin(test)).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a browser"]
    async fn the_page_finds_out_why_an_order_has_no_invoice_and_repairs_three_causes() -> Result<()> {
        let shop = Shop::open().await?;
        let rig = &shop.rig;
        let test = async {
            let rejected = shop.publish("order/42", "paid", 0).await?;
            let misspelt = shop.publish("order/7", "payed!", 0).await?;
            let browser = &mut open(&shop).await?;
            shows(browser, "problems", "consumer billing: 1 dead letter").await?;
            shows(browser, "consumer-table", "OUTBOX1dispatcher").await?;
            for plot in ["consumer billingMessages passed0", "webhooksDelivered0"] {
                shows(browser, "reader-plots", plot).await?;
            }

            browser.run("document.getElementById('newest-toggle').click()").await?;
            press(browser, Some(TOKEN)).await?;
            shows(browser, "lookup-result", &rejected).await?;
            submit(browser, "newest-type", "order.paye*").await?;
            shows(browser, "lookup-result", "Outcomeorder.payed! order/7, tenant Łódź").await?;
            ensure!(browser.run("document.querySelectorAll('#lookup-result tbody tr').length").await? == 1);
            submit(browser, "lookup-id", "oder/7").await?;
            shows(browser, "lookup-result", "search only for its id: 7").await?;
            submit(browser, "lookup-id", &rejected).await?;
            shows(browser, "event", "attempts so far: 1").await?;
            submit(browser, "lookup-id", &misspelt).await?;
            shows(browser, "event", "publish the event again").await?;
            let total = format!("\"total\": {TOTAL}");
            for text in
                ["no consumer and no target wants", "it takes only order.paid", &total, "\"iban\": \"[hidden]\""]
            {
                shows(browser, "event", text).await?;
            }
            can_be_read_at_both_widths(browser).await?;

            let refused = shop.publish("order/43", "paid", 410).await?;
            shows(browser, "problems", "it responded with 410").await?;
            shop.repair();
            repair(browser, ("order/43", &refused), "it responded with 410", "Resume target acme").await?;
            repair(browser, ("42", &rejected), "<i>no such customer", "Retry dead letter").await?;
            ensure!(run_cli(rig, &["consumers", "pause", "billing"]).await?.code == 0);
            let paused = shop.publish("order/44", "paid", 0).await?;
            shows(browser, "way-stream", "sequence 4").await?;
            repair(browser, ("order/44", &paused), "an operator has paused it", "Resume consumer billing").await?;

            ensure!(browser.run("!document.querySelector('i')").await? == true, "a text has become markup");
            let complaints = browser.complaints().await?;
            ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");
            Ok(())
        };
        shop.with_worker(Box::pin(test)).await
    }
}

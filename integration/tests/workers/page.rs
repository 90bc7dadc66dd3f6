//! The status page beside a dispatcher: links to its views, what it says about handlers, and the manual's picture.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_integration::{Browser, newest, sql_on};
use waljet_testbed::{Receiver, Reply, connect};

use super::puppet::Puppet;
use super::shop::{Shop, url};
use crate::overview::{click, until_answered};
use crate::status_page::{TOKEN, UNREADABLE, holds, keep_picture, press, resize, shows};

async fn shop() -> Result<Shop> {
    let mut rig = newest().await?;
    rig.set("admin.token", TOKEN)?;
    rig.allow_webhooks()?;
    Shop::open(rig).await
}

async fn browser(shop: &Shop, view: &str) -> Result<Browser> {
    let mut browser = Browser::start(shop.rig.config().parent().context("the rig has no folder")?).await?;
    resize(&mut browser, 1280, 800).await?;
    browser.open(&format!("http://127.0.0.1:{}/{view}", shop.rig.admin_port())).await?;
    Ok(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn a_link_opens_its_views_and_dead_letters_are_retried_together() -> Result<()> {
    let shop = shop().await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", "generate_series(1, 3)", 1).await?;
    let stack = "  File \"/app/billing/workers.py\", line 14, in bill\n    total = order[\"currency\"]\nKeyError";
    for _ in 0..3 {
        let task = worker.task().await?;
        let answer = json!({ "outcome": "rejected", "reason": "KeyError: 'currency' \u{202e}", "stack": stack });
        worker.answer_with(&task, answer).await?;
    }
    worker.asking(shop.until("(SELECT count(*) = 3 FROM waljet.consumer_event WHERE dead)")).await?;
    shop.publish("paid", "generate_series(11, 21)", 1).await?;
    let task = worker.task().await?;
    worker.answer_with(&task, json!({ "outcome": "retry_later", "retry_after_ms": 3_600_000, "pause": true })).await?;

    let look = async {
        sql_on(&shop.rig, "SELECT waljet.schedule('order.overdue', n, '2999-01-01') FROM generate_series(1, 2) n")
            .await?;
        // All these views wait for one token.
        let link = "#search=order/1&timers=next&timer-aggregate=2&letters=consumer&name=billing&letter=1";
        let browser = &mut browser(&shop, link).await?;
        shows(browser, "ask-what", "only with the token").await?;
        press(browser, Some(TOKEN)).await?;
        for (id, text) in [
            ("lookup-result", "order.created order/1"),
            ("timer-table", "order.overdue 2"),
            ("letters", "order/3"),
            ("letter", "line 14, in bill"),
            ("letter", "attempt 1: KeyError: 'currency' \\u{202e}"),
            ("handler-table", "none11paused by handleruntil "),
            ("way-ends", "11 waiting"),
        ] {
            shows(browser, id, text).await?;
        }
        holds(browser, "document.querySelectorAll('#timer-table tbody tr').length === 1").await?;
        holds(browser, "!document.body.textContent.includes('\\u202e')").await?;
        holds(browser, "!document.querySelector('#verdict button, #consumer-table [aria-label^=Resume]')").await?;
        let said = shop.run(&["consumers"]).await?;
        ensure!(said.contains("paused by handler until 2"), "{said}");

        shop.run(&["consumers", "pause", "billing", "order.paid"]).await?;
        shows(browser, "problems", "3 dead letters; an operator has paused order.paid").await?;
        for width in [360, 1280] {
            resize(browser, width, 800).await?;
            keep_picture(browser, &format!("stuck-{width}"), "relay").await?;
            let unreadable = browser.run(UNREADABLE).await?;
            ensure!(unreadable == json!([]), "{width} pixels: {unreadable:#}");
        }
        holds(browser, "document.querySelector('#consumer-table td span').getClientRects().length === 1").await?;

        click(browser, "Read dead letter 2").await?;
        shows(browser, "letter", "Dead letter 2").await?;
        holds(browser, "location.hash.endsWith('&letter=2')").await?;
        browser.run("history.back()").await?;
        shows(browser, "letter", "Dead letter 1").await?;

        click(browser, "Retry all failed events of consumer billing").await?;
        press(browser, None).await?;
        until_answered(browser).await?;
        shop.until("NOT EXISTS (SELECT FROM waljet.consumer_event WHERE dead)").await?;
        let complaints = browser.complaints().await?;
        ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");
        Ok(())
    };
    worker.asking(Box::pin(look)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn the_page_of_a_dispatcher_shows_what_each_handler_has_done() -> Result<()> {
    let shop = shop().await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", "generate_series(1, 3)", 1).await?;
    worker.work().await?;
    worker.work().await?;
    let task = worker.task().await?;
    worker.answer(&task, "rejected").await?;
    let look = async {
        let browser = &mut browser(&shop, "").await?;
        shows(browser, "consumer-note", "The dispatcher’s status page shows").await?;
        browser.open(&format!("http://127.0.0.1:{}/", shop.port.port())).await?;
        shows(browser, "handler-table", "working21").await?;
        holds(browser, "/working21[0-9.m]+s/.test(document.getElementById('handler-table').textContent)").await?;
        holds(browser, "import('./values.js').then(({ duration }) => duration(77.6) === '1m17s')").await?;
        for width in [360, 1280] {
            resize(browser, width, 800).await?;
            keep_picture(browser, &format!("handlers-{width}"), "consumers").await?;
            let unreadable = browser.run(UNREADABLE).await?;
            ensure!(unreadable == json!([]), "{width} pixels: {unreadable:#}");
        }
        Ok(())
    };
    worker.asking(Box::pin(look)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn of_a_thousand_consumers_the_page_shows_few_and_finds_each() -> Result<()> {
    let mut shop = shop().await?;
    shop.dispatcher.kill()?;
    sql_on(&shop.rig, "SELECT waljet.add_consumer('shop-' || n, '{order.*}') FROM generate_series(1, 1000) n").await?;
    let browser = &mut browser(&shop, "").await?;
    shows(browser, "consumer-note", "20 of 1,000 consumers").await?;
    shows(browser, "problems", "and 997 more: no dispatcher serves it").await?;
    keep_picture(browser, "many", "relay").await?;
    browser.run("location.hash = 'consumers=SHOP-777'").await?;
    shows(browser, "consumer-note", "1 of 1,000 consumers").await?;
    shows(browser, "consumer-table", "shop-777").await
}

/// Draws a consumer that handles 10 events a second, and stores its position only at each third reading.
const HAS_STEADY_RATE: &str = "import('./way.js').then(({ way }) => {
    for (let second = 0; second <= 10; second += 2) {
        const stage = { part: 'consumer', name: 'steady', condition: 'good', state: '', count: second < 6 ? 0 : 60 };
        way({ stages: [null, null, stage], read_at: new Date(1000 * second).toISOString() });
    }
    return document.getElementById('way-ends').textContent.endsWith('steady10/s');
})";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn the_page_of_a_healthy_shop_is_green() -> Result<()> {
    let shop = shop().await?;
    let receiver = Receiver::start(|_| Reply::Status(200))?;
    let target = format!(
        "INSERT INTO waljet.target (private_types, all_tenants, name, url) VALUES (true, true, 'acme', '{}')",
        receiver.url("hook")
    );
    sql_on(&shop.rig, &target).await?;
    let _deliverer = shop.rig.deliverer(&[], &[])?;
    let worker = async |name: &str, pattern: &str| {
        let database = Database::new(&url(&shop.rig, "billing"), NoTls)?;
        let consumer = waljet_consumer::connect(shop.rig.nats.url().as_str(), database).await?;
        consumer.named(name).worker_for(pattern).run(async |_, _| anyhow::Ok(())).await?;
        anyhow::bail!("worker {name} has ended")
    };
    let publish = async {
        let client = connect(&shop.rig.postgres.url()).await?;
        let orders = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', (random() * 1e6)::int, kind, '{}' FROM unnest('{created,paid}'::text[]) kind";
        loop {
            client.batch_execute(orders).await?;
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
    };
    let look = async {
        shop.until("(SELECT sum(workers) = 2 FROM waljet.consumer_dispatch)").await?;
        let browser = &mut browser(&shop, "").await?;
        resize(browser, 1100, 800).await?;
        // A rate needs two readings.
        shows(browser, "way-ends", "/s").await?;
        shows(browser, "handler-table", "working").await?;
        shows(browser, "reason-text", "Events flow, and none is stuck.").await?;
        holds(browser, HAS_STEADY_RATE).await?;
        // Only the dispatcher knows what the handlers have done.
        browser.open(&format!("http://127.0.0.1:{}/", shop.port.port())).await?;
        shows(browser, "way-ends", "/s").await?;
        keep_picture(browser, "dispatcher", "consumers").await
    };
    tokio::select! {
        looked = Box::pin(look) => looked,
        ended = Box::pin(worker("billing", "order.paid")) => ended,
        ended = Box::pin(worker("shipping", "order.*")) => ended,
        ended = Box::pin(publish) => ended,
    }
}

//! The example of a customer's settings page, in a browser.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waljet_integration::{Browser, LIMIT, newest};
use waljet_testbed::{PortLease, Reply, http_get, wait_for};

use super::examples::example;
use super::routes::TOKEN;
use super::world::{World, is_signed};

/// Fills in the form of a button, presses it, and returns the message on the next page.
async fn press(browser: &mut Browser, label: &str, fields: &[(&str, &str)]) -> Result<String> {
    let script = format!(
        "{{ const button = document.querySelector('[type=submit][value=\"{label}\"]');
            for (const [name, value] of {}) button.form.elements[name].value = value;
            document.querySelector('output').remove();
            button.click(); }}",
        json!(fields)
    );
    browser.run(&script).await?;
    let message = "document.readyState === 'complete' && document.querySelector('output')?.textContent";
    // A script fails while the page is being replaced.
    wait_for(label, LIMIT, async || Some(browser.run(message).await.ok()?.as_str()?.to_owned())).await
}

#[ignore = "needs Python and a browser"]
#[tokio::test(flavor = "multi_thread")]
async fn a_customer_adds_tests_and_repairs_its_endpoint_and_reaches_no_other() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("deliver.log_successes", "true")?;
    let (world, port) = (World::on(rig, &[("deliver.token", TOKEN)], &["globex"]).await?, PortLease::take()?);
    world.sql("UPDATE waljet.public_event_type SET pattern = 'order.*'").await?;
    let deliverer = format!("http://127.0.0.1:{}", world.admin.port());
    let env = [("TENANT", "acme"), ("DELIVER_URL", &deliverer), ("DELIVER_TOKEN", TOKEN)];
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/webhooks/settings.py");
    let server = example(&world, ["python", file], port.port(), &env)?;
    wait_for("the page", LIMIT, async || http_get(port.port(), "/").is_ok()).await.with_context(|| server.log())?;
    let browser = &mut Browser::start(world.rig.config().parent().context("a folder")?).await?;
    browser.open(&format!("http://127.0.0.1:{}/", port.port())).await?;
    let is_there = "document.querySelector('[value=Add]') !== null";
    wait_for("the form", LIMIT, async || browser.run(is_there).await.is_ok_and(|found| found == true)).await?;

    ensure!(press(browser, "Add", &[("url", "https://127.0.0.1:port/")]).await?.contains("expected port 443"));
    let url = world.receiver.url("acme");
    ensure!(press(browser, "Add", &[("url", &url), ("events", "*")]).await?.contains("Choose from the event types"));
    press(browser, "Add", &[("url", &url)]).await?;
    world.until("(SELECT events = '{order.*}' FROM waljet.target WHERE tenant_id = 'acme')").await?;
    press(browser, "Set Authorization", &[("value", "Bearer hunter2-of-acme")]).await?;
    world.reply(|request| Reply::with(200, "x: y", &format!("<b>thanks</b> {}", request.header("authorization"))));
    assert_eq!(press(browser, "Test", &[]).await?, "Test: 200 <b>thanks</b> ***");
    ensure!(is_signed(&world.requests("acme")[0], &press(browser, "Show secret", &[]).await?)?);
    ensure!(press(browser, "Show secret", &[("name", "globex")]).await?.contains("there is no target"));

    world.applied().await?;
    world.commit("acme", 7..=7, "n").await?;
    let listed = async || {
        press(browser, "Retry failed events", &[]).await?;
        let text = browser.run("document.querySelector('table').innerText").await?;
        anyhow::Ok(text.as_str().is_some_and(|text| text.contains("order.created\t200\t<b>thanks</b> ***")))
    };
    wait_for("the attempt", LIMIT, listed).await?;
    world.logs("an event was delivered").await?;
    press(browser, "Resend", &[]).await?;
    world.until("(SELECT delivered = 2 FROM waljet.target_status WHERE tenant_id = 'acme')").await?;
    assert_eq!(press(browser, "Discard failed events", &[]).await?, "Done.");
    press(browser, "Remove", &[("name", "globex")]).await?;
    press(browser, "Remove", &[]).await?;
    world.until("(SELECT array_agg(name) = '{globex}' FROM waljet.target)").await?;
    assert_eq!(browser.complaints().await?, [""; 0]);
    Ok(())
}

//! The status page and its actions, tested with a real browser and with plain HTTP.

mod views;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::consumer::pull;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::StreamExt;
use serde_json::{Value, json};
use waljet_integration::{Browser, LIMIT, broker, commit_singly, newest, not_ready, run_cli, sql_on, status};
use waljet_testbed::{HttpResponse, Rig, STREAM, Workload, WorkloadOptions, connect, http_send, wait_for};

pub(crate) const TOKEN: &str = "a-token-for-tests";

/// Starts a relay that lets whoever has the token act.
async fn rig() -> Result<Rig> {
    let mut rig = newest().await?;
    rig.set("admin.token", TOKEN)?;
    rig.up().await?;
    Ok(rig)
}

/// Sends a request with a token and further headers.
async fn send(rig: &Rig, request: &str, headers: &[(&str, &str)], body: &Value) -> Result<HttpResponse> {
    let (port, request, body) = (rig.admin_port(), request.to_owned(), body.to_string());
    let headers: Vec<_> = headers.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    let send = move || {
        let headers: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        http_send(port, &request, &headers, &body)
    };
    tokio::task::spawn_blocking(send).await?
}

/// Asks for an action as the page does, and returns what came of it.
async fn act(rig: &Rig, action: &str, body: Value) -> Result<Value> {
    let bearer = format!("Bearer {TOKEN}");
    let headers = [("Authorization", bearer.as_str()), ("Content-Type", "application/json")];
    let answer = send(rig, &format!("POST /actions/{action}"), &headers, &body).await?;
    ensure!(answer.status == 200, "{action} was answered with {} {}", answer.status, answer.body);
    Ok(serde_json::from_str(&answer.body)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_relay_finishes_what_it_has_and_loses_nothing() -> Result<()> {
    let mut rig = rig().await?;
    let workload = WorkloadOptions { rate: Some(200.0), ..WorkloadOptions::new(rig.postgres.url()) };
    let workload = Workload::start(workload).await?;
    wait_for("events to flow", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? > 100)).await?;

    let reported = act(&rig, "pause", json!({ "by": "anna", "reason": "a test" })).await?;
    ensure!(reported["done"] == true, "{reported}");
    let reason = not_ready(&rig, "relay: paused by anna at 127.0.0.1 since ", LIMIT).await?;
    let waits = if rig.polls() { "; new events wait in the outbox table" } else { " of WAL is waiting" };
    ensure!(reason.contains(": a test; ") && reason.contains(waits), "{reason}");
    wait_for("what is under way to be stored", LIMIT, async || {
        let reported = status(&rig).await?;
        let source = &reported["source"];
        Ok::<_, anyhow::Error>(reported["window"]["events"] == 0 && source["received_lsn"] == source["confirmed_lsn"])
    })
    .await?;
    // What is committed from now on waits in the WAL.
    let client = connect(&rig.postgres.url()).await?;
    let waiting = async |events: i64| {
        wait_for(&format!("{events} events to wait"), LIMIT, async || {
            let committed: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
            Ok::<_, anyhow::Error>(committed - rig.stored().await? as i64 > events)
        })
        .await
    };
    waiting(200).await?;
    let stored = rig.stored().await?;
    waiting(400).await?;
    ensure!(rig.stored().await? == stored, "events were published in a pause");
    ensure!(rig.get("/livez").await?.status == 200);
    // A polling relay knows only the few rounds that it has read ahead.
    let least_bytes = if rig.polls() { 0 } else { 10_000 };
    wait_for("the status to say what waits", LIMIT, async || {
        let reported = status(&rig).await?;
        ensure!(reported["lag_bytes"].as_u64() > Some(least_bytes), "{}", reported["lag_bytes"]);
        Ok::<_, anyhow::Error>(reported["paused"]["by"] == "anna at 127.0.0.1")
    })
    .await?;

    // A restart ends a pause, and so does the action `resume`.
    workload.allow(600);
    rig.relay()?.start_again()?;
    rig.ready().await?;
    act(&rig, "pause", json!({})).await?;
    not_ready(&rig, "relay: paused by 127.0.0.1 since ", LIMIT).await?;
    ensure!(act(&rig, "resume", json!({ "by": "anna" })).await?["done"] == true);
    rig.ready().await?;
    let changes = status(&rig).await?["changes"].to_string();
    ensure!(changes.contains("\"resumed by anna at 127.0.0.1\""), "{changes}");
    workload.stop().await;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

/// Commits an event of this aggregate that no broker would take.
async fn refused(rig: &Rig, aggregate: u32) -> Result<()> {
    let sql = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
         VALUES ('order', '{aggregate}', '<i>changed</i>', '{{}}', '{{\"Nats-Rollup\": \"all\"}}')"
    );
    sql_on(rig, &sql).await
}

/// Waits until this many dead letters wait.
async fn dead(rig: &Rig, letters: u64) -> Result<()> {
    wait_for(&format!("{letters} dead letters"), LIMIT, async || {
        Ok::<_, anyhow::Error>(status(rig).await?["dead_letters"] == letters)
    })
    .await
    .with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_retried_and_discarded_over_http_and_their_history_says_by_whom() -> Result<()> {
    let rig = rig().await?;
    refused(&rig, 1).await?;
    refused(&rig, 2).await?;
    dead(&rig, 2).await?;
    let bearer = format!("Bearer {TOKEN}");
    let good = [("Authorization", bearer.as_str()), ("Content-Type", "application/json")];
    let with = |name: &'static str, value: &'static str| [good[0], good[1], (name, value)];
    let discard = json!({ "letters": [1], "reason": "a test" });
    for (headers, status) in [
        (&good[1..], 401),
        (&[("Authorization", "Bearer a-token-for-testX"), good[1]][..], 401),
        (&good[..1], 415),
        (&with("Origin", "http://evil.example"), 403),
        (&with("Sec-Fetch-Site", "cross-site"), 403),
    ] {
        let answer = send(&rig, "POST /actions/discard", headers, &discard).await?;
        ensure!(answer.status == status, "{headers:?} was answered with {} {}", answer.status, answer.body);
    }
    ensure!(send(&rig, "GET /dead-letters", &[], &Value::Null).await?.status == 401);
    let listed = send(&rig, "GET /dead-letters", &good[..1], &Value::Null).await?.body;
    let listed: Value = serde_json::from_str(&listed)?;
    ensure!(listed["letters"][0]["letter"] == 1 && listed["letters"][1]["state"] == "dead", "{listed}");
    ensure!(!listed.to_string().contains("all"), "a header's value was shown: {listed}");

    let reported = act(&rig, "discard", json!({ "letters": [1], "by": "anna", "reason": "nobody needs it" })).await?;
    ensure!(reported["letters"][0]["what"] == "is discarded", "{reported}");
    let edited = run_cli(&rig, &["dead-letters", "edit", "2", "--null", "headers", "--reason", "a typo"]).await?;
    ensure!(edited.code == 0, "{}", edited.err);
    ensure!(act(&rig, "retry", json!({ "letters": [2], "by": "anna" })).await?["done"] == true);
    dead(&rig, 0).await?;
    wait_for("the event", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? == 1)).await?;
    for (letter, parts) in
        [("1", ["discard by anna at 127.0.0.1", "nobody needs it"]), ("2", ["retry by anna at 127.0.0.1", "a typo"])]
    {
        let shown = run_cli(&rig, &["dead-letters", "show", letter]).await?.out;
        ensure!(parts.iter().all(|part| shown.contains(part)), "{shown}");
    }
    let again = act(&rig, "retry", json!({ "letters": [1, 77] })).await?;
    ensure!(again["done"] == false && again["letters"][1]["what"] == "does not exist", "{again}");
    Ok(())
}

/// Opens the page in a browser.
async fn page(rig: &Rig) -> Result<Browser> {
    let config = rig.config();
    let mut browser = Browser::start(config.parent().context("the rig has no folder")?).await?;
    browser.open(&format!("http://127.0.0.1:{}/", rig.admin_port())).await?;
    shows(&mut browser, "way", "outbox").await?;
    Ok(browser)
}

/// Waits until an element of the page has a text.
pub(crate) async fn shows(browser: &mut Browser, id: &str, text: &str) -> Result<()> {
    let script = format!("document.getElementById('{id}')?.textContent ?? ''");
    let limit = tokio::time::Instant::now() + LIMIT;
    loop {
        let found = browser.run(&script).await?;
        if found.as_str().is_some_and(|found| found.contains(text)) {
            return Ok(());
        }
        ensure!(tokio::time::Instant::now() < limit, "expected {text:?} in #{id}, found {found}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Fails unless a condition in JavaScript is true now.
pub(crate) async fn holds(browser: &mut Browser, condition: &str) -> Result<()> {
    ensure!(browser.run(condition).await? == true, "expected {condition}");
    Ok(())
}

/// Fails unless an element can be seen without scrolling.
pub(crate) async fn is_in_view(browser: &mut Browser, selector: &str) -> Result<()> {
    let place = format!("document.querySelector('{selector}').getBoundingClientRect()");
    holds(browser, &format!("{place}.bottom > 0 && {place}.top < innerHeight")).await
}

/// Types a text into a field, and sends its form.
pub(crate) async fn submit(browser: &mut Browser, field: &str, text: &str) -> Result<()> {
    let script = format!("((field) => {{ field.value = '{text}'; field.form.requestSubmit(); }})");
    browser.run(&format!("{script}(document.getElementById('{field}'))")).await.map(drop)
}

/// Gives the browser's window a size.
pub(crate) async fn resize(browser: &mut Browser, width: u32, height: u32) -> Result<()> {
    let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500 });
    browser.call("Emulation.setDeviceMetricsOverride", size).await.map(drop)
}

/// Saves the page from its top to the end of an element, if `WALJET_PICTURES` names a folder for that.
pub(crate) async fn keep_picture(browser: &mut Browser, name: &str, last: &str) -> Result<()> {
    let Some(folder) = std::env::var_os("WALJET_PICTURES") else { return Ok(()) };
    let bottom = format!("document.getElementById('{last}').getBoundingClientRect().bottom + scrollY");
    let clip = format!("({{ x: 0, y: 0, scale: 1, width: innerWidth, height: Math.round({bottom}) + 16 }})");
    let clip = browser.run(&clip).await?;
    let picture =
        browser.call("Page.captureScreenshot", json!({ "clip": clip, "captureBeyondViewport": true })).await?;
    let bytes = BASE64_STANDARD.decode(picture["data"].as_str().context("no picture")?)?;
    Ok(std::fs::write(std::path::Path::new(&folder).join(format!("{name}.png")), bytes)?)
}

/// Presses the button, enters a name and the token if they are requested, and confirms.
pub(crate) async fn press(browser: &mut Browser, token: Option<&str>) -> Result<()> {
    let token = json!(token);
    let script = format!(
        "(() => {{
            const at = (id) => document.getElementById(id);
            if (!at('ask').open) at('pause').click();
            if (at('ask-token-row').hidden !== ({token} === null)) throw new Error('the token is asked for at the wrong time');
            at('ask-name').value = 'anna';
            at('ask-token').value = {token} ?? '';
            at('ask-do').click();
        }})()"
    );
    browser.run(&script).await.map(drop)
}

/// `.ci/picture` takes the README's screenshot from this test.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn the_page_of_a_healthy_relay_shows_its_subscriber() -> Result<()> {
    let rig = rig().await?;
    let billing = pull::Config { durable_name: Some("billing".to_owned()), ..pull::Config::default() };
    let consumer = broker(&rig).await?.get_stream(STREAM).await?.create_consumer(billing).await?;
    let subscribe = async {
        let mut messages = consumer.messages().await?;
        while let Some(message) = messages.next().await {
            message?.ack().await.map_err(|error| anyhow::anyhow!(error))?;
        }
        anyhow::bail!("the subscription has ended")
    };
    let service =
        Workload::start(WorkloadOptions { rate: Some(50.0), ..WorkloadOptions::new(rig.postgres.url()) }).await?;
    let read_page = async {
        let browser = &mut page(&rig).await?;
        resize(browser, 1100, 800).await?;
        shows(browser, "durable-table", "billing").await?;
        shows(browser, "reason-text", "Events flow, and none is stuck.").await?;
        if std::env::var_os("WALJET_PICTURES").is_some() {
            // The charts need some samples.
            tokio::time::sleep(Duration::from_secs(30)).await;
        }
        keep_picture(browser, "status-page", "rate").await
    };
    tokio::select! {
        read = Box::pin(read_page) => read?,
        ended = Box::pin(subscribe) => return ended,
    }
    service.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn the_page_shows_events_flow_and_takes_the_token_to_act() -> Result<()> {
    let rig = rig().await?;
    let mut browser = page(&rig).await?;
    let client = connect(&rig.postgres.url()).await?;
    for events in [20, 45] {
        commit_singly(&client, if events == 20 { 20 } else { 25 }).await?;
        shows(&mut browser, "window", &format!("Stored since start{events}")).await?;
    }
    shows(&mut browser, "changes", "publishing to stream \"OUTBOX\"").await?;
    let complaints = browser.complaints().await?;
    ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");

    press(&mut browser, Some("another-token-than-that")).await?;
    shows(&mut browser, "ask-wrong", "The token is incorrect.").await?;
    rig.ready().await?;
    press(&mut browser, Some(TOKEN)).await?;
    shows(&mut browser, "state", "Paused").await?;
    not_ready(&rig, "paused by anna at 127.0.0.1", LIMIT).await?;
    press(&mut browser, None).await?;
    shows(&mut browser, "state", "Ready").await?;

    // Another site has the token, and its visitor's browser does not let it through.
    browser.open("about:blank").await?;
    let from_another_origin = format!(
        "fetch('http://127.0.0.1:{}/actions/pause', {{
            method: 'POST', body: '{{}}', headers: {{ 'Authorization': 'Bearer {TOKEN}', 'Content-Type': 'application/json' }},
         }}).then((answer) => `answered ${{answer.status}}`, () => 'refused')",
        rig.admin_port()
    );
    assert_eq!(browser.run(&from_another_origin).await?, "refused");
    rig.ready().await
}

/// Returns the texts with a contrast below 4.5 to 1 (WCAG 2, AA), and the elements that are wider than the window.
pub(crate) const UNREADABLE: &str = "(() => {
    const parts = (colour) => colour.match(/[\\d.]+/g).map(Number);
    const light = ([r, g, b]) => [r, g, b].map((part) => part / 255)
        .map((part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4))
        .reduce((sum, part, index) => sum + part * [0.2126, 0.7152, 0.0722][index], 0);
    const behind = (element) => {
        for (let at = element; at; at = at.parentElement) {
            const colour = parts(getComputedStyle(at).backgroundColor);
            if (colour[3] !== 0) return colour;
        }
    };
    const found = [];
    for (const element of document.querySelectorAll('body *')) {
        const own = [...element.childNodes].some((node) => node.nodeType === 3 && node.textContent.trim());
        if (!own || !element.checkVisibility() || element.closest('svg')) continue;
        const [a, b] = [parts(getComputedStyle(element).color), behind(element)].map(light).sort((a, b) => b - a);
        if ((a + 0.05) / (b + 0.05) < 4.5) found.push(`${element.textContent} ${((a + 0.05) / (b + 0.05)).toFixed(2)}`);
        if (element.getBoundingClientRect().right > innerWidth + 1) found.push(`${element.textContent} is cut off`);
    }
    return found;
})()";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn the_page_shows_consumers_and_their_names_as_plain_text() -> Result<()> {
    let rig = crate::consumer_crate::watched("<i>billing</i>").await?;
    let mut browser = page(&rig).await?;
    for text in ["<i>billing</i>", "not running", "3 messages"] {
        shows(&mut browser, "consumers", text).await?;
    }
    ensure!(browser.run("document.getElementById('consumer-table').checkVisibility()").await? == true);
    let complaints = browser.complaints().await?;
    ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn the_page_of_each_process_shows_targets_and_their_names_as_plain_text() -> Result<()> {
    let world = crate::webhooks::with_problems("<i>acme</i>").await?;
    let mut browser = page(&world.rig).await?;
    for port in [world.rig.admin_port(), world.admin.port()] {
        browser.open(&format!("http://127.0.0.1:{port}/")).await?;
        for text in ["<i>acme</i>", "unhealthy", "status 503"] {
            shows(&mut browser, "targets", text).await?;
        }
    }
    shows(&mut browser, "state", "Events are stuck").await?;
    let complaints = browser.complaints().await?;
    ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a browser"]
    async fn the_page_can_be_read_in_light_and_dark_and_on_a_phone_and_settles_dead_letters() -> Result<()> {
        let rig = rig().await?;
        refused(&rig, 1).await?;
        dead(&rig, 1).await?;
        let mut browser = page(&rig).await?;
        shows(&mut browser, "problems", "relay: 1 dead letter").await?;
        browser.run("document.querySelector('#problems button').click()").await?;
        press(&mut browser, Some(TOKEN)).await?;
        // The values of a row are shown as plain text.
        shows(&mut browser, "letters", "order/1 <i>changed</i>").await?;
        for (scheme, width) in [("light", 1200), ("dark", 1200), ("light", 340), ("dark", 340)] {
            let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
            browser.call("Emulation.setEmulatedMedia", features).await?;
            let size = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width < 500 });
            browser.call("Emulation.setDeviceMetricsOverride", size).await?;
            for dialog in ["close()", "showModal()"] {
                browser.run(&format!("document.getElementById('ask').{dialog}")).await?;
                let unreadable = browser.run(UNREADABLE).await?;
                ensure!(unreadable == json!([]), "{scheme}, {width} pixels, {dialog}: {unreadable:#}");
            }
        }
        browser.run("document.getElementById('ask').close()").await?;
        browser.run("document.querySelector('[aria-label=\"Discard dead letter 1 of relay\"]').click()").await?;
        browser.run("document.getElementById('ask-reason').value = 'a test'").await?;
        press(&mut browser, None).await?;
        shows(&mut browser, "state", "Ready").await?;
        dead(&rig, 0).await
    }
}

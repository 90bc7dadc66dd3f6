//! One view of all parts: an event breaks in each of them, and commands, metrics and the page say where.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::{self, AckKind, consumer::pull};
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio_postgres::NoTls;
use waljet_consumer::{Database, connect};
use waljet_integration::{Browser, LIMIT, broker, found_warning, newest, oldest, run_cli, sql_on};
use waljet_testbed::{PortLease, Program, ProgramOptions, Receiver, Reply, Rig, STREAM, http_get, wait_for};

use crate::pages::section;
use crate::status_page::{TOKEN, UNREADABLE, press, shows};
use crate::tracing::{Collector, Manner, hex};

/// Ids of events: one that works, and one that breaks in each part.
const GOOD: &str = "00000000-0000-4000-8000-000000000001";
const AT_WORKER: &str = "00000000-0000-4000-8000-000000000002";
const BEHIND_IT: &str = "00000000-0000-4000-8000-000000000003";
const AT_TARGET: &str = "00000000-0000-4000-8000-000000000004";
const AT_RELAY: &str = "00000000-0000-4000-8000-000000000005";

/// The trace of the producer of the first event.
const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// Every name, id and text of users has markup.
const CONSUMER: &str = "<i>billing";
const TARGET: &str = "<i>acme";

/// A relay, a dispatcher and a deliverer, each in its own process.
struct Shop {
    rig: Rig,
    dispatcher: Program,
    deliverer: Program,
    /// The ports of those two.
    ports: [PortLease; 2],
    is_broken: Arc<AtomicBool>,
    collector: Collector,
    _receiver: Receiver,
}

impl Shop {
    async fn open() -> Result<Self> {
        let (mut rig, ports) = (newest().await?, [PortLease::take()?, PortLease::take()?]);
        let collector = Collector::start(Manner::Takes, None).await?;
        rig.set("tracing.endpoint", &format!("http://127.0.0.1:{}", collector.port))?;
        rig.allow_webhooks()?;
        rig.set("admin.token", TOKEN)?;
        rig.set("dispatch.listen", &format!("127.0.0.1:{}", ports[0].port()))?;
        rig.set("deliver.listen", &format!("127.0.0.1:{}", ports[1].port()))?;
        rig.set_raw("dead_letter.redact", "[\"iban\"]")?;
        rig.up().await?;
        ensure!(run_cli(&rig, &["init", "--consumer"]).await?.code == 0);
        let is_broken = Arc::new(AtomicBool::new(true));
        let refuses = Arc::clone(&is_broken);
        let receiver = Receiver::start(move |request| match request.header("webhook-id") {
            AT_TARGET if refuses.load(Relaxed) => Reply::with(422, "content-type: text/html", "<i>unknown order"),
            GOOD if !request.header("traceparent").contains(TRACE) => Reply::Status(400),
            _ => Reply::Status(200),
        })?;
        let target = format!(
            "INSERT INTO waljet.target (private_types, name, url, tenant_id, final_statuses) VALUES (true, '{TARGET}', '{0}', '<i>tenant', '{{422}}');
            INSERT INTO waljet.target (private_types, name, url, tenant_id) SELECT true, 'shop-' || n, '{0}', n FROM generate_series(1, 300) n",
            receiver.url("hook")
        );
        sql_on(&rig, &target).await?;
        let log = rig.log_path().with_file_name("dispatch.log");
        let dispatcher = Program::start(ProgramOptions { log, ..rig.program_options(&["dispatch"]) })?;
        let deliverer = rig.deliverer(&[], &[])?;
        Ok(Self { rig, dispatcher, deliverer, ports, is_broken, collector, _receiver: receiver })
    }

    async fn commit_the_events(&self) -> Result<()> {
        let events = format!(
            r#"INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, tenant_id, payload, headers)
            SELECT id::uuid, 'order', '<i>' || aggregate, 'created', '<i>tenant', '{{"note": "<i>rush", "iban": "DE7", "n": 1234567890123456789}}', headers::jsonb
            FROM (VALUES ('{GOOD}', 1, '{{"traceparent": "00-{TRACE}-00f067aa0ba902b7-01"}}'),
                ('{AT_WORKER}', 2, '{{"Note": "<i>gift"}}'),
                ('{BEHIND_IT}', 2, '{{}}'), ('{AT_TARGET}', 3, '{{}}'),
                ('{AT_RELAY}', 4, '{{"Nats-Rollup": "all"}}')) AS e (id, aggregate, headers)"#
        );
        sql_on(&self.rig, &events).await.map(drop)
    }

    /// Runs a worker until it is dropped.
    fn worker(&self) -> impl Future<Output = Result<()>> + use<> {
        let (nats, database, is_broken) = (self.rig.nats.url(), self.rig.postgres.url(), Arc::clone(&self.is_broken));
        Box::pin(async move {
            let worker =
                connect(nats.as_str(), Database::new(&database, NoTls)?).await?.named(CONSUMER).worker_for("order.*");
            let handle = worker.attempts(2).run(async |_, event| {
                ensure!(event.id() != AT_WORKER || !is_broken.load(Relaxed), "<i>no such customer");
                ensure!(event.id() != GOOD || event.header("traceparent").is_some_and(|own| own.contains(TRACE)));
                Ok(())
            });
            handle.await?;
            anyhow::bail!("the worker has ended")
        })
    }
}

/// Waits until `waljet trace` shows these states for the consumers and then the targets, and returns its report.
async fn traced(rig: &Rig, id: &str, expected: &[&str]) -> Result<Value> {
    wait_for(&format!("event {id} to be {expected:?}"), LIMIT, async || {
        let printed = run_cli(rig, &["trace", id, "--json"]).await?;
        let report: Value = serde_json::from_str(&printed.out)?;
        let steps = ["consumers", "targets"].iter().flat_map(|part| report[part].as_array().into_iter().flatten());
        ensure!(steps.map(|step| &step["state"]).eq(expected), "{report}{}", printed.err);
        Ok(Some(report))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_follow_an_event_to_each_effect_and_name_what_is_stuck_in_any_part() -> Result<()> {
    let shop = Shop::open().await?;
    shop.commit_the_events().await?;
    let rig = &shop.rig;
    let look = async {
        ensure!(traced(rig, GOOD, &["done", "done"]).await?["targets"][0]["name"] == TARGET);
        // Worker and endpoint accept that event only in the producer's trace. Relay and deliverer add their spans.
        wait_for("one trace", LIMIT, async || {
            let spans = shop.collector.spans(2).await?;
            let names: Vec<_> =
                spans.iter().filter(|span| hex(&span.trace_id) == TRACE).map(|span| &*span.name).collect();
            anyhow::Ok(names.contains(&"POST") && names.contains(&"publish OUTBOX"))
        })
        .await?;
        let failed = &traced(rig, AT_WORKER, &["dead", "done"]).await?["consumers"][0];
        ensure!(failed["what"] == "dead letter 1: <i>no such customer", "{failed}");
        ensure!(failed["hint"] == "waljet dead-letters retry 1 --consumer '<i>billing'", "{failed}");
        let waiting = &traced(rig, BEHIND_IT, &["waiting", "done"]).await?["consumers"][0];
        ensure!(waiting["hint"] == format!("waljet trace {AT_WORKER}"), "{waiting}");
        ensure!(traced(rig, AT_TARGET, &["done", "dead"]).await?["targets"][0]["attempts"] == 1);

        for (command, code) in [(&["status"][..], 3), (&["dead-letters", "list"], 0)] {
            let printed = run_cli(rig, command).await?;
            let all = printed.out + &printed.err;
            ensure!(
                printed.code == code && all.contains("consumer <i>billing: 1 dead letter, and 1 event waiting"),
                "{all}"
            );
            ensure!(
                all.contains("target <i>acme: 1 dead letter; waljet dead-letters list --target '<i>acme'"),
                "{all}"
            );
        }
        ensure!(rig.get("/readyz").await?.status == 200);
        a_visitor_without_the_token_sees_what_the_manual_says(&shop)?;
        for path in ["/event?id=1", "/dead-letters/1?consumer=%3Ci%3Ebilling"] {
            ensure!(rig.get(path).await?.status == 401, "{path}");
        }
        Ok(())
    };
    tokio::select! {
        looked = Box::pin(look) => looked,
        ended = shop.worker() => ended,
    }
}

fn a_visitor_without_the_token_sees_what_the_manual_says(shop: &Shop) -> Result<()> {
    let of_events = ["rush", "DE7", "gift", TRACE, "<i>2", "<i>3", "<i>4", AT_WORKER, AT_TARGET, AT_RELAY];
    let never = [&of_events[..], &["customer", "unknown order", "Nats-Rollup", "/hook", "whsec_", TOKEN]].concat();
    for port in [shop.rig.admin_port(), shop.ports[0].port(), shop.ports[1].port()] {
        for path in ["/status", "/overview", "/overview?search=acme", "/readyz", "/metrics"] {
            let open = http_get(port, path)?.body;
            ensure!(never.iter().all(|text| !open.contains(text)), "{path}: {open}");
        }
    }

    // A new member of a target needs a decision whether everybody may see it, and words in the manual.
    let counters =
        "delivered failed_attempts waiting dead_letters expired waiting_since next_request_at last_success_at";
    let settings = "schema_versions final_statuses order rate concurrency body signature secret_version configured";
    let described = [
        ("names, states", "name state paused pause_cause created_at"),
        ("who paused a target", "pause_note"),
        ("counters", counters),
        ("the host of each URL", "host"),
        ("the tenant", "tenant_id all_tenants"),
        ("event types", "events private_types"),
        ("settings", settings),
        ("the last failure", "last_failure_at last_reason last_status"),
    ];
    let manual = section("docs/reference/security.md", "The admin endpoint")?;
    let row = manual.lines().find(|line| line.starts_with("| webhook targets")).context("no row about targets")?;
    let overview: Value = serde_json::from_str(&http_get(shop.rig.admin_port(), "/overview")?.body)?;
    for member in overview["webhooks"]["targets"][0].as_object().context("no target")?.keys() {
        let words = described.iter().find(|(_, members)| members.split(' ').any(|one| one == member));
        ensure!(words.is_some_and(|(words, _)| row.contains(words)), "the manual does not mention {member}");
    }
    Ok(())
}

/// Presses the button with a label, once it is there.
pub(crate) async fn click(browser: &mut Browser, label: &str) -> Result<()> {
    let script = format!(
        "new Promise(function find(done) {{
            const found = [...document.querySelectorAll('button')].find((button) => button.ariaLabel === {});
            if (found) done(found.click()); else setTimeout(find, 50, done);
        }})",
        json!(label)
    );
    tokio::time::timeout(LIMIT, browser.run(&script)).await.with_context(|| format!("press {label}"))?.map(drop)
}

/// Waits until the dialog of an action has closed.
pub(crate) async fn until_answered(browser: &mut Browser) -> Result<()> {
    let script = "new Promise(function look(done) {
        if (document.getElementById('ask').open) setTimeout(look, 50, done); else done();
    })";
    browser.run(script).await.map(drop)
}

/// Presses a key, as a person does.
pub(crate) async fn type_key(browser: &mut Browser, key: &str, text: &str) -> Result<()> {
    let code = match key {
        "Tab" => 9,
        "Escape" => 27,
        _ => 13,
    };
    for kind in ["keyDown", "keyUp"] {
        let event = json!({ "type": kind, "key": key, "text": text, "windowsVirtualKeyCode": code });
        browser.call("Input.dispatchKeyEvent", event).await?;
    }
    Ok(())
}

/// Waits until the page names all these problems, and prints for each how long that took.
async fn names(browser: &mut Browser, problems: &[&str], since: Instant) -> Result<()> {
    let mut missing = problems.to_vec();
    while !missing.is_empty() {
        let shown = browser.run("document.getElementById('problems').textContent").await?.to_string();
        for problem in missing.extract_if(.., |problem| shown.contains(*problem)) {
            println!("after {:.1} s: {problem}", since.elapsed().as_secs_f64());
        }
        ensure!(since.elapsed() < LIMIT, "expected {missing:?} among the problems, found {shown}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let is_on_first_screen =
        "document.getElementById('problems').getBoundingClientRect().bottom + scrollY < innerHeight";
    ensure!(browser.run(is_on_first_screen).await? == true, "{problems:?} are below the first screen");
    Ok(())
}

/// Reads the stream as a recipe does, with the durable consumer `mail` and a connection of its own, until it is dropped.
async fn recipe(rig: &Rig) -> Result<()> {
    let durable = pull::Config { durable_name: Some("mail".to_owned()), max_ack_pending: 1, ..pull::Config::default() };
    let mut messages = broker(rig).await?.get_stream(STREAM).await?.create_consumer(durable).await?.messages().await?;
    while let Some(message) = messages.next().await {
        message?.ack().await.map_err(anyhow::Error::from_boxed)?;
    }
    anyhow::bail!("the recipe has ended")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser"]
async fn the_page_names_a_broken_event_of_each_part_and_repairs_it() -> Result<()> {
    let mut shop = Shop::open().await?;
    let worker = shop.worker();
    let look = async {
        let config = shop.rig.config();
        let browser = &mut Browser::start(config.parent().context("the rig has no folder")?).await?;
        let size = json!({ "width": 1200, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        browser.call("Emulation.setDeviceMetricsOverride", size).await?;
        browser.open(&format!("http://127.0.0.1:{}/", shop.rig.admin_port())).await?;
        shows(browser, "way-ends", "consumer <i>billingworking").await?;
        shows(browser, "state", "Ready").await?;
        shop.commit_the_events().await?;
        let broken = ["relay: 1 dead letter", "consumer <i>billing: 1 dead letter", "target <i>acme: 1 dead letter"];
        names(browser, &broken, Instant::now()).await?;
        for port in [shop.ports[0].port(), shop.ports[1].port(), shop.rig.admin_port()] {
            browser.open(&format!("http://127.0.0.1:{port}/")).await?;
            for text in broken {
                shows(browser, "problems", text).await?;
            }
            shows(browser, "state", "Events are stuck").await?;
        }
        // Failing targets come first, and all others can be found.
        shows(browser, "target-table", "Last failure<i>acme127.0.0.1<i>tenant").await?;
        browser.run("location.hash = 'targets=SHOP-299'").await?;
        shows(browser, "target-note", "1 of 301 targets").await?;
        click(browser, "Pause target shop-299").await?;
        press(browser, Some(TOKEN)).await?;
        shows(browser, "target-table", "paused").await?;
        click(browser, "Resume target shop-299").await?;
        press(browser, None).await?;
        shows(browser, "target-table", "healthy").await?;

        click(browser, "Pause order.* of consumer <i>billing").await?;
        press(browser, None).await?;
        shows(browser, "handler-table", "paused").await?;
        shows(browser, "problems", "an operator has paused order.*").await?;
        until_answered(browser).await?;
        click(browser, "Resume consumer <i>billing").await?;
        press(browser, None).await?;
        shows(browser, "handler-table", "working").await?;
        until_answered(browser).await?;

        let look_up = format!(
            "document.getElementById('lookup-id').value = '{BEHIND_IT}'; document.getElementById('lookup').requestSubmit()"
        );
        // The database does not answer at first, so the page has to ask again by itself.
        let blocker = waljet_testbed::connect(&shop.rig.postgres.url()).await?;
        blocker.batch_execute("BEGIN; LOCK waljet.consumer_discarded").await?;
        browser.run(&look_up).await?;
        // On a busy machine, the time of the whole request ends before that of the query.
        wait_for("the page to show the timeout", LIMIT, async || {
            let script = "/(no response|did not respond) within/.test(document.getElementById('event')?.textContent)";
            anyhow::Ok(browser.run(script).await? == true)
        })
        .await?;
        blocker.batch_execute("ROLLBACK").await?;
        shows(browser, "event", &format!("consumer <i>billingwaitingbehind event {AT_WORKER}")).await?;
        click(browser, "Show the events of consumer <i>billing").await?;
        shows(browser, "letters", "order/<i>2").await?;
        // The list has the focus, and its first button reads the letter.
        type_key(browser, "Tab", "").await?;
        type_key(browser, "Enter", "\r").await?;
        for text in ["<i>no such customer", "<i>gift", "\"note\": \"<i>rush\"", "\"iban\": \"[hidden]\""] {
            shows(browser, "letter", text).await?;
        }
        shows(browser, "letter", "\"n\": 1234567890123456789,").await?;
        for (scheme, width) in [("light", 340), ("dark", 340), ("dark", 1200), ("light", 1200)] {
            let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
            browser.call("Emulation.setEmulatedMedia", features).await?;
            let size = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width < 500 });
            browser.call("Emulation.setDeviceMetricsOverride", size).await?;
            let unreadable = browser.run(UNREADABLE).await?;
            ensure!(unreadable == json!([]), "{scheme}, {width} pixels: {unreadable:#}");
        }
        ensure!(browser.run("!document.querySelector('i')").await? == true, "a text has become markup");

        shop.is_broken.store(false, Relaxed);
        for (owner, decision, left) in [
            ("consumer <i>billing", "Retry", "At relay, target <i>acme."),
            ("target <i>acme", "Retry", "At relay."),
            ("relay", "Discard", "Events flow, and none is stuck."),
        ] {
            click(browser, &format!("Show the events of {owner}")).await?;
            shows(browser, "letters-title", owner).await?;
            let decide = format!("document.querySelector('#letters [aria-label^={decision}]').click()");
            browser.run(&format!("{decide}; document.getElementById('ask-reason').value = '<i>a test'")).await?;
            press(browser, None).await?;
            shows(browser, "reason-text", left).await?;
        }
        ensure!(browser.run("document.getElementById('verdict').dataset.state").await? == "ready");

        tokio::select! {
            shown = shows(browser, "way-ends", "durable consumer mailworking") => shown?,
            ended = Box::pin(recipe(&shop.rig)) => ended?,
        }
        let stopped_at = Instant::now();
        shop.dispatcher.kill()?;
        shop.deliverer.kill()?;
        // A durable consumer has no lease. Only an event that waits shows that nobody reads it.
        let event = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '5', 'created')";
        sql_on(&shop.rig, event).await?;
        let stopped = ["no dispatcher serves it", "no deliverer runs", "durable consumer mail: no client asks"];
        names(browser, &stopped, stopped_at).await?;
        let mut complaints = browser.complaints().await?;
        // The browser logs it if the lock above has made that request fail.
        complaints.retain(|complaint| !(complaint.contains("status of 503") && complaint.contains(BEHIND_IT)));
        ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");
        Ok(())
    };
    tokio::select! {
        looked = Box::pin(look) => looked,
        ended = worker => ended,
    }
}

/// Starts a relay with three events. Its durable consumer `billing` has refused the second one three times, and nobody
/// reads `mail`.
pub(crate) async fn with_durable_consumers(mut rig: Rig) -> Result<Rig> {
    rig.up().await?;
    let events = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type)
        SELECT id::uuid, 'order', '1', 'created' FROM unnest(ARRAY['{GOOD}', '{AT_WORKER}', '{BEHIND_IT}']) id"
    );
    sql_on(&rig, &events).await?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    let durable = |name: &str, filter: &str| pull::Config {
        durable_name: Some(name.to_owned()),
        filter_subject: filter.to_owned(),
        max_ack_pending: 1,
        ..pull::Config::default()
    };
    stream.create_consumer(durable("mail", "outbox.>")).await?;
    stream.create_consumer(durable("typo", "outbox.order")).await?;
    let billing = stream.create_consumer(durable("billing", "outbox.order.*")).await?;
    for answer in [AckKind::Ack, AckKind::Nak(None), AckKind::Nak(None), AckKind::Progress] {
        let mut batch = billing.batch().max_messages(1).expires(LIMIT).messages().await?;
        let message: jetstream::Message =
            batch.next().await.context("no message")?.map_err(anyhow::Error::from_boxed)?;
        message.ack_with(answer).await.map_err(anyhow::Error::from_boxed)?;
    }
    wait_for("the metrics", LIMIT, async || {
        let metrics = rig.get("/metrics").await?.body;
        ensure!(metrics.contains("waljet_durable_consumer_deliveries{consumer=\"billing\"} 3\n"), "{metrics}");
        Ok(true)
    })
    .await?;
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_durable_consumer_that_is_stuck_unread_or_misses_every_event_is_named() -> Result<()> {
    for rig in [oldest().await?, newest().await?] {
        let rig = with_durable_consumers(rig).await?;
        traced(&rig, GOOD, &["done", "waiting"]).await?;
        ensure!(traced(&rig, AT_WORKER, &["retry", "waiting"]).await?["consumers"][0]["attempts"] == 3);
        found_warning(&rig, "its filter outbox.order matches no subject", "nats consumer edit OUTBOX typo").await?;
        wait_for("both consumers to be named", LIMIT, async || {
            let listed = run_cli(&rig, &["consumers"]).await?;
            ensure!(listed.code == 0 && listed.out.contains("2 messages"), "{}", listed.out);
            // NATS does not say who reads a durable consumer.
            ensure!(!listed.out.contains("not running"), "{}", listed.out);
            for said in [listed.err, rig.get("/overview").await?.body] {
                ensure!(said.contains("sequence 2 was delivered 3 times") && said.contains("no client asks"), "{said}");
            }
            Ok(true)
        })
        .await?;
    }
    Ok(())
}

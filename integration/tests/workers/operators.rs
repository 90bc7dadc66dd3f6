//! Operators pause, resume and retry beside a running dispatcher, and see why events wait.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, fails, newest, run_cli, sql_on};
use waljet_testbed::{http_send, wait_for};

use super::backlog::report;
use super::puppet::Puppet;
use super::shop::Shop;
use crate::status_page::TOKEN;

/// Returns the metrics of a dispatcher and its relay, with a handler, a dead letter and a pause.
pub(crate) async fn metrics_with_problems() -> Result<String> {
    let shop = Shop::open(newest().await?).await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    worker.asking(has_metric(&shop, "waljet_dispatch_dead_letters_total", "} 0")).await?;
    shop.publish("created", "generate_series(1, 1)", 1).await?;
    let task = worker.task().await?;
    worker.answer(&task, "rejected").await?;
    let metrics = async {
        shop.run(&["consumers", "pause", "billing", "order.paid"]).await?;
        has_metric(&shop, "waljet_dispatch_dead_letters_total", "} 1").await?;
        has_metric(&shop, "waljet_dispatch_type_dead_letters_total", "type=\"order.created\"} 1").await?;
        has_metric(&shop, "waljet_dispatch_paused_type", "type=\"order.paid\"} 1").await?;
        let of_relay = wait_for("the waiting events to be counted", LIMIT, async || {
            let page = shop.rig.get("/metrics").await?.body;
            Ok::<_, anyhow::Error>(page.contains("waljet_consumer_handler_waiting_events{").then_some(page))
        });
        let of_relay = of_relay.await?;
        Ok(shop.get("/metrics")?.body + &of_relay)
    };
    worker.asking(Box::pin(metrics)).await
}

async fn has_metric(shop: &Shop, name: &str, end: &str) -> Result<()> {
    wait_for(&format!("{name} to end with {end}"), LIMIT, async || {
        let page = shop.get("/metrics")?.body;
        ensure!(page.lines().any(|line| line.starts_with(name) && line.ends_with(end)), "{page}");
        Ok(true)
    })
    .await
}

/// Waits until the overview has a problem with this text.
async fn has_problem(shop: &Shop, text: &str) -> Result<()> {
    wait_for(text, LIMIT, async || {
        let overview: Value = serde_json::from_str(&shop.rig.get("/overview").await?.body)?;
        ensure!(overview["problems"].to_string().contains(text), "{}", overview["problems"]);
        Ok(true)
    })
    .await
}

/// Returns what `waljet trace` says about the only event of a type.
async fn traced(shop: &Shop, event_type: &str) -> Result<String> {
    let client = waljet_testbed::connect(&shop.rig.postgres.url()).await?;
    let id: String =
        client.query_one("SELECT id::text FROM outbox WHERE event_type = $1", &[&event_type]).await?.get(0);
    shop.run(&["trace", &id]).await
}

/// Posts an action to the relay, and returns the status of the answer.
async fn post(shop: &Shop, request: &'static str, token: &str, body: Value) -> Result<u16> {
    let (port, bearer) = (shop.rig.admin_port(), format!("Bearer {token}"));
    let send = move || {
        let headers = [("Authorization", &*bearer), ("Content-Type", "application/json")];
        http_send(port, request, &headers, &body.to_string())
    };
    Ok(tokio::task::spawn_blocking(send).await??.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_type_waits_through_a_restart_until_it_is_resumed() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("admin.token", TOKEN)?;
    let mut shop = Shop::open(rig).await?;
    let handler = json!({ "types": ["order.*"], "rate": "50/s", "max_running": 4 });
    let mut worker = Puppet::new(&shop, "billing", handler).await?;
    worker.asking(shop.until("(SELECT workers = 1 FROM waljet.consumer_dispatch)")).await?;
    let (paused, _) = worker.asking(report(&shop.rig, "dispatcher", "consumers pause billing order.paid")).await?;
    ensure!(paused["confirmed"] == true, "{paused}");
    let listed = worker.asking(shop.run(&["consumers"])).await?;
    ensure!(
        listed.contains("50/s, 4 at once") && listed.contains("waljet consumers resume billing order.paid"),
        "{listed}"
    );

    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("paid", "generate_series(1, 1)", 1).await?;
    shop.publish("created", "generate_series(2, 2)", 1).await?;
    shop.dispatcher.start_again()?;
    assert_eq!(worker.work().await?.json["events"][0]["type"], "order.created");
    let resume = async {
        has_problem(&shop, "an operator has paused order.paid").await?;
        shop.until("(SELECT workers = 1 FROM waljet.consumer_dispatch)").await?;
        let trace = traced(&shop, "paid").await?;
        ensure!(trace.contains("waiting: an operator has paused order.paid"), "{trace}");
        let body = json!({ "consumer": "billing", "type": "order.paid" });
        assert_eq!(post(&shop, "POST /actions/resume", "wrong", body.clone()).await?, 401);
        assert_eq!(post(&shop, "POST /actions/pause", TOKEN, json!({ "type": "order.paid" })).await?, 400);
        assert_eq!(post(&shop, "POST /actions/resume", TOKEN, body).await?, 200);
        Ok(())
    };
    worker.asking(Box::pin(resume)).await?;
    worker.work().await?;
    shop.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_postponed_event_is_traced_and_retried_before_its_time() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", "generate_series(1, 1)", 1).await?;
    let later = || json!({ "outcome": "retry_later", "retry_after_ms": 3_600_000, "reason": "the quota is used up" });
    let task = worker.task().await?;
    worker.answer_with(&task, later()).await?;
    worker.asking(shop.until("EXISTS (SELECT FROM waljet.consumer_event WHERE is_postponed)")).await?;
    let trace = worker.asking(traced(&shop, "created")).await?;
    ensure!(trace.contains("the handler has postponed it") && trace.contains("the quota is used up"), "{trace}");

    let retry = ["dead-letters", "retry", "--all", "--yes", "--consumer", "billing", "--wait", "100s"];
    let postpone = async {
        let task = worker.task().await?;
        worker.answer_with(&task, later()).await
    };
    let (retried, ()) = tokio::try_join!(run_cli(&shop.rig, &retry), postpone)?;
    ensure!(retried.code == 1 && retried.out.contains("failed again"), "{}{}", retried.out, retried.err);
    let (retried, _) = tokio::try_join!(shop.run(&retry), worker.work())?;
    ensure!(retried.contains("was processed"), "{retried}");
    shop.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn returned_tasks_and_a_handler_that_is_down_are_problems_before_any_event_is_late() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", "generate_series(1, 12)", 1).await?;
    for (outcome, problem, metric, end) in [
        ("returned", "return their tasks unprocessed: no entry", "waljet_dispatch_tasks_returned", "} 1"),
        ("failed", "order.* is down", "waljet_dispatch_handler_state", "state=\"down\"} 1"),
    ] {
        let answer = async {
            loop {
                let task = worker.task().await.context(outcome)?;
                worker.answer_with(&task, json!({ "outcome": outcome, "reason": "no entry" })).await?;
            }
        };
        tokio::select! {
            shown = async { has_problem(&shop, problem).await.and(has_metric(&shop, metric, end).await) } => shown?,
            failed = answer => return failed,
        }
    }
    ensure!(!shop.get("/metrics")?.body.lines().any(|line| line.contains("_failures_total{") && line.ends_with(" 0")));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_of_moved_events_is_a_problem_once_it_holds_back_another_type() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("dispatch.max_moved_events", "0")?;
    ensure!(run_cli(&rig, &["dispatch"]).await?.err.contains("dispatch.max_moved_events"));
    rig.set_raw("dispatch.max_moved_events", "10")?;
    let shop = Shop::open(rig).await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    let fill = async {
        shop.run(&["consumers", "pause", "billing", "order.paid"]).await?;
        // These are more than the dispatcher keeps in memory.
        shop.publish("paid", "generate_series(1, 10000)", 1).await?;
        shop.publish("created", "generate_series(0, 0)", 1).await?;
        has_problem(&shop, "raise dispatch.max_moved_events").await?;
        has_metric(&shop, "waljet_dispatch_move_limit_reached", "} 1").await
    };
    worker.asking(Box::pin(fill)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_waits_for_a_first_owner_that_has_read_the_declaration_without_it() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    // The owner deletes from this table after it has read the declaration, and before its first report.
    let block = "CREATE FUNCTION wait_for_test() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
        CREATE TRIGGER wait_for_test BEFORE DELETE ON waljet.consumer_job EXECUTE FUNCTION wait_for_test();
        SELECT pg_advisory_lock(1)";
    let blocker = waljet_testbed::connect(&shop.rig.postgres.url()).await?;
    blocker.batch_execute(block).await?;
    sql_on(&shop.rig, "SELECT waljet.add_consumer('billing', '{order.*}')").await?;
    shop.until("EXISTS (SELECT FROM pg_locks WHERE (classid, objid) = (0, 1) AND NOT granted)").await?;
    // Its statement and its lease would end while the command waits. So this session holds the lease in its place.
    shop.dispatcher.kill()?;
    let hold = "UPDATE waljet.consumer_position SET backend = pg_backend_pid(), seen_at = now() + interval '1 h'";
    blocker.batch_execute(hold).await?;
    fails(&shop.rig, &["consumers", "pause", "billing"], 1, "consumer-not-confirmed").await.map(drop)
}

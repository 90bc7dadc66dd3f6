//! Metrics, traces and logs, and what must never be in them.

use std::time::Duration;

use anyhow::{Context, Result};
use waljet_integration::LIMIT;
use waljet_testbed::{Reply, connect, wait_for};

use super::world::World;
use crate::tracing::{Collector, Manner};

/// Starts a deliverer with an unhealthy target, so that every metric has a value.
pub(crate) async fn with_problems(name: &str) -> Result<World> {
    let world = World::start(&[("nats.max_age", "2d")], &[name]).await?;
    world.reply(|_| Reply::Status(503));
    world.commit(name, 1..=3, "n").await?;
    world.has(name, "state = 'unhealthy'").await?;
    Ok(world)
}

#[tokio::test(flavor = "multi_thread")]
async fn both_processes_report_a_target_whose_events_will_expire() -> Result<()> {
    let world = with_problems("a\"b").await?;
    let page = world.get("/metrics")?.body;
    let value = |name| {
        page.lines().find_map(|line| {
            line.strip_prefix(&format!("waljet_target_{name}{{target=\"a\\\"b\"}} "))?.parse::<f64>().ok()
        })
    };
    assert_eq!([value("healthy"), value("waiting_events")], [Some(0.0), Some(3.0)], "{page}");
    assert_eq!(
        value("expiry_seconds").zip(value("lag_seconds")).map(|(left, age)| ((left + age) / 3600.0).round()),
        Some(48.0)
    );
    assert_eq!(world.get("/readyz")?.status, 200, "a customer's outage is not the deliverer's");
    wait_for("the relay to show it", LIMIT, async || {
        world.rig.get("/status").await.map(|answer| answer.body.contains("unhealthy"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_reaches_the_request_and_nothing_shows_its_path_or_its_headers() -> Result<()> {
    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let collector = Collector::start(Manner::Takes, None).await?;
    let mut world = World::start(
        &[("tracing.endpoint", &format!("http://127.0.0.1:{}", collector.port)), ("log.level", "debug")],
        &[],
    )
    .await?;
    let path = "hunter2-path?key=hunter2-query";
    world.configure(&world.receiver.url(path), "headers = { Authorization = 'Bearer hunter2-token' }").await?;
    world.reply(|request| Reply::with(404, "x: y", &request.head));
    world.sql(&format!("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, headers) VALUES ('order', '1', 'paid', 'own', '{{\"traceparent\": \"{PARENT}\"}}')")).await?;
    world.attempts("own", 6).await?;

    let both = async || {
        anyhow::Ok(Some(collector.spans(2).await?).filter(|spans| spans.iter().any(|span| span.name != "POST")))
    };
    let spans = wait_for("the spans of both processes", LIMIT, both).await?;
    let context =
        |trace: &[u8], span: &[u8]| format!("00-{}-{}-01", crate::tracing::hex(trace), crate::tracing::hex(span));
    assert!(spans.iter().all(|span| context(&span.trace_id, &span.parent_span_id) == PARENT));
    let first = spans.iter().find(|span| span.name == "POST").context("the span of a request")?;
    assert_eq!(world.requests(path)[0].header("traceparent"), context(&first.trace_id, &first.span_id));

    let tables = connect(&world.rig.postgres.url())
        .await?
        .query_one("SELECT concat(t, s, e) FROM waljet.target t, waljet.target_state s, waljet.target_event e", &[])
        .await?;
    let mut shown = vec![
        format!("{spans:?}"),
        tables.get(0),
        world.deliverer.log(),
        world.get("/metrics")?.body,
        world.get("/status")?.body,
    ];
    for (code, command) in [
        (0, "targets --json"),
        (0, "targets show own --json"),
        (1, "targets test own"),
        (0, "config show"),
        (0, "check"),
    ] {
        shown.extend(<[String; 2]>::from(world.ends_with(code, command).await?));
    }
    shown.iter().for_each(|text| assert!(!text.contains("hunter2"), "{text}"));

    // Whoever can write the table cannot lead the headers to another URL.
    let (exempt, other) = ("private_types = true, all_tenants = true", world.receiver.url("other"));
    world.update(&format!("configured = false, {exempt}, url = '{other}'")).await?;
    let request = wait_for("a request to the other URL", LIMIT, async || world.requests("other").pop()).await?;
    assert_eq!(request.header("authorization"), "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_is_not_green_while_a_deliverer_with_the_lease_does_not_read() -> Result<()> {
    let mut world = World::start(&[], &["a"]).await?;
    world.stop()?;
    world.sql("UPDATE waljet.delivery SET owner = 'cut off from NATS', lease_until = now() + interval '1 h'").await?;
    world.commit("a", 1..=1, "n").await?;
    wait_for("the relay to show it", LIMIT, async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.rig.get("/overview").await.map(|answer| answer.body.contains("the deliverer is behind the stream"))
    })
    .await
}

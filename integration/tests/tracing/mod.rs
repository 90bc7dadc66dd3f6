//! Traces: from the producer through the relay to the consumer, and what a collector may do.

mod collector;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use waljet_integration::{LIMIT, messages, newest, sql_on, stored};
use waljet_testbed::{Authority, Rig, Validity, wait_for};

use self::collector::text;
pub(crate) use self::collector::{Collector, Manner, acceptor};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// What must never be printed.
const SECRET: &str = "hunter2";

/// Commits an event with these headers.
async fn commit(rig: &Rig, event_type: &str, headers: &str, payload: &str) -> Result<()> {
    sql_on(
        rig,
        &format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
             VALUES ('order', '{event_type}', '{event_type}', {payload}, '{headers}')"
        ),
    )
    .await
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn of<'a>(spans: &'a [Span], event_type: &str) -> Result<&'a Span> {
    let subject = format!("outbox.order.{event_type}");
    let is = |span: &&Span| text(&span.attributes, "messaging.destination.name") == Some(&subject);
    spans.iter().find(is).with_context(|| format!("no span of {subject} among {spans:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_goes_from_the_producer_through_the_relay_to_the_consumer() -> Result<()> {
    let collector = Collector::start(Manner::Takes, None).await?;
    let mut rig = newest().await?;
    rig.set("tracing.endpoint", &format!("http://127.0.0.1:{}", collector.port))?;
    rig.set("tracing.resource_attributes", "deployment.environment.name=test")?;
    rig.up().await?;
    let sampled = format!("00-{TRACE}-00f067aa0ba902b7-01");
    commit(&rig, "unsampled", &format!(r#"{{"traceparent": "00-{TRACE}-00f067aa0ba902b7-00"}}"#), "'1'").await?;
    commit(&rig, "untraced", "{}", "'1'").await?;
    commit(&rig, "paid", &format!(r#"{{"traceparent": "{sampled}", "tracestate": "shop=1"}}"#), "'1'").await?;
    // More than the broker takes in one message.
    let large = "jsonb_build_object('x', repeat('x', 2000000))";
    commit(&rig, "large", &format!(r#"{{"traceparent": "{sampled}"}}"#), large).await?;
    let spans = collector.spans(2).await.with_context(|| rig.log())?;
    assert_eq!(spans.len(), 2, "{spans:?}");

    let span = of(&spans, "paid")?;
    assert_eq!((hex(&span.trace_id), hex(&span.parent_span_id)), (TRACE.to_owned(), "00f067aa0ba902b7".to_owned()));
    assert_eq!((span.trace_state.as_str(), span.name.as_str()), ("shop=1", "publish OUTBOX"));
    assert_eq!(span.kind(), SpanKind::Client);
    let times: Vec<u64> = span.events.iter().map(|event| event.time_unix_nano).collect();
    let times = [&[span.start_time_unix_nano], times.as_slice(), &[span.end_time_unix_nano]].concat();
    ensure!(times.len() == 4 && times.is_sorted(), "{span:?}");
    let published = messages(&rig).await?;
    let message =
        published.iter().find(|message| message.subject.as_str() == "outbox.order.paid").context("the event")?;
    let header =
        |name: &str| message.headers.as_ref().and_then(|headers| headers.get(name)).map(|value| value.as_str());
    // The consumer and the relay both continue the producer's trace.
    assert_eq!((header("traceparent"), header("tracestate")), (Some(sampled.as_str()), Some("shop=1")));
    for (attribute, of_message) in [
        ("messaging.message.id", "Nats-Msg-Id"),
        ("waljet.position", "Waljet-Position"),
        ("waljet.commit_time", "Waljet-Commit-Time"),
    ] {
        ensure!(header(of_message).is_some() && text(&span.attributes, attribute) == header(of_message), "{span:?}");
    }

    let refused = of(&spans, "large")?;
    assert_eq!(text(&refused.attributes, "error.type"), Some("message-too-large"), "{refused:?}");
    let requests = collector.requests();
    let resource = requests[0].content.resource_spans[0].resource.as_ref().context("a resource")?;
    assert_eq!(text(&resource.attributes, "service.name"), Some("waljet"));
    assert_eq!(text(&resource.attributes, "deployment.environment.name"), Some("test"));
    ensure!(requests[0].head.starts_with("POST /v1/traces HTTP/1.1\r\n"), "{}", requests[0].head);

    // What is left when it ends is sent.
    commit(&rig, "last", &format!(r#"{{"traceparent": "{sampled}"}}"#), "'1'").await?;
    stored(&rig, 4).await?;
    rig.relay()?.terminate(LIMIT)?;
    let spans: Vec<Span> = collector.requests().iter().flat_map(collector::Request::spans).cloned().collect();
    of(&spans, "last")?;
    Ok(())
}

/// Returns how many spans had this outcome.
async fn counted(rig: &Rig, outcome: &str) -> Result<u64> {
    let page = rig.get("/metrics").await?.body;
    let name = format!("waljet_trace_spans_total{{outcome=\"{outcome}\"}} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&name)).with_context(|| page.clone())?;
    Ok(value.parse()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collector_that_hangs_babbles_or_refuses_holds_up_no_event_and_no_end() -> Result<()> {
    let collector = Collector::start(Manner::Hangs, None).await?;
    let mut rig = newest().await?;
    rig.set("tracing.endpoint", &format!("http://127.0.0.1:{}", collector.port))?;
    rig.set_raw("tracing.sample_ratio", "1.0")?;
    rig.set("tracing.timeout", "200ms")?;
    rig.up().await?;
    // More than a request and the queue hold.
    let many = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                SELECT 'order', n::text, 'paid', '1' FROM generate_series(1, 4000) n";
    sql_on(&rig, many).await?;
    rig.settle(LIMIT).await?;
    let dropped = counted(&rig, "dropped").await?;
    ensure!((1..4000).contains(&dropped), "{dropped} spans were dropped");
    for manner in [Manner::Babbles, Manner::Refuses(503)] {
        collector.behave(manner);
        // One may have been in flight.
        collector.refuses_more_than(collector.refused() + 1).await?;
    }
    assert_eq!(rig.log().matches("trace-export").count(), 1, "{}", rig.log());

    // What waited is not lost.
    collector.behave(Manner::Takes);
    wait_for("the rest to be exported", LIMIT, async || {
        let exported = counted(&rig, "exported").await?;
        ensure!(exported + dropped == 4000, "{exported} are exported, {dropped} dropped");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;

    // The end does not wait for a request that may take a minute.
    collector.behave(Manner::Hangs);
    let before = collector.refused();
    rig.relay()?.terminate(LIMIT)?;
    rig.set("tracing.timeout", "1m")?;
    rig.start_relay()?;
    rig.ready().await?;
    sql_on(
        &rig,
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'paid', '1')",
    )
    .await?;
    collector.refuses_more_than(before).await?;
    rig.settle(LIMIT).await?;
    let (exit, _) = rig.relay()?.terminate(Duration::from_secs(30))?;
    ensure!(exit.success(), "{exit}: {}", rig.log());
    ensure!(rig.log().contains("exiting before the collector has accepted the last traces"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_go_over_tls_with_a_secret_that_nothing_prints() -> Result<()> {
    let authority = Authority::create()?;
    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce)?;
    std::fs::write(authority.path("headers"), format!("Authorization=Bearer%20{SECRET}\n"))?;
    let collector = Collector::start(Manner::Refuses(401), Some(&authority)).await?;
    let mut rig = newest().await?;
    rig.set("tracing.endpoint", &format!("https://127.0.0.1:{}", collector.port))?;
    rig.set("tracing.ca", &authority.path("ca.crt").display().to_string())?;
    rig.set("tracing.headers_file", &authority.path("headers").display().to_string())?;
    rig.set_raw("tracing.sample_ratio", "1")?;
    rig.set("log.level", "trace")?;
    rig.up().await?;
    commit(&rig, "refused", "{}", "'1'").await?;
    collector.refuses_more_than(0).await?;
    collector.behave(Manner::Takes);
    commit(&rig, "taken", "{}", "'1'").await?;
    let span = of(&collector.spans(1).await?, "taken")?.clone();
    ensure!(span.parent_span_id.is_empty() && span.trace_id.len() == 16, "{span:?}");
    let head = &collector.requests()[0].head;
    ensure!(head.to_ascii_lowercase().contains(&format!("authorization: bearer {SECRET}\r\n")), "{head}");
    let shown = rig.waljet(&["config", "show"]).await?;
    let everything = [rig.log(), String::from_utf8_lossy(&shown.stdout).into_owned(), rig.get("/status").await?.body];
    for text in everything {
        ensure!(!text.contains(SECRET), "{text}");
    }
    ensure!(rig.log().contains("responded with status 401"), "{}", rig.log());
    Ok(())
}

//! Makes a span of a webhook's request, following the OpenTelemetry conventions for HTTP clients. Of the URL, it has only the host.

use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{Span, Status};
use waljet_deliver::Ended;
use waljet_event::Timestamp;

use super::context::TraceContext;
use super::record::{attribute, nanos, text};

/// Returns the `traceparent` of a new span below a sampled one.
pub(super) fn child(parent: &str) -> Option<String> {
    let parent = TraceContext::parse(parent).filter(TraceContext::is_sampled)?;
    Some(format!("00-{:032x}-{:016x}-{:02x}", u128::from_be_bytes(parent.trace_id), fastrand::u64(1..), parent.flags))
}

/// Returns the span of a request that was sent with a [`child`].
pub(super) fn span(Ended { target, attempt, trace }: &Ended<'_>) -> Option<Span> {
    let (parent, own) = trace.and_then(|(parent, own)| TraceContext::parse(parent).zip(TraceContext::parse(own)))?;
    let mut attributes = vec![
        text("http.request.method", "POST"),
        text("waljet.target", &target.name),
        text("messaging.message.id", &*attempt.event_id),
    ];
    attributes.extend(target.host().map(|host| text("server.address", host)));
    attributes
        .extend(attempt.status.map(|status| attribute("http.response.status_code", Value::IntValue(status.into()))));
    attributes.extend(
        (attempt.attempt > 1)
            .then(|| attribute("http.request.resend_count", Value::IntValue(i64::from(attempt.attempt) - 1))),
    );
    attributes.extend(attempt.reason.map(|reason| text("error.type", reason.to_string())));
    let start = nanos(Timestamp(attempt.at.0));
    Some(Span {
        trace_id: own.trace_id.to_vec(),
        span_id: own.span_id.to_vec(),
        parent_span_id: parent.span_id.to_vec(),
        flags: own.flags.into(),
        name: "POST".to_owned(),
        kind: SpanKind::Client.into(),
        start_time_unix_nano: start,
        end_time_unix_nano: start + (attempt.latency_ms * 1e6) as u64,
        attributes,
        status: attempt
            .reason
            .map(|reason| Status { message: reason.explain(attempt.status), code: StatusCode::Error.into() }),
        ..Span::default()
    })
}

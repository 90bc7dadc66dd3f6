//! Makes a span of a webhook's request, following the OpenTelemetry conventions for HTTP clients. Of the URL, it has
//! only the host.

use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{Span, Status};
use waljet_event::Timestamp;

use super::context::TraceContext;
use super::record::{attribute, nanos, text};

/// A finished webhook request.
#[derive(Debug)]
pub struct WebhookRequest<'a> {
    /// The `traceparent` of the event.
    pub parent: &'a str,
    /// The `traceparent` that the request was sent with.
    pub traceparent: &'a str,
    /// The name of the target.
    pub target: &'a str,
    /// The host of its URL.
    pub host: Option<String>,
    /// The id of the event.
    pub event_id: &'a str,
    /// The number of the attempt, from 1.
    pub attempt: i64,
    /// When it began.
    pub at: Timestamp,
    /// How long it took, in milliseconds.
    pub latency_ms: f64,
    /// The HTTP status of the response, if there was one.
    pub status: Option<i64>,
    /// If it has failed: the reason as a word, and as a sentence.
    pub failure: Option<(String, String)>,
}

/// Returns the `traceparent` of a new span below a sampled one.
pub(super) fn child(parent: &str) -> Option<String> {
    let parent = TraceContext::parse(parent).filter(TraceContext::is_sampled)?;
    Some(format!("00-{:032x}-{:016x}-{:02x}", u128::from_be_bytes(parent.trace_id), fastrand::u64(1..), parent.flags))
}

/// Returns the span of a request that was sent with a [`child`].
pub(super) fn span(request: WebhookRequest<'_>) -> Option<Span> {
    let (parent, own) = (TraceContext::parse(request.parent)?, TraceContext::parse(request.traceparent)?);
    let mut attributes = vec![
        text("http.request.method", "POST"),
        text("waljet.target", request.target),
        text("messaging.message.id", request.event_id),
    ];
    let repeats = Some(request.attempt - 1).filter(|repeats| *repeats > 0);
    let (reason, explanation) = request.failure.unzip();
    attributes.extend(request.host.map(|host| text("server.address", host)));
    attributes.extend(request.status.map(|status| attribute("http.response.status_code", Value::IntValue(status))));
    attributes.extend(repeats.map(|repeats| attribute("http.request.resend_count", Value::IntValue(repeats))));
    attributes.extend(reason.map(|reason| text("error.type", reason)));
    let start = nanos(request.at);
    Some(Span {
        trace_id: own.trace_id.to_vec(),
        span_id: own.span_id.to_vec(),
        parent_span_id: parent.span_id.to_vec(),
        flags: own.flags.into(),
        name: "POST".to_owned(),
        kind: SpanKind::Client.into(),
        start_time_unix_nano: start,
        end_time_unix_nano: start + (request.latency_ms * 1e6) as u64,
        attributes,
        status: explanation.map(|message| Status { message, code: StatusCode::Error.into() }),
        ..Span::default()
    })
}

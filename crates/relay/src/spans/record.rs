//! Makes a span of a finished event, following the OpenTelemetry conventions for messaging.
//!
//! The event keeps the context that its producer gave it, so that it is the same message whenever it is sent. The span
//! is a child of that context, as the consumer's is, and of kind `CLIENT`, since nothing continues it.

use std::hash::{BuildHasher, RandomState};

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::{Event, Link, SpanKind};
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, SpanFlags, Status};
use waljet_event::{Position, Timestamp, headers};
use waljet_pipeline::DeliveryReport;

use super::context::TraceContext;
use crate::TracingOptions;

/// The maximum length of a string kept for a span. The queue is bounded by count, but event ids can be any length.
const MAX_TEXT_LENGTH: usize = 1024;

/// An item in the export queue.
#[derive(Debug)]
pub(super) enum Queued {
    Event(EventSpanData),
    Span(Span),
}

/// The data of an event that its span needs. It does not keep the event's buffers, which are much larger.
#[derive(Debug)]
pub(super) struct EventSpanData {
    parent: Option<TraceContext>,
    trace_state: String,
    id: String,
    subject: String,
    position: Position,
    committed: Timestamp,
    received: Timestamp,
    published: Option<Timestamp>,
    ended: Timestamp,
    attempts: u32,
    /// The code of the fault that made it a dead letter, and what it says.
    refused: Option<(&'static str, String)>,
}

impl EventSpanData {
    /// Copies the fields that the span needs.
    pub(super) fn new(delivery: &DeliveryReport<'_>, parent: Option<TraceContext>) -> Self {
        let message = delivery.message;
        let state =
            message.headers.get("tracestate").filter(|state| parent.is_some() && state.len() <= MAX_TEXT_LENGTH);
        Self {
            parent,
            trace_state: state.unwrap_or_default().to_owned(),
            id: message.id.chars().take(MAX_TEXT_LENGTH).collect(),
            subject: message.subject.as_str().to_owned(),
            position: message.position,
            committed: message.commit_time,
            received: delivery.received,
            published: delivery.published,
            ended: delivery.ended,
            attempts: delivery.attempts,
            refused: delivery.refused.map(|fault| (fault.code.name(), fault.summary())),
        }
    }

    /// Makes the span.
    fn span(self, name: &str, ids: &mut fastrand::Rng) -> Span {
        let mut attributes = vec![
            text("messaging.system", "nats"),
            text("messaging.operation.name", "publish"),
            text("messaging.operation.type", "send"),
            text("messaging.destination.name", self.subject),
            text("messaging.message.id", self.id),
            text("waljet.position", self.position.to_string()),
        ];
        attributes.extend(headers::commit_time(self.committed).map(|time| text("waljet.commit_time", time)));
        if self.attempts > 1 {
            attributes.push(attribute("waljet.attempts", Value::IntValue(self.attempts.into())));
        }
        let mut status = Status::default();
        if let Some((code, message)) = self.refused {
            attributes.push(text("error.type", code));
            status = Status { message, code: StatusCode::Error.into() };
        }
        let event = |name: &str, time| Event { name: name.to_owned(), time_unix_nano: nanos(time), ..Event::default() };
        let published = self.published.map(|time| event("published", time));
        let mut span = Span {
            trace_id: ids.u128(1..).to_be_bytes().to_vec(),
            span_id: ids.u64(1..).to_be_bytes().to_vec(),
            flags: 1,
            name: name.to_owned(),
            kind: SpanKind::Client.into(),
            // The database's clock may be ahead of this machine's.
            start_time_unix_nano: nanos(self.committed.min(self.received)),
            end_time_unix_nano: nanos(self.ended),
            attributes,
            events: std::iter::once(event("received", self.received)).chain(published).collect(),
            status: Some(status),
            ..Span::default()
        };
        if let Some(parent) = self.parent {
            let remote = SpanFlags::ContextHasIsRemoteMask as u32 | SpanFlags::ContextIsRemoteMask as u32;
            span.flags = u32::from(parent.flags) | remote;
            span.trace_id = parent.trace_id.to_vec();
            span.parent_span_id = parent.span_id.to_vec();
            span.links.push(Link {
                trace_id: parent.trace_id.to_vec(),
                span_id: parent.span_id.to_vec(),
                trace_state: self.trace_state.clone(),
                flags: span.flags,
                ..Link::default()
            });
            span.trace_state = self.trace_state;
        }
        span
    }
}

/// Builds export requests from records.
#[derive(Debug)]
pub(super) struct Requests {
    resource: Resource,
    name: String,
    ids: fastrand::Rng,
}

impl Requests {
    /// Prepares the parts that all requests share.
    pub(super) fn new(options: &TracingOptions) -> Self {
        let own = [("service.version", env!("CARGO_PKG_VERSION"))];
        let given = options.resource.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let own = own.into_iter().filter(|(name, _)| !options.resource.contains_key(*name));
        let attributes = own.chain(given).map(|(name, value)| text(name, value)).collect();
        Self {
            resource: Resource { attributes, ..Resource::default() },
            // A span's name must have few distinct values, and subjects may contain ids. So name it after the stream.
            name: format!("publish {}", options.stream),
            // Seed from the system's randomness, so that no two relays make the same ids.
            ids: fastrand::Rng::with_seed(RandomState::new().hash_one(0)),
        }
    }

    /// Makes a request.
    pub(super) fn make(&mut self, records: Vec<Queued>) -> ExportTraceServiceRequest {
        let span = |queued| match queued {
            Queued::Event(record) => record.span(&self.name, &mut self.ids),
            Queued::Span(span) => span,
        };
        let spans = records.into_iter().map(span).collect();
        let scope = InstrumentationScope {
            name: "waljet".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..InstrumentationScope::default()
        };
        let scope_spans = vec![ScopeSpans { scope: Some(scope), spans, ..ScopeSpans::default() }];
        let resource = Some(self.resource.clone());
        let resource_spans = vec![ResourceSpans { resource, scope_spans, ..ResourceSpans::default() }];
        ExportTraceServiceRequest { resource_spans }
    }
}

pub(super) fn text(name: &str, value: impl Into<String>) -> KeyValue {
    attribute(name, Value::StringValue(value.into()))
}

pub(super) fn attribute(name: &str, value: Value) -> KeyValue {
    KeyValue { key: name.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}

/// Converts a timestamp to OTLP's nanoseconds since the Unix epoch.
pub(super) fn nanos(time: Timestamp) -> u64 {
    u64::try_from(time.unix_micros()).unwrap_or(0).saturating_mul(1000)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_event::{History, Lsn, OrderingKey, Subject};
    use waljet_pipeline::{Headers, OutboundMessage, PackedRow};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_unix_micros(second * 1_000_000)
    }

    /// Returns the span of an event that was committed at a second, received at 10 and acknowledged at 12.
    fn span(committed: i64, headers: &[(&str, &str)], parent: Option<TraceContext>) -> Span {
        let history = History { system_id: 7, timeline: 1 };
        let message = OutboundMessage {
            position: Position { history, commit_lsn: Lsn(16), ordinal: 2 },
            commit_time: at(committed),
            id: "é".repeat(5_000).into(),
            key: OrderingKey::of("order", "1"),
            subject: Subject::new("outbox.order.paid").unwrap(),
            headers: headers.iter().copied().collect::<Headers>(),
            payload: "1".into(),
            row: PackedRow::default(),
            received: 0,
        };
        let delivery = DeliveryReport {
            message: &message,
            received: at(10),
            published: Some(at(11)),
            ended: at(12),
            attempts: 2,
            refused: None,
        };
        EventSpanData::new(&delivery, parent).span("publish OUTBOX", &mut fastrand::Rng::with_seed(1))
    }

    fn seconds(span: &Span) -> [u64; 2] {
        [span.start_time_unix_nano, span.end_time_unix_nano].map(|nanos| nanos / 1_000_000_000)
    }

    #[test]
    fn a_span_begins_with_the_commit_and_never_after_it_was_received() {
        assert_eq!(seconds(&span(9, &[], None)), [9, 12]);
        assert_eq!(seconds(&span(3600, &[], None)), [10, 12]);
    }

    #[test]
    fn a_span_without_a_parent_begins_a_trace_and_one_with_a_parent_links_to_it() {
        let alone = span(9, &[("tracestate", "a=b")], None);
        assert!(alone.parent_span_id.is_empty() && alone.links.is_empty() && alone.trace_state.is_empty());
        let parent = TraceContext { trace_id: [1; 16], span_id: [2; 8], flags: 1 };
        let child = span(9, &[("TraceState", "a=b")], Some(parent));
        assert_eq!((child.trace_id, child.parent_span_id), (vec![1; 16], vec![2; 8]));
        assert_eq!((child.trace_state.as_str(), child.links[0].span_id.as_slice()), ("a=b", &[2; 8][..]));
        assert_ne!(child.span_id, [2; 8]);
    }

    #[test]
    fn long_texts_of_an_event_do_not_fill_the_queue() {
        let long = "x".repeat(5_000);
        let parent = TraceContext { trace_id: [1; 16], span_id: [2; 8], flags: 1 };
        let span = span(9, &[("tracestate", &long)], Some(parent));
        assert!(span.trace_state.is_empty());
        let texts = span.attributes.iter().filter_map(|attribute| attribute.value.as_ref()?.value.as_ref());
        let lengths =
            texts.filter_map(|value| if let Value::StringValue(text) = value { Some(text.len()) } else { None });
        assert_eq!(lengths.max(), Some(2 * MAX_TEXT_LENGTH));
    }
}

//! The body and headers of a webhook that come from its event. They are built once for all targets (endpoints), so the
//! bytes that are signed are the bytes that are sent.
//!
//! A target gets one of two bodies: the *envelope*, which is the JSON object `{"type": …, "timestamp": …, "data": …}`,
//! or the raw payload. Each message adds its size to a `MemoryGauge` until it is dropped, so that the total memory of
//! all messages is known.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::HeaderValue;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::IgnoredAny;
use waljet_event::{headers, pasted};
use waljet_stream::{Event, EventKey};

use crate::http::Header;
use crate::options::BodyForm;
use crate::rules::{Sequence, Summary, Time};

/// What is percent-encoded in `webhook-id`. The signed text is `id.timestamp.body`, so with a dot in the id, two
/// different requests could have the same signature.
const NOT_IN_ID: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b':');
/// The maximum length in bytes of an id or a type in the database and in the log of attempts.
pub(crate) const MAX_STORED_TEXT_BYTES: usize = 200;
/// The maximum length of a header value. A longer value is omitted, because servers reject requests with large headers.
const MAX_HEADER_VALUE_BYTES: usize = 1000;
/// The memory of a message besides its body, roughly.
const OVERHEAD: usize = 512;
const JSON: &str = "application/json";

/// Tracks the total memory of all messages that currently exist.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryGauge(Arc<AtomicUsize>);

impl MemoryGauge {
    pub(crate) fn used(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// An event, prepared for sending.
#[derive(Debug)]
pub(crate) struct WebhookMessage {
    /// What is kept to schedule and log the event, such as its id, type and ordering key.
    pub(crate) summary: Arc<Summary>,
    /// The value of the `webhook-id` header.
    pub(crate) id: HeaderValue,
    pub(crate) traceparent: Option<HeaderValue>,
    tracestate: Option<HeaderValue>,
    aggregate_id: Option<HeaderValue>,
    tenant_id: Option<HeaderValue>,
    schema_version: Option<HeaderValue>,
    /// The JSON body with type, timestamp and payload.
    envelope: Bytes,
    /// The body for a target that wants the raw payload.
    payload: Bytes,
    payload_type: HeaderValue,
    /// The gauge that counts this message.
    memory: MemoryGauge,
    /// The bytes to subtract from the gauge when the message is dropped.
    size: usize,
}

/// Returns the version of an event's schema.
pub(crate) fn version_of(event: &Event) -> Cow<'_, str> {
    event.header(headers::SCHEMA_VERSION).unwrap_or(Cow::Borrowed("1"))
}

impl WebhookMessage {
    pub(crate) fn new(event: &Event, (sequence, stored_at): (Sequence, Time), memory: &MemoryGauge) -> Self {
        let id = event.original_id();
        let event_type = event.full_type();
        let time = event.header(headers::COMMIT_TIME).unwrap_or_else(|| stored_at.to_string().into());
        let (envelope, payload, detected_type) = envelope(&event_type, &time, event.payload());
        let header = |name| HeaderValue::from_str(&event.header(name)?).ok();
        let (traceparent, tracestate) = (header("traceparent"), header("tracestate"));
        let payload_type = header(headers::CONTENT_TYPE).unwrap_or(HeaderValue::from_static(detected_type));
        let header_bytes: usize =
            traceparent.iter().chain(&tracestate).chain([&payload_type]).map(HeaderValue::len).sum();
        // A JSON payload is a slice of the envelope, and needs no memory of its own.
        let body_bytes = envelope.len() + if detected_type == JSON { 0 } else { payload.len() };
        let size = OVERHEAD + id.len() + header_bytes + body_bytes;
        memory.0.fetch_add(size, Ordering::Relaxed);
        Self {
            summary: Arc::new(Summary {
                sequence,
                stored_at,
                event_id: short(id),
                event_type: short(&event_type),
                key: EventKey::of(event).full,
                bytes: size.try_into().unwrap_or(u32::MAX),
            }),
            id: HeaderValue::from_str(&Cow::from(utf8_percent_encode(id, NOT_IN_ID))).expect("it is visible ASCII"),
            traceparent,
            tracestate,
            aggregate_id: event.aggregate_id().and_then(|id| header_value(&id)),
            tenant_id: event.tenant_id().and_then(|id| header_value(&id)),
            schema_version: header_value(&version_of(event)),
            envelope,
            payload,
            payload_type,
            memory: memory.clone(),
            size,
        }
    }

    /// Returns the headers that not every event has. A request may have its own `traceparent`.
    pub(crate) fn headers<'a>(&'a self, traceparent: Option<&'a HeaderValue>) -> impl Iterator<Item = Header<'a>> {
        let all = [
            ("waljet-aggregate-id", self.aggregate_id.as_ref()),
            ("waljet-tenant-id", self.tenant_id.as_ref()),
            ("waljet-schema-version", self.schema_version.as_ref()),
            ("traceparent", traceparent.or(self.traceparent.as_ref())),
            ("tracestate", self.tracestate.as_ref()),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?.as_bytes())))
    }

    /// Returns the body with its media type.
    pub(crate) fn body(&self, form: BodyForm) -> (&[u8], &[u8]) {
        match form {
            BodyForm::Envelope => (&self.envelope, JSON.as_bytes()),
            BodyForm::Raw => (&self.payload, self.payload_type.as_bytes()),
        }
    }
}

impl Drop for WebhookMessage {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.size, Ordering::Relaxed);
    }
}

/// Encodes a string as an ASCII header value, in the same way as in the stream's message.
fn header_value(text: &str) -> Option<HeaderValue> {
    HeaderValue::from_str(&headers::encoded(text)).ok().filter(|value| value.len() <= MAX_HEADER_VALUE_BYTES)
}

/// Encodes and truncates an id or a type for the tables and the log of attempts.
pub(crate) fn short(text: &str) -> Box<str> {
    let ascii = headers::encoded(text);
    ascii.get(..MAX_STORED_TEXT_BYTES).unwrap_or(&ascii).into()
}

/// Returns whether `stored`, a result of [`short`], matches the `id` that a user gave: in full, as stored, or as
/// displayed.
pub(crate) fn is_named(stored: &str, id: &str) -> bool {
    pasted::is_id(id, stored) || *stored == *short(id) || headers::decoded_start(stored) == id
}

/// Returns the envelope, the payload, and the media type that the payload seems to have.
///
/// The payload is copied, because it is a slice of the NATS connection's buffer. Keeping the slice would keep that
/// whole buffer in memory.
fn envelope(event_type: &str, time: &str, payload: &[u8]) -> (Bytes, Bytes, &'static str) {
    let mut json = Vec::with_capacity(40 + event_type.len() + time.len() + payload.len());
    // Appends literal JSON, and then a text as a JSON string.
    let member = |json: &mut Vec<u8>, literal: &str, text: &str| {
        json.extend_from_slice(literal.as_bytes());
        serde_json::to_writer(json, text).expect("a text can be written to memory");
    };
    member(&mut json, r#"{"type":"#, event_type);
    member(&mut json, r#","timestamp":"#, time);
    let media_type = match str::from_utf8(payload) {
        // Only a whole JSON value is inserted as it is. Any other text could add members to the envelope.
        Ok(text) if text.is_empty() || serde_json::from_str::<IgnoredAny>(text).is_ok() => {
            json.extend_from_slice(br#","data":"#);
            json.extend_from_slice(if text.is_empty() { b"null" } else { payload });
            JSON
        }
        Ok(text) => {
            member(&mut json, r#","data":"#, text);
            "text/plain; charset=utf-8"
        }
        Err(_) => {
            member(&mut json, r#","data_base64":"#, &BASE64_STANDARD.encode(payload));
            "application/octet-stream"
        }
    };
    let end = json.len();
    json.push(b'}');
    if media_type != JSON {
        json.shrink_to_fit();
    }
    let json = Bytes::from(json);
    let payload =
        if media_type == JSON { json.slice(end - payload.len()..end) } else { Bytes::copy_from_slice(payload) };
    (json, payload, media_type)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use waljet_stream::StoredHead;

    use super::*;

    fn event(id: &str, headers: &[(&str, &str)]) -> Event {
        let head = json!({ "id": id, "subject": "outbox.user.left", "headers": headers });
        serde_json::from_value::<StoredHead>(head).unwrap().with_payload(Vec::new())
    }

    #[test]
    fn json_is_inserted_byte_for_byte_and_anything_else_as_a_text() {
        for (payload, data) in [
            (&b" {\"b\": 1.0,  \"a\": 1e400} "[..], r#""data": {"b": 1.0,  "a": 1e400} "#),
            (b"", r#""data":null"#),
            (br#"1,"type":"other""#, r#""data":"1,\"type\":\"other\"""#),
            (b"\x00\xff\xfe", r#""data_base64":"AP/+""#),
        ] {
            let (json, raw, _) = envelope("a\"b", "T", payload);
            assert_eq!(json, format!(r#"{{"type":"a\"b","timestamp":"T",{data}}}"#));
            assert_eq!(raw, payload);
        }
    }

    #[test]
    fn the_type_names_the_aggregate_once() {
        let of = |what| event("1", &[("Aggregate-Type", "order"), ("Event-Type", what)]).full_type().into_owned();
        assert_eq!(
            ["paid", "order.paid", "ordered", "item.added"].map(of),
            ["order.paid", "order.paid", "order.ordered", "order.item.added"]
        );
        assert_eq!(event("1", &[]).full_type(), "user.left");
    }

    #[test]
    fn headers_name_aggregate_tenant_and_version_unless_a_value_is_too_long() {
        let sent = |headers: &[(&str, &str)]| -> Vec<String> {
            let message = WebhookMessage::new(&event("1", headers), (1, Time(0)), &MemoryGauge::default());
            message.headers(None).map(|(name, value)| format!("{name}: {}", str::from_utf8(value).unwrap())).collect()
        };
        assert_eq!(
            sent(&[("Aggregate-Id", "Zo\u{eb}"), ("Waljet-Tenant-Id", "acme"), ("Schema-Version", "2")]),
            ["waljet-aggregate-id: =?UTF-8?Q?Zo=C3=AB?=", "waljet-tenant-id: acme", "waljet-schema-version: 2"]
        );
        assert_eq!(sent(&[("Aggregate-Id", &"x".repeat(1001))]), ["waljet-schema-version: 1"]);
    }

    #[test]
    fn the_id_has_no_dot_and_a_replayed_copy_has_that_of_its_event() {
        let memory = MemoryGauge::default();
        let id = |event| WebhookMessage::new(&event, (1, Time(0)), &memory).id.clone();
        assert_eq!(id(event("a.1 %2E\u{eb}", &[])), "a%2E1%20%252E%C3%AB");
        assert_eq!(id(event("orders:7:replay:x", &[("Waljet-Replay", "x")])), "orders:7");
        assert_eq!(id(event("7:replay:1:replay:x", &[("Waljet-Replay", "x")])), "7:replay:1");
        assert_eq!(memory.used(), 0);
    }
}

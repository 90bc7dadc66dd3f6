//! Events as CloudEvents 1.0 (specification, JSON event format, and the NATS protocol binding).
//!
//! | attribute | is |
//! | --- | --- |
//! | `id`, `subject` | the event id, the aggregate id |
//! | `type` | the event type after the configured prefix |
//! | `source` | configured |
//! | `time` | when the transaction was committed |
//! | `datacontenttype` | the row's `Content-Type`, or the configured one, or `application/json` |
//! | `traceparent`, `tracestate` | the row's headers of these names (Distributed Tracing extension) |

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use waljet_event::{Timestamp, headers};

use crate::{CloudEventOptions, EventError, OutboxEvent};

/// The media type of an event in structured mode.
pub(crate) const STRUCTURED: &str = "application/cloudevents+json";

/// The default media type of a payload.
const JSON: &str = "application/json";

/// The attributes that the specification defines: none of them can be an extension.
const CORE_ATTRIBUTES: [&str; 11] = [
    "specversion",
    "id",
    "source",
    "type",
    "subject",
    "time",
    "datacontenttype",
    "dataschema",
    "data",
    "data_base64",
    "traceparent",
];

/// Returns whether a text is a valid name of an extension attribute (specification, "Naming Conventions").
#[must_use]
pub fn is_extension(name: &str) -> bool {
    let fits = (1..=20).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    fits && !CORE_ATTRIBUTES.contains(&name) && name != "tracestate"
}

/// The attributes of one event, in the order in which they are written.
pub(crate) struct Attributes<'a> {
    all: Vec<(&'a str, String)>,
    content_type: &'a str,
}

impl<'a> Attributes<'a> {
    /// Creates the attributes of an event; `content_type` is the configured one.
    pub(crate) fn new(
        options: &'a CloudEventOptions,
        event: &'a OutboxEvent<'_>,
        time: Timestamp,
        content_type: Option<&'a str>,
    ) -> Self {
        let content_type = event.header(headers::CONTENT_TYPE).or(content_type).unwrap_or(JSON);
        let mut all = vec![
            ("specversion", "1.0".to_owned()),
            ("id", event.id.to_owned()),
            ("source", options.source.clone()),
            ("type", format!("{}{}", options.type_prefix, event.event_type)),
            ("subject", event.aggregate_id.to_owned()),
        ];
        all.extend(headers::commit_time(time).map(|time| ("time", time)));
        if event.payload.is_some() {
            all.push(("datacontenttype", content_type.to_owned()));
        }
        for name in ["traceparent", "tracestate"] {
            all.extend(event.header(name).map(|value| (name, value.to_owned())));
        }
        for (column, name) in &options.extensions {
            all.extend(event.column(column).map(|value| (name.as_str(), value.to_owned())));
        }
        Self { all, content_type }
    }

    /// Returns them as headers (NATS protocol binding, section 3.1.3).
    pub(crate) fn headers(self) -> impl Iterator<Item = (String, String)> {
        self.all.into_iter().map(|(name, value)| (format!("ce-{name}"), percent_encode(&value)))
    }

    /// Returns the event in structured mode (JSON event format, section 3). `column` names the payload's column in
    /// errors.
    pub(crate) fn body(&self, payload: Option<&[u8]>, column: &str) -> Result<Bytes, EventError> {
        let mut body = Vec::with_capacity(payload.map_or(0, <[u8]>::len) + 512);
        for (name, value) in &self.all {
            body.extend_from_slice(if body.is_empty() { b"{" } else { b"," });
            append_member(&mut body, name, value);
        }
        if let Some(payload) = payload {
            if is_json(self.content_type) {
                if !super::json::is_valid(payload) {
                    return Err(EventError::NotJson(column.to_owned(), "its content type says that it is"));
                }
                body.extend_from_slice(b",\"data\":");
                body.extend_from_slice(payload);
            } else if let Ok(text) = std::str::from_utf8(payload) {
                body.push(b',');
                append_member(&mut body, "data", text);
            } else {
                body.push(b',');
                append_member(&mut body, "data_base64", &STANDARD.encode(payload));
            }
        }
        body.push(b'}');
        Ok(body.into())
    }
}

/// Appends `"name":"value"` to a JSON object.
fn append_member(body: &mut Vec<u8>, name: &str, value: &str) {
    body.push(b'"');
    body.extend_from_slice(name.as_bytes());
    body.extend_from_slice(b"\":");
    // A text always has a JSON form.
    body.extend_from_slice(&serde_json::to_vec(value).unwrap_or_default());
}

/// Returns whether a media type is JSON (JSON event format, section 3.1).
fn is_json(content_type: &str) -> bool {
    let essence = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    essence.ends_with("/json") || essence.ends_with("+json")
}

/// Encodes characters other than printable ASCII, and blanks, quotes and percent signs, as `%XX` for each byte.
fn percent_encode(value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    for byte in value.bytes() {
        if byte.is_ascii_graphic() && !matches!(byte, b'"' | b'%') {
            text.push(char::from(byte));
        } else {
            // Writing to a String cannot fail.
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::CloudEventMode;

    fn options() -> CloudEventOptions {
        CloudEventOptions {
            mode: CloudEventMode::Structured,
            source: "/shop".into(),
            type_prefix: "com.example.".into(),
            extensions: vec![("Region".into(), "region".into())],
        }
    }

    fn event<'a>(payload: Option<&'a [u8]>, content_type: Option<&'a str>) -> OutboxEvent<'a> {
        let headers = [("traceparent", Some("00-a-b-01")), ("content-type", content_type)];
        OutboxEvent {
            id: "1",
            aggregate_type: "order",
            aggregate_id: "4\u{fc} 2",
            event_type: "paid",
            payload,
            row_headers: headers.into_iter().filter_map(|(name, value)| Some((name.into(), value?.into()))).collect(),
            tenant_id: None,
            schema_version: None,
            columns: vec![("Region".into(), "eu".into())],
        }
    }

    fn body(payload: Option<&[u8]>, content_type: Option<&str>) -> Result<Value, EventError> {
        let (options, event) = (options(), event(payload, content_type));
        let attributes = Attributes::new(&options, &event, Timestamp::from_unix_micros(0), None);
        attributes.body(event.payload, "payload").map(|body| serde_json::from_slice(&body).unwrap())
    }

    #[test]
    fn attributes_are_headers_with_their_values_encoded() {
        let (options, event) = (options(), event(Some(b"{}"), None));
        let attributes = Attributes::new(&options, &event, Timestamp::from_unix_micros(0), Some("text/x"));
        let lines: Vec<String> = attributes.headers().map(|(name, value)| format!("{name}: {value}")).collect();
        let expected = [
            "ce-specversion: 1.0",
            "ce-id: 1",
            "ce-source: /shop",
            "ce-type: com.example.paid",
            "ce-subject: 4%C3%BC%202",
            "ce-time: 1970-01-01T00:00:00.000000Z",
            "ce-datacontenttype: text/x",
            "ce-traceparent: 00-a-b-01",
            "ce-region: eu",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_payload_is_data_as_its_type_says() {
        assert_eq!(body(Some(b"{\"a\": 1}"), None).unwrap()["data"], json!({ "a": 1 }));
        assert_eq!(body(Some(b"7"), Some("application/vnd.x+json; v=1")).unwrap()["data"], json!(7));
        assert_eq!(body(Some(b"7"), Some("text/plain")).unwrap()["data"], json!("7"));
        let bytes = body(Some(b"\xff\x00"), Some("image/png")).unwrap();
        assert_eq!((&bytes["data_base64"], bytes.get("data")), (&json!("/wA="), None));
        let null = body(None, None).unwrap();
        assert!(null.get("data").is_none() && null.get("datacontenttype").is_none());
        assert!(matches!(body(Some(b"hello"), None), Err(EventError::NotJson(..))));
    }

    #[test]
    fn an_extension_needs_a_valid_and_unreserved_name() {
        assert!(is_extension("region") && is_extension("k8s"));
        for name in ["", "Region", "a-b", "id", "data", "tracestate", "a23456789012345678901"] {
            assert!(!is_extension(name), "{name}");
        }
    }
}

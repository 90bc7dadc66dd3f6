//! Turns the content of a logical message (`pg_logical_emit_message`) into an event.
//!
//! The content is a JSON object. Its members are the columns of the table that `waljet init` creates; `payload` is any
//! JSON value:
//!
//! ```text
//! {"id": "…", "aggregate_type": "order", "aggregate_id": "42", "event_type": "paid", "payload": {"total": 12}}
//! ```
//!
//! For a payload of any bytes, the content is a block of lines, an empty line, and the unchanged payload:
//!
//! ```text
//! waljet/1
//! id: …
//! aggregate_type: file
//! aggregate_id: 42
//! event_type: stored
//! headers: {"Content-Type": "image/png"}
//!
//! ‰PNG…
//! ```
//!
//! The SQL functions that `waljet init` installs write both.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::message::outbox::EventOrigin;
use crate::message::row_headers;
use crate::{EventError, PackedRow, RawEvent};

/// The first line of a block.
const BLOCK_FIRST_LINE: &[u8] = b"waljet/1\n";

/// Reads the event, and returns what is wrong with it, if anything. If the content has neither form, it becomes the
/// payload of a dead letter.
pub(crate) fn parse(content: &Bytes, origin: &EventOrigin) -> (PackedRow, Option<EventError>) {
    let event = match content.strip_prefix(BLOCK_FIRST_LINE) {
        Some(rest) => block(rest, origin),
        None => object(content, origin),
    };
    let (event, error) = match event {
        Ok(event) => (event, None),
        Err(error) => (RawEvent { payload: Some(content[..].into()), ..RawEvent::default() }, Some(error)),
    };
    (PackedRow::new(content, event), error)
}

/// Reads content in the form of a JSON object.
fn object<'a>(content: &'a [u8], origin: &EventOrigin) -> Result<RawEvent<Cow<'a, [u8]>>, EventError> {
    let members: BTreeMap<Cow<'_, str>, &RawValue> = serde_json::from_slice(content)
        .map_err(|_| EventError::Message("is neither a JSON object nor a block of waljet/1"))?;
    let text = |name: &str| match members.get(name) {
        None => Ok(None),
        Some(value) => row_headers::member_text(name, value.get())
            .map_err(|error| EventError::Headers(name.to_owned(), error))
            .and_then(|text| text.map(|text| storable(bytes(text))).transpose()),
    };
    // `payload` and `headers` are taken as raw JSON. So a missing payload is SQL NULL, and `null` is the JSON value.
    let raw_json = |name: &str| members.get(name).map(|value| value.get().as_bytes());
    let mut further = Vec::new();
    for name in &origin.columns.further {
        let value = text(name)?.and_then(|value| String::from_utf8(value.into_owned()).ok());
        further.extend(value.map(|value| (name.clone(), value)));
    }
    Ok(RawEvent {
        id: text("id")?.map(|id| origin.ids.of_row(id)),
        aggregate_type: text("aggregate_type")?,
        aggregate_id: text("aggregate_id")?,
        event_type: text("event_type")?,
        payload: raw_json("payload").map(Cow::Borrowed),
        headers: raw_json("headers").filter(|headers| *headers != b"null").map(Cow::Borrowed),
        tenant_id: text("tenant_id")?,
        schema_version: text("schema_version")?,
        context: origin.context_with(further).map(|context| context.to_vec().into()),
    })
}

/// Reads a block and the payload after it.
fn block<'a>(mut rest: &'a [u8], origin: &EventOrigin) -> Result<RawEvent<Cow<'a, [u8]>>, EventError> {
    let mut event = RawEvent::default();
    let (mut further, mut is_null) = (Vec::new(), false);
    loop {
        let end = rest.iter().position(|byte| *byte == b'\n');
        let end = end.ok_or(EventError::Message("has no empty line between its block and the payload"))?;
        let line = &rest[..end];
        rest = &rest[end + 1..];
        if line.is_empty() {
            break;
        }
        let colon = line.iter().position(|byte| *byte == b':');
        let colon = colon.ok_or(EventError::Message("has a line without a colon in its block"))?;
        let name = std::str::from_utf8(&line[..colon]).unwrap_or_default();
        let value = line[colon + 1..].trim_ascii();
        if name == "payload" {
            is_null = value == b"null";
        } else if let Some(field) = event.text_field(name) {
            *field = Some(storable(value.into())?);
        } else if origin.columns.further.iter().any(|known| known == name) {
            further.extend(std::str::from_utf8(value).ok().map(|value| (name.to_owned(), value.to_owned())));
        }
    }
    event.id = event.id.map(|id| origin.ids.of_row(id));
    event.payload = (!is_null).then_some(rest.into());
    event.context = origin.context_with(further).map(|context| context.to_vec().into());
    Ok(event)
}

/// Rejects a text that PostgreSQL cannot store, because its event could not even become a dead letter.
fn storable(text: Cow<'_, [u8]>) -> Result<Cow<'_, [u8]>, EventError> {
    let is_storable = !text.contains(&0) && std::str::from_utf8(&text).is_ok();
    is_storable
        .then_some(text)
        .ok_or(EventError::Message("has a member that PostgreSQL cannot store as text: invalid UTF-8, or a NUL"))
}

fn bytes(text: Cow<'_, str>) -> Cow<'_, [u8]> {
    match text {
        Cow::Borrowed(text) => text.as_bytes().into(),
        Cow::Owned(text) => text.into_bytes().into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Columns, OutboxOptions};

    fn origin() -> EventOrigin {
        let options = OutboxOptions {
            message_prefix: Some("m".into()),
            message_members: vec!["region".into()],
            ..OutboxOptions::default()
        };
        EventOrigin::all(&options).remove(0)
    }

    fn parsed(content: &str) -> Result<RawEvent, EventError> {
        match parse(&Bytes::copy_from_slice(content.as_bytes()), &origin()) {
            (row, None) => Ok(row.into()),
            (row, Some(error)) => {
                assert_eq!(row.columns().payload, Some(content.as_bytes()));
                Err(error)
            }
        }
    }

    #[test]
    fn an_object_gives_its_payload_byte_for_byte() {
        let event = parsed(
            r#"{"id": "1", "aggregate_type": "or\u0064er", "aggregate_id": 42, "event_type": "paid", "payload":  {"a" : 1.50, "a":2} ,
                "headers": {"x": "y"}, "schema_version": 3, "tenant_id": null, "region": "eu", "other": {}}"#,
        )
        .unwrap();
        assert_eq!(event.payload.as_deref(), Some(&br#"{"a" : 1.50, "a":2}"#[..]));
        assert_eq!(event.context.as_deref(), Some(&br#"{"columns": {"region":"eu"}}"#[..]));
        let event = event.as_slices().read(&Columns::waljet()).unwrap();
        assert_eq!((event.aggregate_type, event.aggregate_id), ("order", "42"));
        assert_eq!((event.schema_version, event.tenant_id, event.header("X")), (Some("3"), None, Some("y")));
    }

    #[test]
    fn a_missing_payload_is_sql_null_and_null_is_json() {
        assert_eq!(parsed(r#"{"id": "1"}"#).unwrap().payload, None);
        assert_eq!(parsed(r#"{"payload": null}"#).unwrap().payload.as_deref(), Some(&b"null"[..]));
    }

    #[test]
    fn any_bytes_can_follow_a_block() {
        let mut content = b"waljet/1\nid: 1\naggregate_type:file\nregion: eu\nheaders: {\"a\": \"b: c\"}\n\n".to_vec();
        content.extend([0, 0xff, b'\n', b'\n', b'x']);
        let (row, error) = parse(&content.into(), &origin());
        let event = RawEvent::from(row);
        assert_eq!((error, event.payload.as_deref()), (None, Some(&[0, 0xff, b'\n', b'\n', b'x'][..])));
        assert_eq!((event.id.as_deref(), event.aggregate_type.as_deref()), (Some(&b"1"[..]), Some(&b"file"[..])));
        assert_eq!(event.headers.as_deref(), Some(&br#"{"a": "b: c"}"#[..]));
        assert_eq!(parsed("waljet/1\n\n").unwrap().payload, Some(Bytes::new()));
        assert_eq!(parsed("waljet/1\npayload: null\n\n").unwrap().payload, None);
    }

    #[test]
    fn an_invalid_message_is_reported_and_kept_completely() {
        for content in ["", "[]", "hello", "waljet/1\n", "waljet/1\nid: 1\n", "waljet/1\nid\n\n", r#"{"id": 1"#] {
            assert!(matches!(parsed(content), Err(EventError::Message(_))), "{content:?}");
        }
        assert!(matches!(parsed(r#"{"id": {}}"#), Err(EventError::Headers(..))));
    }

    #[test]
    fn a_text_that_no_table_can_store_is_refused_and_kept_in_the_payload() {
        for content in [
            &br#"{"id": "a\u0000b", "aggregate_type": "x"}"#[..],
            b"waljet/1\nid: 1\naggregate_type: \xff\n\n",
            b"waljet/1\nheaders: {\"a\": \"\0\"}\n\n",
        ] {
            let content = Bytes::copy_from_slice(content);
            let (row, error) = parse(&content, &origin());
            assert!(matches!(error, Some(EventError::Message(_))), "{content:?}: {error:?}");
            assert_eq!(RawEvent::from(row), RawEvent { payload: Some(content), ..RawEvent::default() });
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_an_event_or_reported_as_invalid(content in any::<Vec<u8>>(), block in any::<bool>()) {
            let content: Vec<u8> = if block { [BLOCK_FIRST_LINE, &content].concat() } else { content };
            let _ = parse(&content.into(), &origin());
        }
    }
}

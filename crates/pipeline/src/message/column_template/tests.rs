//! Renders rows through the relay's mapping, and again from the dead letter that each row would become.

use bytes::Bytes;
use proptest::prelude::*;
use serde_json::{Value as Json, json};
use waljet_event::{History, Lsn, Position, Timestamp};
use waljet_pgoutput::{ColumnValue, Oid, Tuple};

use super::*;
use crate::message::compose::{ComposeOutcome, Composer, SubjectBy};
use crate::message::logical_message;
use crate::message::outbox::Mapping;
use crate::{
    ColumnLayout, Columns, EventError, HeaderOptions, Headers, Moves, OutboxOptions, OutboxTable, PackedRow, RawEvent,
    Route, TableLayout, UnsafeToken,
};

const BOOL: u32 = 16;
const BYTEA: u32 = 17;
const INT8: u32 = 20;
const TEXT: u32 = 25;
const JSON: u32 = 114;
const TIMESTAMP: u32 = 1114;
const TIMESTAMPTZ: u32 = 1184;
const NUMERIC: u32 = 1700;

const POSITION: Position = Position { history: History { system_id: 1, timeline: 1 }, commit_lsn: Lsn(8), ordinal: 0 };

type Rendered = Result<(Bytes, Headers), EventError>;

/// A relay with templates, whose ids are numbers and get a prefix.
struct TestRelay(Composer);

impl TestRelay {
    fn new(body: &str, templates: Vec<HeaderTemplate>) -> Self {
        let body = ColumnTemplate::json(body).unwrap();
        let used = body.columns().chain(templates.iter().flat_map(|header| header.value.columns()));
        let mut in_templates: Vec<String> = used.map(str::to_owned).collect();
        in_templates.sort();
        in_templates.dedup();
        let (aggregate_type, aggregate_id, event_type) = ("=order".into(), "=42".into(), "=paid".into());
        let table = OutboxTable {
            schema: "public".into(),
            name: "outbox".into(),
            columns: Columns { aggregate_type, aggregate_id, event_type, in_templates, ..Columns::waljet() },
            json_only: false,
            id_prefix: Some("shop-".into()),
            body: Some(body),
        };
        let outbox = OutboxOptions {
            tables: vec![table],
            message_prefix: Some("m".into()),
            message_members: vec!["value".into()],
            ..OutboxOptions::default()
        };
        let route = Route::new("outbox.{event_type}", UnsafeToken::Escape).unwrap();
        Self(Composer::new(&outbox, route, HeaderOptions { templates, ..HeaderOptions::default() }))
    }

    /// Maps a row with the id 7 and these columns.
    fn pack(&self, columns: &[(&str, u32, Option<&[u8]>)]) -> Result<PackedRow, EventError> {
        let all = || [("id", INT8, Some(&b"7"[..]))].into_iter().chain(columns.iter().copied());
        let column = |(name, oid, _): (&str, u32, _)| ColumnLayout { name: name.into(), now: None, type_oid: Oid(oid) };
        let columns = all().map(column).collect();
        let layout = TableLayout { table: Oid(1), outbox: None, moves: Moves::Never, columns, unclear: Vec::new() };
        let row: Tuple = all().map(|(_, _, value)| value.map_or(ColumnValue::Null, ColumnValue::Text)).collect();
        let origin = &self.0.origins[0];
        let (packed, error) = Mapping::new(origin, &layout)?.pack(origin, &row);
        error.map_or(Ok(packed), Err)
    }

    fn live(&mut self, row: &PackedRow) -> Rendered {
        let ComposeOutcome::Message(made) = self.0.compose(row, POSITION, Timestamp(0), SubjectBy::Route)? else {
            panic!("dropped")
        };
        let message = made.into_message(row.clone(), POSITION, Timestamp(0), 0);
        Ok((message.payload, message.headers))
    }

    fn retried(&mut self, letter: &RawEvent) -> Rendered {
        self.0
            .compose_dead_letter(letter, POSITION, Timestamp(0), None)
            .map(|message| (message.payload, message.headers))
    }

    /// Renders a row, and checks that a retry of its dead letter has the same result.
    fn render(&mut self, columns: &[(&str, u32, Option<&[u8]>)]) -> Rendered {
        let row = self.pack(columns)?;
        let (live, letter) = (self.live(&row), RawEvent::from(row));
        assert!(letter.context.as_deref().unwrap().is_ascii());
        match (&live, self.retried(&letter)) {
            (Err(EventError::NotUtf8(_)), Err(EventError::NotInDeadLetter(_))) => {}
            (live, retried) => assert_eq!(*live, retried),
        }
        live
    }
}

/// Renders a body template for a row whose `value` column has this type and text.
fn body(template: &str, type_oid: u32, value: &str) -> Result<String, EventError> {
    let columns = [("payload", TEXT, None), ("value", type_oid, Some(value.as_bytes()))];
    Ok(String::from_utf8(TestRelay::new(template, Vec::new()).render(&columns)?.0.into()).unwrap())
}

#[test]
fn a_single_placeholder_keeps_the_type_of_its_column() {
    for (type_oid, value, expected) in [
        (NUMERIC, "-12345678901234567890.1234567890123456789000", "-12345678901234567890.1234567890123456789000"),
        (NUMERIC, "1e+100", "1e+100"),
        (NUMERIC, "NaN", r#""NaN""#),
        (NUMERIC, "-Infinity", r#""-Infinity""#),
        (BOOL, "t", "true"),
        (BOOL, "f", "false"),
        (JSON, r#"{"a" : 1.50, "a": null}"#, r#"{"a" : 1.50, "a": null}"#),
        (TIMESTAMPTZ, "2026-11-18 11:06:40.12+00", r#""2026-11-18T11:06:40.12Z""#),
        (TIMESTAMP, "2026-11-18 11:06:40", r#""2026-11-18T11:06:40Z""#),
        (TIMESTAMPTZ, "-infinity", r#""-infinity""#),
        (TIMESTAMPTZ, "0044-03-15 12:00:00+00 BC", r#""0044-03-15 12:00:00+00 BC""#),
        (TIMESTAMP, "12026-01-01 00:00:00", r#""12026-01-01 00:00:00""#),
        (BYTEA, "\\x7b7d", r#""{}""#),
        (TEXT, "17", r#""17""#),
        (TEXT, "{column.id}\"\n", r#""{column.id}\"\n""#),
    ] {
        assert_eq!(body(r#""{column.value}""#, type_oid, value).unwrap(), expected);
    }
}

#[test]
fn a_timestamp_is_converted_from_the_configured_zone() {
    let mut relay = TestRelay::new(r#"["{column.value}","{column.value:text}"]"#, Vec::new());
    relay.0.origins[0].columns.time_zone = crate::TimeZone::named("America/Chicago");
    for (type_oid, value, expected) in [
        (TIMESTAMP, "2026-11-18 11:06:40", "2026-11-18T17:06:40Z"),
        (TIMESTAMPTZ, "2026-11-18 11:06:40.12+00", "2026-11-18T11:06:40.12Z"),
        (TIMESTAMP, "infinity", "infinity"),
    ] {
        let (body, _) = relay.render(&[("payload", TEXT, None), ("value", type_oid, Some(value.as_bytes()))]).unwrap();
        assert_eq!(body, format!(r#"["{expected}","{value}"]"#));
    }
}

#[test]
fn formats_and_surrounding_text_decide_between_a_string_and_json() {
    for (template, type_oid, value, expected) in [
        (r#"["{column.id}","{column.id:text}"]"#, TEXT, "", r#"[7,"7"]"#),
        (r#""{column.value:text}""#, JSON, r#"{"a": 1}"#, r#""{\"a\": 1}""#),
        (r#""{column.value:text}""#, TIMESTAMP, "2026-11-18 11:06:40", r#""2026-11-18 11:06:40""#),
        (r#""{column.value:json}""#, BYTEA, "\\x5b315d", "[1]"),
        (r#""{{{column.value}}} \"{column.id}\"""#, BOOL, "t", r#""{true} \"7\"""#),
        (r#"["{column.payload}","{column.payload:text}","a{column.payload}"]"#, TEXT, "", "[null,null,null]"),
        (r#"{"{a}": "{{}}", "b": ["\/", 1.0, ""]}"#, TEXT, "", r#"{"{a}": "{}", "b": ["\/", 1.0, ""]}"#),
        ("\n{\r\n  \"a\": {\n\t\"b\": \"{column.id}\"\n  }\n}\n", TEXT, "", r#"{"a": {"b": 7}}"#),
    ] {
        assert_eq!(body(template, type_oid, value).unwrap(), expected, "{template}");
    }
}

#[test]
fn an_invalid_template_is_rejected_with_its_cause() {
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    for (template, cause) in [
        (r#"{"id": {column.id}}"#, "placeholders go inside strings"),
        (r#"{"a": 1} 2"#, "not valid JSON"),
        (r#""\ud800""#, "not valid JSON"),
        (r#""{column.id""#, "for a literal brace"),
        (r#""a}""#, "for a literal brace"),
        (r#""{id}""#, "found {id}"),
        (r#""{column.}""#, "found {column.}"),
        (r#""{column.id:base64}""#, "found {column.id:base64}"),
        (r#"{"{column.id}" : 1}"#, "member names are constants"),
        (&nested(MAX_DEPTH + 1), "more than 32 levels"),
        (&nested(MAX_LENGTH), "longer than 65536 bytes"),
    ] {
        let error = ColumnTemplate::json(template).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    assert!(ColumnTemplate::json(&nested(MAX_DEPTH)).is_ok());
    for (line, cause) in
        [("X-A", "no colon"), ("nats-msg-id: 1", "reserved"), ("a b: 1", "header name"), ("A: a\r\nB: b", "control")]
    {
        let error = HeaderTemplate::text(line).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_null_payload_is_not_announced_if_a_template_builds_the_body() {
    let (body, headers) = TestRelay::new("{}", Vec::new()).render(&[("payload", TEXT, None)]).unwrap();
    assert_eq!((&*body, headers.get("Waljet-Payload")), (&b"{}"[..], None));
}

#[test]
fn rows_without_a_column_of_the_template_stop_the_relay_unless_it_is_known_to_be_new() {
    let mut relay = TestRelay::new(r#"["{column.region}"]"#, Vec::new());
    let error = relay.render(&[("payload", TEXT, None)]).unwrap_err();
    assert!(matches!(&error, EventError::NoColumn { column, .. } if column == "region"), "{error}");
    relay.0.origins[0].columns.earlier = vec![("region".into(), "area".into()), ("region".into(), String::new())];
    assert_eq!(relay.render(&[("payload", TEXT, None)]).unwrap().0, "[null]");
    assert_eq!(relay.render(&[("payload", TEXT, None), ("area", TEXT, Some(b"eu"))]).unwrap().0, r#"["eu"]"#);
}

#[test]
fn edits_of_a_dead_letter_reach_the_body_and_cannot_break_it() {
    let mut relay = TestRelay::new(r#"["{column.id}","{column.payload}","{column.value}"]"#, Vec::new());
    let mut letter = RawEvent::from(relay.pack(&[("payload", JSON, Some(b"1")), ("value", INT8, Some(b"2"))]).unwrap());
    (letter.id, letter.payload) = (Some("shop-8".into()), Some("{}".into()));
    assert_eq!(letter.set_column("value", Some("1],[2")), Some("2".into()));
    assert_eq!(relay.retried(&letter).unwrap().0, r#"[8,{},"1],[2"]"#);
    letter.set_column("value", None);
    assert_eq!(relay.retried(&letter).unwrap().0, "[8,{},null]");
    letter.payload = Some("1,2".into());
    assert!(matches!(relay.retried(&letter), Err(EventError::NotJson(column, _)) if column == "payload"));
}

#[test]
fn a_dead_letter_from_before_the_template_is_not_published_with_guessed_values() {
    let letter = TestRelay::new("{}", Vec::new()).pack(&[("payload", JSON, Some(b"1"))]).unwrap().into();
    for (template, expected) in [
        (r#"["{column.id:text}","{column.payload:json}"]"#, Ok(r#"["7",1]"#.into())),
        (r#""{column.payload}""#, Err(EventError::NotInDeadLetter("payload".into()))),
        (r#""{column.value:text}""#, Err(EventError::NotInDeadLetter("value".into()))),
    ] {
        assert_eq!(TestRelay::new(template, Vec::new()).retried(&letter).map(|(body, _)| body), expected);
    }
}

#[test]
fn a_logical_message_gets_the_header_templates_but_no_body_template() {
    let headers =
        ["A: {column.id}/{column.value}", "B: {column.absent}"].map(|line| HeaderTemplate::text(line).unwrap());
    let mut relay = TestRelay::new("{}", headers.into());
    let content =
        r#"{"id": "e", "aggregate_type": "a", "aggregate_id": 1, "event_type": "b", "value": 5, "payload": [1]}"#;
    let (body, headers) = relay.live(&logical_message::parse(&content.into(), &relay.0.origins[1]).0).unwrap();
    assert_eq!((&*body, headers.get("A"), headers.get("B")), (&b"[1]"[..], Some("e/5"), None));
}

/// NULL, JSON, text that is nearly JSON or full of characters that need escaping, and bytes that are no text.
fn values() -> impl Strategy<Value = Option<Vec<u8>>> {
    let text = || "([\"\\\\{}\\[\\],: \r\n\t\\x00-\\x1f\\x7f\u{85}\u{2028}é😀]|[a-z]|\\{column\\.id\\}|=\\?UTF-8\\?Q\\?){0,12}";
    let document =
        || (text(), any::<i64>()).prop_map(|(text, number)| format!("{:#}", json!({ &text: [&text, number] })));
    let truncated = (document(), any::<prop::sample::Index>())
        .prop_map(|(json, end)| json.as_bytes()[..end.index(json.len())].to_vec());
    prop::option::weighted(
        0.9,
        prop_oneof![4 => text().prop_map(String::into_bytes), 4 => document().prop_map(String::into_bytes), 1 => truncated, 1 => any::<Vec<u8>>()],
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn any_value_gives_valid_json_with_that_value_or_an_error_that_names_its_column(
        value in values(),
        column in prop::sample::select(&["payload", "value"][..]),
        is_bytea in any::<bool>(),
        is_embedded in any::<bool>(),
    ) {
        let placeholder = format!("{{column.{column}{}}}", if is_embedded { ":json" } else { "" });
        let template = json!({ "a": { "b": [placeholder] }, "c": format!("<{{column.{column}}}>") }).to_string();
        let header = HeaderTemplate::json(&format!("X-Json: {template}")).unwrap();
        let hex = value.as_ref().map(|bytes| bytes.iter().fold("\\x".to_owned(), |hex, byte| format!("{hex}{byte:02x}")));
        let (type_oid, sent) = if is_bytea { (BYTEA, hex.as_deref().map(str::as_bytes)) } else { (TEXT, value.as_deref()) };
        let rendered = TestRelay::new(&template, vec![header])
            .render(&[("payload", type_oid, sent), ("value", type_oid, sent)]);

        let Ok(text) = value.map(String::from_utf8).transpose() else {
            prop_assert_eq!(rendered, Err(EventError::NotUtf8(column.into())));
            return Ok(());
        };
        let embedded = text.as_deref().filter(|_| is_embedded).map(serde_json::from_str::<Json>).transpose();
        let Ok(embedded) = embedded else {
            prop_assert!(matches!(rendered, Err(EventError::NotJson(named, _)) if named == column));
            return Ok(());
        };
        let expected = json!({ "a": { "b": [embedded.unwrap_or(json!(text))] }, "c": text.as_ref().map(|text| format!("<{text}>")) });
        let (body, headers) = rendered.unwrap();
        prop_assert_eq!(&serde_json::from_slice::<Json>(&body).unwrap(), &expected);
        // The header must be JSON as it is sent, without any decoding.
        let sent = headers.as_str().lines().find_map(|line| line.strip_prefix("X-Json: "));
        prop_assert_eq!(sent.map(|json| serde_json::from_str::<Json>(json).unwrap()), text.map(|_| expected));
    }

    #[test]
    fn any_value_gives_one_text_header_with_that_value_or_an_error_that_names_its_column(value in values()) {
        let mut relay = TestRelay::new("{}", vec![HeaderTemplate::text("X-Text: v={column.value}").unwrap()]);
        let rendered = relay.render(&[("payload", TEXT, None), ("value", TEXT, value.as_deref())]);
        let expected = match value.map(String::from_utf8).transpose() {
            Err(_) => Err(EventError::NotUtf8("value".into())),
            Ok(Some(text)) if text.contains(char::is_control) => Err(EventError::ControlCharacter("value".into())),
            Ok(text) => Ok(text.map(|text| format!("v={text}"))),
        };
        prop_assert_eq!(rendered.map(|(_, headers)| headers.get("X-Text").map(str::to_owned)), expected);
    }

    #[test]
    fn no_text_makes_the_parsers_panic(source in "([\"\\\\{}\\[\\],: \né]|column\\.|:json|a){0,16}") {
        let _ = (ColumnTemplate::json(&source), ColumnTemplate::json(&json!([source]).to_string()));
        let _ = HeaderTemplate::text(&format!("A:{source}"));
    }
}

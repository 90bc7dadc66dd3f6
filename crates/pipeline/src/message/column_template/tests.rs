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
            columns: Columns { aggregate_type, aggregate_id, event_type, in_templates, ..Columns::waljet() }.into(),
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
    std::sync::Arc::make_mut(&mut relay.0.origins[0].columns).time_zone = crate::TimeZone::named("America/Chicago");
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
fn a_member_keeps_its_json_type_and_its_digits_and_is_null_if_it_is_missing() {
    let document = r#" {"s": "first", "s": "a\"\u00e9", "n": 1.50, "o": {"a": [true, "[2]"]}, "z": null}"#;
    for (template, expected) in [
        (r#"["{json.value.s}","{json.value.n}","{json.value.o}"]"#, r#"["a\"é",1.50,{"a": [true, "[2]"]}]"#),
        (r#"["{json.value.o.a.0}","{json.value.n:text}","{json.value.o.a.1:json}"]"#, r#"[true,"1.50",[2]]"#),
        (r#""{json.value.s}/{json.value.n}""#, r#""a\"é/1.50""#),
        (r#"["{json.value.x}","{json.value.s.x}","a{json.value.z}","{json.payload.x}"]"#, "[null,null,null,null]"),
    ] {
        for type_oid in [JSON, TEXT] {
            assert_eq!(body(template, type_oid, document).unwrap(), expected, "{template}");
        }
    }
    assert_eq!(body(r#""{json.value.a}""#, BYTEA, "\\x7b2261223a317d").unwrap(), "1");
    assert_eq!(body(r#""{json.value.a}""#, TEXT, "").unwrap(), "null");
    for invalid in ["text", r#"{"a": 1"#, r#"{"a": "\ud800"}"#] {
        let error = body(r#""{json.value.a}""#, TEXT, invalid).unwrap_err();
        assert!(matches!(&error, EventError::NotJson(column, _) if column == "value"), "{invalid}: {error}");
    }
}

#[test]
fn columns_and_keys_keep_their_meaning_if_they_look_like_other_placeholders() {
    let template = r#"{"{table}":["{column.table}","{column.payload.a}","{schema}","{table}","{commit_time}"]}"#;
    let columns =
        [("payload", JSON, Some(&br#"{"a":1}"#[..])), ("table", INT8, Some(b"2")), ("payload.a", INT8, Some(b"3"))];
    let (body, _) = TestRelay::new(template, Vec::new()).render(&columns).unwrap();
    assert_eq!(body, r#"{"{table}":[2,3,"public","outbox","2000-01-01T00:00:00.000000Z"]}"#);
}

/// Returns a relay for an `outbox` table in each of these schemas.
fn tenants(schemas: &[&str], subject: &str) -> TestRelay {
    let (aggregate_type, aggregate_id, event_type) = ("=order".into(), "=42".into(), "=paid".into());
    let in_templates = vec!["payload".into()];
    let columns = Columns { aggregate_type, aggregate_id, event_type, in_templates, ..Columns::waljet() };
    let table = |schema: &&str| OutboxTable {
        schema: (*schema).into(),
        name: "outbox".into(),
        columns: columns.clone().into(),
        json_only: false,
        id_prefix: None,
        body: None,
    };
    let outbox = OutboxOptions { tables: schemas.iter().map(table).collect(), ..OutboxOptions::default() };
    TestRelay(Composer::new(&outbox, Route::new(subject, UnsafeToken::Escape).unwrap(), HeaderOptions::default()))
}

fn subject_of(mut relay: TestRelay, letter: &RawEvent) -> Result<String, EventError> {
    relay.0.compose_dead_letter(letter, POSITION, Timestamp(0), None).map(|message| message.subject.to_string())
}

#[test]
fn a_dead_letter_never_gets_the_name_of_another_table() {
    let named = "o.{schema}.{table}";
    // The schemas and the subject when the event failed, the schemas at its retry, and the subject that it then gets.
    for (before, subject, after, expected) in [
        (&["a"][..], named, &["a"][..], Some("o.a.outbox")),
        (&["a"], named, &["b", "a"], Some("o.a.outbox")),
        (&["a"], named, &["b"], Some("o.a.outbox")),
        (&["a", "b"], "o.x", &["b", "c"], Some("o.a.outbox")),
        (&["a.> b"], named, &["c", "a.> b"], Some("o.a%2E%3E%20b.outbox")),
        (&["a"], "o.x", &["a"], Some("o.a.outbox")),
        (&["a"], "o.x", &["b", "a"], None),
        (&["a.b"], named, &["c"], None),
    ] {
        let letter = tenants(before, subject).pack(&[("payload", JSON, None)]).unwrap().into();
        let expected = expected.map(str::to_owned).ok_or(EventError::UnknownTable);
        assert_eq!(subject_of(tenants(after, named), &letter), expected, "{before:?} {after:?}");
    }
}

#[test]
fn a_member_is_one_token_of_the_subject_and_follows_an_edit_of_the_payload() {
    let relay = || tenants(&["a"], "o.{json.payload.to.region}");
    let letter = RawEvent::from(relay().pack(&[("payload", JSON, Some(b"{}"))]).unwrap());
    let subject =
        |payload: &str| subject_of(relay(), &RawEvent { payload: Some(payload.to_owned().into()), ..letter.clone() });
    assert_eq!(subject(r#"{"to": {"region": "eu.>"}}"#).unwrap(), "o.eu%2E%3E");
    for payload in ["{}", r#"{"to": {"region": ""}}"#] {
        assert_eq!(
            subject(payload).unwrap_err().to_string(),
            "the subject needs json.payload.to.region, which is empty"
        );
    }
    let omitted = format!("{}77{}", crate::omitted::PREFIX, crate::omitted::SUFFIX);
    assert_eq!(subject(&omitted), Err(EventError::TooLarge("payload".into(), 77)));
}

#[test]
fn only_the_strings_with_the_commit_time_are_blanked() {
    let body = ColumnTemplate::json(r#"{"a": [1, {"at": "at {commit_time}"}], "b": "{{commit_time}}"}"#).ok();
    let (schema, name, columns) = ("a".into(), "b".into(), Columns::waljet());
    let tables = vec![OutboxTable { schema, name, columns: columns.into(), json_only: false, id_prefix: None, body }];
    let templates = [
        HeaderTemplate::text("A: {commit_time}"),
        HeaderTemplate::json(r#"B: ["{commit_time}", "x"]"#),
        HeaderTemplate::text("C: x"),
    ];
    let times = crate::CommitTimes::of(&crate::MessageOptions {
        outbox: OutboxOptions { tables, ..OutboxOptions::default() },
        route: Route::new("o.x", UnsafeToken::Escape).unwrap(),
        headers: HeaderOptions { templates: templates.map(Result::unwrap).into(), ..HeaderOptions::default() },
    });
    assert_eq!(*times.blank_body(br#" {"b":"t", "a":[1,{"at": "t"}]}"#), *br#" {"b":"t", "a":[1,{"at": ""}]}"#);
    for other in [&br#"{"a": [1, {"at": 5}]}"#[..], b"{", b"\xff"] {
        assert_eq!(times.blank_body(other), other);
    }
    let blanked = times.blank_headers("NATS/1.0\r\nA: t\r\nB: [\"t\", \"y\"]\r\nC: t\r\n");
    assert_eq!(blanked, "A: \r\nB: [\"\", \"y\"]\r\nC: t\r\n");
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
        (r#""{json.payload}""#, "found {json.payload}"),
        (r#""{json.payload..a}""#, "found {json.payload..a}"),
        (r#""{commit_time:json}""#, "found {commit_time:json}"),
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
    std::sync::Arc::make_mut(&mut relay.0.origins[0].columns).earlier =
        vec![("region".into(), "area".into()), ("region".into(), String::new())];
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
        ["A: {column.id}/{column.value}", "B: {column.absent}", "C: {table}", "D: {json.payload.0}{json.headers.h}"]
            .map(|line| HeaderTemplate::text(line).unwrap());
    let mut relay = TestRelay::new("{}", headers.into());
    let content = r#"{"id": "e", "aggregate_type": "a", "aggregate_id": 1, "event_type": "b", "value": 5, "payload": [1],
            "headers": {"h": "x"}}"#;
    let (body, headers) = relay.live(&logical_message::parse(&content.into(), &relay.0.origins[1]).0).unwrap();
    assert_eq!((&*body, headers.get("A"), headers.get("B")), (&b"[1]"[..], Some("e/5"), None));
    assert_eq!((headers.get("C"), headers.get("D")), (None, Some("1x")));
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

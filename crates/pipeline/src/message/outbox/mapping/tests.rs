//! Tests of how the columns of a row are found and read.

use bytes::Bytes;

use super::*;
use crate::message::outbox::Context;
use crate::{ColumnLayout, Moves, OutboxOptions, OutboxTable};

const TEXT: u32 = 25;

fn origin(columns: Columns) -> EventOrigin {
    let table = OutboxTable {
        schema: "public".into(),
        name: "outbox".into(),
        columns: columns.into(),
        json_only: false,
        id_prefix: None,
        body: None,
    };
    EventOrigin::all(&OutboxOptions { tables: vec![table], ..OutboxOptions::default() }).remove(0)
}

fn mapped(layout: &TableLayout) -> Result<Mapping, EventError> {
    Mapping::new(&origin(Columns::waljet()), layout)
}

fn layout(columns: &[(&str, u32)]) -> TableLayout {
    let column = |(name, oid): &(&str, u32)| ColumnLayout { name: (*name).into(), now: None, type_oid: Oid(*oid) };
    TableLayout {
        table: Oid(1),
        outbox: Some("public.outbox".into()),
        moves: Moves::Never,
        columns: columns.iter().map(column).collect(),
        unclear: Vec::new(),
    }
}

fn row(values: &[Option<&'static str>]) -> Tuple {
    let value = |value: &Option<&'static str>| match value {
        Some(text) => ColumnValue::Text(text.as_bytes()),
        None => ColumnValue::Null,
    };
    values.iter().map(value).collect()
}

impl Mapping {
    /// Returns the event of a row that can be read.
    fn event(&self, row: &Tuple) -> Result<RawEvent, EventError> {
        match self.pack(&origin(Columns::clone(&self.names)), row) {
            (row, None) => row.columns().read(&self.names).map(drop).map(|()| row.into()),
            (_, Some(error)) => Err(error),
        }
    }
}

const MINIMAL: [(&str, u32); 5] =
    [("payload", TEXT), ("id", TEXT), ("event_type", TEXT), ("aggregate_id", TEXT), ("aggregate_type", TEXT)];

#[test]
fn columns_are_found_by_name_in_any_order_and_optional_ones_may_be_absent() {
    let mapping = mapped(&layout(&MINIMAL)).unwrap();
    let row = row(&[Some("{}"), Some("e1"), Some("created"), Some("42"), Some("order")]);
    let event = mapping.event(&row).unwrap();
    let event = event.as_slices().read(&mapping.names).unwrap();
    assert_eq!((event.id, event.aggregate_id), ("e1", "42"));
    assert_eq!(event.payload, Some(&b"{}"[..]));
    assert!(event.row_headers.is_empty() && event.tenant_id.is_none());
}

#[test]
fn a_missing_column_is_reported_with_the_existing_ones() {
    let error = mapped(&layout(&MINIMAL[1..])).unwrap_err();
    let text = "table public.outbox has no column \"payload\"; it has id, event_type, aggregate_id, aggregate_type";
    assert_eq!(error.to_string(), text);
}

#[test]
fn a_renamed_column_is_found_by_any_configured_name_or_reported() {
    let mut layout = layout(&[
        ("id", TEXT),
        ("aggregate_type", TEXT),
        ("aggregate_id", TEXT),
        ("event_type", TEXT),
        ("payload", TEXT),
        ("meta", TEXT),
    ]);
    let with = |payload: &str, headers: &str, earlier: &[(&str, &str)]| Columns {
        payload: payload.into(),
        headers: Some(headers.into()),
        earlier: earlier.iter().map(|(now, then)| ((*now).into(), (*then).into())).collect(),
        ..Columns::waljet()
    };
    let why = |layout: &TableLayout, columns| match Mapping::new(&origin(columns), layout) {
        Ok(mapping) => format!("{:?} {:?}", mapping.payload, mapping.headers),
        Err(error) => error.hint().plain(),
    };
    let found = "Column(4, Oid(25)) Some(Column(5, Oid(25)))";
    assert_eq!(why(&layout, with("payload", "meta", &[])), found);
    assert_eq!(why(&layout, with("body", "headers", &[("body", "payload"), ("headers", "meta")])), found);
    assert!(why(&layout, with("body", "meta", &[])).contains("payload = \"body|EARLIER_NAME\""));
    layout.columns[4].now = Some("body".into());
    assert_eq!(why(&layout, with("body", "meta", &[])), found);
    // The error asks for a column that may exist under another name, but not for one that was added later.
    assert_eq!(why(&layout, with("body", "headers", &[])), "Column(4, Oid(25)) None");
    layout.unclear = vec!["headers".into()];
    assert!(why(&layout, with("body", "headers", &[])).contains("headers = \"headers|EARLIER_NAME\""));
    assert_eq!(why(&layout, with("body", "headers", &[("headers", "")])), "Column(4, Oid(25)) None");
}

#[test]
fn a_null_payload_differs_from_an_empty_one_and_from_json_null() {
    let mapping = mapped(&layout(&MINIMAL)).unwrap();
    let payload = |text| mapping.event(&row(&[text, Some("1"), Some("e"), Some("a"), Some("t")])).unwrap().payload;
    assert_eq!(payload(None), None);
    assert_eq!(payload(Some("")), Some(Bytes::new()));
    assert_eq!(payload(Some("null")), Some(Bytes::from_static(b"null")));
}

#[test]
fn a_bytea_payload_is_sent_as_its_bytes() {
    let mut columns = MINIMAL;
    columns[0].1 = 17;
    let mapping = mapped(&layout(&columns)).unwrap();
    let payload = |text| mapping.event(&row(&[Some(text), Some("1"), Some("e"), Some("a"), Some("t")]));
    assert_eq!(payload("\\x00ff5C27").unwrap().payload, Some(Bytes::from_static(b"\x00\xff\x5c\x27")));
    assert_eq!(payload("\\x").unwrap().payload, Some(Bytes::new()));
    for text in ["\\x0", "\\xzz", "00ff", "\\000"] {
        assert_eq!(payload(text), Err(EventError::NotHex("payload".into())), "{text}");
    }
}

#[test]
fn values_in_binary_form_are_the_same_event() {
    const UUID: u32 = 2950;
    let columns =
        [("payload", 17), ("id", UUID), ("event_type", 20_000), ("aggregate_id", 20), ("aggregate_type", TEXT)];
    let mapping = mapped(&layout(&columns)).unwrap();
    let values: [&[u8]; 5] = [b"\\x00", &[1; 16], b"paid", &[0, 0, 0, 0, 0, 0, 0, 7], b"order"];
    let row = Tuple::from_iter(values.map(ColumnValue::Binary));
    let event = mapping.event(&row).unwrap();
    let texts =
        event.as_slices().read(&mapping.names).map(|event| (event.id.to_owned(), event.aggregate_id.to_owned()));
    assert_eq!(texts, Ok(("01010101-0101-0101-0101-010101010101".into(), "7".into())));
    assert_eq!(event.payload.as_deref(), Some(&b"\\x00"[..]));
    let numeric = mapped(&layout(&[("payload", 1700), columns[1], columns[2], columns[3], columns[4]])).unwrap();
    assert_eq!(numeric.event(&row), Err(EventError::Binary("payload".into())));
}

#[test]
fn a_row_that_cannot_be_an_event_is_refused_by_column() {
    let mapping = mapped(&layout(&MINIMAL)).unwrap();
    let why = |id| {
        let row =
            [ColumnValue::Text(b"{}"), id, ColumnValue::Text(b"e"), ColumnValue::Text(b"a"), ColumnValue::Text(b"t")];
        mapping.event(&Tuple::from_iter(row)).unwrap_err()
    };
    assert_eq!(why(ColumnValue::Null), EventError::Empty("id".into()));
    assert_eq!(why(ColumnValue::Text(b"")), EventError::Empty("id".into()));
    assert_eq!(why(ColumnValue::Text("\u{a0}\u{3000}".as_bytes())), EventError::Empty("id".into()));
    assert_eq!(why(ColumnValue::UnchangedToast), EventError::UnchangedToast("id".into()));
    assert_eq!(why(ColumnValue::Text(b"\xe9")), EventError::NotUtf8("id".into()));
    assert_eq!(why(ColumnValue::Text(b"a\nb")), EventError::ControlCharacter("id".into()));
    assert_eq!(mapping.event(&Tuple::default()), Err(EventError::Missing("id".into())));
}

#[test]
fn a_value_can_replace_a_column_and_further_columns_are_included() {
    let columns = Columns {
        aggregate_type: "=order".into(),
        further: vec!["region".into(), "colour".into(), "note".into()],
        ..Columns::waljet()
    };
    let origin = origin(columns.clone());
    let layout = layout(&[
        ("payload", TEXT),
        ("id", TEXT),
        ("event_type", TEXT),
        ("aggregate_id", TEXT),
        ("region", TEXT),
        ("note", TEXT),
    ]);
    let mapping = Mapping::new(&origin, &layout).unwrap();
    let row = row(&[None, Some("1"), Some("e"), Some("a"), Some("e\u{fc}"), None]);
    let (packed, error) = mapping.pack(&origin, &row);
    let event = packed.columns();
    assert_eq!((error, event.aggregate_type), (None, Some(&b"order"[..])));
    assert_eq!(event.context, Some(&br#"{"columns": {"region":"e\u00fc"}}"#[..]));
    let context = Context::parse(event.context.unwrap()).unwrap();
    assert_eq!((context.table, context.columns), (None, vec![("region".into(), "e\u{fc}".into())]));
    assert!(columns.required().all(|name| name != "=order"));
}

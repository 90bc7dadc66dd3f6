//! For any row or logical message, the subject stays below its prefix, no header contains a line break, and no header is an instruction to
//! the broker.

#![no_main]

use std::iter::repeat;

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use waljet_event::{Lsn, Subject, Timestamp, headers};
use waljet_pgoutput::{ColumnValue, Oid, Xid};
use waljet_pipeline::{
    Assembler, AssemblerStep, CloudEventMode, CloudEventOptions, ColumnLayout, Columns, FromColumn, HeaderOptions,
    Moves, OutboundMessage, OutboxOptions, OutboxTable, Route, SourceChange, TableLayout, UnsafeToken, row_headers,
};

/// The columns of a row, in the order in which an input has them.
const COLUMNS: [&str; 8] =
    ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "headers", "tenant_id", "schema_version"];

/// The reserved headers that waljet itself sets.
const OWN: [&str; 4] = [headers::MSG_ID, headers::POSITION, headers::COMMIT_TIME, headers::PAYLOAD];

/// Makes an assembler as the first byte of an input says.
fn assembler(choice: u8) -> Assembler {
    let columns = Columns::waljet();
    let table = OutboxTable {
        schema: "public".into(),
        name: "outbox".into(),
        columns: columns.into(),
        json_only: choice & 1 != 0,
        id_prefix: None,
        body: None,
    };
    let outbox = OutboxOptions { tables: vec![table], message_prefix: Some("m".into()), ..OutboxOptions::default() };
    let token = if choice & 2 == 0 { UnsafeToken::Escape } else { UnsafeToken::Refuse };
    let route = Route::new("outbox.{aggregate_type}.{event_type}", token).expect("a template");
    let mode = if choice & 4 == 0 { CloudEventMode::Binary } else { CloudEventMode::Structured };
    let cloud_events =
        CloudEventOptions { mode, source: "/s".into(), type_prefix: "t.".into(), extensions: Vec::new() };
    let headers = HeaderOptions {
        aggregate_type: FromColumn::Always,
        event_type: FromColumn::Unclaimed,
        schema_version: FromColumn::Always,
        tenant_id: FromColumn::Unclaimed,
        content_type: Some("application/json".into()),
        columns: Vec::new(),
        templates: Vec::new(),
        verbatim: choice & 128 != 0,
        cloud_events: (choice & 8 != 0).then_some(cloud_events),
    };
    Assembler::new(&outbox, route, headers)
}

/// The changes for one row. Its values are separated by 0xff, which never occurs in UTF-8.
fn row(data: &Bytes) -> [SourceChange; 2] {
    let column = |name: &str| ColumnLayout { name: name.to_owned(), now: None, type_oid: Oid(25) };
    let (outbox, moves, columns) = (Some("public.outbox".into()), Moves::Never, COLUMNS.map(column).into());
    let layout = TableLayout { table: Oid(1), outbox, moves, columns, unclear: Vec::new() };
    let values = data.splitn(COLUMNS.len(), |byte| *byte == 0xff).map(ColumnValue::Text);
    let row = values.chain(repeat(ColumnValue::Null)).take(COLUMNS.len()).collect();
    [SourceChange::Layout(Box::new(layout)), SourceChange::Insert { table: Oid(1), row }]
}

/// The change for one logical message.
fn logical(data: &Bytes) -> SourceChange {
    SourceChange::Message { transactional: true, prefix: "m".into(), content: data.clone() }
}

fn check(message: &OutboundMessage) {
    let subject = message.subject.as_str();
    assert!(subject.starts_with("outbox.") && subject.split('.').count() == 3, "{subject:?}");
    assert_eq!(Subject::new(subject.to_owned()).as_ref(), Ok(&message.subject));
    let text = message.headers.as_str();
    assert_eq!(text.split_inclusive("\r\n").count(), message.headers.iter().count(), "{text:?}");
    assert_eq!(text.bytes().filter(|byte| matches!(byte, b'\r' | b'\n')).count(), 2 * message.headers.iter().count());
    assert_eq!(message.headers.get(headers::MSG_ID), Some(&*message.id));
    let mut seen = Vec::new();
    for (name, _) in message.headers.iter() {
        assert!(OWN.contains(&name) || row_headers::check_name(name).is_ok(), "{name:?}");
        assert!(!OWN.contains(&name) || !seen.contains(&name), "{name:?} comes twice");
        seen.push(name);
    }
}

fuzz_target!(|input: &[u8]| {
    let Some((choice, data)) = input.split_first() else { return };
    let data = Bytes::copy_from_slice(data);
    let mut assembler = assembler(*choice);
    let mut changes = vec![SourceChange::Begin { commit_lsn: Lsn(32), commit_time: Timestamp(0), xid: Xid(1) }];
    if choice & 16 == 0 {
        changes.extend(row(&data))
    } else {
        changes.push(logical(&data))
    }
    for change in changes {
        if let AssemblerStep::Event(message) =
            assembler.handle_change(change, data.len()).expect("the stream holds together")
        {
            check(&message);
        }
    }
});

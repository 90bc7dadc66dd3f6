//! Messages of real servers can be decoded, and encoding them gives the same bytes.
//!
//! Each file in `captures` is one connection. Each line is the name of a message and its `CopyData` payload. A new file
//! there is tested without any other change.

#![allow(clippy::unwrap_used, reason = "a capture that cannot be read should stop the test")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use waljet_pgoutput::{
    ColumnValue, MessageKind, Oid, PgOutputMessage, Relation, ReplicationMessage, Tuple, Type, Update,
};

/// The payloads of one connection.
struct Capture {
    file: String,
    payloads: Vec<(String, Bytes)>,
}

impl Capture {
    /// Reads all files.
    fn all() -> Vec<Self> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/captures");
        let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
        files.map(|path| Self::parse(path.display().to_string(), &fs::read_to_string(&path).unwrap())).collect()
    }

    fn parse(file: String, text: &str) -> Self {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let payloads =
            lines.map(|line| line.split_once(": ").unwrap()).map(|(name, hex)| (name.to_owned(), bytes(hex))).collect();
        Self { file, payloads }
    }

    /// Decodes all payloads.
    fn messages(&self) -> Vec<PgOutputMessage> {
        let mut messages = Vec::new();
        for (number, (name, payload)) in self.payloads.iter().enumerate() {
            let location = format!("payload {number} of {}", self.file);
            let replication = ReplicationMessage::decode(payload.clone()).expect(&location);
            let mut encoded = BytesMut::new();
            replication.encode(&mut encoded);
            assert_eq!(encoded, payload, "{location}");
            let ReplicationMessage::XLogData(xlog_data) = replication else {
                assert_eq!(name, "Primary keepalive", "{location}");
                continue;
            };
            let message = PgOutputMessage::decode(xlog_data.data.clone()).expect(&location);
            assert_eq!(message.kind().name(), name, "{location}");
            assert_eq!(message.to_bytes().unwrap(), xlog_data.data, "{location}");
            messages.push(message);
        }
        messages
    }
}

fn bytes(hex: &str) -> Bytes {
    let digits: Vec<u8> = hex.chars().map(|digit| u8::try_from(digit.to_digit(16).unwrap()).unwrap()).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

/// Decodes the one file whose name contains `part`.
fn messages_of(part: &str) -> Vec<PgOutputMessage> {
    Capture::all().iter().find(|capture| capture.file.contains(part)).unwrap().messages()
}

#[test]
fn every_message_of_a_server_encodes_to_the_same_bytes() {
    let mut kinds = BTreeSet::new();
    for capture in Capture::all() {
        kinds.extend(capture.messages().iter().map(|message| message.kind().byte()));
    }
    assert_eq!(kinds, MessageKind::ALL.map(MessageKind::byte).into(), "some kind is in no capture");
}

#[test]
fn a_type_that_is_not_built_in_comes_before_the_relation_that_uses_it() {
    let messages = messages_of("postgres-15-version-1");
    let is_mood =
        |message: &PgOutputMessage| matches!(message, PgOutputMessage::Type(Type { name, .. }) if name == "mood");
    let typ = messages.iter().position(is_mood).unwrap();
    let PgOutputMessage::Type(Type { oid, schema, .. }) = &messages[typ] else { unreachable!() };
    assert_eq!(schema, "public");
    let uses = |message: &PgOutputMessage| {
        matches!(message, PgOutputMessage::Relation(Relation { columns, .. })
            if columns.iter().any(|column| column.name == "mood" && column.type_oid == *oid))
    };
    assert!(typ < messages.iter().position(uses).unwrap());
}

#[test]
fn a_domain_has_the_name_of_its_base_type_in_a_schema_that_is_omitted() {
    let messages = messages_of("postgres-15-version-1");
    let mut types = messages.iter().filter_map(|message| match message {
        PgOutputMessage::Type(typ) if typ.name == "text" => Some(typ),
        _ => None,
    });
    let typ = types.next().unwrap();
    assert_ne!(typ.oid, Oid(25), "a domain's own oid");
    assert_eq!(typ.schema, "");
    assert_eq!(typ.schema_name(), b"pg_catalog");
}

#[test]
fn a_toasted_value_that_did_not_change_differs_from_null() {
    let messages = messages_of("postgres-15-version-1");
    let first_update = messages.iter().find_map(|message| match message {
        PgOutputMessage::Update(Update { new, .. }) => Some(new),
        _ => None,
    });
    let expected = [
        ColumnValue::Text(b"1"),
        ColumnValue::Text(b"uno"),
        ColumnValue::Text(b"happy"),
        ColumnValue::UnchangedToast,
        ColumnValue::Text(b"1.50"),
        ColumnValue::Text(b"\\x00ff"),
    ];
    assert_eq!(first_update.unwrap(), &Tuple::from_iter(expected));
}

#[test]
fn an_enum_keeps_its_label_in_binary_form() {
    let messages = messages_of("postgres-18-version-1-binary");
    let first_update = messages.iter().find_map(|message| match message {
        PgOutputMessage::Update(update) => Some(&update.new),
        _ => None,
    });
    assert_eq!(first_update.unwrap().get(0), Some(ColumnValue::Binary(&[0, 0, 0, 1])));
    assert_eq!(first_update.unwrap().get(2), Some(ColumnValue::Binary(b"happy")));
}

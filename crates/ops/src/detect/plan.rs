//! Puts the decisions about columns and subjects together. Like them, it asks no server.

use serde_json::Value;
use waljet_config::detected::table_text;
use waljet_event::headers::CONTENT_TYPE;
use waljet_jetstream::ExistingStream;
use waljet_pipeline::Columns;
use waljet_postgres::TableSample;

use super::columns::{self, Essentials};
use super::names::{self, named, texts};
use super::setting::Setting;
use super::subjects::{self, Subjects};

/// Returns the settings for these tables. The stream is one of `streams`, or a new one.
pub(crate) fn plan(tables: &[TableSample], streams: &[ExistingStream]) -> Vec<Setting> {
    let Subjects { columns: subjects, stream, filters } = subjects::decide(tables, streams);
    let mut all: Vec<Setting> = Vec::new();
    for (index, (table, subject)) in tables.iter().zip(&subjects).enumerate() {
        let settings =
            [Setting::new("table", table_text(&table.name))].into_iter().chain(columns::map(table, *subject));
        all.extend(settings.map(|setting| Setting { key: format!("{}.{}", section(index), setting.key), ..setting }));
    }
    if stream.is_some_and(|stream| !stream.has_note) {
        let doubt = "This column alone becomes the body. Compare it with a message in your stream. If your present \
            relay adds an envelope, your consumers need a column with that envelope, which a trigger can fill.";
        for payload in all.iter_mut().filter(|setting| setting.key.ends_with(".payload")) {
            payload.doubts.push(doubt.to_owned());
        }
    }
    all.extend(filters);
    if subjects.iter().any(Option::is_none) {
        all.push(template(tables, streams, &all));
    }
    all.extend(header_columns(tables));
    all.extend(stream.map(|stream| of_stream(stream, tables, &all)).unwrap_or_default());
    all
}

/// Returns the section of the table with this index.
pub(crate) fn section(index: usize) -> String {
    index.checked_sub(1).map_or_else(|| "outbox".to_owned(), |further| format!("outbox.tables.{further}"))
}

fn template(tables: &[TableSample], streams: &[ExistingStream], settings: &[Setting]) -> Setting {
    let is_of_debezium = |table: &TableSample| {
        let mut types = named(&table.columns, "aggregatetype").flat_map(texts);
        has_preset(table, "debezium") && !types.any(|text| text.contains('.'))
    };
    let has_whole_types = settings.iter().all(|of| !of.key.ends_with(".aggregate_type") || of.value == "");
    let template = if tables.iter().all(is_of_debezium) {
        "outbox.event.{column.aggregatetype}"
    } else if has_whole_types {
        "outbox.{event_type}"
    } else {
        "outbox.{aggregate_type}.{event_type}"
    };
    let may_have_subject = |table: &TableSample| table.rows() == 0 && named(&table.columns, names::SUBJECT).count() > 0;
    let streams: Vec<_> = streams.iter().take(10).map(|of| format!("{} {:?}", of.name, of.subjects)).collect();
    Setting::new("route.subject", template)
        .doubt("No column is known to have the whole subject. Write here the subjects that your consumers expect.")
        .doubt_if(
            !streams.is_empty(),
            format!(
                "If one of these streams has them, repeat the detection with WALJET_NATS__STREAM=NAME: {}.",
                streams.join(", ")
            ),
        )
        .doubt_if(
            tables.iter().any(may_have_subject),
            "A column may have the subject, but no row shows that. Repeat the detection when the table has a row, or \
             with your stream's name in WALJET_NATS__STREAM.",
        )
}

/// Consumers of Debezium and Watermill expect the id in headers of their own.
fn header_columns(tables: &[TableSample]) -> Option<Setting> {
    let mut all = Vec::new();
    for (preset, header) in [("debezium", "id"), ("watermill", "uuid:_watermill_message_uuid")] {
        all.extend(tables.iter().any(|table| has_preset(table, preset)).then(|| header.to_owned()));
    }
    let content_type = tables.iter().find_map(|table| named(&table.columns, names::CONTENT_TYPE).next());
    all.extend(content_type.map(|column| format!("{}:{CONTENT_TYPE}", column.name)));
    (!all.is_empty()).then(|| Setting::new("headers.columns", all))
}

fn has_preset(table: &TableSample, preset: &str) -> bool {
    let preset = Columns::preset(preset);
    preset.required().chain(preset.sequence.as_deref()).all(|name| table.columns.iter().any(|found| found.name == name))
}

/// Returns the settings for a stream that exists. `columns` has those of the tables.
pub(super) fn of_stream(stream: &ExistingStream, tables: &[TableSample], columns: &[Setting]) -> Vec<Setting> {
    let mut all = vec![Setting::new("nats.stream", stream.name.as_str())];
    // A service that sets up its stream at each start fails if the settings differ from its own.
    all.extend((!stream.has_note).then(|| Setting::new("nats.notes", false)));
    let column = |index, part: &str| {
        let key = format!("{}.columns.{part}", section(index));
        columns.iter().find(|setting| setting.key == key).map(|setting| &setting.value)
    };
    let has_keys = (0..tables.len()).all(|index| column(index, "aggregate_id") != column(index, "id"));
    let result = format!("With this setting, {}.", order_and_speed(stream, has_keys));
    all.push(Setting::new("publisher.shared", true).doubt_if(!stream.takes_batches, result));
    if tables.iter().any(|table| Essentials::of(table).id.is_some_and(|id| id.type_name != "uuid")) {
        all.push(Setting::new("outbox.id_prefix", Value::Null).doubt(
            "NATS deduplicates across the whole stream, so an event whose id another publisher has used becomes a \
             dead letter. If that can happen, set id_prefix, such as \"orders-\". It changes the ids that consumers \
             see, and waljet then no longer recognizes the messages of your present relay.",
        ));
    }
    all
}

/// Describes the order and the throughput on a shared stream, and names the setting that improves them.
pub(super) fn order_and_speed(stream: &ExistingStream, has_keys: bool) -> String {
    let batches = format!("allow_batched on stream {:?} (nats-server 2.14 or later)", stream.name);
    match (stream.takes_batches, has_keys) {
        (true, _) => "the relay uses \"fast\" mode: all events are stored in commit order, at full speed".to_owned(),
        (false, true) => format!(
            "the relay uses \"lanes\" mode: the events of each key are stored in commit order, but those of different \
             keys may not be, and full speed needs about 1,000 active keys; for commit order at full speed, set {batches}"
        ),
        (false, false) => format!(
            "the relay uses \"serial\" mode, because a table has no key: all events are stored in commit order, one \
             at a time, at about a tenth of full speed; for full speed, set {batches}"
        ),
    }
}

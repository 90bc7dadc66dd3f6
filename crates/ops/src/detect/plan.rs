//! The configuration that `waljet config detect` plans (columns, subjects, bodies and headers). Does no I/O.
//!
//! `ConfigPlan::guess` makes the first guess from the tables and the streams' settings. The `learn` module corrects it
//! from real messages, and `settings` converts it to keys and values. A "doubt" is a comment for the user to check.
//!
//! The first table is configured in `[outbox]`, and its subject in `route.subject`. Each further table gets an entry in
//! `[[outbox.tables]]`, with a subject of its own.

use serde_json::Value;
use waljet_config::detected::table_text;
use waljet_event::headers::CONTENT_TYPE;
use waljet_jetstream::ExistingStream;
use waljet_pipeline::Columns;
use waljet_postgres::TableSample;

use super::columns::ColumnPlan;
use super::names::{self, named, texts};
use super::placement::Kept;
use super::setting::Setting;
use super::subjects::{self, Subjects};

/// The part of the configuration that determines the messages.
#[derive(Clone, Debug)]
pub(super) struct ConfigPlan<'a> {
    pub(super) tables: Vec<TablePlan<'a>>,
    /// The stream, if it exists.
    pub(super) stream: Option<&'a ExistingStream>,
    /// `route.subjects`.
    pub(super) filters: Option<Setting>,
    /// `route.subject` for tables about whose subjects nothing is known.
    default_subject: Setting,
    pub(super) headers: Vec<Header>,
    /// The settings of each entry of `[[route.rules]]`.
    pub(super) rules: Vec<Vec<Setting>>,
    /// The configuration that the tables are added to.
    pub(super) kept: Option<Kept>,
}

/// What the configuration says about one table.
#[derive(Clone, Debug)]
pub(super) struct TablePlan<'a> {
    pub(super) sample: &'a TableSample,
    pub(super) columns: ColumnPlan<'a>,
    pub(super) subject: Option<Learned>,
    pub(super) body: Option<Learned>,
    pub(super) id_prefix: Option<Learned>,
    pub(super) time_zone: Option<Setting>,
    /// Whether the settings were inferred from the stream's messages.
    pub(super) is_learned: bool,
}

/// A template or a prefix that comes from the stream's messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Learned {
    pub(super) text: String,
    pub(super) doubts: Vec<String>,
}

/// A header that the configuration adds.
#[derive(Clone, Debug)]
pub(super) struct Header {
    pub(super) name: String,
    pub(super) kind: HeaderKind,
    pub(super) value: Learned,
}

/// What the value of a [`Header`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderKind {
    Column,
    TextTemplate,
    JsonTemplate,
    /// The constant that applies unless a row's headers have another content type.
    ContentType,
}

/// Returns the settings that the tables and the settings of the streams suggest.
pub(crate) fn plan(tables: &[TableSample], streams: &[ExistingStream]) -> Vec<Setting> {
    ConfigPlan::guess(tables, streams).settings()
}

impl<'a> ConfigPlan<'a> {
    /// Guesses a plan without looking at messages. The stream is one of `streams`, or a new one.
    pub(super) fn guess(samples: &'a [TableSample], streams: &'a [ExistingStream]) -> Self {
        Self::guess_for(samples, streams, None)
    }

    /// Like [`guess`](Self::guess), but the user may have `chosen` one of the streams.
    pub(super) fn guess_for(
        samples: &'a [TableSample],
        streams: &'a [ExistingStream],
        chosen: Option<&'a ExistingStream>,
    ) -> Self {
        let Subjects { columns, stream, filters } = subjects::decide(samples, streams, chosen);
        let table = |(sample, subject)| {
            let columns = ColumnPlan::guess(sample, subject);
            TablePlan {
                sample,
                columns,
                subject: None,
                body: None,
                id_prefix: None,
                time_zone: None,
                is_learned: false,
            }
        };
        let tables: Vec<_> = samples.iter().zip(columns).map(table).collect();
        Self {
            default_subject: template(&tables, streams),
            tables,
            stream,
            filters,
            headers: usual_headers(samples),
            rules: Vec::new(),
            kept: None,
        }
    }

    /// Returns the index of the section of the first table.
    pub(super) fn first_section(&self) -> usize {
        self.kept.as_ref().map_or(0, |kept| kept.tables)
    }

    /// Converts the plan to the keys and values of the configuration file.
    pub(super) fn settings(&self) -> Vec<Setting> {
        let mut all = Vec::new();
        for (index, table) in (self.first_section()..).zip(&self.tables) {
            let mut columns = table.columns.clone();
            // A stream without waljet's note belongs to another relay, whose bodies may differ from the payload column.
            columns.payload = columns.payload.doubt_if(
                !table.is_learned && self.stream.is_some_and(|stream| !stream.has_note),
                "This column alone becomes the body. Compare it with a message in your stream. If your present relay \
                 adds an envelope, write it as a template in the body key.",
            );
            let mut settings = vec![Setting::new("table", table_text(&table.sample.name))];
            settings.extend(table.id_prefix.iter().map(|prefix| prefix.setting("id_prefix")));
            settings.extend(table.subject.iter().filter(|_| index > 0).map(|subject| subject.setting("subject")));
            if self.kept.is_some() && table.lacks_subject() {
                settings.push(Setting { key: "subject".to_owned(), ..self.default_subject.clone() });
            }
            settings.extend(table.body.iter().map(|body| body.setting("body")));
            settings.extend(table.time_zone.clone());
            let in_section =
                |setting: Setting| Setting { key: format!("{}.{}", section(index), setting.key), ..setting };
            all.extend(settings.into_iter().chain(columns.settings()).map(in_section));
        }
        let mut rules = Vec::new();
        for (number, rule) in (self.kept.as_ref().map_or(0, |kept| kept.rules)..).zip(&self.rules) {
            let in_rule =
                |setting: &Setting| Setting { key: format!("route.rules.{number}.{}", setting.key), ..setting.clone() };
            rules.extend(rule.iter().map(in_rule));
        }
        // The headers and the stream's settings apply to all tables, so those of a running relay stay as they are.
        if let Some(kept) = &self.kept {
            let filters = self.filters.iter().filter_map(|filters| filters.value.as_array()).flatten();
            let default =
                self.uses_default_subject().then_some(subjects::DEFAULT_SUBJECTS).filter(|_| self.filters.is_none());
            let filters: Vec<_> = filters.filter_map(Value::as_str).chain(default).collect();
            return [kept.with_filters(&filters), all, rules].concat();
        }
        all.extend(self.filters.clone());
        match self.tables.first().and_then(|first| first.subject.as_ref()) {
            Some(subject) => all.push(subject.setting("route.subject")),
            None => all.extend(self.uses_default_subject().then(|| self.default_subject.clone())),
        }
        all.extend(rules);
        all.extend(self.header_settings());
        all.extend(self.stream.map(|stream| self.stream_settings(stream)).unwrap_or_default());
        all
    }

    /// Returns the guessed stream, but only if it was recognized from a subject column, which is strong evidence.
    pub(super) fn stream_of_subject_column(&self) -> Option<&'a ExistingStream> {
        self.stream.filter(|_| self.tables.iter().any(|table| table.columns.subject.is_some()))
    }

    /// Returns whether the subjects of a table are only a guess below `outbox.>`.
    pub(super) fn uses_default_subject(&self) -> bool {
        // The subject of the first table is the default for the others.
        let has_default = self.kept.is_none() && self.tables.first().is_some_and(|first| first.subject.is_some());
        !has_default && self.tables.iter().any(TablePlan::lacks_subject)
    }

    fn header_settings(&self) -> Vec<Setting> {
        let of_kind = |kind| self.headers.iter().filter(move |header| header.kind == kind);
        let entry = |Header { name, kind, value: Learned { text, .. } }: &Header| match kind {
            HeaderKind::Column if text == name => text.clone(),
            HeaderKind::Column => format!("{text}:{name}"),
            _ => format!("{name}: {text}"),
        };
        let mut all = Vec::new();
        for (key, kind) in [
            ("headers.columns", HeaderKind::Column),
            ("headers.text", HeaderKind::TextTemplate),
            ("headers.json", HeaderKind::JsonTemplate),
        ] {
            let entries: Vec<_> = of_kind(kind).map(entry).collect();
            let doubts = of_kind(kind).flat_map(|header| header.value.doubts.clone()).collect();
            all.extend((!entries.is_empty()).then(|| Setting { doubts, ..Setting::new(key, entries) }));
        }
        all.extend(of_kind(HeaderKind::ContentType).map(|header| header.value.setting("headers.content_type")));
        // The team's consumers do not decode headers, unless they already read waljet's.
        let has_own = !all.is_empty() || self.tables.iter().any(|table| !table.columns.headers.name.is_empty());
        let is_from_waljet = self.stream.is_some_and(|stream| stream.has_note);
        all.extend((has_own && !is_from_waljet).then(|| Setting::new("headers.verbatim", true)));
        all
    }

    /// Returns the settings for a stream that exists.
    fn stream_settings(&self, stream: &ExistingStream) -> Vec<Setting> {
        let mut all = vec![Setting::new("nats.stream", stream.name.as_str())];
        let has_keys = self.tables.iter().all(|table| table.columns.key.is_some());
        let result = format!("With this setting, {}.", order_and_speed(stream, has_keys));
        all.push(Setting::new("publisher.shared", true).doubt_if(!stream.takes_batches, result));
        // Ids such as serial numbers are unique only in their table, unless they have a prefix.
        let may_collide = |table: &TablePlan<'_>| {
            !table.sample.name.is_pattern()
                && table.columns.id.is_some_and(|id| id.type_name != "uuid")
                && table.id_prefix.as_ref().is_none_or(|prefix| prefix.text.is_empty())
        };
        if self.tables.iter().any(may_collide) {
            all.push(Setting::new("outbox.id_prefix", Value::Null).doubt(
                "NATS deduplicates across the whole stream, so an event whose id another publisher has used becomes a \
                 dead letter. If that can happen, set id_prefix, such as \"orders-\". It changes the ids that consumers \
                 see, and waljet then no longer recognizes the messages of your present relay.",
            ));
        }
        all
    }
}

impl TablePlan<'_> {
    fn lacks_subject(&self) -> bool {
        self.columns.subject.is_none() && self.subject.is_none()
    }
}

impl Learned {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), doubts: Vec::new() }
    }

    pub(super) fn setting(&self, key: &str) -> Setting {
        Setting { doubts: self.doubts.clone(), ..Setting::new(key, self.text.as_str()) }
    }
}

/// Returns the section of the table with this index.
pub(crate) fn section(index: usize) -> String {
    index.checked_sub(1).map_or_else(|| "outbox".to_owned(), |extra_index| format!("outbox.tables.{extra_index}"))
}

/// Guesses `route.subject` for tables without a subject column.
fn template(tables: &[TablePlan<'_>], streams: &[ExistingStream]) -> Setting {
    let is_debezium_table = |table: &TableSample| {
        let mut types = named(&table.columns, "aggregatetype").flat_map(texts);
        has_preset(table, "debezium") && !types.any(|text| text.contains('.'))
    };
    let has_whole_types = tables.iter().all(|table| table.columns.aggregate_type.name.is_empty());
    let template = if tables.iter().all(|table| is_debezium_table(table.sample)) {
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
            tables.iter().any(|table| may_have_subject(table.sample)),
            "A column may have the subject, but no row shows that. Repeat the detection when the table has a row, or \
             with your stream's name in WALJET_NATS__STREAM.",
        )
}

/// Returns the headers that existing consumers probably expect: the id headers of Debezium and Watermill, and the
/// content type if a column has it.
fn usual_headers(tables: &[TableSample]) -> Vec<Header> {
    let header =
        |column, name: &str| Header { name: name.to_owned(), kind: HeaderKind::Column, value: Learned::new(column) };
    let mut all = Vec::new();
    for (preset, column, name) in [("debezium", "id", "id"), ("watermill", "uuid", "_watermill_message_uuid")] {
        all.extend(tables.iter().any(|table| has_preset(table, preset)).then(|| header(column, name)));
    }
    let content_type = tables.iter().find_map(|table| named(&table.columns, names::CONTENT_TYPE).next());
    all.extend(content_type.map(|column| header(&column.name, CONTENT_TYPE)));
    all
}

/// Returns whether a table has all the columns of a preset, such as `debezium`.
fn has_preset(table: &TableSample, preset: &str) -> bool {
    let preset = Columns::preset(preset);
    preset.required().chain(preset.sequence.as_deref()).all(|name| table.columns.iter().any(|found| found.name == name))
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

//! The columns from which a template may take values, and the record of inferences that the user should check.
//!
//! `waljet config detect` infers templates from pairs: messages of the user's present relay (often a poller), each with
//! the row that it came from. A `pair` argument is the index of one.

mod members;

use std::borrow::Cow;

use serde_json::Value;
use waljet_event::Timestamp;
use waljet_postgres::{SampledColumn, TableSample};

use crate::Redaction;
use crate::detect::columns::ColumnPlan;
use crate::detect::mark;
use crate::detect::names::{self, TIMES, has_type, is_one_of};
use crate::detect::pairing::Pairs;
use crate::detect::secrets::{is_secret_value, masked};
use crate::detect::values::{bytes, instant, is_same, is_same_text, json, normalized, number_text};

pub(super) const NUMBERS: &str = "int2 int4 int8 numeric float4 float8";

/// Parts and beginnings of the names of the columns with which a poller claims and retries rows.
const RETRY_WORDS: &str = "attempt retry retries error locked claimed nextat";
const RETRY_PREFIXES: &str = "tries lease lockid lockuntil claimtoken failure trycount numtries deliverycount \
    sendcount failcount failedcount";
/// 26 hours: the maximum distance between noon UTC of a date, and any instant that has this date in some time zone.
const SAME_DATE_MICROS: u64 = 26 * 3_600_000_000;
/// How long before its message is stored, and how long after it, a relay may have read its own clock.
const PUBLISH_MICROS: std::ops::RangeInclusive<i64> = -60_000_000..=5_000_000;
/// The offsets of all time zones are multiples of 15 minutes.
const ZONE_STEP_MICROS: i64 = 900_000_000;

/// The placeholder that stands in for the time of publication.
pub(super) const COMMIT_TIME: &str = "{commit_time}";

/// The value of one header or JSON member in some of the pairs, each with the index of its pair.
pub(super) type Observed<'a> = [(usize, &'a str)];

/// A column, or a member of a JSON column, with its value in each pair.
#[derive(Debug)]
pub(super) struct SourceColumn<'a> {
    pub(super) column: Cow<'a, SampledColumn>,
    /// The name of its placeholder, such as `column.id`.
    pub(super) placeholder: String,
    pub(super) bytes: Vec<Option<Vec<u8>>>,
    /// The values that are valid JSON.
    pub(super) json: Vec<Option<Value>>,
}

impl SourceColumn<'_> {
    /// Makes the source of `{schema}` or `{table}`.
    fn of_name(placeholder: &str, values: impl Iterator<Item = String>) -> Self {
        let values: Vec<_> = values.map(Some).collect();
        let bytes: Vec<_> = values.iter().map(|value| value.clone().map(String::into_bytes)).collect();
        let (name, type_name) = (placeholder.to_owned(), "text".to_owned());
        let column = Cow::Owned(SampledColumn { name, type_name, values, ..SampledColumn::default() });
        Self { column, placeholder: placeholder.to_owned(), json: vec![None; bytes.len()], bytes }
    }

    pub(super) fn name(&self) -> &str {
        &self.column.name
    }

    /// Returns whether the table has it as a column.
    pub(super) fn is_column(&self) -> bool {
        self.placeholder.starts_with("column.")
    }

    pub(super) fn text(&self, pair: usize) -> Option<&str> {
        str::from_utf8(self.bytes[pair].as_deref()?).ok()
    }

    /// Returns whether `text` is the value of this column, or for a time, that value in milliseconds.
    pub(super) fn has_text(&self, pair: usize, text: &str) -> bool {
        let Some(own) = self.text(pair) else { return false };
        if !has_type(&self.column, TIMES) {
            return own == text;
        }
        is_same_text(own, text) || self.has_rounded_time(pair, text, 1_000)
    }

    /// Returns whether `text` is the time in this column, rounded to a multiple of `micros`.
    pub(super) fn has_rounded_time(&self, pair: usize, text: &str, micros: i64) -> bool {
        let times = self.text(pair).and_then(instant).zip(instant(text));
        times.is_some_and(|(own, sent)| sent.0 % micros == 0 && own.0.abs_diff(sent.0) < micros.unsigned_abs())
    }

    pub(super) fn has_json(&self, pair: usize, value: &Value) -> bool {
        self.json[pair].as_ref().is_some_and(|own| is_same(own, value))
    }

    /// Returns whether the column has more than one value among the observed pairs.
    pub(super) fn varies(&self, observed: &Observed<'_>) -> bool {
        observed.windows(2).any(|two| self.bytes[two[0].0] != self.bytes[two[1].0])
    }
}

/// The columns that templates may use: those that the current relay does not update.
#[derive(Debug)]
pub(super) struct SourceColumns<'a> {
    pub(super) all: Vec<SourceColumn<'a>>,
    /// The members of those that hold JSON objects.
    members: Vec<SourceColumn<'a>>,
    /// The name of the column that was guessed to be the payload.
    pub(super) payload: String,
    pub(super) redaction: &'a Redaction,
    /// When the messages were stored.
    times: Vec<Timestamp>,
}

impl<'a> SourceColumns<'a> {
    /// Selects the usable columns of the paired rows. `table` is the whole sample, including unpaired rows.
    pub(super) fn new(
        Pairs { rows, messages }: &'a Pairs<'_>,
        table: &TableSample,
        plan: &ColumnPlan<'_>,
        redaction: &'a Redaction,
    ) -> Self {
        // The column in which a poller marks a row as sent.
        let mark = mark::find(&table.columns).map(|mark| mark.column);
        let is_usable = |column: &&SampledColumn| {
            let is_updated_by_poller = mark.as_ref() == Some(&column.name) || is_changed_by_poller(column);
            // A NOT NULL creation time is set at the insert, even if its name looks like that of a poller's column.
            let is_insert_time = column.name == plan.created_at.name && !column.is_nullable;
            // A placeholder cannot name a column that contains braces.
            (!is_updated_by_poller || is_insert_time) && !column.name.contains(['{', '}'])
        };
        let source = |column: &'a SampledColumn| {
            let bytes: Vec<_> = (0..rows.rows()).map(|row| bytes(column, row)).collect();
            let json = bytes.iter().map(|value| json(value.as_ref()?)).collect();
            SourceColumn { column: Cow::Borrowed(column), placeholder: format!("column.{}", column.name), json, bytes }
        };
        let mut all: Vec<_> = rows.columns.iter().filter(is_usable).map(source).collect();
        // Of several equal columns, the one with a known role is the most likely source.
        let chosen = [plan.subject, plan.id].into_iter().flatten().map(|column| &column.name);
        let known: Vec<_> =
            chosen.chain([&plan.payload, &plan.event_type, &plan.created_at].map(|of| &of.name)).collect();
        all.sort_by_key(|source| known.iter().position(|name| *name == source.name()).unwrap_or(known.len()));
        // The part of the name that a pattern leaves open is a source too, even if all pairs are from one table.
        let origins = || (0..rows.rows()).map(|row| rows.table_of(row));
        if rows.name.schema.contains('*') {
            all.push(SourceColumn::of_name("schema", origins().map(|table| table.schema.clone())));
        }
        if rows.name.name.contains('*') {
            all.push(SourceColumn::of_name("table", origins().map(|table| table.name.clone())));
        }
        let times = messages.iter().map(|(_, message)| message.time).collect();
        Self { members: members::of(&all, redaction), payload: plan.payload.name.clone(), all, redaction, times }
    }

    /// Returns the columns, first those whose names resemble that of a header or a member.
    pub(super) fn ranked(&self, name: &str) -> Vec<&SourceColumn<'a>> {
        let mut ranked: Vec<_> = self.all.iter().collect();
        ranked.sort_by_cached_key(|source| {
            (normalized(source.name()) != normalized(name), !is_related(source.name(), name))
        });
        ranked
    }

    /// Returns the members of JSON columns from which the header or member `name` may come, the most likely one first.
    /// A payload has many values, so one that never varies counts only if its key resembles `name`.
    pub(super) fn members_for(&self, name: &str, observed: &Observed<'_>) -> Vec<&SourceColumn<'a>> {
        let key = |source: &SourceColumn<'_>| source.name().rsplit('.').next().unwrap_or_default().to_owned();
        let is_likely = |source: &&SourceColumn<'_>| source.varies(observed) || is_related(&key(source), name);
        let mut ranked: Vec<_> = self.members.iter().filter(is_likely).collect();
        ranked.sort_by_cached_key(|source| {
            (normalized(&key(source)) != normalized(name), !is_related(&key(source), name))
        });
        ranked
    }

    /// Returns all columns and members.
    pub(super) fn with_members(&self) -> impl Iterator<Item = &SourceColumn<'a>> {
        self.all.iter().chain(&self.members)
    }

    /// Returns whether each text is the time at which its message was published.
    pub(super) fn is_publish_time(&self, observed: &Observed<'_>) -> bool {
        let offset = |text: &str, from: Timestamp| Some(instant(text)?.0.saturating_sub(from.0));
        // A row's own time is close to it too, and differs from the column only if the relay has converted its zone.
        let is_converted = |source: &SourceColumn<'_>| {
            observed.iter().all(|(pair, text)| {
                let offset = source.text(*pair).and_then(instant).and_then(|own| offset(text, own));
                offset.is_some_and(|offset| offset.saturating_add(999).rem_euclid(ZONE_STEP_MICROS) < 1999)
            })
        };
        let is_close = |(pair, text): &(usize, &str)| {
            offset(text, self.times[*pair]).is_some_and(|offset| PUBLISH_MICROS.contains(&offset))
        };
        !observed.is_empty() && observed.iter().all(is_close) && !self.with_members().any(is_converted)
    }

    /// Returns whether a text that is the same in all of `observed` may be written into the configuration.
    pub(super) fn may_copy(&self, text: &str, observed: &Observed<'_>) -> bool {
        // One or two messages cannot prove that a value from inside the payload is constant.
        let is_in_payload = |source: &SourceColumn<'_>| {
            let json = source.json[observed[0].0].as_ref();
            json.is_some_and(|json| (json.is_object() || json.is_array()) && has_value_of(text, json))
        };
        !is_secret_value(self.redaction, text)
            && self.publish_date_at(text).is_none()
            && (observed.len() > 2 || !self.all.iter().any(is_in_payload))
    }

    /// Returns the offset at which a text contains the publish date of a message. Such text changes daily, so it is no
    /// constant. Other dates are ignored, because they may be fixed, such as an API version.
    pub(super) fn publish_date_at(&self, text: &str) -> Option<usize> {
        (0..text.len()).find(|at| {
            // Try to read the ten bytes at this offset as YYYY-MM-DD, with any common separator.
            let date = text.get(*at..at + 10).map(|date| date.replace(['.', '/', '_'], "-"));
            let noon = date.and_then(|date| instant(&format!("{date}T12:00:00Z")));
            noon.is_some_and(|noon| self.times.iter().any(|time| time.0.abs_diff(noon.0) <= SAME_DATE_MICROS))
        })
    }
}

/// Returns whether a text contains a string or a number from a document. A short one must be a whole word.
fn has_value_of(text: &str, json: &Value) -> bool {
    let has = |value: &str| {
        let is_word = || text.split(|c: char| !c.is_alphanumeric()).any(|word| word == value);
        !value.is_empty() && if value.len() < 3 { text == value || is_word() } else { text.contains(value) }
    };
    match json {
        Value::Object(members) => members.values().any(|member| has_value_of(text, member)),
        Value::Array(items) => items.iter().any(|item| has_value_of(text, item)),
        Value::String(value) => has(value),
        Value::Number(number) => has(&number_text(number)),
        Value::Bool(_) | Value::Null => false,
    }
}

/// Returns whether one name is part of the other, as with `version` and `payloadVersion`, or they begin alike.
pub(super) fn is_related(a: &str, b: &str) -> bool {
    let (a, b) = (normalized(a), normalized(b));
    let is_alike = a.contains(&b) || b.contains(&a) || a.get(..7).is_some_and(|stem| b.starts_with(stem));
    a == b || a.len().min(b.len()) > 2 && is_alike
}

/// Returns whether a poller updates the column. waljet sees a row as inserted, so it would send a different value.
fn is_changed_by_poller(column: &SampledColumn) -> bool {
    let name = normalized(&column.name);
    // An optional number such as `error_code` belongs to the event, unless its name is that of a counter.
    let is_counter = ["attempts", "tries", "errors", "failures", "count"].iter().any(|word| name.contains(word));
    let is_event_data = !is_counter && has_type(column, NUMBERS) && column.is_nullable && column.default.is_none();
    let has_status_name =
        [names::SENT, names::STATUS, "updated modified"].iter().any(|names| is_one_of(&column.name, names));
    let has_retry_name = RETRY_WORDS.split(' ').any(|word| name.contains(word))
        || RETRY_PREFIXES.split(' ').any(|word| name.starts_with(word));
    has_status_name || (has_retry_name && !is_event_data)
}

/// What the pairs could not prove about a template.
#[derive(Clone, Debug, Default)]
pub(super) struct TemplateFindings {
    /// The locations (subject, headers or JSON paths) whose values became constants.
    pub(super) constants: Vec<String>,
    /// Locations that match several columns, each with a column that was not chosen.
    pub(super) ambiguous: Vec<(String, String)>,
    /// Locations whose fixed text may be computed, each with the column that it resembles.
    pub(super) resembling: Vec<(String, String)>,
    /// Locations that may equal their column by coincidence, each with that column.
    pub(super) coincidences: Vec<(String, String)>,
    /// The locations that get the commit time in place of the time of publication.
    pub(super) commit_times: Vec<String>,
    /// The columns in use. A member has the name of its column, a dot, and its keys.
    pub(super) columns: Vec<String>,
    /// How many values could not be derived.
    pub(super) gaps: usize,
}

impl TemplateFindings {
    /// Records that the header or member `name` is taken from `source`.
    pub(super) fn add_column(
        &mut self,
        source: &SourceColumn<'_>,
        (name, location): (&str, &str),
        observed: &Observed<'_>,
    ) {
        let is_constant_number = has_type(&source.column, NUMBERS) && !source.varies(observed);
        if source.is_column() && is_constant_number && !is_related(source.name(), name) {
            self.coincidences.push((location.to_owned(), source.name().to_owned()));
        }
        self.columns.push(source.name().to_owned());
    }

    /// Returns the findings as comments for the generated configuration.
    pub(super) fn doubts(&self) -> Vec<String> {
        let locations: Vec<_> = self.constants.iter().map(|location| masked(location)).collect();
        let constants =
            format!("No column has the fixed text of {}. Is it the same for all events?", locations.join(", "));
        let ambiguous =
            |(location, column): &(String, String)| format!("Column {column:?} also fits {}.", masked(location));
        let coincidence = |(location, column): &(String, String)| {
            format!(
                "Column {column:?} has the same number in all pairs. Does {} really come from it?",
                masked(location)
            )
        };
        let others = self.ambiguous.iter().map(ambiguous).chain(self.coincidences.iter().map(coincidence));
        let commit_time = |location: &String| {
            format!(
                "Your present relay writes its time of publication into {}. waljet sends the commit time.",
                masked(location)
            )
        };
        let others = others.chain(self.commit_times.iter().map(commit_time));
        (!locations.is_empty()).then_some(constants).into_iter().chain(others).collect()
    }
}

//! Guesses which column of a table holds which field of an event, from column names, types and sampled values.
//!
//! This is the first guess of `waljet config detect`. A "doubt" becomes a comment in the generated configuration.

use serde_json::Value;
use waljet_event::headers::MSG_ID;
use waljet_pipeline::row_headers::parse_row_headers;
use waljet_postgres::{SampledColumn, TableSample};

use super::mark;
use super::names::{self, TIMES, has_type, is_filled, is_one_of, named, texts};
use super::setting::Setting;
use super::values;

// Space-separated lists of PostgreSQL type names.
const DOCUMENTS: &str = "jsonb json bytea text xml";
pub(super) const KEYS: &str = "uuid text int8 int4 int2 numeric";

/// The columns that every outbox table must have.
#[derive(Clone, Copy)]
pub(super) struct Essentials<'a> {
    pub(super) id: Option<&'a SampledColumn>,
    pub(super) payload: Option<&'a SampledColumn>,
}

impl<'a> Essentials<'a> {
    pub(super) fn of(table: &'a TableSample) -> Self {
        Self { id: id(&table.columns), payload: payload(&table.columns) }
    }

    pub(super) fn has(self, column: &SampledColumn) -> bool {
        self.id.into_iter().chain(self.payload).any(|used| used.name == column.name)
    }
}

/// Chooses the id column. The stream drops events with duplicate ids, so a unique constraint outweighs the name: an
/// `event_id` may also identify a concert, or be shared by one row per recipient.
fn id(columns: &[SampledColumn]) -> Option<&SampledColumn> {
    let fits = |column: &&SampledColumn| has_type(column, KEYS) && is_distinct(column);
    let is_unique_and_set =
        |column: &&SampledColumn| column.is_unique && (!column.is_nullable || column.default.is_some());
    // In order of preference: a unique column named like an id, a NOT NULL uuid column named like an id, any unique
    // column, any column named like an id, and a serial column.
    let by_name = || named(columns, names::EVENT_ID).chain(named(columns, "id")).filter(fits);
    by_name()
        .find(is_unique_and_set)
        .or_else(|| by_name().find(|column| column.type_name == "uuid" && !column.is_nullable))
        .or_else(|| columns.iter().filter(fits).find(is_unique_and_set))
        .or_else(|| by_name().next())
        .or_else(|| columns.iter().filter(fits).find(|column| column.is_serial))
}

/// Returns whether all sampled values are set and distinct. A service can write duplicates even into a serial column.
pub(super) fn is_distinct(column: &SampledColumn) -> bool {
    is_filled(column) && column.has_distinct_values()
}

/// Chooses the payload column: one that is named like a payload, or else any JSON or binary column other than headers.
fn payload(columns: &[SampledColumn]) -> Option<&SampledColumn> {
    let is_document = |column: &&SampledColumn| {
        let has_json = column.type_name == "text" && texts(column).any(|text| text.starts_with('{'));
        has_json || has_type(column, "jsonb json bytea")
    };
    let by_name = || named(columns, names::PAYLOAD).filter(|column| has_type(column, DOCUMENTS));
    // A text column with a name such as `event` more likely holds the type, unless it contains JSON.
    let is_likely = |column: &&SampledColumn| is_document(column) || !is_one_of(&column.name, names::EVENT_TYPE);
    let others = || columns.iter().filter(is_document).find(|column| !is_one_of(&column.name, names::HEADERS));
    by_name().find(is_likely).or_else(others).or_else(|| by_name().next())
}

/// The column chosen for one field of an event, with comments that the user should check.
#[derive(Clone, Debug)]
pub(super) struct ColumnChoice {
    /// A column name, a constant after `=`, or empty for none. An omitted key would mean the default preset's column.
    pub(super) name: String,
    pub(super) doubts: Vec<String>,
}

impl ColumnChoice {
    pub(super) fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), doubts: Vec::new() }
    }

    /// Leaves out `unused`, the column with the type of the aggregate.
    pub(super) fn without_aggregate_type(reason: &str, unused: &str) -> Self {
        Self::new("").doubt(format!(
            "{reason}, so event_type is the whole type, without {unused:?}. Aggregates of different types with the same \
             id then share an ordering key."
        ))
    }

    pub(super) fn doubt(self, text: impl Into<String>) -> Self {
        self.doubt_if(true, text)
    }

    pub(super) fn doubt_if(mut self, applies: bool, text: impl Into<String>) -> Self {
        self.doubts.extend(applies.then(|| text.into()));
        self
    }

    fn setting(&self, key: &str) -> Setting {
        Setting { doubts: self.doubts.clone(), ..Setting::new(format!("columns.{key}"), self.name.as_str()) }
    }
}

/// Chooses this column, or none, without a doubt.
fn column(column: Option<&SampledColumn>) -> ColumnChoice {
    ColumnChoice::new(column.map_or("", |column| column.name.as_str()))
}

/// The columns of one table.
#[derive(Clone, Debug)]
pub(super) struct ColumnPlan<'a> {
    pub(super) id: Option<&'a SampledColumn>,
    /// The column with the whole subject.
    pub(super) subject: Option<&'a SampledColumn>,
    pub(super) aggregate_type: ColumnChoice,
    pub(super) event_type: ColumnChoice,
    /// The ordering key. Without one, the id takes its place.
    pub(super) key: Option<&'a SampledColumn>,
    pub(super) payload: ColumnChoice,
    pub(super) headers: ColumnChoice,
    pub(super) created_at: ColumnChoice,
    pub(super) not_before: ColumnChoice,
    tenant_id: Option<&'a SampledColumn>,
    schema_version: Option<&'a SampledColumn>,
    sequence: Option<&'a SampledColumn>,
    xid: Option<&'a SampledColumn>,
}

impl<'a> ColumnPlan<'a> {
    /// Chooses the columns by their names, types and values.
    pub(super) fn guess(table: &'a TableSample, subject: Option<&'a SampledColumn>) -> Self {
        let (columns, essentials @ Essentials { id, payload }) = (&table.columns, Essentials::of(table));
        let find =
            |names, types| named(columns, names).find(|column| has_type(column, types) && !essentials.has(column));
        let [aggregate_type, event_type] = types(table, subject, essentials);
        Self {
            id,
            subject,
            aggregate_type,
            event_type,
            key: key(columns, essentials),
            payload: column(payload).doubt_if(
                !payload.is_some_and(|payload| is_one_of(&payload.name, names::PAYLOAD)),
                "No column name identifies the body of the message, so this is a guess.",
            ),
            headers: headers(find(names::HEADERS, DOCUMENTS), id),
            created_at: created_at(columns),
            not_before: column(mark::due_times(columns).next()),
            tenant_id: find(names::TENANT, KEYS),
            schema_version: find(names::SCHEMA_VERSION, KEYS),
            sequence: columns.iter().find(|column| column.is_serial && is_distinct(column)),
            xid: columns.iter().find(|column| column.type_name == "xid8" && !column.is_nullable),
        }
    }

    /// Returns the settings, with keys such as `columns.id`.
    pub(super) fn settings(&self) -> Vec<Setting> {
        let id = column(self.id).doubt_if(
            !self.id.is_some_and(|id| id.is_unique),
            "No unique index proves that this is the id. The stream drops an event whose id it has seen.",
        );
        let key = column(self.key.or(self.id)).doubt_if(
            self.key.is_none(),
            "No column says which events belong together. The stream has them in commit order, except after a dead \
             letter; workers and webhooks take them in any order. For one order of all events, \
             set \"=all\".",
        );
        let sequence = column(self.sequence).doubt_if(
            self.sequence.is_none(),
            "No column numbers the rows, so a backfill or a repair orders them by created_at and their \
             physical position.",
        );
        let may_be_empty = |key: &SampledColumn| {
            key.is_nullable || !is_filled(key) || key.default.as_ref().is_some_and(|sql| sql.starts_with("''"))
        };
        let mut all = vec![id.setting("id")];
        all.extend(self.subject.map(|subject| column(Some(subject)).setting("subject")));
        all.extend([self.aggregate_type.setting("aggregate_type"), self.event_type.setting("event_type")]);
        // If the ordering key can be missing, let each such event be an aggregate of its own.
        all.extend(self.key.is_some_and(may_be_empty).then(|| Setting::new("null_key", "own")));
        all.extend([
            key.setting("aggregate_id"),
            self.payload.setting("payload"),
            self.headers.setting("headers"),
            column(self.tenant_id).setting("tenant_id"),
            column(self.schema_version).setting("schema_version"),
            sequence.setting("sequence"),
            column(self.xid).setting("xid"),
            self.created_at.setting("created_at"),
        ]);
        all.extend((!self.not_before.name.is_empty()).then(|| self.not_before.setting("not_before")));
        all
    }
}

/// Chooses the columns for the aggregate type and the event type, in that order.
fn types(table: &TableSample, subject: Option<&SampledColumn>, essentials: Essentials<'_>) -> [ColumnChoice; 2] {
    let fits = |of: &&SampledColumn| has_type(of, "text int2 int4") && is_filled(of) && !essentials.has(of);
    let find = |names| named(&table.columns, names).find(fits);
    let (aggregate_column, none) = (find(names::AGGREGATE_TYPE), column(None));
    let Some(event_column) = find(names::EVENT_TYPE) else {
        // No column is named like an event type. Fall back on another column that tells events apart, or a constant.
        let substitute = subject.or_else(|| find(names::SUBJECT)).or(aggregate_column).or_else(|| find(names::QUEUE));
        if substitute.is_some() {
            let doubt = "No column name identifies the type of the event, so this is a guess.";
            let unused = aggregate_column.filter(|unused| substitute.is_some_and(|used| used.name != unused.name));
            let without = |unused: &SampledColumn| {
                ColumnChoice::without_aggregate_type("The subject is the only type of an event", &unused.name)
            };
            return [unused.map_or(none, without), column(substitute).doubt_if(subject.is_none(), doubt)];
        }
        let mut constant = format!("={}", table.name.name.replace(|c: char| !c.is_ascii_alphanumeric(), "_"));
        constant.truncate(63);
        let doubt = "No column has a type in each row. So all events get the text after the =, the table's name.";
        return [none, ColumnChoice::new(constant).doubt(doubt)];
    };
    let has_dots = |column| texts(column).any(|text| text.contains('.'));
    let aggregate_type = match aggregate_column {
        // With an aggregate type, dots in the types would be escaped in subjects. Leave it out to keep the dots.
        Some(unused) if has_dots(unused) || has_dots(event_column) => {
            ColumnChoice::without_aggregate_type("The types have dots", &unused.name)
        }
        _ => column(aggregate_column).doubt_if(
            aggregate_column.is_some() && table.rows() == 0,
            "No row shows the types. If event_type has dots, set this to \"\", or they are escaped in subjects.",
        ),
    };
    [aggregate_type, column(Some(event_column))]
}

/// Chooses the column of the aggregate id, which is the ordering key.
fn key<'a>(columns: &'a [SampledColumn], essentials: Essentials<'_>) -> Option<&'a SampledColumn> {
    let keys = named(columns, names::AGGREGATE_ID).filter(|of| has_type(of, KEYS) || of.type_name == "bytea");
    // Prefer a column that has a value in at least one sampled row.
    keys.filter(|key| !essentials.has(key)).min_by_key(|key| texts(key).next().is_none())
}

/// Chooses `found` as the headers column, unless a sampled row has headers that would make it a dead letter.
fn headers(found: Option<&SampledColumn>, id: Option<&SampledColumn>) -> ColumnChoice {
    let Some(found) = found else { return column(None) };
    let refusal = found.values.iter().enumerate().find_map(|(row, text)| {
        let id = id.and_then(|id| id.values.get(row)?.as_deref());
        header_refusal(text.as_deref()?, id)
    });
    match refusal {
        Some(why) => column(None).doubt(format!("Column {:?} is not sent, because {why}.", found.name)),
        None => column(Some(found)).doubt_if(
            texts(found).next().is_none(),
            "No row shows the headers. A row whose JSON is not an object of plain values becomes a dead letter.",
        ),
    }
}

/// Returns why the relay would reject these headers. A `Nats-Msg-Id` that equals the row's id is allowed.
fn header_refusal(text: &str, id: Option<&str>) -> Option<String> {
    let mut json = values::content(text);
    if let Ok(Value::Object(mut members)) = serde_json::from_slice(&json) {
        members.retain(|name, value| !name.eq_ignore_ascii_case(MSG_ID) || value.as_str() != id);
        json = Value::Object(members).to_string().into_bytes();
    }
    parse_row_headers(&json).err().map(|error| error.to_string())
}

/// Chooses the column with the time of the insert: by its name, or else a timestamp that no later update seems to set.
fn created_at(columns: &[SampledColumn]) -> ColumnChoice {
    let fits = |column: &&SampledColumn| has_type(column, TIMES) && is_filled(column);
    if let Some(found) = named(columns, names::CREATED_AT).find(fits) {
        return column(Some(found));
    }
    // A NOT NULL timestamp is set at insert, so it is not a poller's sent marker, even with a name such as `sent_at`.
    let is_set_after_insert =
        |name| is_one_of(name, names::DUE_AT) || is_one_of(name, "updated modified expires nextattempt nextretry");
    let other = columns.iter().filter(fits).find(|column| !column.is_nullable && !is_set_after_insert(&column.name));
    column(other).doubt_if(other.is_some(), "If this is not the time of the insert, set it to \"\".")
}

//! The tables and messages that contain events, and the headers that are sent.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::message::column_template::{ColumnTemplate, HeaderTemplate};
use crate::message::event_id::EventIds;
use crate::message::route::Route;
use crate::message::time_zone::{ColumnZone, TimeZone};

/// The sources of events: rows of tables, and logical messages. Both are published in commit order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutboxOptions {
    /// The tables whose new rows are events.
    pub tables: Vec<OutboxTable>,
    /// The configured tables that are not read. The WAL and the dead letters may still have their events.
    pub unread: Vec<OutboxTable>,
    /// Whether the first configured table is the first of `unread`.
    pub is_first_unread: bool,
    /// The patterns, once `tables` and `unread` have the matching tables in their place.
    pub patterns: Vec<OutboxTable>,
    /// Those tables, by their names.
    pub matched: BTreeMap<String, TableIdentity>,
    /// The prefix of the `pg_logical_emit_message` messages that are events; `None` if there are none.
    pub message_prefix: Option<String>,
    /// Additional members of such messages that are used in subjects or headers, like [`Columns::further`].
    pub message_members: Vec<String>,
}

impl OutboxOptions {
    /// Returns how the row ids of one of the tables become event ids.
    #[must_use]
    pub fn event_ids(&self, table: &OutboxTable) -> EventIds {
        let first =
            if self.is_first_unread { self.unread.first() } else { self.tables.iter().find(|one| !one.is_pattern()) };
        // Compare only the names, because `table` may have been adjusted to the columns in the database.
        let is_same = |other: &OutboxTable| other.schema == table.schema && other.name == table.name;
        match table.id_prefix.as_deref() {
            Some("") => EventIds::Plain,
            Some(prefix) => EventIds::All(prefix.to_owned()),
            None => match self.matched.get(&table.to_string()) {
                Some(identity) if identity.id_name.is_empty() => EventIds::Plain,
                Some(identity) => EventIds::of_several(&identity.id_name),
                None if first.is_none_or(is_same) && !table.is_pattern() => EventIds::Plain,
                None => EventIds::of_several(&table.to_string()),
            },
        }
    }

    /// Returns whether a table is configured through a pattern, or is one.
    #[must_use]
    pub fn is_matched(&self, table: &OutboxTable) -> bool {
        table.is_pattern() || self.matched.contains_key(&table.to_string())
    }

    /// Returns whether any table is configured through a pattern, even if none matches now.
    #[must_use]
    pub fn has_patterns(&self) -> bool {
        !self.patterns.is_empty() || self.tables.iter().any(OutboxTable::is_pattern)
    }

    /// Returns the options with which a row gives a message even if it is due later.
    #[must_use]
    pub fn without_due_times(mut self) -> Self {
        for table in self.tables.iter_mut().chain(&mut self.patterns).filter(|table| table.columns.not_before.is_some())
        {
            Arc::make_mut(&mut table.columns).not_before = None;
        }
        self
    }

    /// Returns all configured tables: those that are read, and then the others.
    pub fn configured(&self) -> impl Iterator<Item = &OutboxTable> {
        self.tables.iter().chain(&self.unread)
    }

    /// Adds the columns that the subjects of a route use. They need not exist in every table.
    #[must_use]
    pub fn with_columns_of(mut self, route: &Route) -> Self {
        let add = |known: &mut Vec<String>, columns: &[&str]| {
            for column in columns {
                if !known.iter().any(|known| known == column) {
                    known.push((*column).to_owned());
                }
            }
        };
        let (columns, json_columns) = (route.columns_of(""), route.json_columns_of(""));
        for table in self.tables.iter_mut().chain(&mut self.patterns) {
            let names = Arc::make_mut(&mut table.columns);
            add(&mut names.further, &columns);
            add(&mut names.optional_in_templates, &json_columns);
        }
        add(&mut self.message_members, &columns);
        self
    }
}

/// What the events of a table that matches a pattern are known by. It outlasts a rename, and no later table gets it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
pub struct TableIdentity {
    /// The name in front of its numeric ids; empty if they have none.
    pub id_name: String,
    /// What sets its ordering keys apart from those of other tables. `None` if it was configured by name before.
    pub key_scope: Option<String>,
}

impl TableIdentity {
    /// Returns the identity of a table that first appears under this name.
    #[must_use]
    pub fn named(name: String) -> Self {
        Self { key_scope: Some(name.clone()), id_name: name }
    }
}

/// A table whose new rows are events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxTable {
    /// The table's schema.
    pub schema: String,
    /// The table's name.
    pub name: String,
    /// The table's column mapping. A thousand tables of a pattern share it, in every copy of the options.
    pub columns: Arc<Columns>,
    /// Whether the payload must be JSON.
    pub json_only: bool,
    /// The prefix of its event ids. With `None`, only numeric ids get a prefix, and only if the table is not the first.
    pub id_prefix: Option<String>,
    /// The template for message bodies. Without one, the body is the payload.
    pub body: Option<ColumnTemplate>,
}

impl OutboxTable {
    /// Returns whether the schema or the name has a `*`, which stands for any characters.
    #[must_use]
    pub fn is_pattern(&self) -> bool {
        self.schema.contains('*') || self.name.contains('*')
    }
}

impl fmt::Display for OutboxTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.name)
    }
}

/// The names of an outbox table's columns. After a leading `=`, the text is not a name, but the value for every row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Columns {
    /// The event id.
    pub id: String,
    /// The first half of the ordering key, or [`Columns::NO_AGGREGATE_TYPE`].
    pub aggregate_type: String,
    /// The second half of the ordering key.
    pub aggregate_id: String,
    /// Whether a row without an aggregate id gets a key of its own, instead of becoming a dead letter.
    pub allows_null_key: bool,
    /// What happened.
    pub event_type: String,
    /// The message body.
    pub payload: String,
    /// A JSON object of headers.
    pub headers: Option<String>,
    /// The tenant.
    pub tenant_id: Option<String>,
    /// The version of the payload's schema.
    pub schema_version: Option<String>,
    /// A column that increases with each insert. Rows that are read from the table are published in this order.
    pub sequence: Option<String>,
    /// The transaction that wrote the row, of type `xid8`.
    pub xid: Option<String>,
    /// When the row was written.
    pub created_at: Option<String>,
    /// How to read `created_at`. That depends on its type, so it is set when the columns are looked up in the database.
    pub created_at_zone: ColumnZone,
    /// The time before which the event must not be published.
    pub not_before: Option<String>,
    /// The configured zone of the table's `timestamp` columns.
    pub time_zone: Option<TimeZone>,
    /// Additional columns that are used in subjects or headers. If the table lacks one, its value is NULL.
    pub further: Vec<String>,
    /// The columns that body and header templates use, or whose members subjects use, and that the table must have.
    pub in_templates: Vec<String>,
    /// Other such columns, of header templates and rules. If the table lacks one, its value is NULL.
    pub optional_in_templates: Vec<String>,
    /// Renamed columns, each with an earlier name. Rows that were written before have the earlier name. An empty
    /// earlier name means that such rows lack the column.
    pub earlier: Vec<(String, String)>,
}

/// Returns the constant if a column setting is one (`=VALUE`), and `None` if it names a column.
#[must_use]
pub fn constant(column: &str) -> Option<&str> {
    column.strip_prefix('=')
}

impl Columns {
    /// The aggregate type of a table that has none: the empty text for every row.
    pub const NO_AGGREGATE_TYPE: &str = "=";

    /// The names of the known layouts.
    pub const PRESETS: [&str; 5] = ["waljet", "debezium", "pg-transactional-outbox", "marten", "watermill"];

    /// Returns the columns of a layout by its name. Any other name results in the columns of `waljet init`.
    #[must_use]
    pub fn preset(name: &str) -> Self {
        let some = |name: &str| Some(name.to_owned());
        match name {
            "debezium" => Self::debezium(),
            // Its `metadata` column is not mapped, because it may contain objects, which cannot be headers.
            "pg-transactional-outbox" => Self {
                event_type: "message_type".into(),
                created_at: some("created_at"),
                ..Self::bare("id", "aggregate_type", "aggregate_id")
            },
            // Marten keeps the type of its streams in another table, so the aggregate type is a constant.
            "marten" => Self {
                event_type: "type".into(),
                payload: "data".into(),
                tenant_id: some("tenant_id"),
                sequence: some("seq_id"),
                created_at: some("timestamp"),
                ..Self::bare("id", "=stream", "stream_id")
            },
            // Watermill has the topic only in the table's name, so both types are constants.
            "watermill" => Self {
                event_type: "=message".into(),
                headers: some("metadata"),
                sequence: some("offset"),
                xid: some("transaction_id"),
                ..Self::bare("uuid", "=watermill", "uuid")
            },
            _ => Self::waljet(),
        }
    }

    /// The columns of the table that `waljet init` creates.
    #[must_use]
    pub fn waljet() -> Self {
        let some = |name: &str| Some(name.to_owned());
        Self {
            headers: some("headers"),
            tenant_id: some("tenant_id"),
            schema_version: some("schema_version"),
            sequence: some("seq"),
            xid: some("xid"),
            created_at: some("created_at"),
            ..Self::bare("id", "aggregate_type", "aggregate_id")
        }
    }

    /// The columns that Debezium's outbox event router reads.
    #[must_use]
    pub fn debezium() -> Self {
        Self { event_type: "type".into(), ..Self::bare("id", "aggregatetype", "aggregateid") }
    }

    /// A table with only the required columns.
    fn bare(id: &str, aggregate_type: &str, aggregate_id: &str) -> Self {
        Self {
            id: id.into(),
            aggregate_type: aggregate_type.into(),
            aggregate_id: aggregate_id.into(),
            allows_null_key: false,
            event_type: "event_type".into(),
            payload: "payload".into(),
            headers: None,
            tenant_id: None,
            schema_version: None,
            sequence: None,
            xid: None,
            created_at: None,
            created_at_zone: ColumnZone::Exact,
            not_before: None,
            time_zone: None,
            further: Vec::new(),
            in_templates: Vec::new(),
            optional_in_templates: Vec::new(),
            earlier: Vec::new(),
        }
    }

    /// Returns whether the table has no aggregate type, so that the event type is the whole type.
    #[must_use]
    pub fn has_whole_type(&self) -> bool {
        self.aggregate_type == Self::NO_AGGREGATE_TYPE
    }

    /// The columns that every event needs.
    pub fn required(&self) -> impl Iterator<Item = &str> {
        let all = [&self.id, &self.aggregate_type, &self.aggregate_id, &self.event_type, &self.payload];
        all.into_iter().chain(&self.in_templates).map(String::as_str).filter(|name| constant(name).is_none())
    }

    /// All columns that body and header templates use.
    pub fn template_columns(&self) -> impl Iterator<Item = &String> {
        self.in_templates.iter().chain(&self.optional_in_templates)
    }
}

/// Whether a column of the event is also sent as a header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FromColumn {
    /// The header is not sent.
    #[default]
    Never,
    /// The header is sent, unless the row or an additional column has a header of the same name.
    Unclaimed,
    /// The header is sent, and overrides a header of the same name in the row.
    Always,
}

/// Headers in addition to `Nats-Msg-Id`, `Waljet-Position`, `Waljet-Commit-Time` and `Aggregate-Id`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderOptions {
    /// `Aggregate-Type`.
    pub aggregate_type: FromColumn,
    /// `Event-Type`.
    pub event_type: FromColumn,
    /// `Schema-Version`.
    pub schema_version: FromColumn,
    /// `Tenant-Id`.
    pub tenant_id: FromColumn,
    /// The default `Content-Type`, for rows that have none.
    pub content_type: Option<String>,
    /// Additional columns, each with the name of the header that it becomes.
    pub columns: Vec<(String, String)>,
    /// Headers whose values come from templates.
    pub templates: Vec<HeaderTemplate>,
    /// Whether the headers from rows, additional columns and templates are sent unencoded, even if they are not ASCII.
    pub verbatim: bool,
    /// Whether and how the message is a CloudEvent.
    pub cloud_events: Option<CloudEventOptions>,
}

/// How events become CloudEvents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloudEventOptions {
    /// Where the attributes are.
    pub mode: CloudEventMode,
    /// The attribute `source`: a URI reference.
    pub source: String,
    /// The prefix of the event type in the attribute `type`.
    pub type_prefix: String,
    /// Additional columns, each with the name of the extension attribute that it becomes.
    pub extensions: Vec<(String, String)>,
}

/// Where the attributes of a CloudEvent are (CloudEvents 1.0, NATS protocol binding, section 3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloudEventMode {
    /// In headers, and the payload is as it was.
    Binary,
    /// In one JSON object together with the payload.
    Structured,
}

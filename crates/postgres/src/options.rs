//! The options of the relay's source: which outbox tables it reads, through a slot or by polling, and its timeouts.

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_event::matches_pattern;
use waljet_fault::{Code, Fault, Hint};
use waljet_pgoutput::Oid;
use waljet_pipeline::tables::CopyPermit;
use waljet_pipeline::{Columns, OutboxTable, TableIdentity};

use crate::connect::options::ConnectOptions;
use crate::error::{CONNECT_OPTIONS, PRIVILEGE, hint_for};
use crate::sql::{array_literal, quote_ident, quote_literal};

/// The longest time between two standby status updates if there is nothing to confirm. waljet uses a quarter of
/// `wal_sender_timeout` if that is shorter.
pub(crate) const DEFAULT_FEEDBACK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the server may be silent if `wal_sender_timeout` is off.
pub(crate) const DEFAULT_SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// How many bytes of received frames may wait. This is enough for the walsender to continue during a short pause of the
/// pipeline.
pub(crate) const DEFAULT_READ_BUDGET: usize = 2 * 1024 * 1024;
/// How often publication and slot are checked. The confirmed position of an idle relay moves as often.
pub(crate) const DEFAULT_WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a slot that standbys copy may stay unchanged on an idle server.
pub(crate) const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The options of a source.
#[derive(Clone, Debug)]
pub struct SourceOptions {
    /// The database.
    pub connect: ConnectOptions,
    /// The slot's name.
    pub slot: String,
    /// The publication's name, as in the catalog.
    pub publication: String,
    /// The outbox tables that are read. Empty if all events are logical messages.
    pub tables: Vec<SourceTable>,
    /// The patterns, once `tables` has the matching tables in their place.
    pub patterns: Patterns,
    /// The present names of tables that were renamed under a replication session, by their configured names. Only the
    /// options of that session have any.
    pub renamed: HashMap<TableName, TableName>,
    /// How the configured tables differ from those that the checkpoint covers.
    pub changes: TableChanges,
    /// Whether to receive logical messages of `pg_logical_emit_message`, too.
    pub messages: Messages,
    /// Whether the server should stream large transactions before their commit.
    pub streaming: bool,
    /// Whether to hold a transaction back until other sessions can see it.
    pub wait_until_visible: bool,
    /// The longest time between two standby statuses.
    pub feedback_interval: Duration,
    /// How long the server may be silent; `None` for its `wal_sender_timeout`.
    pub dead_after: Option<Duration>,
    /// How long the server keeps the slot for a silent relay, at most. A `wal_sender_timeout` that is set for the role
    /// or in the URL has priority.
    pub longest_sender_timeout: Option<Duration>,
    /// Like `longest_sender_timeout`, but only for a server whose `wal_sender_timeout` has its default value.
    pub default_sender_timeout: Option<Duration>,
    /// How many bytes of received frames may wait.
    pub read_budget: usize,
    /// How often publication and slot are checked.
    pub watch_interval: Duration,
    /// How long a slot that standbys copy may stay unchanged on an idle server; zero for no limit.
    pub heartbeat: Duration,
    /// The outbox tables, if they are polled: see [`polling`](Self::polling). In that case, `slot` only names the
    /// checkpoint (the relay's stored position).
    pub polled: Option<Vec<PolledTable>>,
}

/// The patterns among the configured tables, and what a search has found for them.
#[derive(Clone, Debug, Default)]
pub struct Patterns {
    /// The patterns, in the order of the configuration.
    pub all: Vec<TablePattern>,
    /// The matching tables, including those that the relay leaves out.
    pub matched: HashMap<TableName, Oid>,
    /// What their events are known by.
    pub identities: HashMap<TableName, TableIdentity>,
    /// When the search began.
    pub searched: Moment,
}

impl Patterns {
    /// Returns whether there is no pattern.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the pattern through which a table is configured.
    #[must_use]
    pub fn of(&self, table: &TableName) -> Option<&TablePattern> {
        self.matched.get(table)?;
        self.all.iter().find(|pattern| pattern.table.name.matches(table))
    }
}

/// A moment in the life of the database, with which the rows of a table can be compared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Moment {
    pub(crate) at: String,
    /// No transaction that ends later has a lower id.
    pub(crate) xid: u64,
}

/// The settings that all tables of a pattern share.
#[derive(Clone, Debug)]
pub struct TablePattern {
    /// The pattern, in the place of a table's name.
    pub table: SourceTable,
    /// The column mapping.
    pub columns: Arc<Columns>,
    /// The optional columns that come only from the preset.
    pub assumed: Vec<String>,
}

/// The configured tables that were added or dropped since the relay began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableChanges {
    /// The tables that the relay leaves out.
    pub unread: Vec<(TableName, Unread)>,
    /// Why each of them that is [`Unread::Rejected`] has failed a check.
    pub rejections: Vec<Rejection>,
    /// The tables that the relay reads, but whose rows the checkpoint says nothing about.
    pub pending: Vec<(TableName, Pending)>,
    /// Those pending tables whose first rows a running relay can copy on this server. The others need a catch-up.
    pub permits: Vec<NewTable>,
    /// The tables that were dropped or have left their pattern, and that the checkpoint may still list.
    pub gone: Vec<Oid>,
    /// The dropped tables with their former OIDs, under which the WAL may still have events.
    pub dropped: Vec<(SourceTable, Oid)>,
}

/// The fault that a check has found in a new table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The table.
    pub table: TableName,
    /// See [`Fault::code`].
    pub code: Code,
    /// See [`Fault::message`].
    pub message: String,
    /// See [`Fault::advice`].
    pub advice: Option<Hint>,
}

/// A table that is read, and that the checkpoint does not cover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTable {
    /// Its name.
    pub name: TableName,
    /// Its OID.
    pub oid: Oid,
    /// Which of its rows may be published.
    pub permit: CopyPermit,
}

/// Why the relay leaves a configured table out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unread {
    /// It was dropped.
    Dropped,
    /// It is new, and the publication does not send its rows.
    Unpublished,
    /// It is new, and lacks the triggers for polling.
    Unprepared,
    /// It is new, and matches a pattern, but lacks a configured column.
    Unfit,
    /// It is new, and matches a pattern, but fails one of the checks that precede a start.
    Rejected,
    /// It is new, and the patterns match too many other tables.
    TooMany,
    /// It is new, and the role may not read it.
    Unreadable,
    /// It is new, and row-level security applies to the role.
    Hidden {
        /// Whether the role has the privileges to read it.
        is_granted: bool,
    },
    /// It is new, and another session's lock keeps its rows from being examined.
    Locked,
    /// It is new, and has rows that an operator has to decide on.
    Undecided,
    /// It is new, and has rows with the ids of another table's rows, on which an operator has to decide.
    Copied,
    /// It is new, and the slot has yet to pass rows that the operator has excluded.
    Scheduled,
}

/// Why the rows of a table that is not covered yet may be published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pending {
    /// It had no rows when it was added, or it matches a pattern and has only new rows.
    Empty,
    /// An operator has decided on its rows.
    Added,
    /// The same, for a table that the relay has read before, so that some of its rows may be published.
    Returned,
}

impl TableChanges {
    /// Returns whether the checkpoint says nothing about the rows of a table that is read.
    #[must_use]
    pub fn is_pending(&self, table: &TableName) -> bool {
        self.pending.iter().any(|(name, _)| name == table)
    }

    /// Returns whether an operator has chosen the rows of a table that is not covered yet.
    #[must_use]
    pub fn is_decided(&self, table: &TableName) -> bool {
        self.pending.iter().any(|(name, pending)| name == table && *pending != Pending::Empty)
    }

    /// Returns whether only a catch-up that is still unfinished can have published rows of a table.
    #[must_use]
    pub fn is_new(&self, table: &TableName) -> bool {
        self.pending.iter().any(|(name, pending)| name == table && *pending != Pending::Returned)
    }
}

/// An outbox table that is polled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolledTable {
    /// The table's name.
    pub name: TableName,
    /// The column with the transaction.
    pub xid: String,
    /// The column with the order of the inserts.
    pub sequence: String,
    /// The columns that messages are made of.
    pub columns: Arc<Columns>,
}

impl PolledTable {
    /// Describes how an outbox table is polled.
    #[must_use]
    pub fn of(table: &OutboxTable) -> Self {
        Self {
            name: TableName::new(&table.schema, &table.name),
            xid: table.columns.xid.clone().unwrap_or_default(),
            sequence: table.columns.sequence.clone().unwrap_or_default(),
            columns: Arc::clone(&table.columns),
        }
    }

    /// Returns whether messages are made from this column.
    pub(crate) fn reads(&self, column: &str) -> bool {
        is_mapped(&self.columns, column) || self.columns.earlier.iter().any(|(_, earlier)| earlier == column)
    }
}

/// Returns whether messages are made from the column that has this name now.
pub(crate) fn is_mapped(names: &Columns, column: &str) -> bool {
    let optional = [&names.headers, &names.tenant_id, &names.schema_version, &names.not_before].into_iter().flatten();
    names
        .required()
        .chain(optional.chain(&names.further).chain(names.template_columns()).map(String::as_str))
        .any(|name| name == column)
}

/// An outbox table. The tables of a pattern share their lists of columns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceTable {
    /// The table's name.
    pub name: TableName,
    /// Columns that must exist. The event id is the first one.
    pub columns: Arc<[String]>,
    /// Columns that tables with this layout usually have. They are used if they exist.
    pub assumed: Arc<[String]>,
    /// Other columns that are read if they exist.
    pub further: Arc<[String]>,
    /// The names that these columns have in older rows of the WAL.
    pub earlier: Arc<[String]>,
    /// Whether the ids of the rows are the event ids, without a prefix for the table.
    pub plain_ids: bool,
}

impl SourceTable {
    /// Returns the column with the event id.
    pub(crate) fn id(&self) -> &str {
        self.columns.first().map_or("", String::as_str)
    }

    /// Returns all columns that are read if they exist.
    pub(crate) fn mapped(&self) -> impl Iterator<Item = &String> {
        self.columns.iter().chain(&*self.assumed).chain(&*self.further)
    }
}

/// Whether logical messages of `pg_logical_emit_message` are requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Messages {
    /// Rows only.
    #[default]
    Off,
    /// Rows, and messages with any prefix. Those with this one are events.
    On(String),
}

impl SourceOptions {
    /// Creates options with the defaults.
    #[must_use]
    pub fn new(
        connect: ConnectOptions,
        slot: impl Into<String>,
        publication: impl Into<String>,
        tables: Vec<SourceTable>,
    ) -> Self {
        Self {
            connect,
            slot: slot.into(),
            publication: publication.into(),
            tables,
            patterns: Patterns::default(),
            renamed: HashMap::new(),
            changes: TableChanges::default(),
            messages: Messages::Off,
            streaming: true,
            wait_until_visible: true,
            feedback_interval: DEFAULT_FEEDBACK_INTERVAL,
            dead_after: None,
            longest_sender_timeout: None,
            default_sender_timeout: None,
            read_budget: DEFAULT_READ_BUDGET,
            watch_interval: DEFAULT_WATCH_INTERVAL,
            heartbeat: DEFAULT_HEARTBEAT_INTERVAL,
            polled: None,
        }
    }

    /// Polls the tables instead of reading a slot. All connections then work through a pooler in transaction mode.
    #[must_use]
    pub fn polling(mut self, tables: Vec<PolledTable>) -> Self {
        self.connect.pooled = true;
        Self { polled: Some(tables), ..self }
    }

    /// Returns whether both options read the same tables under the same names, and leave out the same ones.
    #[must_use]
    pub fn reads_same_tables(&self, other: &Self) -> bool {
        self.patterns.matched == other.patterns.matched
            && self.tables.iter().map(|table| &table.name).eq(other.tables.iter().map(|table| &table.name))
    }

    /// Returns the name that a configured table has in the catalog.
    pub(crate) fn present_name<'a>(&'a self, table: &'a TableName) -> &'a TableName {
        self.renamed.get(table).unwrap_or(table)
    }

    /// Returns the outbox tables as a [relation](TableName::listed).
    pub(crate) fn listed(&self) -> String {
        TableName::listed(self.tables.iter().map(|table| self.present_name(&table.name)))
    }

    /// Returns the outbox tables for a query about each of them that needs no further values.
    pub(crate) fn each_table(&self) -> Vec<(&TableName, [&str; 0])> {
        self.tables.iter().map(|table| (&table.name, [])).collect()
    }

    /// Returns an SQL array with the OIDs of the outbox tables that exist.
    pub(crate) fn oids(&self) -> String {
        format!("ARRAY(SELECT oid FROM {} listed WHERE oid IS NOT NULL)", self.listed())
    }

    /// Returns the tables that are configured by name, including those that the relay leaves out.
    pub(crate) fn named_tables(&self) -> impl Iterator<Item = &TableName> {
        let all = self.tables.iter().map(|table| &table.name).chain(self.changes.unread.iter().map(|(name, _)| name));
        all.filter(|name| !self.patterns.matched.contains_key(name))
    }

    pub(crate) fn polled_tables(&self) -> &[PolledTable] {
        self.polled.as_deref().unwrap_or_default()
    }
}

/// A table's name with its schema.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
pub struct TableName {
    /// The schema.
    pub schema: String,
    /// The table.
    pub name: String,
}

impl TableName {
    /// Returns the name of the table of timers.
    pub(crate) fn timers() -> Self {
        Self::new("waljet", "timer")
    }

    /// Creates a name of its parts.
    #[must_use]
    pub fn new(schema: impl Into<String>, name: impl Into<String>) -> Self {
        Self { schema: schema.into(), name: name.into() }
    }

    /// Returns whether the schema or the name has a `*`, which stands for any characters.
    #[must_use]
    pub fn is_pattern(&self) -> bool {
        self.schema.contains('*') || self.name.contains('*')
    }

    /// Returns whether a table matches this pattern.
    #[must_use]
    pub fn matches(&self, table: &Self) -> bool {
        matches_pattern(&self.schema, &table.schema) && matches_pattern(&self.name, &table.name)
    }

    /// Returns the name for use in SQL.
    #[must_use]
    pub fn quoted(&self) -> String {
        format!("{}.{}", quote_ident(&self.schema), quote_ident(&self.name))
    }

    /// Returns a query for the table's OID. Unlike a cast to `regclass`, it needs no privilege on the schema. A join
    /// could read the tables with this name in all schemas.
    #[must_use]
    pub(crate) fn oid(&self) -> String {
        format!(
            "(SELECT c.oid FROM pg_class c \
               WHERE c.relnamespace = (SELECT n.oid FROM pg_namespace n WHERE n.nspname = {}) AND c.relname = {})",
            quote_literal(&self.schema),
            quote_literal(&self.name)
        )
    }

    /// Returns a relation with a row for each table: its `place` from 1, its `schema`, its `name`, and its `oid` or NULL.
    /// Unlike a subquery for each table, it costs the planner the same for any number of tables.
    pub(crate) fn listed<'a>(tables: impl IntoIterator<Item = &'a Self>) -> String {
        let (schemas, names): (Vec<_>, Vec<_>) =
            tables.into_iter().map(|table| (Some(&*table.schema), Some(&*table.name))).unzip();
        format!(
            "(SELECT given.*, (SELECT oid FROM pg_class WHERE relname = given.name \
                 AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = given.schema)) AS oid \
               FROM unnest({}::name[], {}::name[]) WITH ORDINALITY given (schema, name, place) OFFSET 0)",
            array_literal(schemas),
            array_literal(names)
        )
    }

    /// Adds a hint with the grants for reading the table, if the fault is a missing privilege.
    pub(crate) fn hint_select(&self, fault: Fault, role: &str) -> Fault {
        let (table, schema, role) = (self.quoted(), quote_ident(&self.schema), quote_ident(role));
        let grants = format!("GRANT SELECT ON {table} TO {role}; GRANT USAGE ON SCHEMA {schema} TO {role};");
        hint_for(PRIVILEGE, fault, grants)
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.name)
    }
}

impl FromStr for TableName {
    type Err = Fault;

    /// Reads `schema.table`, or `table` for a table in `public`. Names are case-sensitive and have no quotes.
    fn from_str(text: &str) -> Result<Self, Fault> {
        let (schema, name) = text.split_once('.').unwrap_or(("public", text));
        if schema.is_empty() || name.is_empty() {
            let message = format!("expected a table name such as public.outbox, found {text:?}");
            return Err(Fault::new(CONNECT_OPTIONS, message));
        }
        Ok(Self::new(schema, name))
    }
}

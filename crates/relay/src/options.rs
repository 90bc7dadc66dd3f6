//! The options of a relay. The comments name the sections and keys of the configuration that set them.
//!
//! The checkpoint records how far the relay has published, and the journal is PostgreSQL's index of the published
//! events. A refill restores messages that NATS has lost from the journal. A catch-up publishes missing events from the
//! outbox table.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Uri};
use tokio::time::Instant;
use waljet_event::Timestamp;
use waljet_fault::{Fault, Invocation};
use waljet_jetstream::{NatsOptions, PublisherOptions, StreamOptions};
use waljet_pipeline::error::TABLES_CHANGED;
use waljet_pipeline::poll::PollOptions;
use waljet_pipeline::restore::catch_up::InDoubt;
use waljet_pipeline::{
    Columns, DeadLetterOptions, HeaderOptions, LabelOptions, MessageOptions, OutboxOptions, OutboxTable, ReplayWindow,
    RetryOptions, Route, WindowOptions,
};
use waljet_postgres::error::TABLE_MISSING;
use waljet_postgres::time_zone::ColumnTypes;
use waljet_postgres::timers::TimerOptions;
use waljet_postgres::{ConnectOptions, SourceOptions, TableName};

use crate::Call;

/// Up to this number, messages name each table that matches a pattern.
const MAX_LISTED_TABLES: usize = 5;

/// How long the source may take to notice that a table was dropped.
const TIME_TO_NOTICE_A_DROP: Duration = Duration::from_secs(10);

/// Everything that a relay needs to know.
#[derive(Clone, Debug)]
pub struct RelayOptions {
    /// How to write this installation's commands in hints. Set by the command line, not by a configuration key.
    pub invocation: Invocation,
    /// `[postgres]`, and the table and columns of `[outbox]`.
    pub source: SourceOptions,
    /// `[poll]`.
    pub poll: PollOptions,
    /// `[outbox]`.
    pub outbox: OutboxOptions,
    /// For each outbox table, the optional columns that come only from its preset, and so may not exist.
    pub assumed: Vec<Vec<String>>,
    /// `outbox.timers`.
    pub timer_mode: TimerMode,
    /// `[route]`.
    pub route: Route,
    /// `[headers]`.
    pub headers: HeaderOptions,
    /// `[nats]`: the servers.
    pub nats: NatsOptions,
    /// Whether NATS is the built-in server of `waljet serve`. No other relay publishes there, and its data is
    /// disposable.
    pub has_own_broker: bool,
    /// Whether the relay does the work of `waljet init` for the new tables of its patterns, as in `serve` and `dev`.
    pub sets_up_tables: bool,
    /// `serve.max_store`: the size limit of the built-in server's directory. `None` if it holds all retained events.
    pub max_store: Option<u64>,
    /// `deliver.replays`: the replays whose copies are retained for webhook targets.
    pub target_replays: Vec<String>,
    /// `[nats]`: the stream.
    pub stream: StreamOptions,
    /// `[publisher]`, and how many events of the window can be in flight.
    pub lane: PublisherOptions,
    /// `[window]`.
    pub window: WindowOptions,
    /// `[checkpoint]`.
    pub checkpoint: CheckpointOptions,
    /// Whether missing events are published from the table after a slot was lost.
    pub catches_up: bool,
    /// What a catch-up does with rows that may or may not have been published.
    pub in_doubt: InDoubt,
    /// `[replay]`.
    pub replay_window: ReplayWindow,
    /// `[retention]`.
    pub retention: Retention,
    /// `dispatch.databases` and `consumers.databases`: other databases that have consumers of the stream.
    pub reader_databases: Vec<ConnectOptions>,
    /// `[retry]`.
    pub retry: RetryOptions,
    /// `[dead_letter]`: how dead letters are handled.
    pub dead_letters: DeadLetterOptions,
    /// `[dead_letter]`: where they are kept.
    pub dead_letter_store: DeadLetterStore,
    /// `[metrics]`.
    pub labels: LabelOptions,
    /// `[tracing]`; `None` if it is off.
    pub tracing: Option<TracingOptions>,
    /// One warning for each environment variable about tracing that is ignored, with the reason.
    pub ignored: Vec<String>,
    /// `shutdown.drain_timeout`.
    pub drain_timeout: Duration,
}

impl RelayOptions {
    /// Returns whether the tables are polled.
    pub fn polls(&self) -> bool {
        self.source.polled.is_some()
    }

    /// Returns the setting that disables the journal, if any.
    pub fn why_no_journal(&self) -> Option<&'static str> {
        match self.checkpoint.store {
            _ if !self.checkpoint.journal => Some("checkpoint.journal is false"),
            CheckpointStore::Nats | CheckpointStore::None => Some("checkpoint.store is not \"postgres\""),
            CheckpointStore::Postgres => None,
        }
    }

    /// Returns how events become messages.
    pub fn message_options(&self) -> MessageOptions {
        MessageOptions { outbox: self.outbox.clone(), route: self.route.clone(), headers: self.headers.clone() }
    }

    /// Returns the options to use for SQL queries: drops the optional columns that the preset names but the table does
    /// not have, and determines the zone of each table's time column.
    pub fn with_existing_columns(&self) -> Call<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let mut options = self.clone();
            let is_optional = |Columns { sequence, xid, created_at, .. }: &Columns| {
                sequence.is_some() || xid.is_some() || created_at.is_some()
            };
            if !self.outbox.tables.iter().any(|table| is_optional(&table.columns)) {
                return Ok(options);
            }
            let names = self.source.tables.iter().map(|table| &table.name).collect();
            let all = ColumnTypes::read(&self.source.connect, names).await?;
            let mut previous: Option<Arc<Columns>> = None;
            for (table, (found, assumed_names)) in options.outbox.tables.iter_mut().zip(all.iter().zip(&self.assumed)) {
                let Columns { sequence, xid, created_at, created_at_zone, time_zone, .. } =
                    Arc::make_mut(&mut table.columns);
                let is_assumed =
                    |column: &Option<String>| column.as_ref().is_some_and(|name| assumed_names.contains(name));
                *created_at_zone = found.zone(&self.source.connect, created_at.as_deref(), time_zone.as_ref()).await?;
                for column in [sequence, xid, created_at] {
                    if is_assumed(column) && column.as_ref().is_some_and(|name| found.of(name).is_none()) {
                        *column = None;
                    }
                }
                // The tables of a pattern usually get the same result, and keep sharing it.
                let shared = previous.take().filter(|previous| *previous == table.columns);
                table.columns = Arc::clone(previous.insert(shared.unwrap_or_else(|| Arc::clone(&table.columns))));
            }
            Ok(options)
        })
    }

    /// Returns the outbox tables, each with its name.
    pub fn tables(&self) -> impl Iterator<Item = (&OutboxTable, &TableName)> {
        self.outbox.tables.iter().zip(self.source.tables.iter().map(|table| &table.name))
    }

    /// Returns whether tables can come and go. A relay with only one table has nothing to continue with.
    pub fn tables_may_change(&self) -> bool {
        self.checkpoint.store == CheckpointStore::Postgres
            && (self.outbox.configured().count() > 1 || self.outbox.has_patterns())
    }

    /// Returns whether a background task may only have met a table that was dropped a moment ago. The task then starts again
    /// with the other tables. `since` keeps the time of its first such fault, so that one that lasts is reported.
    pub(crate) fn is_change_of_tables(&self, fault: &Fault, since: &mut Option<Instant>) -> bool {
        self.tables_may_change()
            && [TABLE_MISSING, TABLES_CHANGED].contains(&fault.code)
            && since.get_or_insert_with(Instant::now).elapsed() < TIME_TO_NOTICE_A_DROP
    }

    /// Returns where due timers are inserted: the outbox table that the client libraries write to, or else the first
    /// one. `None` if this relay does not fire timers.
    pub fn timers(&self) -> Option<TimerOptions> {
        let default = self.tables().find(|(_, name)| **name == TimerOptions::default_outbox());
        // Timers wait while their table is left out, rather than go to another one.
        let is_unread = self.source.changes.unread.iter().any(|(name, _)| *name == TimerOptions::default_outbox());
        if is_unread || default.is_none() && self.outbox.is_first_unread {
            return None;
        }
        // A tenant's table must not get the timers of all tenants.
        let outbox = default.or_else(|| self.tables().find(|(table, _)| !self.outbox.is_matched(table)));
        if outbox.is_none() && self.outbox.message_prefix.is_none() {
            return None;
        }
        (self.timer_mode != TimerMode::Off).then(|| TimerOptions {
            connect: self.source.connect.clone(),
            outbox: outbox.map(|(table, name)| (name.clone(), Columns::clone(&table.columns))),
            yields: self.timer_mode == TimerMode::Auto && default.is_none(),
        })
    }

    /// Returns the names of the outbox tables, for people. Patterns stand for their tables, unless there are only a few.
    pub fn table_names(&self) -> String {
        let lists_all = (1..=MAX_LISTED_TABLES).contains(&self.outbox.tables.len());
        let tables = self
            .outbox
            .tables
            .iter()
            .filter(|table| lists_all || !self.outbox.matched.contains_key(&table.to_string()));
        let patterns = self.outbox.patterns.iter().filter(|_| !lists_all);
        tables.chain(patterns).map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }
}

/// Whether a relay moves the due timers of its database into the outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerMode {
    /// Moves timers, unless another relay reads `public.outbox`.
    Auto,
    /// Always moves timers.
    On,
    /// Never moves timers.
    Off,
}

/// How outbox tables are cleaned up.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The method; `None` if cleanup is off.
    pub mode: Option<RetentionMode>,
    /// How long rows are kept.
    pub keep: Duration,
    /// The pause between two cleanups.
    pub interval: Duration,
    /// The time range of one partition.
    pub partition: Duration,
    /// Whether old partitions are detached instead of dropped.
    pub detach: bool,
    /// Whether old events are also removed from the stream and the journal. Events that a reader still needs are kept.
    pub stream: bool,
    /// Rows that were written before this time stay. No key sets this, only `waljet serve`.
    pub rows_since: Option<Timestamp>,
}

/// How rows are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionMode {
    /// In small batches.
    Delete,
    /// With their partition.
    Partitions,
}

/// How the relay's position is stored for the next start.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointOptions {
    /// Where the checkpoint is stored.
    pub store: CheckpointStore,
    /// The shortest time between two writes.
    pub interval: Duration,
    /// Whether a journal is written with it, if the other settings allow one.
    pub journal: bool,
}

/// Where the checkpoint is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointStore {
    /// In a table of the source database.
    Postgres,
    /// In a JetStream bucket.
    Nats,
    /// Nowhere.
    None,
}

/// Where dead letters are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadLetterStore {
    /// In tables of the source database.
    Postgres,
    /// In a JetStream bucket.
    Nats,
}

/// Where traces are sent, and which events are traced.
#[derive(Clone, Debug)]
pub struct TracingOptions {
    /// The collector's URL.
    pub endpoint: Uri,
    /// HTTP headers for each request. The values are marked as sensitive.
    pub headers: HeaderMap,
    /// The file that contains the headers. It is read again for each request.
    pub headers_file: Option<PathBuf>,
    /// The resource attributes that describe the relay.
    pub resource: BTreeMap<String, String>,
    /// The fraction of events without a trace context that are traced.
    pub sample_ratio: f64,
    /// How long a request may take.
    pub timeout: Duration,
    /// The CA certificates for verifying the collector, instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// The stream, which spans are named after.
    pub stream: String,
}

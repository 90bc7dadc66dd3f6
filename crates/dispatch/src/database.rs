//! Polls a database for the consumers that workers have declared in it.
//!
//! The supervisor calls `Declarations::read` each second. That queries the declarations, writes back any declared types
//! that a restore has lost, and adds which consumers have an *owner* (the one process that dispatches their events).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use serde::Deserialize;
use tokio::sync::watch;
use waljet_engine::sql::{Connection, Pool, SqlError};
use waljet_fault::hint::command;
use waljet_fault::{Fault, INSUFFICIENT_PRIVILEGE, hint, shell_operand};
use waljet_postgres::installation::{COPIED_AT, ORIGINAL_STREAMS};
use waljet_postgres::sql::quote_literal;
use waljet_postgres::{ConnectOptions, ServerError, SqlSession};
use waljet_schema::{CONSUMERS, INBOX};

use crate::dispatcher::{DeclaredConsumer, Types};
use crate::error::{POOLER, RESTORING, TABLES};
use crate::known_types::KnownTypes;

/// The SQLSTATE of a table that does not exist.
const UNDEFINED_TABLE: &str = "42P01";
/// How often the dispatcher records in the database that a consumer is [contested](ListedConsumer::is_contested).
const CONTESTED_WRITE_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the query for one row of JSON, for a [`DeclarationSnapshot`]. Times are microseconds since 2000.
///
/// The query runs each second, and describing a thousand consumers is expensive. So it describes them only if their
/// *version*, which works like an ETag, differs from the known one.
///
/// `owned` lists the consumers whose owner was seen in the last ten seconds. `is_being_restored` tests whether a
/// primary key is missing, because `pg_restore` adds the keys after the data.
fn snapshot_query(known_version: &str) -> String {
    let known_version = quote_literal(known_version);
    let state = version_query();
    let consumers = consumers_query();
    format!(
        "
    WITH owned AS MATERIALIZED (
        SELECT c.name, coalesce(s.workers, 0) AS workers
        FROM waljet.consumer_position p JOIN waljet.consumer c ON c.id = p.consumer
            LEFT JOIN waljet.consumer_dispatch s USING (consumer)
        WHERE p.backend IS NOT NULL AND p.seen_at > now() - interval '10 s'),
    state AS MATERIALIZED ({state})
    SELECT json_build_object(
        'incarnation', incarnation,
        'version', version,
        'is_being_restored', (
            SELECT count(*) < 7 FROM pg_constraint k JOIN pg_class c ON c.oid = k.conrelid
            WHERE k.contype = 'p' AND c.relnamespace = to_regnamespace('waljet') AND c.relname IN ('consumer',
                'consumer_position', 'consumer_done', 'consumer_event', 'consumer_declaration', 'consumer_type',
                'consumer_dispatch')),
        'owned', (SELECT coalesce(json_object_agg(name, workers ORDER BY name), '{{}}') FROM owned),
        'consumers', CASE WHEN version <> {known_version} THEN ARRAY({consumers}) END)
    FROM state"
    )
}

/// Returns the subquery for `incarnation` and `version`. The *incarnation* identifies one run of the database: it
/// changes with each restart, failover and restore.
///
/// The version must change with each row that describes a consumer, so it has the row count and the sum of `xmin` of
/// each table. An idle owner rereads its declaration only after the version has changed. So the version also changes if
/// the schema's version changes, or if the clock is set back to before a declaration (`since > now()`).
///
/// Workers that are connected to a standby get no reply, so they keep repeating the same declaration, and each
/// repetition rewrites its row. While the owner has workers of its own, the version therefore uses a hash of that row's
/// content instead of its `xmin`.
fn version_query() -> String {
    let rows = "count(*), sum(xmin::text::bigint)";
    format!(
        "
        SELECT incarnation, concat_ws(' ', incarnation, to_regclass('waljet.consumer_type')::oid,
            {COPIED_AT}, {ORIGINAL_STREAMS},
            (SELECT xmin FROM pg_proc WHERE oid = to_regproc('waljet.consumers_version')),
            (SELECT ROW({rows})::text FROM waljet.consumer),
            (SELECT ROW(count(*), sum(CASE
                WHEN declared_at > now() - interval '10 s' AND name IN (SELECT name FROM owned WHERE workers > 0)
                THEN hashtextextended((to_jsonb(d) - 'declared_at')::text, 0) ELSE xmin::text::bigint END))::text
                FROM waljet.consumer_declaration d),
            (SELECT ROW({rows}, count(*) FILTER (WHERE since > now()))::text FROM waljet.consumer_type)) AS version
        FROM concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()),
            (SELECT oid FROM pg_database WHERE datname = current_database()),
            pg_relation_filenode(to_regclass('waljet.consumer_type'))) incarnation"
    )
}

/// Returns the subquery with one JSON object for each [`ListedConsumer`].
fn consumers_query() -> String {
    format!(
        "
            SELECT json_build_object(
                'name', name, 'identity', identity, 'subject', waljet.work_subject(identity),
                'accepted_gaps', accepted_gaps, 'replays', replays, 'revision', concat(d.xmin, ' ', c.epoch),
                'start_check', start_check, 'stream_marks', coalesce(stream_marks, '[]'),
                'declared_at', (extract(epoch FROM
                    coalesce(first_declared_at, declared_at) - '2000-01-01 00:00+00'
                ) * 1e6)::bigint,
                'types', coalesce((
                    SELECT json_object_agg(pattern, (extract(epoch FROM since - '2000-01-01 00:00+00') * 1e6)::bigint)
                    FROM waljet.consumer_type t WHERE t.name = d.name), '{{}}'),
                'original_times', coalesce((
                    SELECT json_object_agg(
                        pattern, (extract(epoch FROM original_since - '2000-01-01 00:00+00') * 1e6)::bigint)
                    FROM waljet.consumer_type t WHERE t.name = d.name AND original_since IS NOT NULL), '{{}}'),
                'last_declared_at', extract(epoch FROM declared_at),
                'named_stream', d.stream, 'read_stream', c.stream,
                'is_in_copy', {COPIED_AT} IS NOT NULL,
                'reads_original', c.stream_created = ANY (coalesce({ORIGINAL_STREAMS}, '{{}}')) IS TRUE)
            FROM waljet.consumer_declaration d LEFT JOIN waljet.consumer c USING (name)"
    )
}

/// The declared consumers of a database at one moment.
#[derive(Debug, Deserialize)]
struct DeclarationSnapshot {
    incarnation: String,
    version: String,
    is_being_restored: bool,
    /// The consumers that have had an owner in the last seconds, each with the number of workers that the owner
    /// reported.
    owned: HashMap<String, u32>,
    /// `None` if the version has not changed.
    consumers: Option<Vec<ListedConsumer>>,
}

/// A declared consumer, with the facts that decide whether this process serves it.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ListedConsumer {
    #[serde(flatten)]
    pub(crate) declared: DeclaredConsumer,
    /// Distinguishes the consumer from an earlier one with the same name.
    pub(crate) identity: String,
    /// When a worker last declared the consumer, in seconds since 1970.
    pub(crate) last_declared_at: f64,
    /// The stream that the consumer's workers specify, and the stream in which the consumer has its position.
    pub(crate) named_stream: Option<String>,
    pub(crate) read_stream: Option<String>,
    /// Whether `waljet copy` was run in its database, and whether it reads a stream that the original has used.
    pub(crate) is_in_copy: bool,
    pub(crate) reads_original: bool,
    /// Whether the consumer has had an owner in the last ten seconds, and how many workers that owner has reported.
    #[serde(skip)]
    pub(crate) has_owner: bool,
    #[serde(skip)]
    pub(crate) workers: u32,
}

impl ListedConsumer {
    /// Returns whether the consumer's workers specify no stream, and it reads another stream than this dispatcher's
    /// default, `own_stream`. Its stream then depends on which dispatcher happened to see it first.
    fn is_contested(&self, own_stream: &str) -> bool {
        self.named_stream.is_none() && self.read_stream.as_ref().is_some_and(|stream| stream != own_stream)
    }
}

/// Opens the connection that the owner of a consumer keeps.
#[derive(Debug)]
pub(crate) struct Connector(pub(crate) ConnectOptions);

impl Pool for Connector {
    fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>> {
        Box::pin(async {
            let session = SqlSession::connect(&self.0).await.map_err(SqlError::unreachable)?;
            Ok(Box::new(session.into_client().await.map_err(SqlError::unreachable)?) as _)
        })
    }
}

/// Reads the declared consumers repeatedly, and restores declared types that the database has lost.
#[derive(Debug)]
pub(crate) struct Declarations<'a> {
    options: &'a ConnectOptions,
    /// `None` after an error. The next connection may reach another database, whose version has to be checked.
    session: Option<SqlSession>,
    known_types: KnownTypes,
    /// The consumers as they were last described, and the version of that description. An empty version matches none.
    consumers: Vec<ListedConsumer>,
    version: String,
    /// Notified whenever the consumers have changed, and before each reconnect after an error.
    changes: watch::Sender<()>,
    /// When the contested consumers were last recorded.
    contested_recorded_at: Option<Instant>,
}

impl<'a> Declarations<'a> {
    pub(crate) fn new(options: &'a ConnectOptions, changes: watch::Sender<()>) -> Self {
        Self {
            options,
            session: None,
            known_types: KnownTypes::default(),
            consumers: Vec::new(),
            version: String::new(),
            changes,
            contested_recorded_at: None,
        }
    }

    /// Returns the current consumers. `own_stream` is the stream for consumers whose workers specify none.
    pub(crate) async fn read(&mut self, own_stream: &str) -> Result<Vec<ListedConsumer>, Fault> {
        let session = match self.session.take() {
            Some(session) => session,
            None => {
                self.changes.send_replace(());
                self.version.clear();
                // Always start with a new connection, since only the login shows whether it goes through a pooler.
                SqlSession::for_consumers(self.options).await.map_err(|fault| self.add_hint(fault))?
            }
        };
        // Query again after each repair, until no consumer lacks a type.
        let snapshot = loop {
            let mut snapshot = self.query(&session).await?;
            let Some(consumers) = snapshot.consumers.take() else { break snapshot };
            // The migration script of a service that has not been upgraded may have put older functions back.
            session.reject_outdated(CONSUMERS).await?;
            session.reject_outdated(INBOX).await?;
            self.changes.send_replace(());
            let declared: Vec<_> = consumers.iter().map(|listed| &listed.declared).collect();
            match self.known_types.compare(&snapshot.incarnation, &declared) {
                Some((consumer, lost)) => self.restore_types(&session, &consumer, &lost).await?,
                None => {
                    self.consumers = consumers;
                    self.version.clone_from(&snapshot.version);
                    break snapshot;
                }
            }
        };
        let mut consumers = self.consumers.clone();
        for listed in &mut consumers {
            let workers = snapshot.owned.get(&listed.declared.name).copied();
            listed.has_owner = workers.is_some();
            listed.workers = workers.unwrap_or_default();
        }
        self.record_contested(&session, &consumers, own_stream).await?;
        self.session = Some(session.sharing());
        Ok(consumers)
    }

    /// Reads a snapshot. Fails while a dump is being restored.
    async fn query(&self, session: &SqlSession) -> Result<DeclarationSnapshot, Fault> {
        let rows = session.cached("read the declared consumers", &snapshot_query(&self.version)).await;
        let snapshot: DeclarationSnapshot = serde_json::from_str(&rows.map_err(|fault| self.add_hint(fault))?.concat())
            .map_err(|cause| {
                Fault::new(TABLES, "waljet.consumer_declaration has a row that cannot be read").cause(cause)
            })?;
        if snapshot.is_being_restored {
            let what = format!(
                "the tables of consumers in database {} lack their primary keys, so its workers get no events",
                name(self.options)
            );
            return Err(Fault::new(RESTORING, what).hint(
                "if a dump is being restored, wait for it to finish; if the \
                restore has failed, restore it again into an empty database",
            ));
        }
        Ok(snapshot)
    }

    /// Records the contested consumers in the database for `waljet status`, which does not contact this process.
    async fn record_contested(
        &mut self,
        session: &SqlSession,
        all: &[ListedConsumer],
        own_stream: &str,
    ) -> Result<(), Fault> {
        let contested = all.iter().filter(|listed| listed.is_contested(own_stream));
        let names: Vec<_> = contested.map(|listed| quote_literal(&listed.declared.name)).collect();
        if names.is_empty() || self.contested_recorded_at.is_some_and(|at| at.elapsed() < CONTESTED_WRITE_INTERVAL) {
            return Ok(());
        }
        self.contested_recorded_at = Some(Instant::now());
        let statement = format!(
            "INSERT INTO waljet.consumer_dispatch (consumer, rival_stream, rival_seen_at)
            SELECT id, {}, now() FROM waljet.consumer WHERE name IN ({})
            ON CONFLICT (consumer) DO UPDATE SET rival_stream = excluded.rival_stream, rival_seen_at = now()
            RETURNING NULL::text",
            quote_literal(own_stream),
            names.join(", ")
        );
        let noted =
            session.value_as_owner("record a consumer that specifies no stream", "consumer_dispatch", &statement).await;
        noted.map(drop).map_err(|fault| self.add_hint(fault))
    }

    /// Writes the `lost` types of a consumer back into the database, and logs a warning.
    async fn restore_types(&self, session: &SqlSession, consumer: &str, Types(lost): &Types) -> Result<(), Fault> {
        let statement = format!(
            "INSERT INTO waljet.consumer_type (name, pattern, since)
            SELECT {}, key, timestamptz '2000-01-01 00:00+00' + value::bigint * interval '1 microsecond'
            FROM json_each_text({})
            ON CONFLICT (name, pattern) DO UPDATE SET since = excluded.since RETURNING pattern",
            quote_literal(consumer),
            quote_literal(&serde_json::json!(lost).to_string())
        );
        let done = session
            .value_as_owner("restore the declared event types that were lost", "consumer_type", &statement)
            .await;
        done.map_err(|fault| self.add_hint(fault))?;
        let database = name(self.options);
        let types = lost.keys().collect::<Vec<_>>();
        let hint = hint!(
            "if you dropped one of these types on purpose, drop it again: {}",
            command(format!("consumers drop-type {} TYPE", shell_operand(consumer)))
        );
        tracing::warn!(
            consumer,
            database,
            ?types,
            hint = %hint.printed(),
            "the database had lost declared event types, probably in a restore or failover; the dispatcher has \
             restored them"
        );
        Ok(())
    }

    /// Adds a hint to the errors that an operator can fix: a pooler, missing tables or missing privileges.
    fn add_hint(&self, fault: Fault) -> Fault {
        if fault.code == waljet_postgres::error::POOLER {
            let what = format!("database {} is behind a pooler, expected a direct connection", name(self.options));
            Fault::new(POOLER, what)
                .hint("set dispatch.databases to the URL of the PostgreSQL server itself, not the pooler")
        } else if ServerError::has_sqlstate(&fault, UNDEFINED_TABLE) {
            let what = format!(
                "database {} has no functions for workers: the consumer tables are not installed",
                name(self.options)
            );
            Fault::new(TABLES, what).hint(hint!("create them with: {}", command("init --consumer --database URL")))
        } else if ServerError::has_sqlstate(&fault, INSUFFICIENT_PRIVILEGE) {
            let role = waljet_fault::shell_option("--dispatcher", self.options.user());
            fault.hint(hint!(
                "to grant the missing privileges, run this as the owner of schema waljet: {}",
                command(format!("init --consumer {role}"))
            ))
        } else {
            fault
        }
    }
}

/// Returns the address and name of a database, without credentials.
pub(crate) fn name(options: &ConnectOptions) -> String {
    format!("{}/{}", options.addresses(), options.dbname())
}

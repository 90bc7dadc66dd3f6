//! What the database knows about the workers of a consumer: what they have declared, and how many there are.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;
use waljet_stream::{Event, WrittenRow};

use super::backfills::coverage_columns;
use super::ownership::{HAS_FINGERPRINTS, HAS_ID_HASHES, HAS_LIMITS};
use super::{Coverage, Failures, Owned, Report, Skip};
use crate::rules::AttemptCounts;
use crate::sql::{Connection, SqlError};

/// The condition that the database's clock was set back after type `t` was declared. New events then look older than
/// the type, so it counts from the consumer's position instead.
const IS_AHEAD: &str = "t.since > clock_timestamp()";

/// What workers have declared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Declaration {
    /// The types and patterns that the consumer gets.
    pub types: Vec<DeclaredType>,
    /// After so many attempts an event is a dead letter, unless a worker asks for other rules.
    pub attempts: u32,
    /// What operators have paused.
    pub pauses: OperatorPauses,
    /// What operators have given up.
    pub skips: Vec<Skip>,
    /// The id of the gap at which the last owner has stopped.
    pub gap: Option<String>,
    /// `None` if the tables are too old. It is empty while the owner has nothing to do for it.
    pub coverage: Option<Coverage>,
}

/// What `waljet consumers pause` and `resume` have written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct OperatorPauses {
    /// The patterns of the types whose events do not start.
    pub paused_types: Vec<String>,
    /// How often `resume` was run.
    pub resumes: i32,
    /// The pattern of the last run of `resume`.
    pub resumed_type: String,
}

/// A type, or a pattern for types, that a worker has declared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclaredType {
    /// Such as `order.created` or `order.*`.
    pub pattern: String,
    /// It counts for events that were committed from then on, in microseconds since 2000; `None` for all.
    pub since: Option<i64>,
    /// Whether it may count from an earlier time, because the database may have been restored.
    pub is_unsure: bool,
    /// The cluster in which it was declared, and the oldest transaction that had not ended then.
    pub oldest_transaction: Option<(u64, i64)>,
}

impl DeclaredType {
    /// Returns a type that counts from a certain time.
    pub fn new(pattern: impl Into<String>, since: Option<i64>) -> Self {
        Self { pattern: pattern.into(), since, is_unsure: false, oldest_transaction: None }
    }

    /// Sets the oldest transaction from the text that `waljet.oldest_transaction` has returned.
    #[must_use]
    pub fn with_oldest_transaction(self, text: &str) -> Self {
        let parts = text.split_once(' ');
        Self {
            oldest_transaction: parts.and_then(|(cluster, running)| cluster.parse().ok().zip(running.parse().ok())),
            ..self
        }
    }

    /// Returns the time by which an event counts for these types. For an event of a catch-up, whose commit is unknown,
    /// that is the time of its row, or of the latest declaration that its transaction may have outlasted.
    pub fn time_of(types: &[Self], event: &Event, stored_at: i64) -> i64 {
        let Some(row) = WrittenRow::of(event) else { return event.commit_time().unwrap_or(stored_at) };
        let outlasted = types.iter().filter(|declared| declared.may_be_outlasted_by(row));
        outlasted.filter_map(|declared| declared.since).fold(row.at, i64::max)
    }

    /// Returns whether the transaction of a row may have been committed after this declaration.
    pub(super) fn may_be_outlasted_by(&self, row: WrittenRow) -> bool {
        let oldest = self.oldest_transaction.filter(|(cluster, _)| row.cluster == Some(*cluster));
        self.since.is_some_and(|since| row.may_be_committed_since(since, oldest.map(|(_, running)| running)))
    }
}

/// What the owner of a consumer tells operators: its workers, their results, and the state of their handlers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerStatus {
    /// The workers that ask for events.
    pub workers: usize,
    /// Those of them that have no task.
    pub idle_workers: usize,
    /// The tasks that are not answered.
    pub tasks: usize,
    /// The declared types for which no worker has a handler.
    pub unserved_types: Vec<String>,
    /// The events that have had their effect since this process became the owner.
    pub succeeded: u64,
    /// The tasks that have failed since then.
    pub failed: u64,
    /// What has gone wrong since then, by the type of the event. Of more than 200 types, the others count as `other`.
    pub failures: BTreeMap<String, Failures>,
    /// What each running handler has done since then, under each of its types and patterns.
    pub results: BTreeMap<String, super::HandlerResults>,
    /// How many attempts the events have needed that have had their effect since then.
    pub attempts: AttemptCounts,
    /// The limits of the handlers, and why events wait.
    pub report: Report,
}

impl Owned {
    /// Shows that the owner is a dispatcher, before it reads the declaration. A command that changes the declaration,
    /// such as a pause, waits for a confirmation only if it finds this row.
    pub(crate) async fn register_dispatcher(self, tx: &mut dyn Connection) -> Result<(), SqlError> {
        let consumer = self.consumer;
        let statement =
            format!("INSERT INTO waljet.consumer_dispatch (consumer) VALUES ({consumer}) ON CONFLICT DO NOTHING");
        tx.rows(&statement, &[]).await.map(drop)
    }

    /// Prepares the query of [`Owned::declaration`] on the owner's connection. A consumer that wants only some events of
    /// an aggregate repeats it all the time, and planning would be most of its cost.
    pub(crate) async fn prepare_declaration(self, db: &mut dyn Connection) -> Result<(), SqlError> {
        let Self { consumer, epoch, has_limits, has_fingerprints, has_id_hashes } = self;
        let pauses = if has_limits {
            "json_build_object('paused_types', d.paused_types, 'resumes', d.resumes, 'resumed_type', d.resumed_type)"
        } else {
            "''"
        };
        let versions = [(has_limits, HAS_LIMITS), (has_fingerprints, HAS_FINGERPRINTS), (has_id_hashes, HAS_ID_HASHES)];
        let missing = versions.into_iter().find(|(has, _)| !has);
        let is_same_version = missing.map_or_else(|| HAS_ID_HASHES.to_owned(), |(_, next)| format!("NOT {next}"));
        // Older versions of the tables lack these columns, and `to_jsonb` gives NULL for them.
        let [counts_after, unsure_until, oldest_transaction] =
            [("counts_after", "bigint"), ("unsure_until", "timestamptz"), ("oldest_transaction", "text")].map(
                |(name, of)| {
                    if has_fingerprints { format!("t.{name}") } else { format!("(to_jsonb(t) ->> '{name}')::{of}") }
                },
            );
        let (coverage, has_same_columns) = coverage_columns(db).await?;
        let statement = format!(
            "PREPARE declaration AS SELECT d.attempts, coalesce(t.pattern, ''),
                CASE WHEN {counts_after} <= p.done_to OR {IS_AHEAD} THEN ''
                    ELSE coalesce((extract(epoch FROM t.since - '2000-01-01 00:00+00') * 1e6)::bigint::text, '') END,
                CASE WHEN row_number() OVER in_order = 1 THEN {pauses}::text ELSE '' END,
                coalesce({unsure_until} = t.since, false)::text, coalesce(s.gap, ''),
                coalesce({IS_AHEAD} AND {counts_after} IS NULL AND to_jsonb(t) ? 'counts_after', false)::text,
                CASE WHEN row_number() OVER in_order = 1 THEN to_json(d.accepted_gaps)::text ELSE '' END,
                coalesce({oldest_transaction}, ''), {coverage}
            FROM waljet.consumer c JOIN waljet.consumer_declaration d USING (name)
                JOIN waljet.consumer_position p ON p.consumer = c.id LEFT JOIN waljet.consumer_type t USING (name)
                LEFT JOIN waljet.consumer_dispatch s ON s.consumer = c.id
            WHERE c.id = {consumer} AND c.epoch = {epoch} AND {is_same_version} AND {has_same_columns}
            WINDOW in_order AS (ORDER BY t.pattern) ORDER BY t.pattern"
        );
        db.rows(&statement, &[]).await.map(drop)
    }

    /// Reads what workers have declared. `None` if the consumer was removed or rewound, or its tables have another
    /// version: the owner has to begin again then.
    pub(crate) async fn declaration(self, db: &mut dyn Connection) -> Result<Option<Declaration>, SqlError> {
        let consumer = self.consumer;
        let rows = db.rows("EXECUTE declaration", &[]).await?;
        let Some(first) = rows.first() else { return Ok(None) };
        if rows.iter().any(|row| row.get(6).unwrap_or(false)) {
            // This is stored, since the clock reaches that time again, perhaps before the consumer has read so far.
            let statement = format!(
                "UPDATE waljet.consumer_type t SET counts_after = p.done_to
                FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
                WHERE c.id = {consumer} AND t.name = c.name AND {IS_AHEAD} AND t.counts_after IS NULL"
            );
            db.rows(&statement, &[]).await?;
        }
        let mut types = Vec::new();
        for row in &rows {
            let declared = DeclaredType::new(row.get::<String>(1)?, row.get(2).ok());
            types.push(DeclaredType {
                is_unsure: row.get(4)?,
                ..declared.with_oldest_transaction(&row.get::<String>(8)?)
            });
        }
        types.retain(|declared| !declared.pattern.is_empty());
        let pauses = serde_json::from_str(&first.get::<String>(3)?).unwrap_or_default();
        let gap = Some(first.get::<String>(5)?).filter(|gap| !gap.is_empty());
        let skips = Skip::among(&serde_json::from_str::<Vec<String>>(&first.get::<String>(7)?).unwrap_or_default());
        let coverage = serde_json::from_str(&first.get::<String>(9)?).map_err(SqlError::of)?;
        Ok(Some(Declaration { types, attempts: first.get(0)?, pauses, skips, gap, coverage }))
    }

    /// Records what `waljet consumers` shows, and ties the declaration to the consumer, so that both are removed
    /// together.
    pub(crate) async fn report(
        self,
        tx: &mut dyn Connection,
        status: &OwnerStatus,
        gap: Option<&str>,
    ) -> Result<(), SqlError> {
        let consumer = self.consumer;
        // A worker that is declaring has locked the row. The next report follows its first request.
        let statement = format!(
            "WITH tied AS (
                UPDATE waljet.consumer_declaration SET consumer = {consumer} WHERE name IN (
                    SELECT d.name FROM waljet.consumer_declaration d JOIN waljet.consumer c USING (name)
                    WHERE c.id = {consumer} AND d.consumer IS NULL FOR UPDATE OF d SKIP LOCKED))
            INSERT INTO waljet.consumer_dispatch (consumer, workers, unserved, gap)
            SELECT {consumer}, * FROM json_to_record($1::json) t(workers integer, unserved text[], gap text)
            ON CONFLICT (consumer)
            DO UPDATE SET workers = excluded.workers, unserved = excluded.unserved, gap = excluded.gap"
        );
        let row = json!({ "workers": status.workers, "unserved": status.unserved_types, "gap": gap });
        tx.rows(&statement, &[row.to_string()]).await?;
        if self.has_limits {
            let statement =
                format!("UPDATE waljet.consumer_dispatch SET report = $1::jsonb WHERE consumer = {consumer}");
            tx.rows(&statement, &[json!(Report { epoch: self.epoch, ..status.report.clone() }).to_string()]).await?;
        }
        Ok(())
    }
}

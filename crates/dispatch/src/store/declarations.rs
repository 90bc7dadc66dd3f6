//! Reads and changes the declarations of consumers, for operators' commands. A *declaration* is the row with which
//! workers register their consumer and its event types. It also holds what operators have decided: pauses, and accepted
//! *gaps* (possible losses of events, at which a consumer stops).
//!
//! The queries join four tables: `d` is the declaration, `c` the consumer, `p` its position and lease, and `s` the
//! status that its *owner* (the dispatcher that serves it) reports. Only `d` exists before a dispatcher has served the
//! consumer. Defaults replace the columns that the role may not read.

use std::collections::BTreeMap;

use serde::Deserialize;
use tokio_postgres::Row;
use waljet_engine::database::{Backfill, SkippedEvents};
use waljet_fault::Fault;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::installation::COPIED_AT;
use waljet_schema::CONSUMER_LEASE;

use super::readable::ReadableColumns;
use super::{ConsumerTables, is_owned, watch_hint};

/// For this long after an owner has stopped, the consumer counts as being between owners. The stopping owner reports no
/// workers, although they may still run, and a standby takes over within this time.
const HANDOVER_SECONDS: u32 = 3;

const PAUSE_COLUMNS: &str = "d.paused_types, d.resumes";

/// Selects the report only if the current owner wrote it. Until a new owner has written its first one, the column
/// still has its predecessor's report.
const REPORT_COLUMN: &str = "CASE WHEN s.report -> 'epoch' = to_jsonb(c.epoch) THEN s.report::text END";

/// Selects the columns of `Settings`. A *rival* is a dispatcher with another default stream than the one that the
/// consumer reads. It refreshes `rival_seen_at` every ten seconds, so a rival that was last seen 30 s ago is gone.
const SETTINGS_COLUMNS: &str = "d.stream, d.bound_role,
    CASE WHEN d.stream IS NULL AND s.rival_seen_at > now() - interval '30 s' THEN s.rival_stream END AS rival_stream";
const NO_SETTINGS: &str = "NULL::text AS stream, NULL::text AS bound_role, NULL::text AS rival_stream";

/// Selects the JSON of the [`LateType`]s: the types that have an unfinished backfill (a delivery of their earlier
/// events), that were added and are not checked yet, or whose events were skipped within the last day because they
/// preceded the declaration. Skipped events are no longer reported once a rewind has moved the type's start time,
/// `since`, back to include them.
const LATE_TYPES_COLUMN: &str = "to_json(ARRAY(
    SELECT json_build_object(
        'pattern', pattern, 'backfill', backfill - 'except', 'skipped', skipped, 'is_unchecked', is_unchecked)
    FROM waljet.consumer_type t, LATERAL (SELECT needs_check AND (original_since, skipped) IS NULL AND EXISTS (
        SELECT FROM waljet.consumer_type older WHERE older.name = d.name AND (older.since < t.since) IS NOT FALSE
    )) added (is_unchecked)
    WHERE t.name = d.name AND (backfill IS NOT NULL OR is_unchecked
        OR timestamptz '2000-01-01 00:00+00' + (skipped ->> 'since')::bigint * interval '1 us'
            BETWEEN now() - interval '1 day' AND since - interval '1 us')
    ORDER BY pattern))::text";

/// A consumer of workers, as its database knows it.
#[derive(Clone, Debug)]
pub struct DeclarationRow {
    /// The consumer's name.
    pub name: String,
    /// The types and patterns that the consumer gets.
    pub types: Vec<String>,
    /// The types that were declared after some of their events were published.
    pub late_types: Vec<LateType>,
    /// The workers that the consumer's dispatcher sees, if it currently has a dispatcher.
    pub crew: Option<WorkerSet>,
    /// Whether a worker has declared the consumer in the last seconds. Workers repeat that while no dispatcher
    /// responds.
    pub is_just_declared: bool,
    /// Whether the owner has just gone, as in a rewind, so that the workers are currently unknown.
    pub is_between_owners: bool,
    /// Whether `waljet copy` was run in its database.
    pub is_in_copy: bool,
    /// The id of the gap at which a dispatcher has stopped, unless it is accepted.
    pub gap: Option<String>,
    /// What operators have paused.
    pub pauses: Pauses,
    /// The consumer's stream and role.
    pub settings: Settings,
}

/// A type that has an unfinished backfill, or may need one.
#[derive(Clone, Debug, Deserialize)]
pub struct LateType {
    /// The type or pattern.
    pub pattern: String,
    /// The type's unfinished backfill.
    pub backfill: Option<Backfill>,
    /// The type's events that were skipped because they came shortly before its declaration.
    pub skipped: Option<SkippedEvents>,
    /// Whether the dispatcher has yet to look for such events, which may get a backfill.
    pub is_unchecked: bool,
}

/// Which events a consumer gets, and who may process them.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The stream that the consumer's workers or an operator have specified.
    pub stream: Option<String>,
    /// If no stream is named: a different stream that a running dispatcher would have assigned to the consumer.
    pub rival_stream: Option<String>,
    /// Only this role and its members may work for the consumer.
    pub bound_role: Option<String>,
}

/// What operators want the dispatcher to do.
#[derive(Clone, Debug, Default)]
pub struct Pauses {
    /// The types and patterns whose events must not start. `*` is the whole consumer.
    pub types: Vec<String>,
    /// For those of `types` that were paused over HTTP: by whom, when and why.
    pub notes: BTreeMap<String, String>,
    /// Whether the dispatcher has paused the new consumer until its workers choose a start.
    pub awaits_start: bool,
    /// How often the consumer was resumed.
    pub resumes: i32,
}

/// The workers that a dispatcher sees.
#[derive(Clone, Debug)]
pub struct WorkerSet {
    /// The number of workers.
    pub workers: u32,
    /// The declared types for which no worker has a handler.
    pub unserved_types: Vec<String>,
    /// The dispatcher's report on the handlers, as JSON. `None` until a new owner has written its first one.
    pub report: Option<String>,
}

impl DeclarationRow {
    /// Returns whether workers ask for events.
    #[must_use]
    pub fn has_workers(&self) -> bool {
        self.crew.as_ref().map_or(self.is_just_declared, |crew| crew.workers > 0)
    }
}

impl ConsumerTables {
    /// Reads all declarations. There are none if the tables do not exist, or the role may not read them.
    pub async fn declarations(&self) -> Result<Vec<DeclarationRow>, Fault> {
        let context = "read the declarations of workers";
        if !self.is_installed().await? {
            return Ok(Vec::new());
        }
        let Some(readable) = self.readable_declarations().await? else { return Ok(Vec::new()) };
        let has_pauses = readable.has("consumer_declaration", &["paused_types", "resumes"]);
        let pauses = if has_pauses { PAUSE_COLUMNS } else { "'{}'::text[] AS paused_types, 0 AS resumes" };
        let notes = if readable.has("consumer_declaration", &["pause_notes"]) { "d.pause_notes::text" } else { "'{}'" };
        let start_check = if readable.has("consumer_declaration", &["start_check"]) { "d.start_check" } else { "''" };
        let report = if readable.has("consumer_dispatch", &["report"]) { REPORT_COLUMN } else { "NULL::text" };
        let has_settings = readable.has("consumer_declaration", &["stream", "bound_role"])
            && readable.has("consumer_dispatch", &["rival_stream", "rival_seen_at"]);
        let settings = if has_settings { SETTINGS_COLUMNS } else { NO_SETTINGS };
        let late_types =
            if readable.has("consumer_type", &["since", "backfill", "skipped"]) { LATE_TYPES_COLUMN } else { "'[]'" };
        let (is_owned, lease) = (is_owned(), CONSUMER_LEASE.as_secs());
        // - `workers` is NULL if the reported number is outdated: there is no owner, or it has stopped at a gap.
        // - `is_between_owners`: there is no owner now, but there was one recently. If the last owner still reported
        //   workers, "recently" is the duration of a lease, and otherwise `HANDOVER_SECONDS`.
        // - `gap` is NULL once an operator has accepted the gap.
        let sql = format!(
            "SELECT d.name, {settings}, ARRAY(SELECT pattern FROM waljet.consumer_type t WHERE t.name = d.name ORDER BY 1) AS types,
                CASE WHEN {is_owned} AND (s.gap IS NULL OR s.gap = ANY (d.accepted_gaps)) THEN s.workers END AS workers,
                s.unserved, d.declared_at >= now() - {lease} * interval '1 s' AS is_just_declared,
                (NOT ({is_owned}) AND p.seen_at >= now() - interval '1 s'
                    * CASE WHEN s.workers > 0 THEN {lease} ELSE {HANDOVER_SECONDS} END) IS TRUE AS is_between_owners,
                {COPIED_AT} IS NOT NULL AS is_in_copy, {late_types} AS late_types, {notes} AS pause_notes,
                ({start_check} = 'paused' AND c.id IS NULL) IS TRUE AS awaits_start,
                CASE WHEN s.gap <> ALL (d.accepted_gaps) THEN s.gap END AS gap, {pauses}, {report} AS report
            FROM waljet.consumer_declaration d LEFT JOIN waljet.consumer c USING (name)
                LEFT JOIN waljet.consumer_position p ON p.consumer = c.id
                LEFT JOIN waljet.consumer_dispatch s ON s.consumer = c.id
            ORDER BY d.name"
        );
        self.cached(context, &sql, declaration).await
    }

    /// Fails if workers have declared a consumer, and the role may not read that.
    pub async fn check_declarations_readable(&self) -> Result<(), Fault> {
        let is_used = self.session.has_had_rows("consumer_declaration").await?;
        if !is_used || self.readable_declarations().await?.is_some() {
            return Ok(());
        }
        let what = format!(
            "role {:?} may not read which consumers have workers (table waljet.consumer_declaration)",
            self.session.role()
        );
        Err(Fault::new(PRIVILEGE, what).hint(watch_hint(&self.options)))
    }

    /// Returns the columns that the role may read, or `None` if they lack one that the query for declarations needs.
    async fn readable_declarations(&self) -> Result<Option<ReadableColumns>, Fault> {
        let readable = self.readable_columns().await?;
        let is_enough = readable.has("consumer_declaration", &["name", "declared_at", "accepted_gaps"])
            && readable.has("consumer_dispatch", &["consumer", "workers", "unserved", "gap"])
            && readable.has("consumer_type", &["name", "pattern"]);
        Ok(is_enough.then_some(readable))
    }

    /// Returns whether a gap of a consumer was accepted.
    pub async fn has_accepted(&self, name: &str, gap: &str) -> Result<bool, Fault> {
        let sql = "SELECT FROM waljet.consumer_declaration WHERE name = $1 AND $2 = ANY (accepted_gaps)";
        Ok(!self.query("read the accepted gaps", sql, &[&name, &gap], |_| Ok(())).await?.is_empty())
    }

    /// Lets a consumer continue after a gap, and get the copies of some runs of `waljet replay`.
    pub async fn accept_gap(&self, name: &str, gap: &str, replays: &[String]) -> Result<(), Fault> {
        let sql = "UPDATE waljet.consumer_declaration
            SET accepted_gaps = array_append(accepted_gaps, $2), replays = replays || $3::text[] WHERE name = $1";
        self.query("accept the gap", sql, &[&name, &gap, &replays], |_| Ok(())).await.map(drop)
    }

    /// Adds a pause with its note, unless the pause exists.
    pub async fn pause(&self, name: &str, pattern: &str, note: Option<&str>) -> Result<(), Fault> {
        let sql = "UPDATE waljet.consumer_declaration
            SET paused_types = array_append(paused_types, $2::text),
                pause_notes = jsonb_strip_nulls(pause_notes || jsonb_build_object($2::text, $3::text))
            WHERE name = $1 AND $2 <> ALL (paused_types)";
        self.query("pause the consumer", sql, &[&name, &pattern, &note], |_| Ok(())).await.map(drop)
    }

    /// Removes a pause, without retrying failed events early.
    pub async fn remove_pause(&self, name: &str, pattern: &str) -> Result<(), Fault> {
        let sql = "UPDATE waljet.consumer_declaration
            SET paused_types = array_remove(paused_types, $2::text), pause_notes = pause_notes - $2::text
            WHERE name = $1";
        self.query("remove the pause", sql, &[&name, &pattern], |_| Ok(())).await.map(drop)
    }

    /// Removes the `ended` pauses, and asks the dispatcher to try the events of a pattern now.
    pub async fn resume(&self, name: &str, pattern: &str, ended: &[&String]) -> Result<(), Fault> {
        let sql = "
            UPDATE waljet.consumer_declaration
            SET paused_types = ARRAY(SELECT paused FROM unnest(paused_types) paused WHERE paused <> ALL ($3::text[])),
                pause_notes = pause_notes - $3::text[], resumes = resumes + 1, resumed_type = $2
            WHERE name = $1";
        self.query("resume the consumer", sql, &[&name, &pattern, &ended], |_| Ok(())).await.map(drop)
    }

    /// Removes the declaration of a consumer that no dispatcher has served.
    pub async fn remove_declaration(&self, name: &str) -> Result<(), Fault> {
        let sql = "DELETE FROM waljet.consumer_declaration WHERE name = $1";
        self.query("remove the declaration", sql, &[&name], |_| Ok(())).await?;
        // A dispatcher may have begun to serve the consumer since the caller checked, and created its row. Remove that
        // too, unless a worker has declared the consumer again.
        let sql = "DELETE FROM waljet.consumer
            WHERE name = $1 AND NOT EXISTS (SELECT FROM waljet.consumer_declaration WHERE name = $1)";
        self.query("remove the consumer", sql, &[&name], |_| Ok(())).await.map(drop)
    }
}

fn declaration(row: &Row) -> Result<DeclarationRow, tokio_postgres::Error> {
    let crew = match row.try_get::<_, Option<i32>>("workers")? {
        Some(workers) => Some(WorkerSet {
            workers: workers.cast_unsigned(),
            unserved_types: row.try_get("unserved")?,
            report: row.try_get("report")?,
        }),
        None => None,
    };
    let pauses = Pauses {
        types: row.try_get("paused_types")?,
        notes: serde_json::from_str(row.try_get("pause_notes")?).unwrap_or_default(),
        awaits_start: row.try_get("awaits_start")?,
        resumes: row.try_get("resumes")?,
    };
    let settings = Settings {
        stream: row.try_get("stream")?,
        rival_stream: row.try_get("rival_stream")?,
        bound_role: row.try_get("bound_role")?,
    };
    Ok(DeclarationRow {
        settings,
        name: row.try_get("name")?,
        types: row.try_get("types")?,
        late_types: serde_json::from_str(row.try_get("late_types")?).unwrap_or_default(),
        crew,
        is_just_declared: row.try_get("is_just_declared")?,
        is_between_owners: row.try_get("is_between_owners")?,
        is_in_copy: row.try_get("is_in_copy")?,
        gap: row.try_get("gap")?,
        pauses,
    })
}

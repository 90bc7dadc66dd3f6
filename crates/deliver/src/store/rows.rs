//! The rows that the owner (the deliverer with the lease) reads: all targets (webhook endpoints) and unfinished events
//! at startup, and afterwards the changes to targets.
//!
//! `waljet.target_change` is a queue. It gets a row whenever a target or the list of public event types is changed, or
//! an operator gives an instruction such as a retry. The owner polls it, applies each row, and deletes the applied rows
//! with its next write of progress.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};
use waljet_event::{InvalidPattern, check_pattern};
use waljet_fault::Fault;
use waljet_postgres::sql::array_literal;

use super::database::{WebhookDatabase, json, numbers};
use crate::error::SETTINGS;
use crate::options::{DelivererOptions, TargetOptions};
use crate::rules::{EventRecord, Instruction, Sequence, Summary, TargetId, TargetRecord, Time};

/// The column `event` of `waljet.target_change`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ResentEvent {
    pub stored_at: Time,
    pub key: String,
    pub event_id: Box<str>,
    pub event_type: Box<str>,
    pub bytes: u32,
}

impl ResentEvent {
    fn summary(self, sequence: Sequence) -> Arc<Summary> {
        let Self { stored_at, key, event_id, event_type, bytes } = self;
        Arc::new(Summary { sequence, stored_at, event_id, event_type, key: key.into(), bytes })
    }
}

/// How many rows are read at once.
pub(crate) const PAGE: usize = 1000;

/// The query for [`TargetRow`].
pub(super) const TARGETS: &str = "SELECT *, created_lsn - '0/0' AS created_position,
        CASE WHEN NOT configured AND NOT private_types
            THEN ARRAY(SELECT pattern FROM waljet.public_event_type ORDER BY 1) END AS public_types
    FROM waljet.target";

/// The advisory lock that a transaction holds while it commits a change of a target.
const COMMIT_LOCK: i64 = 6_075_997_274_842_942_538;

/// A row of `waljet.target`.
#[derive(Clone, Debug, Deserialize)]
pub struct TargetRow {
    /// The target's id.
    pub id: i64,
    /// The target's name.
    pub name: String,
    /// The target's settings.
    #[serde(flatten)]
    pub options: TargetOptions,
    /// The patterns of `waljet.public_event_type`, if the target is limited to them.
    #[serde(default, deserialize_with = "shared")]
    pub(crate) public_types: Option<Arc<[String]>>,
    /// Whether the target is paused, so that its events wait.
    pub paused: bool,
    /// If it was paused over HTTP: by whom, when and why.
    pub pause_note: Option<String>,
    /// Whether the target's settings are in the configuration file.
    pub configured: bool,
    /// The version of the target's signing secret.
    pub secret_version: i32,
    /// The encrypted credentials.
    pub(crate) credentials: Option<String>,
    /// The version of the secret before the last rotation, and the time of that rotation.
    pub(crate) previous_version: Option<i32>,
    pub(crate) rotated_at: Option<Time>,
    /// When the row was inserted.
    pub created_at: Time,
    /// The WAL position at the row's insertion. With `created_at` and `created_xmin`, it tells which events are older.
    #[serde(rename = "created_position")]
    pub(crate) created_lsn: u64,
    pub(crate) created_xmin: Option<i64>,
    /// A new target's events are looked for after this stream sequence.
    pub(crate) start_after: Sequence,
}

fn shared<'de, D: Deserializer<'de>>(patterns: D) -> Result<Option<Arc<[String]>>, D::Error> {
    Ok(Option::<Vec<String>>::deserialize(patterns)?.map(Arc::from))
}

impl TargetRow {
    /// Returns whether the target's events wait because no type is public.
    #[must_use]
    pub fn awaits_public_types(&self) -> bool {
        self.public_types.as_ref().is_some_and(|patterns| patterns.is_empty())
    }

    /// Returns the target's first pattern that looks like a mistake. An invalid pattern can get in through a
    /// backup, or be stored from before release 0.4.0.
    #[must_use]
    pub fn suspect_pattern(&self) -> Option<(&str, InvalidPattern)> {
        self.options.events.iter().find_map(|pattern| Some((pattern.as_str(), check_pattern(pattern).err()?)))
    }

    /// Fills in the settings of a target that is defined in the configuration. If the configuration lacks the target,
    /// it has no URL, and all events wait for it.
    #[must_use]
    pub fn with(mut self, options: &DelivererOptions) -> Self {
        if self.configured {
            self.options = match options.targets.iter().find(|target| target.name == self.name) {
                Some(target) => target.options.clone(),
                None => TargetOptions {
                    url: None,
                    events: vec!["*".to_owned()],
                    private_types: true,
                    tenant_id: None,
                    all_tenants: true,
                    schema_versions: None,
                    ..self.options
                },
            };
        }
        self
    }
}

/// Identifies a row of `waljet.target_change`. Its number alone does not: a restored database uses numbers again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ChangeId {
    pub(crate) number: i64,
    /// The transaction that has written the row.
    pub(super) xid: u32,
}

/// A row of `waljet.target_change`.
#[derive(Debug, Deserialize)]
pub(crate) struct TargetChange {
    pub(crate) number: i64,
    xid: u32,
    pub(crate) target: TargetId,
    kind: String,
    sequence: Sequence,
    #[serde(default)]
    event: Option<ResentEvent>,
    /// The target as it is now; `None` if it was deleted.
    pub(crate) current: Option<TargetRow>,
    /// The public event types as they are now, if the change concerns them and not one target.
    #[serde(default, deserialize_with = "shared")]
    pub(crate) public_types: Option<Arc<[String]>>,
}

impl TargetChange {
    pub(crate) fn id(&self) -> ChangeId {
        ChangeId { number: self.number, xid: self.xid }
    }

    /// Takes the event that should be sent again.
    pub(crate) fn take_event(&mut self) -> Option<Arc<Summary>> {
        self.event.take().map(|event| event.summary(self.sequence))
    }

    pub(crate) fn instruction(&self) -> Option<Instruction> {
        match self.kind.as_str() {
            "resume" => Some(Instruction::Resume),
            "resend" => Some(Instruction::Resend(self.sequence)),
            "retry" => Some(Instruction::Retry(self.sequence)),
            "discard" => Some(Instruction::Discard(self.sequence)),
            _ => None,
        }
    }
}

/// The changes that the owner has not applied yet.
#[derive(Debug, Default)]
pub(crate) struct NewChanges {
    pub(crate) changes: Vec<TargetChange>,
    /// Whether another change was being committed. Its events may already be in the stream.
    pub(crate) is_committing: bool,
}

impl WebhookDatabase {
    /// Reads the next targets with their state.
    pub(crate) async fn targets_after(&self, id: TargetId) -> Result<Vec<(TargetRow, Option<TargetRecord>)>, Fault> {
        let sql = format!(
            "SELECT json_build_array(t, s) FROM ({TARGETS} WHERE id > {id} ORDER BY id LIMIT {PAGE}) t
            LEFT JOIN waljet.target_state s ON s.target = t.id ORDER BY t.id"
        );
        self.rows("read the targets", &sql).await
    }

    /// Reads the next unfinished events.
    pub(crate) async fn events_after(
        &self,
        (target, sequence): (TargetId, Sequence),
    ) -> Result<Vec<EventRecord>, Fault> {
        // The event's id and type stay in the row, and are not loaded. A row without a `reason` was never attempted,
        // even if a release up to 0.7.0 has raised `attempts` when it copied the message.
        let query = format!(
            "SELECT target, sequence, stored_at, state, due, counted, delivered_then, crashes, reason, status,
                CASE WHEN reason IS NULL THEN 0 ELSE attempts END AS attempts,
                was_dead, key, '' AS event_id, '' AS event_type, failing_ms, suspect, bytes, is_repeat
            FROM waljet.target_event WHERE state <> 'discarded' AND (target, sequence) > ({target}, {sequence})
            ORDER BY target, sequence LIMIT {PAGE}"
        );
        self.select("read the waiting events", &query).await
    }

    /// Like [`new_changes`](Self::new_changes), in fewer bytes. It may miss a change that is committed just now.
    pub(crate) async fn quick_check_changes(&self) -> Result<NewChanges, Fault> {
        let has_changes =
            format!("NOT pg_try_advisory_xact_lock({COMMIT_LOCK}) OR EXISTS (SELECT FROM waljet.target_change)");
        if self.is_true("look for changes of targets", &has_changes).await? {
            self.new_changes(&[]).await
        } else {
            Ok(NewChanges::default())
        }
    }

    /// Reads the changes that were committed up to now, except those with these numbers.
    pub(crate) async fn new_changes(&self, applied: &[i64]) -> Result<NewChanges, Fault> {
        // The first statement tests whether a change is being committed. The second has a snapshot of its own, so it
        // sees every commit that released the lock before the test.
        let sql = format!(
            "SELECT to_json(pg_try_advisory_xact_lock({COMMIT_LOCK}));
            SELECT to_json(EXISTS (SELECT FROM waljet.target_change WHERE number <> ALL ({})))",
            numbers(applied.iter().copied())
        );
        let results: Vec<bool> = self.rows("look for changes of targets", &sql).await?;
        let is_committing = results.first() == Some(&false);
        let has_changes = results.last() == Some(&true);
        let changes = if has_changes { self.changes(applied).await? } else { Vec::new() };
        Ok(NewChanges { changes, is_committing })
    }

    /// Reads a page of changes, except those in `applied`, each with its target's current row.
    pub(super) async fn changes(&self, applied: &[i64]) -> Result<Vec<TargetChange>, Fault> {
        let query = format!(
            "SELECT c.*, c.xmin::text::bigint AS xid,
                (SELECT to_json(t) FROM ({TARGETS}) t WHERE id = c.target) AS current,
                CASE WHEN c.target = 0
                    THEN ARRAY(SELECT pattern FROM waljet.public_event_type ORDER BY 1) END AS public_types
            FROM waljet.target_change c WHERE number <> ALL ({}) ORDER BY number LIMIT {PAGE}",
            numbers(applied.iter().copied())
        );
        let read = || self.select::<TargetChange>("read the changes of targets", &query);
        let changes = read().await?;
        if changes.iter().all(|change| change.current.is_some() || change.public_types.is_some()) {
            return Ok(changes);
        }
        // A missing target looks deleted, and would lose its events. But a new row-level security policy may only hide
        // it. So reconnect, which fails in that case, and read again.
        self.check_policies_again().await;
        read().await
    }

    /// Like [`register`](Self::register), for a process that calls it repeatedly. It checks first, because running as
    /// the table's owner creates a function each time.
    pub(crate) async fn register_missing(&self, options: &DelivererOptions) -> Result<(), Fault> {
        let names = array_literal(options.targets.iter().map(|target| Some(target.name.as_str())));
        let has_all = format!("ARRAY(SELECT name::text FROM waljet.target WHERE configured) @> {names}");
        if self.is_true("read the targets", &has_all).await? { Ok(()) } else { self.register(options).await }
    }

    /// Gives each target of the configuration a row. From then on, its events wait for it.
    pub(crate) async fn register(&self, options: &DelivererOptions) -> Result<(), Fault> {
        let names = json(&options.targets.iter().map(|target| &target.name).collect::<Vec<_>>());
        // `added` inserts the missing rows. The result is any name that is already taken by a target which was created
        // in the database, and not in the configuration.
        let sql = format!(
            "WITH wanted AS (SELECT json_array_elements_text({names}) AS name),
            added AS (
                INSERT INTO waljet.target (name, configured) SELECT name, true FROM wanted
                WHERE NOT EXISTS (SELECT FROM waljet.target t WHERE t.name = wanted.name) ON CONFLICT DO NOTHING)
            SELECT to_json(name) FROM waljet.target JOIN wanted USING (name) WHERE NOT configured"
        );
        let Some(name) = self.row_as_owner::<String>("add the targets of the configuration", &sql).await? else {
            return Ok(());
        };
        let what = format!(
            "webhook target {name:?} is in [[targets]], but a row of waljet.target with its own URL has this name"
        );
        Err(Fault::new(SETTINGS, what).hint("give the target in the configuration another name"))
    }
}

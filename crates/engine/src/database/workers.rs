//! The SQL about a consumer's workers. The *owner*, the dispatcher that runs the consumer, uses it to poll the
//! *declaration* (the event types and the retry limit that workers have registered), and to store its status for
//! `waljet consumers`.
//!
//! A declared type applies to the events committed since its declaration (`since`). A *backfill* delivers its earlier
//! events, except those that a *former type*, which an operator has dropped, already covered. In the statements, `c` is
//! the consumer, `d` its declaration, `p` its position, `s` the owner's status, and `t` a type.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::json;

use super::{Failures, OwnerReport, OwnerToken, Subscription};
use crate::rules::AttemptCounts;
use crate::sql::{Connection, SqlError};

/// An SQL condition: the database's clock was set back after type `t` was declared, and this is not yet recorded.
const IS_DECLARED_IN_FUTURE: &str = "t.name = c.name AND t.since > clock_timestamp() AND t.counts_after IS NULL";

/// An SQL condition: the owner needs the former types, because it has yet to notice a drop, to finish a backfill, to
/// check whether a new type has missed events, or to tell backfilled events from others.
const NEEDS_FORMER_TYPES: &str = r#"d.former_types @> '[{"noticed": null}]' OR EXISTS (
    SELECT FROM waljet.consumer_type
    WHERE name = d.name AND (backfill IS NOT NULL OR needs_check OR original_since IS NOT NULL))"#;

/// What workers have declared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Declaration {
    /// Which events the consumer receives. The former types are omitted unless the owner has pending work for them.
    pub subscription: Arc<Subscription>,
    /// The number of attempts after which an event becomes a dead letter, unless a worker specifies other retry rules.
    pub attempts: u32,
    /// What operators have paused.
    pub pauses: OperatorPauses,
    /// The id of the gap (a possible loss of events) at which the last owner has stopped.
    pub gap: Option<String>,
    /// The ordering keys whose backfilled events the owner has just moved to a separate key, or back. The separate key
    /// keeps them from blocking their aggregate while they have no handler.
    pub moved_keys: Vec<Arc<str>>,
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

/// What the owner of a consumer tells operators: its workers, their results, and the state of their handlers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerStatus {
    /// The workers that ask for events.
    pub workers: usize,
    /// The workers that have no task.
    pub idle_workers: usize,
    /// The tasks that have no reply yet.
    pub tasks: usize,
    /// The declared types for which no worker has a handler.
    pub unserved_types: Vec<String>,
    /// The events that were processed successfully since this process became the owner.
    pub succeeded: u64,
    /// The tasks that have failed since this process became the owner.
    pub failed: u64,
    /// The failure counters by event type. Beyond 200 types, further types are counted as `other`.
    pub failures: BTreeMap<String, Failures>,
    /// The counters of each running handler, under each of its types and patterns.
    pub results: BTreeMap<String, super::HandlerResults>,
    /// A histogram of the attempts that successful events have needed.
    pub attempts: AttemptCounts,
    /// The limits of the handlers, and why events wait.
    pub report: OwnerReport,
}

impl OwnerToken {
    /// Records that the owner is a dispatcher, before the owner reads the declaration. A command that changes the
    /// declaration, such as a pause, waits for a confirmation only if it finds this row.
    pub(crate) async fn register_dispatcher(self, tx: &mut dyn Connection) -> Result<(), SqlError> {
        let consumer = self.consumer;
        let statement =
            format!("INSERT INTO waljet.consumer_dispatch (consumer) VALUES ({consumer}) ON CONFLICT DO NOTHING");
        tx.rows(&statement, &[]).await.map(drop)
    }

    /// Prepares the query of [`OwnerToken::declaration`] on the owner's connection. A consumer that wants only some
    /// events of an aggregate runs the query constantly, and planning would be most of its cost.
    pub(crate) async fn prepare_declaration(self, db: &mut dyn Connection) -> Result<(), SqlError> {
        let Self { consumer, epoch } = self;
        let subscription = Subscription::expression(|_| true, NEEDS_FORMER_TYPES);
        let of_others = Subscription::OF_OTHERS;
        let statement = format!(
            "PREPARE declaration AS SELECT {subscription}, d.attempts,
                json_build_object(
                    'paused_types', d.paused_types, 'resumes', d.resumes, 'resumed_type', d.resumed_type)::text,
                coalesce(s.gap, ''), EXISTS (SELECT FROM waljet.consumer_type t WHERE {IS_DECLARED_IN_FUTURE})::text,
                CASE WHEN EXISTS (SELECT FROM waljet.consumer_type WHERE name = d.name AND needs_check)
                    THEN {of_others} ELSE '[]' END
            FROM waljet.consumer c JOIN waljet.consumer_declaration d USING (name)
                JOIN waljet.consumer_position p ON p.consumer = c.id
                LEFT JOIN waljet.consumer_dispatch s ON s.consumer = c.id
            WHERE c.id = {consumer} AND c.epoch = {epoch}"
        );
        db.rows(&statement, &[]).await.map(drop)
    }

    /// Reads what workers have declared. Returns `None` if the consumer was removed or rewound; the owner must then
    /// restart.
    pub(crate) async fn declaration(self, db: &mut dyn Connection) -> Result<Option<Declaration>, SqlError> {
        let consumer = self.consumer;
        let Some(row) = db.rows("EXECUTE declaration", &[]).await?.pop() else { return Ok(None) };
        // The columns are: the subscription, `attempts`, the pauses, the gap, `IS_DECLARED_IN_FUTURE`, and the types
        // of the other consumers.
        let was_clock_set_back: bool = row.get(4)?;
        if was_clock_set_back {
            // Make the type cover all events after the current position. This must be stored: once the clock reaches
            // the declared time again, nothing else shows that it was set back, and unread events would look too old.
            let statement = format!(
                "UPDATE waljet.consumer_type t SET counts_after = p.done_to
                FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
                WHERE c.id = {consumer} AND {IS_DECLARED_IN_FUTURE}"
            );
            db.rows(&statement, &[]).await?;
        }
        let own = Subscription::decode(row.text(0).unwrap_or_default()).map_err(SqlError::of)?;
        let of_others = serde_json::from_str(row.text(5).unwrap_or_default()).map_err(SqlError::of)?;
        let subscription = Arc::new(Subscription { of_others, ..own });
        let pauses = serde_json::from_str(&row.get::<String>(2)?).map_err(SqlError::of)?;
        let gap = Some(row.get::<String>(3)?).filter(|gap| !gap.is_empty());
        Ok(Some(Declaration { subscription, attempts: row.get(1)?, pauses, gap, moved_keys: Vec::new() }))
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
        // SKIP LOCKED: a worker that is declaring its types may have locked the declaration. That worker's first
        // request causes another report, which then ties the declaration.
        let statement = format!(
            "WITH tied AS (
                UPDATE waljet.consumer_declaration SET consumer = {consumer} WHERE name IN (
                    SELECT d.name FROM waljet.consumer_declaration d JOIN waljet.consumer c USING (name)
                    WHERE c.id = {consumer} AND d.consumer IS NULL FOR UPDATE OF d SKIP LOCKED))
            INSERT INTO waljet.consumer_dispatch (consumer, workers, unserved, gap, report)
            SELECT {consumer}, *
            FROM json_to_record($1::json) t(workers integer, unserved text[], gap text, report jsonb)
            ON CONFLICT (consumer) DO UPDATE
            SET workers = excluded.workers, unserved = excluded.unserved, gap = excluded.gap, report = excluded.report"
        );
        let report = OwnerReport { epoch: self.epoch, ..status.report.clone() };
        let row = json!({ "workers": status.workers, "unserved": status.unserved_types, "gap": gap, "report": report });
        tx.rows(&statement, &[row.to_string()]).await.map(drop)
    }
}

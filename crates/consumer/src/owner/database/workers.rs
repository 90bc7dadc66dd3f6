//! What the database knows about the workers of a consumer: what they have declared, and how many there are.

use std::collections::BTreeMap;

use serde_json::json;

use super::Owned;
use crate::dispatcher::{Failures, Report};
use crate::sql::{Connection, SqlError};

/// What workers have declared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Declaration {
    pub(crate) types: Vec<DeclaredType>,
    pub(crate) attempts: u32,
}

/// A type, or a pattern for types, that a worker has declared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeclaredType {
    pub(crate) pattern: String,
    /// It counts for events that were committed from then on, in microseconds since 2000; `None` for all.
    pub(crate) since: Option<i64>,
}

/// The workers of a consumer, for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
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
    /// The limits of the handlers, and why events wait.
    pub report: Report,
}

impl Owned {
    /// Reads what workers have declared. `None` if the consumer was removed.
    pub(crate) async fn declaration(self, db: &mut dyn Connection) -> Result<Option<Declaration>, SqlError> {
        let statement = format!(
            "SELECT d.attempts, coalesce(t.pattern, ''),
                coalesce((extract(epoch FROM t.since - '2000-01-01 00:00+00') * 1e6)::bigint::text, '')
            FROM waljet.consumer c JOIN waljet.consumer_declaration d USING (name)
                LEFT JOIN waljet.consumer_type t USING (name)
            WHERE c.id = {} ORDER BY t.pattern",
            self.consumer
        );
        let rows = db.rows(&statement, &[]).await?;
        let Some(first) = rows.first() else { return Ok(None) };
        let mut types = Vec::new();
        for row in &rows {
            types.push(DeclaredType { pattern: row.get(1)?, since: row.get(2).ok() });
        }
        types.retain(|declared| !declared.pattern.is_empty());
        Ok(Some(Declaration { types, attempts: first.get(0)? }))
    }

    /// Records what `waljet consumers` shows, and ties the declaration to the consumer, so that both are removed
    /// together.
    pub(crate) async fn report(
        self,
        tx: &mut dyn Connection,
        census: &Census,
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
        let row = json!({ "workers": census.workers, "unserved": census.unserved_types, "gap": gap });
        tx.rows(&statement, &[row.to_string()]).await.map(drop)
    }
}

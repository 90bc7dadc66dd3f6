//! Finds the stored events that came from backfills (deliveries of a type's earlier events), and *shelves* them: they
//! get a separate key, so that they do not block the other events of their aggregates while they have no handler.

use std::sync::Arc;

use waljet_event::patterns_overlap;

use super::list;
use super::ownership::OwnerToken;
use super::subscription::{Subscription, TypeState};
use super::type_range::TypeRange;
use crate::sql::{Connection, SqlError, base64, like_pattern};

/// **Stored data**: the suffix of a shelved row's key. All versions order rows by key, so the other events of the
/// aggregate do not wait for a shelved row. An aggregate's key never contains a control character.
pub const SHELVED: &str = "\tbackfill";

/// The maximum number of rows that one statement rekeys, because the heartbeat waits for the statement.
const ROWS_AT_ONCE: usize = 10_000;

/// The rows of `waljet.consumer_event` that a consumer has only because of the backfills of some types.
#[derive(Debug)]
pub struct BackfilledRows {
    /// The selected types that have had a backfill.
    pub types: Vec<String>,
    /// The selected types that overlap a backfilled type, each with the time of its declaration. A later event of such
    /// a type is not backfilled, so it keeps its place in the order.
    pub declared: Vec<(String, i64)>,
    /// The dropped types that overlap a backfilled type. An event that has waited under one of them is not backfilled
    /// either.
    pub former: Vec<TypeRange>,
    /// Other declared types that match some of the same events. Events of those types are excluded.
    pub except: Vec<String>,
}

impl BackfilledRows {
    /// Selects the backfilled rows of the declared `patterns`.
    pub fn of(subscription: &Subscription, patterns: &[String]) -> Self {
        let is_selected = |state: &TypeState| patterns.contains(&state.range.pattern);
        let types: Vec<_> = subscription
            .types
            .iter()
            .filter(|state| is_selected(state) && state.backfilled_until().is_some())
            .map(|state| state.range.pattern.clone())
            .collect();
        let (mut declared, mut except) = (Vec::new(), Vec::new());
        for state in &subscription.types {
            let pattern = &state.range.pattern;
            if types.iter().any(|backfilled| patterns_overlap(backfilled, pattern)) {
                match state.declared_at().filter(|_| is_selected(state)) {
                    Some(declared_at) => declared.push((pattern.clone(), declared_at)),
                    None => except.push(pattern.clone()),
                }
            }
        }
        let overlaps = |range: &&TypeRange| types.iter().any(|backfilled| patterns_overlap(backfilled, &range.pattern));
        let former = subscription.former_types.iter().filter(overlaps).cloned().collect();
        Self { types, declared, former, except }
    }

    /// Returns the SQL condition that matches the selected rows.
    ///
    /// A row counts as backfilled if its `published_at` equals its `stored_at`, because a backfill sets both to the
    /// current time. It also counts if its message was published while none of its types was declared.
    pub fn condition(&self) -> String {
        let has_type = |pattern| format!("event_type LIKE decode('{}', 'base64')", base64(like_pattern(pattern)));
        let mut has_backfilled_type = "false".to_owned();
        for pattern in &self.types {
            has_backfilled_type += &format!(" OR {}", has_type(pattern));
        }
        let mut was_declared = "false".to_owned();
        let time = |micros: i64| format!("timestamptz '2000-01-01 00:00+00' + {micros} * interval '1 us'");
        for (pattern, declared_at) in &self.declared {
            was_declared += &format!(" OR {} AND published_at >= {}", has_type(pattern), time(*declared_at));
        }
        for TypeRange { pattern, since, noticed, taken_back, .. } in &self.former {
            let from = since.map(|since| format!(" AND published_at >= {}", time(since))).unwrap_or_default();
            let until = noticed.map(|(at, _)| format!(" AND published_at <= {}", time(at))).unwrap_or_default();
            let is_kept = format!("coalesce(sequence, 0) <> ALL ('{{{}}}'::bigint[])", list(taken_back.iter()));
            was_declared += &format!(" OR {}{from}{until} AND {is_kept}", has_type(pattern));
        }
        let is_backfilled = format!("({has_backfilled_type}) AND (published_at = stored_at OR NOT ({was_declared}))");
        let others: Vec<_> = self.except.iter().map(|other| format!(" AND NOT {}", has_type(other))).collect();
        format!("(({is_backfilled}{}) IS TRUE)", others.concat())
    }
}

impl OwnerToken {
    /// Shelves `rows`, and restores the original keys of all other rows. Returns the old and the new keys of the
    /// changed rows. A row that a handler has claimed is not changed.
    pub(super) async fn shelve(
        self,
        tx: &mut dyn Connection,
        rows: &BackfilledRows,
    ) -> Result<Vec<Arc<str>>, SqlError> {
        let consumer = self.consumer;
        let is_selected = rows.condition();
        // `$1` is the suffix. The subquery locks the selected rows that lack the suffix, and the other rows that have
        // it. The UPDATE adds or removes the suffix, and the last line returns each key both with and without it.
        let statement = format!(
            "WITH moved AS (
                UPDATE waljet.consumer_event SET key = CASE WHEN {is_selected} THEN key || $1 ELSE replace(key, $1, '') END
                WHERE number = ANY (ARRAY(
                    SELECT number FROM waljet.consumer_event
                    WHERE consumer = {consumer} AND (strpos(key, $1) > 0) <> {is_selected}
                    LIMIT {ROWS_AT_ONCE} FOR UPDATE SKIP LOCKED))
                RETURNING replace(key, $1, '') AS own)
            SELECT DISTINCT unnest(ARRAY[own, own || $1]) FROM moved"
        );
        let keys = tx.rows(&statement, &[SHELVED.to_owned()]).await?;
        keys.iter().map(|row| row.get::<String>(0).map(Arc::from)).collect()
    }
}

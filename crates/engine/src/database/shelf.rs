//! Finds the waiting events that backfills have given, and takes them out of the way of their aggregates.

use std::sync::Arc;

use waljet_event::patterns_overlap;

use super::ownership::Owned;
use super::subscription::Subscription;
use crate::sql::{Connection, SqlError, base64, like_pattern};

/// **Stored data**: the end of the key of a shelved row. All programs order rows by their keys, so the other events of
/// its aggregate do not wait for it. The key of an aggregate has no control character.
pub const SHELVED: &str = "\tbackfill";

/// So many rows get another key in one statement, which holds back the heartbeat.
const ROWS_AT_ONCE: usize = 10_000;

/// The rows of `waljet.consumer_event` that a consumer has only because of the backfills of some types.
#[derive(Debug)]
pub struct BackfilledRows {
    /// These types, each with the time of its declaration.
    pub types: Vec<(String, i64)>,
    /// The other types that match some of the same events. Those events are not meant.
    pub except: Vec<String>,
}

impl BackfilledRows {
    /// Returns those of these declared patterns.
    pub fn of(subscription: &Subscription, patterns: &[String]) -> Self {
        let meant = subscription.types.iter().filter(|own| patterns.contains(&own.range.pattern));
        let types: Vec<_> =
            meant.filter_map(|own| Some((own.range.pattern.clone(), own.backfilled_until()?))).collect();
        let overlaps = |other: &&String| types.iter().any(|(own, _)| patterns_overlap(own, other));
        let except = subscription.patterns().filter(overlaps).filter(|other| !patterns.contains(other));
        Self { except: except.cloned().collect(), types }
    }

    /// Returns the SQL condition for such a row.
    ///
    /// A backfill stores its rows with two equal times. An earlier event that the consumer has read itself has the time
    /// of its message.
    pub fn condition(&self) -> String {
        let has_type = |pattern| format!("event_type LIKE decode('{}', 'base64')", base64(like_pattern(pattern)));
        let mut is_meant = "false".to_owned();
        for (pattern, declared_at) in &self.types {
            let declared_at = format!("timestamptz '2000-01-01 00:00+00' + {declared_at} * interval '1 us'");
            is_meant +=
                &format!(" OR {} AND (published_at = stored_at OR published_at < {declared_at})", has_type(pattern));
        }
        let others: Vec<_> = self.except.iter().map(|other| format!(" AND NOT {}", has_type(other))).collect();
        format!("((({is_meant}){}) IS TRUE)", others.concat())
    }
}

impl Owned {
    /// Shelves these rows, and gives all others their own keys back. Returns the old and the new keys of those that it
    /// has changed. A row that a handler has claimed stays as it is.
    pub(super) async fn shelve(
        self,
        tx: &mut dyn Connection,
        rows: &BackfilledRows,
    ) -> Result<Vec<Arc<str>>, SqlError> {
        let (consumer, is_meant) = (self.consumer, rows.condition());
        let statement = format!(
            "WITH moved AS (
                UPDATE waljet.consumer_event SET key = CASE WHEN {is_meant} THEN key || $1 ELSE replace(key, $1, '') END
                WHERE number = ANY (ARRAY(
                    SELECT number FROM waljet.consumer_event
                    WHERE consumer = {consumer} AND (strpos(key, $1) > 0) <> {is_meant}
                    LIMIT {ROWS_AT_ONCE} FOR UPDATE SKIP LOCKED))
                RETURNING replace(key, $1, '') AS own)
            SELECT DISTINCT unnest(ARRAY[own, own || $1]) FROM moved"
        );
        let keys = tx.rows(&statement, &[SHELVED.to_owned()]).await?;
        keys.iter().map(|row| row.get::<String>(0).map(Arc::from)).collect()
    }
}

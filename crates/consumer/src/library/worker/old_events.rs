//! Warns if a new consumer is about to process old events: a handler that sends mail would write to all past customers.
//!
//! A worker does not read the stream, so it estimates the number of old events from two figures in the database: the
//! rows of the outbox table, and the last stream sequence that the relay has recorded.

use serde_json::json;
use tokio::time::timeout;
use waljet_engine::sql::Row;

use super::declaration::Declarer;
use crate::library::claim::CLAIM_TIMEOUT;

/// At most this many outbox rows are counted, so that a large table does not delay the start.
const MAX_COUNTED_ROWS: u64 = 1_000_000;

/// Logs how many old events the handlers get, unless the database shows that there are none.
pub(super) async fn warn(declarer: &Declarer) {
    let patterns = &declarer.warned_types;
    let RowCounts { matching, total } = count_rows(declarer, patterns).await.unwrap_or_default();
    let amount = match count_stored(declarer).await {
        _ if matching > 0 => {
            format!("{} {matching} old events", if total < MAX_COUNTED_ROWS { "about" } else { "at least" })
        }
        // No row matches, but the stream has more events, such as those of deleted rows, and any of them could match.
        Some(stored) if stored > total => format!("up to {} old events", stored - total),
        // The size of the stream is unknown, and the table is empty, unreadable, or was counted only in part.
        None if total == 0 || total == MAX_COUNTED_ROWS => "all old events that the stream has".to_owned(),
        _ => return,
    };
    let hint = "with `.only_new()`, a new consumer gets only the events that follow; to get the old events without \
        this warning, call `.with_old_events()`; this consumer now keeps its start, until you remove it with \
        `waljet consumers remove`; to give a consumer another name, use `waljet consumers rename`";
    let types = patterns.join(", ");
    tracing::warn!(consumer = declarer.name, types, hint, "this consumer is new, so its handlers get {amount}");
}

#[derive(Default)]
struct RowCounts {
    /// The rows whose event type matches one of the handlers' patterns.
    matching: u64,
    total: u64,
}

/// Counts the first `MAX_COUNTED_ROWS` rows of the outbox. Returns `None` if the table cannot be read, or if the worker
/// has named a stream, which may be filled from another database.
async fn count_rows(declarer: &Declarer, patterns: &[String]) -> Option<RowCounts> {
    // A query that the role may not run would leave an error in the server's log.
    let may_read = "SELECT has_table_privilege(to_regclass('public.outbox'), 'SELECT')::text";
    if declarer.stream.is_some() || !query_first_row(declarer, may_read, &[]).await?.get::<bool>(0).ok()? {
        return None;
    }
    let statement = format!(
        "SELECT (count(*) FILTER (
                WHERE aggregate_type || '.' || event_type LIKE ANY (wanted) OR event_type LIKE ANY (wanted)))::text,
            count(*)::text
        FROM (SELECT aggregate_type, event_type FROM public.outbox LIMIT {MAX_COUNTED_ROWS}) sample,
            (SELECT ARRAY(SELECT json_array_elements_text($1::json))) patterns (wanted)"
    );
    let patterns: Vec<_> = patterns.iter().map(|pattern| waljet_engine::sql::like_pattern(pattern)).collect();
    let row = query_first_row(declarer, &statement, &[json!(patterns).to_string()]).await?;
    Some(RowCounts { matching: row.get(0).ok()?, total: row.get(1).ok()? })
}

/// Returns how many events the relay of this database has stored, if the worker's role may know that.
async fn count_stored(declarer: &Declarer) -> Option<u64> {
    // `stream_marks` has the last sequence of each stream that this database fills. An empty $1 selects any stream.
    // Without a match, the result is the empty text, which does not parse as a number and so becomes `None`.
    let statement = "SELECT coalesce(max((mark ->> 'sequence')::bigint)::text, '')
        FROM jsonb_array_elements(waljet.stream_marks()) mark WHERE $1 IN ('', mark ->> 'stream')";
    query_first_row(declarer, statement, &[declarer.stream.clone().unwrap_or_default()]).await?.get(0).ok()
}

/// Returns the first row of a query. A failure, as with an outbox that has other columns, only loses the estimate.
async fn query_first_row(declarer: &Declarer, statement: &str, parameters: &[String]) -> Option<Row> {
    timeout(CLAIM_TIMEOUT, declarer.transact(statement, parameters, "ROLLBACK")).await.ok()?.ok()
}

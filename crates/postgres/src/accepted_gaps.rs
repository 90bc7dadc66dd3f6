//! Reads and writes the notes that record accepted gaps. A *gap* is a situation in which events may be missing, and an
//! operator accepts it by choosing to continue without them, which *gives up* those events.
//!
//! There are two kinds of notes. A consumer's row in `waljet.consumer_declaration` lists its gaps in the
//! `accepted_gaps` array. Other tables have a `given_up` column, a JSON array whose notes also say when and how many
//! events were given up.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::options::ConnectOptions;
use crate::connect::row::text;
use crate::error::{PRIVILEGE, hint_own_tables};
use crate::options::TableName;
use crate::sql::quote_literal;

/// Returns (consumer name, gap) for each accepted gap, by consumer and then oldest first. Returns nothing if the table
/// does not exist or the role may not read it.
pub fn accepted_gaps(database: &ConnectOptions) -> BoxFuture<'_, Result<Vec<(String, String)>, Fault>> {
    Box::pin(async move {
        let context = "read the accepted gaps of consumers";
        let may_read = format!(
            "SELECT FROM pg_attribute WHERE attrelid = {} \
             AND attname IN ('name', 'accepted_gaps') AND has_column_privilege(attrelid, attnum, 'SELECT')",
            TableName::new("waljet", "consumer_declaration").oid()
        );
        // The role must be able to read both columns.
        if database.rows(context, &may_read).await?.len() < 2 {
            return Ok(Vec::new());
        }
        let sql = "SELECT d.name, g.gap \
            FROM waljet.consumer_declaration d, unnest(d.accepted_gaps) WITH ORDINALITY g (gap, place) \
            ORDER BY d.name, g.place";
        let rows = database.rows(context, sql).await?;
        Ok(rows.iter().map(|row| (text(row, "name").to_owned(), text(row, "gap").to_owned())).collect())
    })
}

/// Returns the SQL assignment that appends a note about an accepted gap to the JSON array in a column `given_up`. The
/// array keeps its last ten notes. `events` is the number of missing events, if known. `since` is an SQL expression for
/// the last time at which no event was missing, which may be NULL.
#[must_use]
pub fn add_given_up(gap: &str, events: Option<u64>, since: &str) -> String {
    let (first, now) = period_since(since);
    // `- -10` removes the tenth element from the end, if there is one. `rows` is the time range of the affected rows.
    format!(
        "given_up = (given_up - -10) || jsonb_build_object('gave_up', {}, 'at', {now}, 'events', {}::bigint, \
         'rows', CASE WHEN {first} IS NOT NULL THEN jsonb_build_array({first}, {now}) END)",
        quote_literal(gap),
        events.map_or_else(|| "NULL".to_owned(), |events| events.to_string()),
    )
}

/// Like [`add_given_up`], for a period whose events were read from the table. A repeated attempt replaces its note.
pub(crate) fn add_unread(since: &str) -> String {
    let (first, now) = period_since(since);
    format!(
        "given_up = (given_up - CASE WHEN given_up #> '{{-1,unread,0}}' = to_jsonb({first}) THEN -1 ELSE -10 END) \
         || jsonb_build_object('unread', jsonb_build_array({first}, {now}))"
    )
}

/// Returns SQL for the times of the rows that were committed between `since` and now, in microseconds.
fn period_since(since: &str) -> (String, String) {
    let micros = |time: &str| format!("(extract(epoch FROM {time}) * 1000000)::bigint");
    // A row's timestamp precedes its commit, so the range of affected rows starts a minute earlier.
    (micros(&format!("({since}) - interval '1 minute'")), micros("now()"))
}

/// Returns the notes of [`add_given_up`] in a table of schema `waljet`, the oldest first. There are none if the table
/// does not exist. The role needs a privilege only if the table has had rows.
pub fn notes_of_given_up<'a>(
    database: &'a ConnectOptions,
    table: &'a str,
) -> BoxFuture<'a, Result<Vec<String>, Fault>> {
    Box::pin(async move {
        let (context, table) = ("read which events were given up", TableName::new("waljet", table));
        // Skip a table that has never had rows, so that a role needs no privilege on it. The role is for the hint.
        let role_if_used = format!("SELECT current_user AS role WHERE pg_relation_size({}) > 0", table.oid());
        let Some(role_row) = database.rows(context, &role_if_used).await?.pop() else { return Ok(Vec::new()) };
        let sql = format!("SELECT jsonb_array_elements(given_up) AS note FROM {}", table.quoted());
        match database.rows(context, &sql).await {
            Err(fault) if fault.code == PRIVILEGE => {
                Err(hint_own_tables(fault, "SELECT", &table.to_string(), text(&role_row, "role")))
            }
            rows => Ok(rows?.iter().map(|row| text(row, "note").to_owned()).collect()),
        }
    })
}

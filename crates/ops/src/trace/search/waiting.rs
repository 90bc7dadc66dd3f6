//! Finds, for `waljet trace`, the events of an aggregate that wait in the tables of consumers or webhook targets.
//!
//! These tables keep an unfinished event even after the stream has expired its message, so they may have the only trace
//! of it. In both tables, the `key` column identifies the aggregate, such as `order/42`, and the `head` column has the
//! message's subject and headers.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::join_all;
use tokio::time::timeout;
use waljet_config::Config;
use waljet_event::pasted;
use waljet_fault::{Fault, Hint, hint};
use waljet_postgres::sql::quote_literal;
use waljet_postgres::{ConnectOptions, RowNames, SqlSession};
use waljet_stream::{Event, EventKey, StoredHead};

use crate::consumers::Consumers;
use crate::consumers::reader::database_name;
use crate::problem::explain_read_failure;
use crate::trace::finding::event_of;

/// The timeout for one database. The stream is searched concurrently.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The waiting events found in all databases.
#[derive(Default)]
pub(super) struct WaitingEvents {
    /// The events with their sequences, oldest first. An event appears once for each table in which it waits.
    pub(super) events: Vec<(u64, Event)>,
    pub(super) warnings: Vec<Hint>,
}

/// Reads the oldest `limit` events from each table. The key match is approximate, so the caller checks the headers.
pub(super) async fn search(config: &Config, aggregate: &str, limit: usize) -> WaitingEvents {
    let databases = Consumers::new(config, None).databases;
    let key_condition = key_condition(aggregate);
    let stream = quote_literal(&config.relay.stream.stream);
    let consumer_condition =
        format!("{key_condition} AND consumer IN (SELECT id FROM waljet.consumer WHERE stream = {stream})");
    let target_condition = format!("{key_condition} AND head <> '' AND state <> 'discarded'");
    let mut tables = vec![(&config.relay.source.connect, "target_event", &target_condition)];
    tables.extend(databases.iter().map(|database| (database, "consumer_event", &consumer_condition)));
    let mut searches = Vec::new();
    for (database, table, condition) in &tables {
        searches.push(timeout(QUERY_TIMEOUT, Box::pin(read(database, table, condition, limit))));
    }
    let responses = join_all(searches).await;
    let mut waiting = WaitingEvents::default();
    for ((database, table, _), response) in tables.iter().zip(responses) {
        let why = match response {
            Ok(Ok(events)) => {
                waiting.events.extend(events);
                continue;
            }
            Ok(Err(fault)) => explain_read_failure(&fault),
            Err(_) => format!("no response within {} s", QUERY_TIMEOUT.as_secs()).into(),
        };
        let table_name = format!("waljet.{table} in {}", database_name(database));
        waiting.warnings.push(hint!("{table_name} could not be searched for expired events: {}", why));
    }
    waiting.events.sort_by_key(|(sequence, _)| *sequence);
    waiting
}

/// Returns the SQL condition for an aggregate as the user has typed it. Only the key before a tab is compared, because
/// rows that were taken out of their aggregate's order have a suffix.
fn key_condition(aggregate: &str) -> String {
    let key = "split_part(key, chr(9), 1)";
    let mut conditions = Vec::new();
    // The text may be `TYPE/ID` or just an id, and the stored id may be in lowercase or uppercase. Try each reading.
    for (kind, id) in pasted::interpretations(aggregate) {
        for id in pasted::spellings(id) {
            let names =
                RowNames { aggregate_type: kind.map(str::to_owned), aggregate_id: Some(id), ..RowNames::default() };
            let EventKey { full, without_type } = EventKey::of(&event_of("", &names));
            conditions.push(match without_type {
                // With a type, match `order/42`, and also `/42`, the key of a message that states no type.
                Some(short) => format!("{key} IN ({}, {})", quote_literal(&full), quote_literal(&short)),
                // Without a type, match any key that ends in `/42`.
                None => format!("right({key}, {}) = {}", full.len(), quote_literal(&full)),
            });
        }
    }
    format!("({})", conditions.join(" OR "))
}

/// Reads the matching events of one table. A table that does not exist counts as empty.
async fn read(
    database: &ConnectOptions,
    table: &str,
    condition: &str,
    limit: usize,
) -> Result<Vec<(u64, Event)>, Fault> {
    let session = SqlSession::read_only(database).await?;
    let context = "look for the waiting events";
    let exists = format!("SELECT 1 FROM pg_tables WHERE schemaname = 'waljet' AND tablename = '{table}'");
    if session.first_column(context, &exists).await?.is_empty() {
        return Ok(Vec::new());
    }
    // An event has one row for each consumer or target that it waits for. The subquery picks one row of each of the
    // oldest `limit` events, and the outer query returns that row as the text "SEQUENCE BASE64_HEAD". An event from an
    // earlier incarnation of the stream has no sequence. It gets 0, and so counts as expired.
    let query = format!(
        "SELECT coalesce(sequence, 0) || ' ' || encode(head, 'base64') FROM waljet.{table} WHERE number = ANY (ARRAY(
            SELECT min(number) FROM waljet.{table} WHERE {condition}
            GROUP BY sequence, event_id ORDER BY sequence NULLS FIRST, 1 LIMIT {limit})) ORDER BY number"
    );
    Ok(session.first_column(context, &query).await?.iter().filter_map(|row| parsed(row)).collect())
}

/// Parses one result of the query in [`read`]. PostgreSQL breaks its base64 output into lines.
fn parsed(row: &str) -> Option<(u64, Event)> {
    let (sequence, head) = row.split_once(' ')?;
    let head = StoredHead::parse(&BASE64_STANDARD.decode(head.replace('\n', "")).ok()?).ok()?;
    Some((sequence.parse().ok()?, head.with_payload("")))
}

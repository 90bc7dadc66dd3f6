//! The events of an aggregate that wait for consumers and targets, which keep them for longer than the stream does.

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
use crate::consumers::reading::database_name;
use crate::problem::why_unread;
use crate::trace::finding::event_of;

/// How long a database may take. The stream is searched meanwhile.
const LIMIT: Duration = Duration::from_secs(3);

/// What the databases have.
#[derive(Default)]
pub(super) struct Waiting {
    /// The events with their sequences, the oldest first. One that waits for several readers comes several times.
    pub(super) events: Vec<(u64, Event)>,
    pub(super) warnings: Vec<Hint>,
}

/// Reads the oldest `most` events from each table. A key says less than the headers, so the caller checks those.
pub(super) async fn search(config: &Config, aggregate: &str, most: usize) -> Waiting {
    let (databases, has_key) = (Consumers::new(config, None).databases, has_key(aggregate));
    let stream = quote_literal(&config.relay.stream.stream);
    let of_consumers = format!("{has_key} AND consumer IN (SELECT id FROM waljet.consumer WHERE stream = {stream})");
    let of_targets = format!("{has_key} AND head <> '' AND state <> 'discarded'");
    let mut tables = vec![(&config.relay.source.connect, "target_event", &of_targets)];
    tables.extend(databases.iter().map(|database| (database, "consumer_event", &of_consumers)));
    let mut searches = Vec::new();
    for (database, table, condition) in &tables {
        searches.push(timeout(LIMIT, Box::pin(read(database, table, condition, most))));
    }
    let (answers, mut waiting) = (join_all(searches).await, Waiting::default());
    for ((database, table, _), answer) in tables.iter().zip(answers) {
        let why = match answer {
            Ok(Ok(events)) => {
                waiting.events.extend(events);
                continue;
            }
            Ok(Err(fault)) => why_unread(&fault),
            Err(_) => format!("no answer within {} s", LIMIT.as_secs()).into(),
        };
        let place = format!("waljet.{table} in {}", database_name(database));
        waiting.warnings.push(hint!("{place} could not be searched for expired events: {}", why));
    }
    waiting.events.sort_by_key(|(sequence, _)| *sequence);
    waiting
}

/// Returns the condition for the rows of a pasted aggregate. Passed and shelved rows have more after a tab in their keys.
fn has_key(aggregate: &str) -> String {
    let (key, mut conditions) = ("split_part(key, chr(9), 1)", Vec::new());
    for (kind, id) in pasted::readings(aggregate) {
        for id in pasted::spellings(id) {
            let names =
                RowNames { aggregate_type: kind.map(str::to_owned), aggregate_id: Some(id), ..RowNames::default() };
            let EventKey { full, without_type } = EventKey::of(&event_of("", &names));
            conditions.push(match without_type {
                Some(short) => format!("{key} IN ({}, {})", quote_literal(&full), quote_literal(&short)),
                None => format!("right({key}, {}) = {}", full.len(), quote_literal(&full)),
            });
        }
    }
    format!("({})", conditions.join(" OR "))
}

/// A table that does not exist counts as empty.
async fn read(
    database: &ConnectOptions,
    table: &str,
    condition: &str,
    most: usize,
) -> Result<Vec<(u64, Event)>, Fault> {
    let (session, context) = (SqlSession::read_only(database).await?, "look for the waiting events");
    let exists = format!("SELECT 1 FROM pg_tables WHERE schemaname = 'waljet' AND tablename = '{table}'");
    if session.first_column(context, &exists).await?.is_empty() {
        return Ok(Vec::new());
    }
    // A row has no sequence if it is from before the present stream.
    let query = format!(
        "SELECT coalesce(sequence, 0) || ' ' || encode(head, 'base64') FROM waljet.{table} WHERE number = ANY (ARRAY(
            SELECT min(number) FROM waljet.{table} WHERE {condition}
            GROUP BY sequence, event_id ORDER BY sequence NULLS FIRST, 1 LIMIT {most})) ORDER BY number"
    );
    Ok(session.first_column(context, &query).await?.iter().filter_map(|row| parsed(row)).collect())
}

fn parsed(row: &str) -> Option<(u64, Event)> {
    let (sequence, head) = row.split_once(' ')?;
    let head = StoredHead::parse(&BASE64_STANDARD.decode(head.replace('\n', "")).ok()?).ok()?;
    Some((sequence.parse().ok()?, head.with_payload("")))
}

//! The queries behind `waljet consumers skip`, which discards the unprocessed events of a type.
//!
//! A consumer's *declaration* is its row in `waljet.consumer_declaration`. The row's `accepted_gaps` array lists the
//! ids of the gaps (possible losses of events) that an operator has accepted. Skips are stored in the same array, as
//! JSON. A search for a gap's id never matches such an entry.
//!
//! The command takes three steps:
//!
//! 1. It writes the skip, and waits until the running dispatcher applies it to the events in the stream.
//! 2. It discards the events that already wait in the database, page by page.
//! 3. It writes the skip again, now marked as *finished*.

use waljet_engine::database::Skip;
use waljet_fault::Fault;
use waljet_schema::journal;
use waljet_schema::waiting::{IS_BLOCKED, KEPT_WHEN_DISCARDED};
use waljet_stream::{Event, JournalEnd, StoredHead};

use super::{ConsumerRow, ConsumerTables};

/// How many rows are read at once. Each has up to 64 KB of headers.
const PAGE: usize = 500;

/// Begins a `CASE` that tests whether `entry`, an element of `accepted_gaps`, is a [`Skip`]. The other entries are not
/// JSON, and only a `CASE` guarantees that PostgreSQL does not try to cast them.
const IF_SKIP: &str = r#"CASE WHEN entry LIKE '{%"skip_id":%' THEN"#;

/// Selects waiting events by their sequence and their metadata.
type EventFilter<'a> = &'a (dyn Fn(u64, &Event) -> bool + Sync);

/// Returns an SQL expression for `accepted_gaps` without the skips that are no longer needed: those that are finished,
/// and whose last sequence (`to`) a consumer at this position has reached.
pub(super) fn without_passed_skips(position: u64) -> String {
    format!(
        "ARRAY(SELECT entry FROM unnest(accepted_gaps) entry
            WHERE {IF_SKIP} (entry::json ->> 'to')::bigint > {position} OR entry::json ->> 'is_finished' = 'false'
                ELSE true END)"
    )
}

impl ConsumerTables {
    /// Adds a skip to the declaration, or replaces it there.
    pub async fn write_skip(&self, consumer: &ConsumerRow, skip: &Skip) -> Result<(), Fault> {
        // A backfill delivers the events from before the consumer declared their type, so it must leave out the skipped
        // events too. This is recorded only when the skip is first written.
        if !skip.is_finished {
            self.skip_in_backfills(consumer, skip).await?;
        }
        // Keep all entries except the skips that were passed and an earlier version of this skip, and append this skip.
        let sql = format!(
            "UPDATE waljet.consumer_declaration SET accepted_gaps = ARRAY(SELECT entry FROM unnest({}) entry
                WHERE {IF_SKIP} (entry::json ->> 'skip_id')::bigint <> $2 ELSE true END) || $3::text
            WHERE name = $1",
            without_passed_skips(consumer.position)
        );
        let entry = serde_json::json!(skip).to_string();
        self.query("record the skip", &sql, &[&consumer.name, &skip.skip_id, &entry], |_| Ok(())).await.map(drop)
    }

    /// Reads the end of a stream's journal (the relay's index of published events), if this database has one that the
    /// role may read.
    pub async fn journal_end(&self, stream: &str) -> Result<Option<JournalEnd>, Fault> {
        let context = "read the end of the journal";
        if self.query(context, journal::IS_READABLE, &[], |_| Ok(())).await?.is_empty() {
            return Ok(None);
        }
        let rows: Vec<String> = self.query(context, &journal::end_of("$1"), &[&stream], |row| row.try_get(0)).await?;
        Ok(rows.first().and_then(|row| serde_json::from_str(row).ok()))
    }

    /// Returns the given sequences that the consumer has neither processed nor moved into the database.
    pub async fn unfinished(&self, consumer: &ConsumerRow, sequences: &[u64]) -> Result<Vec<u64>, Fault> {
        let sequences: Vec<_> = sequences.iter().map(|sequence| sequence.cast_signed()).collect();
        let sql = "SELECT wanted FROM unnest($2::bigint[]) wanted
            WHERE wanted > (SELECT done_to FROM waljet.consumer_position WHERE consumer = $1)
                AND NOT EXISTS (SELECT FROM waljet.consumer_done WHERE consumer = $1 AND sequence = wanted)";
        let read = |row: &tokio_postgres::Row| row.try_get(0).map(i64::cast_unsigned);
        self.query("count the events", sql, &[&consumer.id, &sequences], read).await
    }

    /// Counts the matching events that wait in the database, excluding dead letters.
    pub async fn count_waiting(&self, consumer: &ConsumerRow, matches: EventFilter<'_>) -> Result<u64, Fault> {
        let (mut count, mut after) = (0, Some(0));
        while let Some(number) = after {
            let RowPage { rows, next } = self.page(consumer, matches, number).await?;
            count += rows.len() as u64;
            after = next;
        }
        Ok(count)
    }

    /// Discards the waiting events that a skip covers, except those that a handler has locked. Returns their number.
    ///
    /// The next event of each affected aggregate gets a `due` time, because a dispatcher looks only for rows with one.
    pub async fn discard_skipped(&self, consumer: &ConsumerRow, skip: &Skip) -> Result<u64, Fault> {
        // `$2` has the row numbers of one page. `gone` deletes those rows, `woken` makes the first remaining row of
        // each key due, and the INSERT records the deleted events as discarded, without their payloads.
        //
        // `key BETWEEN gone.key AND gone.key` means `key = gone.key`. With `=`, the planner could drop `key` from the
        // ORDER BY, use the index on `number`, and scan the rows of all keys.
        let sql = format!(
            "WITH gone AS (
                DELETE FROM waljet.consumer_event WHERE number = ANY (ARRAY(SELECT number FROM waljet.consumer_event
                    WHERE number = ANY ($2) AND NOT dead FOR UPDATE SKIP LOCKED))
                RETURNING *),
            woken AS (
                UPDATE waljet.consumer_event SET due = clock_timestamp() WHERE NOT {IS_BLOCKED} AND due IS NULL
                    AND number = ANY (ARRAY(
                        SELECT (SELECT number FROM waljet.consumer_event WHERE consumer = $1
                            AND key BETWEEN gone.key AND gone.key AND number <> ALL ($2) ORDER BY key, number LIMIT 1)
                        FROM gone)))
            INSERT INTO waljet.consumer_discarded ({KEPT_WHEN_DISCARDED}, payload, history, changed_at)
            SELECT {KEPT_WHEN_DISCARDED}, '', history || $3, now() FROM gone RETURNING 1"
        );
        let (mut count, mut after) = (0, Some(0));
        while let Some(number) = after {
            let RowPage { rows: numbers, next } =
                self.page(consumer, &|sequence, event| skip.includes_event(sequence, event), number).await?;
            let history = skip.history.as_bytes();
            let gone = self.query("skip the events", &sql, &[&consumer.id, &numbers, &history], |_| Ok(())).await?;
            count += gone.len() as u64;
            after = next;
        }
        Ok(count)
    }

    /// Reads the page of rows that follows the row number `after`. It is filtered here rather than in SQL, because only
    /// the `head` column has a row's tenant, and in rows from before release 0.3.0 also its type.
    async fn page(&self, consumer: &ConsumerRow, matches: EventFilter<'_>, after: i64) -> Result<RowPage, Fault> {
        // A page has the rows of all consumers. `head` is NULL for other consumers' rows and for dead letters, so that
        // those never match.
        let sql = format!(
            "SELECT number, coalesce(sequence, 0), CASE WHEN consumer = $1 AND NOT dead THEN head END
            FROM waljet.consumer_event WHERE number > $2 ORDER BY number LIMIT {PAGE}"
        );
        let read = |row: &tokio_postgres::Row| {
            let sequence = row.try_get::<_, i64>(1)?.cast_unsigned();
            let head = row.try_get::<_, Option<&[u8]>>(2)?.and_then(|head| StoredHead::parse(head).ok());
            let event = head.map(|head| head.with_payload(Vec::new()));
            let number = row.try_get::<_, i64>(0)?;
            let is_match = event.is_some_and(|event| matches(sequence, &event));
            Ok((number, is_match))
        };
        let rows = self.query("read the waiting events", &sql, &[&consumer.id, &after], read).await?;
        let next = rows.get(PAGE - 1).map(|(number, _)| *number);
        let rows = rows.into_iter().filter_map(|(number, is_match)| is_match.then_some(number)).collect();
        Ok(RowPage { rows, next })
    }
}

/// The matching rows of one page.
struct RowPage {
    /// The numbers of the matching rows.
    rows: Vec<i64>,
    /// The number after which the next page begins, if there may be one.
    next: Option<i64>,
}

//! Counts a consumer's unfinished events in the database by type, as one input to the backlog of each handler.

use tokio_postgres::Row;
use waljet_fault::Fault;

use super::{ConsumerRow, ConsumerTables};

/// The maximum number of rows counted per consumer. No index covers the type, and there can be a million rows.
const MAX_ROWS: u64 = 100_000;

/// The unfinished events of one consumer at one moment.
#[derive(Clone, Debug, Default)]
pub struct Unfinished {
    /// All messages up to this sequence are processed, or wait in the database.
    pub position: u64,
    /// The later sequences that are also processed or stored in the database, in ascending order.
    pub finished: Vec<u64>,
    /// How many events of each type wait in the database. The type is empty for rows from before release 0.3.0.
    pub stored: Vec<(String, u64)>,
}

impl Unfinished {
    /// Returns whether all rows are counted.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.stored.iter().map(|(_, events)| events).sum::<u64>() < MAX_ROWS
    }
}

impl ConsumerTables {
    /// Reads these consumers with one statement, and returns each with its name.
    pub async fn unfinished_by_type(&self, consumers: &[&ConsumerRow]) -> Result<Vec<(String, Unfinished)>, Fault> {
        let ids: Vec<_> = consumers.iter().map(|row| row.id).collect();
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        // For each consumer, `waiting` takes at most `MAX_ROWS` events, `counted` groups them by type, and `stored`
        // turns the groups into two parallel arrays: the types, and the number of events of each.
        let sql = format!(
            "SELECT c.name, p.done_to, coalesce(stored.types, '{{}}') AS types, coalesce(stored.events, '{{}}') AS events,
                ARRAY(SELECT sequence FROM waljet.consumer_done d
                    WHERE d.consumer = c.id AND sequence > p.done_to ORDER BY sequence) AS finished
            FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id, LATERAL (
                SELECT array_agg(coalesce(event_type, '')) AS types, array_agg(events) AS events FROM (
                    SELECT event_type, count(*) AS events FROM (
                        SELECT event_type FROM waljet.consumer_event e WHERE e.consumer = c.id AND NOT dead
                        LIMIT {MAX_ROWS}) waiting
                    GROUP BY event_type) counted) stored
            WHERE c.id = ANY ($1)"
        );
        self.query("count the waiting events", &sql, &[&ids], unfinished).await
    }
}

fn unfinished(row: &Row) -> Result<(String, Unfinished), tokio_postgres::Error> {
    let numbers = |column| row.try_get::<_, Vec<i64>>(column).map(|all| all.into_iter().map(i64::cast_unsigned));
    let types =
        row.try_get::<_, Vec<&[u8]>>("types")?.into_iter().map(|name| String::from_utf8_lossy(name).into_owned());
    let found = Unfinished {
        position: row.try_get::<_, i64>("done_to")?.cast_unsigned(),
        finished: numbers("finished")?.collect(),
        stored: types.zip(numbers("events")?).collect(),
    };
    Ok((row.try_get("name")?, found))
}

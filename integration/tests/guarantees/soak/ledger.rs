//! The committed events, in a table that cleanup does not touch. It goes back with the database, as the outbox does.

use std::collections::{HashMap, HashSet};
use std::fmt;

use anyhow::{Result, ensure};
use waljet_testbed::connect;

/// Transactions of one aggregate wait for each other before they insert, so `n` is their order.
const CREATE: &str = "
    CREATE TABLE ledger (n bigserial, id text PRIMARY KEY, aggregate text, excused boolean DEFAULT false);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO ledger (id, aggregate) VALUES (NEW.id, NEW.aggregate_type || '/' || NEW.aggregate_id);
        RETURN NULL;
    END $$;
    CREATE TRIGGER note AFTER INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION note()";

const DELETED: &str = "NOT EXISTS (SELECT FROM outbox WHERE outbox.id = ledger.id::uuid)";

pub(super) struct Ledger {
    url: String,
}

impl Ledger {
    pub(super) async fn create(url: String) -> Result<Self> {
        connect(&url).await?.batch_execute(CREATE).await?;
        Ok(Self { url })
    }

    /// Notes that the relay has reported lost messages. Events whose rows were deleted until then cannot come back.
    pub(super) async fn excuse_deleted_rows(&self) -> Result<()> {
        let sql = format!("UPDATE ledger SET excused = true WHERE {DELETED}");
        Ok(connect(&self.url).await?.batch_execute(&sql).await?)
    }

    pub(super) async fn deleted_rows(&self) -> Result<usize> {
        Ok(connect(&self.url).await?.query(&format!("SELECT FROM ledger WHERE {DELETED}"), &[]).await?.len())
    }

    pub(super) async fn read(&self) -> Result<Committed> {
        let rows = connect(&self.url).await?.query("SELECT id, n, aggregate, excused FROM ledger", &[]).await?;
        let events =
            rows.iter().map(|row| (row.get(0), Entry { n: row.get(1), aggregate: row.get(2), excused: row.get(3) }));
        Ok(Committed(events.collect()))
    }
}

struct Entry {
    n: i64,
    aggregate: String,
    excused: bool,
}

/// The ledger at one moment, by event id.
pub(super) struct Committed(HashMap<String, Entry>);

impl Committed {
    /// Returns the events that a place lacks. Fails if it has one twice, or before an earlier one of its aggregate.
    ///
    /// Other ids are ignored: they are of later events, or of those that a restored database has forgotten.
    pub(super) fn missing(&self, place: &str, found: &[String]) -> Result<Vec<String>> {
        let (mut seen, mut last) = (HashSet::new(), HashMap::new());
        for (id, Entry { n, aggregate, .. }) in found.iter().filter_map(|id| self.0.get_key_value(id)) {
            let differ = "the committed and the stored events differ";
            ensure!(seen.insert(id), "{differ}: {place}: event {n} of {aggregate} ({id}) is there twice");
            let before = last.insert(aggregate, *n).unwrap_or(0);
            ensure!(before < *n, "{differ}: {place}: event {n} of {aggregate} ({id}) comes after event {before}");
        }
        let missing = self.0.iter().filter(|(id, entry)| !entry.excused && !seen.contains(id));
        Ok(missing.map(|(id, entry)| format!("{place}: event {} of {} ({id})", entry.n, entry.aggregate)).collect())
    }
}

impl fmt::Display for Committed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let excused = self.0.values().filter(|entry| entry.excused).count();
        write!(f, "{} events, of which {excused} had no row when the stream lost messages", self.0.len())
    }
}

#[test]
fn lost_repeated_and_reordered_events_are_noticed() {
    let entry = |n: i64| (n.to_string(), Entry { n, aggregate: "a".to_owned(), excused: n == 1 });
    let committed = Committed((1..=3).map(entry).collect());
    let missing = |ids: &str| {
        let found: Vec<String> = ids.split(' ').map(str::to_owned).collect();
        committed.missing("stream", &found).map(|missing| missing.len()).ok()
    };
    assert_eq!(["1 2 3 9", "2 3", "1 3", "1 2 2 3", "1 3 2"].map(missing), [Some(0), Some(0), Some(1), None, None]);
}

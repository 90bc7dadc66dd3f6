//! What `waljet consumers backfill` reads and changes.

use serde_json::json;
use waljet_engine::database::{Backfill, Coverage, Skip, TypeRange};
use waljet_fault::Fault;

use super::ConsumerTables;
use crate::error::TABLES;

impl ConsumerTables {
    /// Reads which events the types of a consumer cover. `None` if the tables are too old to know that.
    pub async fn coverage(&self, name: &str) -> Result<Option<Coverage>, Fault> {
        if !self.has_coverage().await? {
            return Ok(None);
        }
        let sql = format!("SELECT {} FROM waljet.consumer_declaration d WHERE name = $1", Coverage::JSON);
        let rows: Vec<String> = self.query("read the former types", &sql, &[&name], |row| row.try_get(0)).await?;
        let coverage = rows.first().map(|json| serde_json::from_str(json)).transpose();
        coverage.map_err(|cause| Fault::new(TABLES, "waljet.consumer_type has a row that cannot be read").cause(cause))
    }

    /// Asks the dispatcher for backfills, each with the declared pattern that includes its type. A narrower type is
    /// declared beside that pattern. Returns the number of new requests: a type can have only one.
    pub async fn request_backfills(&self, name: &str, requests: &[(&str, Backfill)]) -> Result<usize, Fault> {
        let sql = "
            INSERT INTO waljet.consumer_type AS t (name, pattern, since, counts_after, oldest_transaction, backfill)
            SELECT name, request -> 1 ->> 'pattern', since, counts_after, oldest_transaction, request -> 1
            FROM waljet.consumer_type, jsonb_array_elements($2::text::jsonb) request
            WHERE name = $1 AND pattern = request ->> 0
            ON CONFLICT (name, pattern) DO UPDATE SET backfill = excluded.backfill, needs_check = false, skipped = NULL
            WHERE t.backfill IS NULL RETURNING 1";
        Ok(self.query("request the backfill", sql, &[&name, &json!(requests).to_string()], |_| Ok(())).await?.len())
    }

    /// Keeps the unfinished backfills from giving the events of a skip.
    pub(super) async fn skip_in_backfills(&self, name: &str, skip: &Skip) -> Result<(), Fault> {
        if !self.has_coverage().await? {
            return Ok(());
        }
        let sql = "UPDATE waljet.consumer_type
            SET backfill = jsonb_set(backfill, '{except}', coalesce(backfill -> 'except', '[]') || $2::text::jsonb)
            WHERE name = $1 AND backfill IS NOT NULL";
        let range = json!(TypeRange { tenant: skip.tenant.clone(), ..TypeRange::new(&skip.pattern, None) });
        self.query("note the skip", sql, &[&name, &range.to_string()], |_| Ok(())).await.map(drop)
    }

    async fn has_coverage(&self) -> Result<bool, Fault> {
        let sql = format!("SELECT WHERE {}", Coverage::EXISTS);
        Ok(!self.query("read the version of the tables", &sql, &[], |_| Ok(())).await?.is_empty())
    }
}

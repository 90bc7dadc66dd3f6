//! What workers have declared, and what their dispatcher knows about them.

use tokio_postgres::Row;
use waljet_fault::Fault;
use waljet_schema::CONSUMER_LEASE;

use super::{ConsumerTables, IS_OWNED};

/// False before the version for workers, and for a role that only has the grants for consumers of the crate.
const IS_READABLE: &str = "
    SELECT count(*) = 3 FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE nspname = 'waljet' AND relname IN ('consumer_declaration', 'consumer_type', 'consumer_dispatch')
        AND has_table_privilege(c.oid, 'SELECT')";

/// A consumer of workers, as its database knows it.
#[derive(Clone, Debug)]
pub struct DeclarationRow {
    /// Its name.
    pub name: String,
    /// The types and patterns that it gets.
    pub types: Vec<String>,
    /// What its dispatcher sees, if it has one now.
    pub crew: Option<Crew>,
    /// Whether a worker has declared it in the last seconds. Workers repeat that while no dispatcher answers.
    pub is_just_declared: bool,
    /// The id of the gap at which a dispatcher has stopped, unless it is accepted.
    pub gap: Option<String>,
}

/// The workers that a dispatcher sees.
#[derive(Clone, Debug)]
pub struct Crew {
    /// How many there are.
    pub workers: u32,
    /// The declared types for which none has a handler.
    pub unserved_types: Vec<String>,
}

impl DeclarationRow {
    /// Returns whether workers ask for events.
    #[must_use]
    pub fn has_workers(&self) -> bool {
        self.crew.as_ref().map_or(self.is_just_declared, |crew| crew.workers > 0)
    }
}

impl ConsumerTables {
    /// Reads all declarations. There are none if the tables do not exist, or the role may not read them.
    pub async fn declarations(&self) -> Result<Vec<DeclarationRow>, Fault> {
        let context = "read the declarations of workers";
        if self.query(context, IS_READABLE, &[], |row| row.try_get::<_, bool>(0)).await? != [true] {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT d.name, ARRAY(SELECT pattern FROM waljet.consumer_type t WHERE t.name = d.name ORDER BY 1) AS types,
                CASE WHEN {IS_OWNED} AND s.gap IS NULL THEN s.workers END AS workers, s.unserved,
                d.declared_at >= now() - $1::float8 * interval '1 s' AS is_just_declared,
                CASE WHEN s.gap <> ALL (d.accepted_gaps) THEN s.gap END AS gap
            FROM waljet.consumer_declaration d LEFT JOIN waljet.consumer c USING (name)
                LEFT JOIN waljet.consumer_position p ON p.consumer = c.id
                LEFT JOIN waljet.consumer_dispatch s ON s.consumer = c.id
            ORDER BY d.name"
        );
        self.query(context, &sql, &[&CONSUMER_LEASE.as_secs_f64()], declaration).await
    }

    /// Lets a consumer continue after a gap, and get the copies of some runs of `waljet replay`.
    pub async fn accept_gap(&self, name: &str, gap: &str, replays: &[String]) -> Result<(), Fault> {
        let sql = "UPDATE waljet.consumer_declaration
            SET accepted_gaps = array_append(accepted_gaps, $2), replays = replays || $3::text[] WHERE name = $1";
        self.query("accept the gap", sql, &[&name, &gap, &replays], |_| Ok(())).await.map(drop)
    }

    /// Removes a declared type. The `narrower` ones count from its time on, if that is earlier: their events were
    /// wanted since then.
    pub async fn drop_type(&self, name: &str, pattern: &str, narrower: &[&String]) -> Result<(), Fault> {
        let sql = "
            WITH dropped AS (DELETE FROM waljet.consumer_type WHERE name = $1 AND pattern = $2 RETURNING since)
            UPDATE waljet.consumer_type t SET since = d.since FROM dropped d
            WHERE t.name = $1 AND t.pattern = ANY ($3) AND (d.since IS NULL OR d.since < t.since)";
        self.query("drop the type", sql, &[&name, &pattern, &narrower], |_| Ok(())).await.map(drop)
    }

    /// Removes the declaration of a consumer that no dispatcher has served.
    pub async fn remove_declaration(&self, name: &str) -> Result<(), Fault> {
        let sql = "DELETE FROM waljet.consumer_declaration WHERE name = $1";
        self.query("remove the declaration", sql, &[&name], |_| Ok(())).await.map(drop)
    }
}

fn declaration(row: &Row) -> Result<DeclarationRow, tokio_postgres::Error> {
    let crew = match row.try_get::<_, Option<i32>>("workers")? {
        Some(workers) => Some(Crew { workers: workers.cast_unsigned(), unserved_types: row.try_get("unserved")? }),
        None => None,
    };
    Ok(DeclarationRow {
        name: row.try_get("name")?,
        types: row.try_get("types")?,
        crew,
        is_just_declared: row.try_get("is_just_declared")?,
        gap: row.try_get("gap")?,
    })
}

//! Keeps waljet from breaking the replication of a publication that includes every new table.
//!
//! A subscriber stops at the first change to a table or column that it lacks, and its slot then retains WAL. The
//! publisher cannot see which tables a subscriber has. So waljet creates none of them itself while a subscriber may
//! exist, and continues once the operator has run its SQL on both sides.

use futures_util::future::BoxFuture;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint};
use waljet_schema::{Part, RELAY, TIMERS, WEBHOOKS};

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{optional, text};
use crate::error::SUBSCRIBER;
use crate::options::TableName;
use crate::sql::quote_literal;

/// A warning for the output of `waljet init --print`, which does not connect to a database.
pub const WARNING_SQL: &str =
    "-- A subscriber of a publication FOR ALL TABLES stops if it lacks these tables: see waljet init --tables-only.
DO $$ DECLARE found_name name; BEGIN
    FOR found_name IN SELECT pubname FROM pg_catalog.pg_publication WHERE puballtables LOOP
        RAISE WARNING 'publication % is for all tables: create the new tables on its subscribers, too', found_name;
    END LOOP;
END $$;";

const CONTEXT: &str = "look for subscribers of all tables";

/// Fails if one of these tables is still to be created, and a subscriber may get its changes. `own_slot` is the slot of
/// the relay, and `print` is the command that prints the SQL for the tables.
pub fn check<'a>(
    database: &'a ConnectOptions,
    tables: &'a [TableName],
    own_slot: Option<&'a str>,
    print: Hint,
) -> BoxFuture<'a, Result<(), Fault>> {
    Box::pin(async move {
        let control = database.acquire().await?;
        // A table that the role may not create is either optional, or reported by another check.
        let condition = format!(
            "NOT pg_is_in_recovery() AND EXISTS (SELECT FROM {} listed WHERE listed.oid IS NULL AND {} \
             AND coalesce((SELECT has_schema_privilege(s.oid, 'CREATE') FROM pg_namespace s WHERE nspname = listed.schema), \
               has_database_privilege(current_database(), 'CREATE')))",
            TableName::listed(tables),
            includes(&control, "listed.schema")
        );
        let found = find(&control, &condition, own_slot).await?;
        control.keep_open();
        found.map_or(Ok(()), |found| Err(refusal(&found, "tables", &print)))
    })
}

/// Fails if a subscriber may get the changes of a part that is about to be upgraded.
pub(super) async fn check_upgrade(control: &ControlConnection, part: Part) -> Result<(), Fault> {
    let print = match part.name {
        name if name == RELAY.name => "init --print --tables-only",
        name if name == TIMERS.name => "schema timers",
        name if name == WEBHOOKS.name => "schema webhooks",
        _ => "schema consumer",
    };
    let what = format!("tables and columns of the upgrade of part {}", part.name);
    let found = find(control, &includes(control, "'waljet'"), None).await?;
    found.map_or(Ok(()), |found| Err(refusal(&found, &what, &command(print))))
}

/// Returns the SQL condition that publication `p` includes every table of a schema, whose name is given as SQL.
fn includes(control: &ControlConnection, schema: &str) -> String {
    if control.version < 150_000 {
        return "p.puballtables".to_owned();
    }
    format!(
        "(p.puballtables OR EXISTS (SELECT FROM pg_publication_namespace JOIN pg_namespace n ON n.oid = pnnspid \
         WHERE pnpubid = p.oid AND nspname = {schema}))"
    )
}

/// Describes a publication that meets the condition, and how a subscriber may read it.
///
/// A slot does not record its publications or its reader, so each `pgoutput` slot counts unless something shows that it
/// is Debezium's or a relay's, or that it is invalidated. A connected reader counts only if it names the publication as
/// a subscriber does, in double quotes.
///
/// Since PostgreSQL 16, the slot can also be on a standby, where it is not visible. The standby's feedback then gives
/// its physical slot a `catalog_xmin`. So does the copy of a slot, which PostgreSQL makes of a failover slot, and Patroni
/// of any. Without a sure sign, a standby counts only if no slot here explains the publication.
async fn find(control: &ControlConnection, condition: &str, own_slot: Option<&str>) -> Result<Option<String>, Fault> {
    let has_patroni = super::managed::has_patroni(control).await?;
    let sql = format!(
        "WITH slots AS (SELECT * FROM pg_replication_slots \
           WHERE database = current_database() AND plugin = 'pgoutput' AND NOT temporary) \
         SELECT pubname, slot_name FROM pg_publication p, LATERAL ( \
           SELECT slot_name FROM slots LEFT JOIN pg_stat_activity a ON a.pid = active_pid \
           WHERE slot_name NOT IN ('waljet', {own}) AND slot_name !~ 'debezium|^dbz' \
             AND wal_status IS DISTINCT FROM 'lost' \
             AND coalesce(a.application_name, '') !~* '^(debezium|waljet)' \
             AND NOT coalesce(a.query ~ '^START_REPLICATION.*[)]$' AND strpos(a.query, '\"' || pubname || '\"') = 0 \
               AND pubname !~ '[\"'']', false) \
           UNION ALL SELECT NULL WHERE {decodes} AND pubname <> 'waljet' AND ( \
             EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical' AND catalog_xmin IS NOT NULL) \
               AND NOT EXISTS (SELECT FROM pg_replication_slots s WHERE slot_type = 'logical' \
                 AND ({has_patroni} OR to_jsonb(s) ->> 'failover' = 'true')) \
             OR NOT EXISTS (SELECT FROM slots) AND (EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical') \
               OR EXISTS (SELECT FROM pg_stat_replication r JOIN pg_stat_activity USING (pid) WHERE datid IS NULL)))) readers \
         WHERE pubname <> 'dbz_publication' AND {condition} ORDER BY 1, 2",
        own = quote_literal(own_slot.unwrap_or_default()),
        decodes = control.version >= 160_000,
    );
    let rows = control.rows(CONTEXT, &sql).await?;
    if rows.is_empty() {
        return Ok(None);
    }
    // The table may not exist yet, or may be closed to this role. Then no further slot is known to be a relay's.
    let relays = control.rows(CONTEXT, "SELECT slot FROM waljet.checkpoint").await.unwrap_or_default();
    let found = rows.iter().find(|row| relays.iter().all(|relay| text(relay, "slot") != text(row, "slot_name")));
    Ok(found.map(|row| {
        let slot = optional(row, "slot_name").map_or("a slot on a standby".to_owned(), |name| format!("slot {name:?}"));
        format!("publication {:?} includes every new table, and may be read through {slot}", text(row, "pubname"))
    }))
}

fn refusal(found: &str, missing: &str, print: &Hint) -> Fault {
    const PSQL: &str = "psql -1 -v ON_ERROR_STOP=1 -f waljet.sql";
    Fault::new(SUBSCRIBER, format!("{found}: a PostgreSQL subscriber would stop, because it lacks waljet's {missing}"))
        .hint(hint!(
            "run waljet's SQL on each subscriber, if there is one, then on this database, and repeat the command: {} \
             >waljet.sql && {PSQL} \"$SUBSCRIBER_URL\" && {PSQL} \"$DATABASE_URL\"",
            print
        ))
}

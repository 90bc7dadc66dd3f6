//! Finds other publications that automatically include every new table, and so also waljet's tables.
//!
//! A logical replication subscriber stops at the first change to a table that it lacks. The publisher cannot see which
//! tables a subscriber has, so this is only ever a warning.

use futures_util::future::BoxFuture;
use waljet_fault::{Check, Fault, shell_option};

use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::options::{SourceOptions, TableName};
use crate::sql::quote_literal;

/// The warning as SQL, for the output of `waljet init --print`, which does not connect to a database.
pub const WARNING_SQL: &str =
    "-- A subscriber of a publication FOR ALL TABLES stops if it lacks these tables: waljet check names the repair.
DO $$ DECLARE found_name name; BEGIN
    FOR found_name IN SELECT pubname FROM pg_catalog.pg_publication WHERE puballtables LOOP
        RAISE WARNING 'publication % is for all tables: create the new tables on its subscribers, too', found_name;
    END LOOP;
END $$;";

const DUMP: &str = "pg_dump --schema-only --no-owner --no-privileges";

/// Returns a warning for each such publication. `relay` is `None` if only the tables of other components are set up.
pub fn check<'a>(
    database: &'a ConnectOptions,
    relay: Option<&'a SourceOptions>,
) -> BoxFuture<'a, Result<Vec<Check>, Fault>> {
    Box::pin(async move {
        let control = database.acquire().await?;
        let outbox: Vec<&TableName> = relay.iter().flat_map(|relay| &relay.tables).map(|table| &table.name).collect();
        // The SQL condition that publication `p` includes every table of a schema.
        let includes = |schema: &str| {
            if control.version < 150_000 {
                return "p.puballtables".to_owned();
            }
            format!(
                "(p.puballtables OR EXISTS (SELECT FROM pg_publication_namespace JOIN pg_namespace n ON n.oid = pnnspid
                    WHERE pnpubid = p.oid AND nspname = {}))",
                quote_literal(schema)
            )
        };
        let includes_ours = includes("waljet");
        // An outbox table matters only if it does not exist yet, so that subscribers cannot have it either.
        let new_outbox: String =
            outbox.iter().map(|table| format!(" OR {} AND {} IS NULL", includes(&table.schema), table.oid())).collect();
        // The relay's own publication is reported only if another slot exists, through which a subscriber may read it.
        let (publication, slot) =
            relay.filter(|relay| relay.polled.is_none()).map_or(("", ""), |relay| (&*relay.publication, &*relay.slot));
        let sql = format!(
            "SELECT pubname, {includes_ours} AS has_own FROM pg_publication p WHERE ({includes_ours}{new_outbox})
                AND (pubname <> {} OR EXISTS (SELECT FROM pg_replication_slots
                    WHERE database = current_database() AND plugin = 'pgoutput' AND NOT temporary AND slot_name <> {}))
            ORDER BY 1",
            quote_literal(publication),
            quote_literal(slot)
        );
        let rows = control.rows("look for publications of all tables", &sql).await?;
        control.keep_open();
        Ok(rows
            .iter()
            .map(|row| warning(text(row, "pubname"), &outbox, flag(row, "has_own").then_some("waljet")))
            .collect())
    })
}

/// Returns the warning for one publication, with the `pg_dump` commands that create the tables on a subscriber.
/// `schema` is set if the publication also includes the tables of schema `waljet`.
fn warning(publication: &str, outbox: &[&TableName], schema: Option<&str>) -> Check {
    let tables = outbox.iter().map(|table| (format!("table {table}"), shell_option("--table", &table.quoted())));
    let schema = schema.map(|name| (format!("the tables of schema {name:?}"), format!("--schema={name}")));
    let (names, flags): (Vec<String>, Vec<String>) = tables.chain(schema).unzip();
    let copy = |flag: &String| format!("{DUMP} {flag} \"$DATABASE_URL\" | psql \"$SUBSCRIBER_URL\"");
    Check::warning(
        "subscribers",
        format!(
            "publication {publication:?} includes every new table, and so also {}: a subscriber that \
             lacks one of these tables stops at the first change to it",
            names.join(" and ")
        ),
        format!(
            "once they exist here, create the missing ones on each subscriber, which then continues by itself: {}",
            flags.iter().map(copy).collect::<Vec<_>>().join("; ")
        ),
    )
}

//! Detects whether waljet is installed in a database. Only the catalog is read, so this works for every role, and
//! through a pooler.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::options::TableName;
use crate::sql::quote_literal;

/// The comment of schema `waljet`, as SQL. It carries marks that every role can read.
pub(super) const COMMENT: &str = "coalesce(obj_description(to_regnamespace('waljet'), 'pg_namespace'), '')";

/// The traces of waljet in a database.
#[derive(Clone, Debug)]
pub struct Presence {
    /// Whether the schema `waljet` has tables. A migration of the service may have created them.
    pub has_tables: bool,
    /// Whether the database has the configured slot, or a relay has stored its position here.
    pub has_relay: bool,
}

/// Reads the catalog.
pub fn read<'a>(database: &'a ConnectOptions, slot: &'a str) -> BoxFuture<'a, Result<Presence, Fault>> {
    Box::pin(async move {
        // Unlike a `SELECT` from the table, its size needs no privilege.
        let sql = format!(
            "SELECT EXISTS (SELECT FROM pg_class WHERE relnamespace = to_regnamespace('waljet')) AS has_tables,
                pg_relation_size({}) > 0 OR EXISTS (SELECT FROM pg_replication_slots
                    WHERE slot_name = {} AND database = current_database()) AS has_relay",
            TableName::new("waljet", "checkpoint").oid(),
            quote_literal(slot)
        );
        let mut database = database.clone();
        database.pooled = true;
        let row = ControlConnection::connect(&database).await?.row("look for an installation", &sql).await?;
        Ok(Presence { has_tables: flag(&row, "has_tables"), has_relay: flag(&row, "has_relay") })
    })
}

/// Unless the schema's comment already contains `mark`, sets the comment to `kept` followed by `mark`. Both are SQL.
pub(super) async fn add_mark(database: &ConnectOptions, context: &str, kept: &str, mark: &str) -> Result<(), Fault> {
    let sql = format!(
        "SELECT format('COMMENT ON SCHEMA %I IS %L', nspname, ltrim({kept} || ' ' || {mark})) AS sql
        FROM pg_namespace WHERE nspname = 'waljet' AND pg_has_role(nspowner, 'USAGE') AND strpos({COMMENT}, {mark}) = 0
            AND NOT pg_is_in_recovery()"
    );
    let control = database.acquire().await?;
    for row in control.rows(context, &sql).await? {
        control.rows(context, text(&row, "sql")).await?;
    }
    control.keep_open();
    Ok(())
}

//! Detects whether waljet is installed in a database. Only the catalog is read, so this works for every role, and
//! through a pooler.
//!
//! Commands use the result when environment variables name different servers. Release 0.4.0 ignored `NATS_URL`, and
//! preferred `PGHOST` to `DATABASE_URL`, so an upgrade must not silently switch an old installation to another server.
//! A newer installation therefore records the variables that it *follows*, as marks (fixed texts) in the comment of
//! schema `waljet`.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::options::TableName;
use crate::sql::quote_literal;

/// The comment of schema `waljet`, as SQL. It carries marks that every role can read.
pub(super) const COMMENT: &str = "coalesce(obj_description(to_regnamespace('waljet'), 'pg_namespace'), '')";

/// An environment variable with which this installation has located a server.
#[derive(Clone, Copy, Debug)]
pub enum Variable {
    /// `DATABASE_URL` beside `PGHOST`.
    DatabaseUrl,
    /// `NATS_URL`.
    NatsUrl,
}

impl Variable {
    /// **Stored data** in the comment of the schema, which must never be reworded.
    fn mark(self) -> &'static str {
        match self {
            Self::DatabaseUrl => "[waljet.follows: DATABASE_URL]",
            Self::NatsUrl => "[waljet.follows: NATS_URL]",
        }
    }

    fn is_noted(self) -> String {
        format!("strpos({COMMENT}, '{}') > 0", self.mark())
    }
}

/// The traces of waljet in a database.
#[derive(Clone, Debug)]
pub struct Presence {
    /// Identifies the database across all of its addresses, until its server restarts.
    pub identity: String,
    /// Whether `init` has noted [`Variable::DatabaseUrl`].
    pub follows_database_url: bool,
    /// Whether the schema `waljet` has tables. A migration of the service may have created them.
    pub has_tables: bool,
    /// Whether the database has the configured slot, or a relay has stored its position here.
    pub has_relay: bool,
    /// Whether a consumer or a webhook target has had a position.
    pub has_readers: bool,
    /// Whether the database was set up by a command that reads `NATS_URL`: `waljet serve`, or an `init` that recorded
    /// it.
    pub follows_nats_url: bool,
}

/// Reads the catalog.
pub fn read<'a>(database: &'a ConnectOptions, slot: &'a str) -> BoxFuture<'a, Result<Presence, Fault>> {
    Box::pin(async move {
        // Each is the condition that the table has had rows. Unlike a `SELECT` from the table, its size needs no
        // privilege.
        let [checkpoint, consumer, target, served] = ["checkpoint", "consumer", "target_state", "installation"]
            .map(|table| format!("pg_relation_size({}) > 0", TableName::new("waljet", table).oid()));
        let sql = format!(
            "SELECT EXISTS (SELECT FROM pg_class WHERE relnamespace = to_regnamespace('waljet')) AS has_tables,
                {checkpoint} OR EXISTS (SELECT FROM pg_replication_slots
                    WHERE slot_name = {} AND database = current_database()) AS has_relay,
                {consumer} OR {target} AS has_readers,
                {served} OR {} AS follows_nats_url, {} AS follows_database_url,
                concat(extract(epoch FROM pg_postmaster_start_time()), '/', current_database()) AS identity",
            quote_literal(slot),
            Variable::NatsUrl.is_noted(),
            Variable::DatabaseUrl.is_noted()
        );
        let mut database = database.clone();
        database.pooled = true;
        let row = ControlConnection::connect(&database).await?.row("look for an installation", &sql).await?;
        Ok(Presence {
            identity: text(&row, "identity").to_owned(),
            follows_database_url: flag(&row, "follows_database_url"),
            has_tables: flag(&row, "has_tables"),
            has_relay: flag(&row, "has_relay"),
            has_readers: flag(&row, "has_readers"),
            follows_nats_url: flag(&row, "follows_nats_url"),
        })
    })
}

/// Records that the installation uses a variable. Does nothing if the role does not own the schema.
pub fn note(database: &ConnectOptions, variable: Variable) -> BoxFuture<'_, Result<(), Fault>> {
    let mark = quote_literal(variable.mark());
    Box::pin(async move { add_mark(database, "note which variable names the server", COMMENT, &mark).await })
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

//! Grants and checks read access to the relay's journal, its index of published events in PostgreSQL.
//!
//! A dispatcher (for workers) or a deliverer (for webhooks) in the same database uses the journal to recover exactly
//! after a restore, or after NATS has lost messages. Both also work without it.

use waljet_fault::{Check, Fault};
use waljet_schema::dollar_quoted;
use waljet_schema::journal::IS_READABLE;

use super::{Grant, GrantObject, OWN_SCHEMA, lacking};
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::flag;
use crate::options::TableName;

const TABLES: [&str; 3] = ["journal", "journal_page", "store_lease"];

/// Returns the grants, or none if the database has no journal.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn journal_grants(connect: &ConnectOptions) -> Result<Vec<Grant>, Fault> {
    let control = connect.acquire().await?;
    let has_journal = has_journal(&control).await?;
    control.keep_open();
    Ok(if has_journal { grants() } else { Vec::new() })
}

/// Returns [`journal_grants`] as a statement that works in any database, even if the executing role may not grant them.
#[must_use]
pub fn journal_grants_sql(role: &str) -> String {
    let body = format!(
        "BEGIN {} EXCEPTION WHEN undefined_table THEN NULL; WHEN insufficient_privilege THEN RAISE WARNING '%', SQLERRM; END",
        statements(&grants(), role)
    );
    format!("-- if this database has a journal\nDO {};\n", dollar_quoted(&body))
}

/// Warns if the connected role could run a dispatcher or a deliverer, but cannot read the journal. `of_part` lists the
/// grants that this component needs.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn check_journal_reader(connect: &ConnectOptions, of_part: &[Grant]) -> Result<Option<Check>, Fault> {
    let control = Box::pin(ControlConnection::connect(connect)).await?;
    let (role, database) = (connect.user(), connect.dbname());
    let is_readable = !control.rows("look for the journal", IS_READABLE).await?.is_empty();
    if is_readable || !has_journal(&control).await? || !lacking(&control, of_part).await?.is_empty() {
        return Ok(None);
    }
    let what = format!(
        "role {role:?} does not read the journal in database {database:?}: a restore can repeat the events of its last \
         second, and webhooks may skip events that NATS has lost"
    );
    let missing = lacking(&control, &grants()).await?;
    // If no grant is missing, the journal is left unread for safety: reading a table can run code of its owner.
    let hint = if missing.is_empty() {
        "connect with a role that is not a superuser, or give the relay's tables to the owner of schema waljet"
            .to_owned()
    } else {
        statements(&missing, role)
    };
    Ok(Some(Check::warning("journal", what, hint)))
}

/// The two columns of the checkpoints show whether the database was restored from a dump.
fn grants() -> Vec<Grant> {
    let own = |name| TableName::new(OWN_SCHEMA, name);
    let columns = ["slot", "system_id"].map(|name| GrantObject::Column(own("checkpoint"), name.to_owned()));
    let objects = TABLES.map(|name| GrantObject::Table(own(name))).into_iter().chain(columns);
    objects.map(|object| Grant { object, privileges: vec!["SELECT"] }).collect()
}

fn statements(grants: &[Grant], role: &str) -> String {
    grants.iter().map(|grant| grant.statement("", role)).collect::<Vec<_>>().join(" ")
}

async fn has_journal(control: &ControlConnection) -> Result<bool, Fault> {
    let tables = [&TABLES[..], &["checkpoint"]].concat();
    let tables = tables.iter().map(|name| TableName::new(OWN_SCHEMA, *name).oid()).collect::<Vec<_>>().join(", ");
    Ok(flag(&control.row("look for the journal", &format!("SELECT num_nulls({tables}) = 0 AS has")).await?, "has"))
}

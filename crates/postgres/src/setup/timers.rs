//! What `waljet init` does for timers.

use waljet_fault::Fault;
use waljet_schema::TIMERS;

use crate::connect::control::{Control, text};
use crate::connect::options::ConnectOptions;
use crate::options::TableName;
use crate::setup::install::Done;
use crate::setup::part::init_part;
use crate::sql::quote_literal;
use crate::timers;

/// What the part consists of.
const WHAT: &str = "table waljet.timer, functions waljet.schedule and waljet.cancel";

/// Creates or upgrades the table and the functions.
///
/// # Errors
///
/// Any fault of the connection, or the role may not create them.
pub async fn init_timers(connect: &ConnectOptions) -> Result<Done, Fault> {
    Box::pin(init_part(connect, TIMERS, WHAT, &[])).await
}

/// Returns the roles that were granted `INSERT` on the outbox, and may not set timers.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn producers_without_timers(connect: &ConnectOptions, outbox: &TableName) -> Result<Vec<String>, Fault> {
    let sql = format!(
        "SELECT DISTINCT rolname FROM pg_class c, aclexplode(relacl) a JOIN pg_roles r ON r.oid = a.grantee \
         WHERE c.oid = {} AND privilege_type = 'INSERT' AND rolcanlogin \
         AND NOT has_table_privilege(r.oid, {}, 'DELETE') ORDER BY 1",
        outbox.oid(),
        timers::table().oid()
    );
    let rows = Control::connect(connect).await?.rows(&format!("read the privileges on {outbox}"), &sql).await?;
    Ok(rows.iter().map(|row| text(row, "rolname").to_owned()).collect())
}

/// Returns whether a policy of row-level security limits the rows that a role may insert into the outbox. Timers would
/// be a way around it, because the relay inserts their rows.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn has_insert_policy(connect: &ConnectOptions, outbox: &TableName, role: &str) -> Result<bool, Fault> {
    let sql = format!(
        "SELECT FROM pg_policy JOIN pg_class c ON c.oid = polrelid, pg_roles r \
         WHERE c.oid = {} AND relrowsecurity AND rolname = {} AND NOT rolbypassrls AND NOT rolsuper \
         AND (relforcerowsecurity OR NOT pg_has_role(r.oid, relowner, 'USAGE')) \
         AND polcmd IN ('*', 'a') AND pg_get_expr(coalesce(polwithcheck, polqual), polrelid) <> 'true' \
         AND EXISTS (SELECT FROM unnest(polroles) named WHERE named = 0 OR pg_has_role(r.oid, named, 'USAGE'))",
        outbox.oid(),
        quote_literal(role)
    );
    Ok(!Control::connect(connect).await?.rows(&format!("read the policies of {outbox}"), &sql).await?.is_empty())
}

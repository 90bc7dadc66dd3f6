//! Installs the table and functions of timers for `waljet init`, and checks who may set timers.
//!
//! A timer is an event that is published later. A service stores it in `waljet.timer`, and the relay inserts it into
//! the outbox when it is due. That insert runs as the relay's role, so it bypasses any row-level security policy that
//! limits the service's own inserts into the outbox. The checks here find the roles that have such a policy.

use waljet_fault::{Check, Fault};
use waljet_schema::TIMERS;

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::text;
use crate::options::TableName;
use crate::setup::install::StepResult;
use crate::setup::part::init_part;
use crate::sql::quote_literal;

/// The objects of the schema part, for messages.
const WHAT: &str = "table waljet.timer, functions waljet.schedule and waljet.cancel";

/// Creates or upgrades the table and the functions.
///
/// # Errors
///
/// Any fault of the connection, or the role may not create them.
pub async fn init_timers(connect: &ConnectOptions) -> Result<StepResult, Fault> {
    Box::pin(init_part(connect, TIMERS, WHAT, &[])).await
}

/// Returns whether a policy of row-level security limits the rows that a role may insert into the outbox. Such a role
/// could bypass the policy with a timer, because it is the relay that inserts a timer's row.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn has_insert_policy(connect: &ConnectOptions, outbox: &TableName, role: &str) -> Result<bool, Fault> {
    let sql =
        format!("SELECT FROM pg_roles r WHERE rolname = {} AND {}", quote_literal(role), is_limited_by_policy(outbox));
    Ok(!connect.rows(&format!("read the policies of {outbox}"), &sql).await?.is_empty())
}

/// Warns of the roles that can set timers, although a policy limits what they insert into the outbox. `waljet init`
/// gives them no such privilege, but the policy may be younger than the grant.
pub(crate) async fn check_policies(control: &ControlConnection, outbox: &TableName) -> Result<Option<Check>, Fault> {
    let sql = format!(
        "SELECT DISTINCT quote_ident(rolname) AS role FROM pg_class t, aclexplode(t.relacl) a \
         JOIN pg_roles r ON r.oid = a.grantee \
         WHERE t.oid = {} AND privilege_type = 'INSERT' AND r.oid <> t.relowner AND {} ORDER BY 1",
        TableName::timers().oid(),
        is_limited_by_policy(outbox)
    );
    let rows = control.rows(&format!("read the policies of {outbox}"), &sql).await?;
    let roles = rows.iter().map(|row| text(row, "role")).collect::<Vec<_>>().join(", ");
    let what = format!("{roles} may set timers, to which the row-level security of table {outbox} does not apply");
    let hint =
        format!("unless you accept that, as the owner of schema waljet: REVOKE ALL ON waljet.timer FROM {roles};");
    Ok((!rows.is_empty()).then(|| Check::warning("timers and policies", what, hint)))
}

/// Returns the condition that a policy limits the inserts of role `r`, a row of `pg_roles`. Row-level security must be
/// enabled, the role must not be exempt from it, and a policy for `ALL` (`*`) or `INSERT` (`a`) with a condition other
/// than `true` must apply to the role or to `PUBLIC` (0).
fn is_limited_by_policy(outbox: &TableName) -> String {
    format!(
        "EXISTS (SELECT FROM pg_policy JOIN pg_class c ON c.oid = polrelid \
         WHERE c.oid = {} AND c.relrowsecurity AND NOT r.rolbypassrls AND NOT r.rolsuper \
         AND (c.relforcerowsecurity OR NOT pg_has_role(r.oid, c.relowner, 'USAGE')) \
         AND polcmd IN ('*', 'a') AND pg_get_expr(coalesce(polwithcheck, polqual), polrelid) <> 'true' \
         AND EXISTS (SELECT FROM unnest(polroles) named WHERE named = 0 OR pg_has_role(r.oid, named, 'USAGE')))",
        outbox.oid()
    )
}

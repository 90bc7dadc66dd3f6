//! The tables of `waljet deliver`.

use waljet_fault::Fault;

use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;
use crate::error::PRIVILEGE;
use crate::setup::check::before_init::Grantee;
use crate::setup::grant::{RoleKind, attributes, may_grant};
use crate::setup::init_lock::wait_for_others;
use crate::setup::provision::{Done, Outcome, create_sql};
use crate::setup::slot::DEFAULT_CREATE_WAIT;

/// The statements, for reading or for another tool. They are one transaction.
pub const DELIVER_SQL: &str = include_str!("../../../../migrations/0008_deliver.up.sql");

/// What they create.
const WHAT: &str = "table waljet.target and the tables of the deliverer";

/// Creates the tables, unless they are there. First checks that the roles can then get their privileges.
///
/// # Errors
///
/// Any fault of the connection, or the role may not create the tables or grant the privileges.
pub async fn init_deliver(connect: &ConnectOptions, grantees: &[Grantee<'_>]) -> Result<Done, Fault> {
    let _lock = wait_for_others(connect, DEFAULT_CREATE_WAIT).await?;
    let control = Control::connect(connect).await?;
    for Grantee { role, grants, .. } in grantees {
        attributes(&control, role, RoleKind::Service).await?;
        may_grant(&control, connect, role, grants).await?;
    }
    let sql = "SELECT 1 FROM pg_tables WHERE schemaname = 'waljet' AND tablename = 'target'";
    let done = |outcome| Done { what: WHAT.to_owned(), outcome };
    if !control.rows("look for waljet.target", sql).await?.is_empty() {
        return Ok(done(Outcome::Existed));
    }
    create_sql(&control, WHAT, DELIVER_SQL).await.map_err(|fault| {
        if fault.code != PRIVILEGE {
            return fault;
        }
        fault.hint(format!(
            "as the owner of the database: waljet init --deliver {}",
            waljet_fault::shell_option("--grant-to", connect.user())
        ))
    })?;
    Ok(done(Outcome::Created))
}

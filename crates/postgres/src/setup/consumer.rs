//! The table and the functions with which an event takes effect once in the database of a consumer.

use waljet_fault::Fault;

use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;
use crate::error::PRIVILEGE;
use crate::setup::grant::{RoleKind, attributes, consumer_grants, may_grant};
use crate::setup::init_lock::wait_for_others;
use crate::setup::provision::{Done, Outcome, create_sql};
use crate::setup::slot::DEFAULT_CREATE_WAIT;

/// The statements, for reading or for another tool. They are one transaction.
pub const CONSUMER_SQL: &str = include_str!("../../../../migrations/0007_consumer.up.sql");

/// What they create.
const WHAT: &str = "table waljet.inbox, functions waljet.first_time and waljet.forget";

/// Creates the table and the functions, unless they are there. First checks that `grantee` can then get the [`consumer_grants`].
///
/// # Errors
///
/// Any fault of the connection, or the role may not create them or grant the privileges.
pub async fn init_consumer(connect: &ConnectOptions, grantee: Option<&str>) -> Result<Done, Fault> {
    let _lock = wait_for_others(connect, DEFAULT_CREATE_WAIT).await?;
    let control = Control::connect(connect).await?;
    if let Some(role) = grantee {
        attributes(&control, role, RoleKind::Service).await?;
        may_grant(&control, connect, role, &consumer_grants()).await?;
    }
    // Each role may read the catalogue, even without a privilege on the schema.
    let sql = "SELECT p.oid FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace \
               WHERE n.nspname = 'waljet' AND p.proname = 'first_time'";
    let done = |outcome| Done { what: WHAT.to_owned(), outcome };
    if !control.rows("look for waljet.first_time", sql).await?.is_empty() {
        return Ok(done(Outcome::Existed));
    }
    create_sql(&control, WHAT, CONSUMER_SQL).await.map_err(|fault| {
        if fault.code != PRIVILEGE {
            return fault;
        }
        let flags = if grantee.is_some() { "--print --grant-to ROLE" } else { "--print" };
        fault.hint(format!("let the owner of the database run what waljet init --consumer {flags} prints"))
    })?;
    Ok(done(Outcome::Created))
}

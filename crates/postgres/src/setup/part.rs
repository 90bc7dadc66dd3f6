//! Installs a part (a separately versioned group of objects) of schema `waljet` that `waljet init` can set up on its
//! own: the inbox, the consumers, the timers or the webhooks.

use waljet_fault::{Fault, Hint};
use waljet_schema::Part;

use crate::connect::options::ConnectOptions;
use crate::error::{PRIVILEGE, SCHEMA_OLDER};
use crate::setup::check::before_init::Grantee;
use crate::setup::grant::{attributes, may_grant};
use crate::setup::init_lock::begin_with_init_lock;
use crate::setup::install::{StepOutcome, StepResult, install, reject_outdated, upgradable};
use crate::setup::slot::DEFAULT_CREATE_TIMEOUT;

/// Who may install a part. If a superuser has created the schema, the owner of the database may not.
pub(super) const INSTALLER: &str = "the owner of waljet's schema (or of the database, if it has no such schema)";

/// Installs or upgrades a part, whose objects are `what`. First checks that the roles can then get their privileges.
pub(super) async fn init_part(
    connect: &ConnectOptions,
    part: Part,
    what: &str,
    grantees: &[Grantee<'_>],
) -> Result<StepResult, Fault> {
    let control = connect.acquire().await?;
    // A part that is up to date does not need the lock.
    if grantees.is_empty() && upgradable(&control, part).await?.version >= part.latest() {
        control.keep_open();
        return Ok(StepResult { what: what.to_owned(), outcome: StepOutcome::Existed, table: None });
    }
    // Take ownership of the shared connection, so that other requests do not wait behind the lock or the migration.
    let control = control.into_connection();
    let begin = || async {
        begin_with_init_lock(&control, DEFAULT_CREATE_TIMEOUT).await?;
        for Grantee { role, kind, grants } in grantees {
            attributes(&control, role, *kind).await?;
            may_grant(&control, connect, role, grants).await?;
        }
        Ok(())
    };
    let installed = install(&control, part, what, begin).await;
    if installed.as_ref().is_err_and(|fault| fault.code == SCHEMA_OLDER) {
        // This fault names the command for this part and this database, instead of a plain `waljet init`.
        reject_outdated(&control, connect, &[part]).await?;
    }
    installed
}

/// Adds a hint to a fault of [`init_part`], if the server denied permission to install the part.
pub(super) fn hint_refusal(fault: Fault, hint: Hint) -> Fault {
    // Only an error from the server has a cause. The other faults have their own hints.
    if fault.code == PRIVILEGE && std::error::Error::source(&fault).is_some() { fault.hint(hint) } else { fault }
}

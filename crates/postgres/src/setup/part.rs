//! What `waljet init` does for a part that it installs by itself: the inbox, or the webhooks.

use waljet_fault::{Fault, Hint};
use waljet_schema::Part;

use crate::connect::options::ConnectOptions;
use crate::error::PRIVILEGE;
use crate::setup::check::before_init::Grantee;
use crate::setup::grant::{attributes, may_grant};
use crate::setup::init_lock::begin_alone;
use crate::setup::install::{Done, Outcome, install, usable};
use crate::setup::slot::DEFAULT_CREATE_WAIT;

/// Who may install a part. If a superuser has created the schema, the owner of the database may not.
pub(super) const INSTALLER: &str = "the owner of waljet's schema (or of the database, if it has no such schema)";

/// Installs or upgrades a part, whose objects are `what`. First checks that the roles can then get their privileges.
pub(super) async fn init_part(
    connect: &ConnectOptions,
    part: Part,
    what: &str,
    grantees: &[Grantee<'_>],
) -> Result<Done, Fault> {
    let control = connect.turn().await?;
    // A part that is up to date does not need the lock.
    if grantees.is_empty() && usable(&control, part).await?.version >= part.latest() {
        control.keep();
        return Ok(Done { what: what.to_owned(), outcome: Outcome::Existed, table: None });
    }
    // Other requests must not wait behind the lock or the migration, so this takes the common connection away.
    let control = control.into_control();
    let begin = || async {
        begin_alone(&control, DEFAULT_CREATE_WAIT).await?;
        for Grantee { role, kind, grants } in grantees {
            attributes(&control, role, *kind).await?;
            may_grant(&control, connect, role, grants).await?;
        }
        Ok(())
    };
    install(&control, part, what, begin).await
}

/// Adds a hint to a fault of [`init_part`], if the server has refused to install the part.
pub(super) fn hint_refusal(fault: Fault, hint: Hint) -> Fault {
    // Only the server's refusal has a cause. The others have their own hints.
    if fault.code == PRIVILEGE && std::error::Error::source(&fault).is_some() { fault.hint(hint) } else { fault }
}

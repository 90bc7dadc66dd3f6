//! Installs the tables that `waljet deliver` uses to send webhooks.

use futures_util::future::BoxFuture;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_option};
use waljet_schema::WEBHOOKS;

use crate::connect::options::ConnectOptions;
use crate::setup::check::before_init::Grantee;
use crate::setup::install::StepResult;
use crate::setup::part::{INSTALLER, hint_refusal, init_part};

/// The statements, for reading or for another tool. They are one transaction.
pub const DELIVER_SQL: &str = WEBHOOKS.sql;

/// The objects that the statements create, for messages.
const WHAT: &str = "table waljet.target and the tables of the deliverer";

/// Creates or upgrades the tables. First checks that the roles can then get their privileges.
///
/// # Errors
///
/// Any fault of the connection, or the role may not create the tables or grant the privileges.
pub fn init_deliver<'a>(
    connect: &'a ConnectOptions,
    grantees: &'a [Grantee<'a>],
) -> BoxFuture<'a, Result<StepResult, Fault>> {
    Box::pin(async move {
        let hint = match grantees {
            [] => hint!(
                "as {INSTALLER}: {}",
                command(format!("init --deliver {}", shell_option("--grant-to", connect.user())))
            ),
            _ => hint!("repeat this command as {INSTALLER}"),
        };
        Box::pin(init_part(connect, WEBHOOKS, WHAT, grantees)).await.map_err(|fault| hint_refusal(fault, hint))
    })
}

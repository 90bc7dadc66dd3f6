//! The table and the functions with which an event takes effect once in the database of a consumer.

use waljet_fault::Fault;
use waljet_schema::{CONSUMERS, INBOX};

use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;
use crate::error::PRIVILEGE;
use crate::setup::check::before_init::Grantee;
use crate::setup::install::{Done, upgrade};
use crate::setup::part::init_part;

/// The statements, for reading or for another tool. They are one transaction.
pub const CONSUMER_SQL: &str = INBOX.sql;

/// What they create.
const WHAT: &str = "table waljet.inbox, functions waljet.first_time, waljet.first_time_exact and waljet.forget";

/// Creates or upgrades the table and the functions, and upgrades the tables of the crate if they are there. First
/// checks that the roles can then get their privileges.
///
/// # Errors
///
/// Any fault of the connection, or the role may not create them or grant the privileges.
pub async fn init_consumer(connect: &ConnectOptions, grantees: &[Grantee<'_>]) -> Result<Vec<Done>, Fault> {
    let inbox = Box::pin(init_part(connect, INBOX, WHAT, grantees)).await.map_err(|fault| {
        // Only the server's refusal has a cause. The others have their own hints.
        if fault.code != PRIVILEGE || std::error::Error::source(&fault).is_none() {
            return fault;
        }
        let flags = if grantees.is_empty() { "--print" } else { "--print --grant-to ROLE" };
        fault.hint(format!("let the owner of the database run what waljet init --consumer {flags} prints"))
    })?;
    let others = upgrade(&Control::connect(connect).await?, &[CONSUMERS]).await?;
    Ok(std::iter::once(inbox).chain(others).collect())
}

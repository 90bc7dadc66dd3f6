//! `waljet init --consumer`: installs the tables and functions that make each event take effect once in a consumer's
//! database. They form two separately versioned parts of schema `waljet`: the inbox (the ids of processed events), and
//! the objects that workers use.
//!
//! This module also checks the role of the *dispatcher*, the process that reads the stream and hands events to the
//! workers. Without its main privileges the dispatcher cannot run. Three further privileges are optional, and their
//! absence is only a warning.

use waljet_fault::hint::command;
use waljet_fault::{Check, Code, Fault, hint, shell_option};
use waljet_schema::{CONSUMERS, INBOX};

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::error::POOLER;
use crate::setup::check::before_init::Grantee;
use crate::setup::check::pooler::shares_sessions;
use crate::setup::grant::holders::{Duty, Holders};
use crate::setup::grant::{dispatcher_grants, long_job_grant, signal_grant, wait_log_grant};
use crate::setup::install::{StepResult, reject_outdated};
use crate::setup::part::{INSTALLER, hint_refusal, init_part};

/// The name of the dispatcher's check.
const CHECK: &str = "dispatcher";

/// The objects of the two schema parts, for messages.
const INBOX_OBJECTS: &str =
    "table waljet.inbox, functions waljet.first_time, waljet.first_time_exact and waljet.forget";
const WORKER_OBJECTS: &str = "the tables of consumers, functions waljet.add_consumer and waljet.claim";

/// Finds the roles that may run workers, and whose sessions this role could end only with `pg_signal_backend`.
const OTHER_WORKERS: &str = "SELECT rolname FROM pg_roles r, pg_proc p
    WHERE proname = 'claim' AND pronamespace = to_regnamespace('waljet') AND has_function_privilege(r.oid, p.oid, 'EXECUTE')
        AND NOT rolsuper AND NOT pg_has_role(r.oid, 'USAGE')";

/// Creates or upgrades the inbox, and the tables and functions for workers and the crate `waljet-consumer`. First
/// checks that the roles can then get their privileges.
///
/// # Errors
///
/// Any fault of the connection, or the role may not create them or grant the privileges.
pub async fn init_consumer(connect: &ConnectOptions, grantees: &[Grantee<'_>]) -> Result<Vec<StepResult>, Fault> {
    let flags = if grantees.is_empty() { "--print" } else { "--print --grant-to ROLE" };
    let hint = hint!("as {INSTALLER}, run what {} prints", command(format!("init --consumer {flags}")));
    let with_hint = |fault| hint_refusal(fault, hint.clone());
    let inbox = Box::pin(init_part(connect, INBOX, INBOX_OBJECTS, grantees)).await.map_err(with_hint)?;
    let for_workers = Box::pin(init_part(connect, CONSUMERS, WORKER_OBJECTS, &[])).await.map_err(with_hint)?;
    Ok(vec![inbox, for_workers])
}

/// Checks that the connected role, or another one, can run the dispatcher. `no_tables` is the error code for a database
/// without the functions for workers.
///
/// Returns `None` if there is nothing to check: the connected role need not be the dispatcher's (`Duty::Unknown`), and
/// no worker has ever declared a consumer here.
pub async fn check_dispatcher(connect: &ConnectOptions, duty: Duty, no_tables: Code) -> Result<Option<Check>, Fault> {
    let control = Box::pin(ControlConnection::connect(connect)).await?;
    let (role, database) = (connect.user(), connect.dbname());
    reject_outdated(&control, connect, &[CONSUMERS, INBOX]).await?;
    if duty == Duty::Unknown && !control.has_had_rows("consumer_declaration").await? {
        return Ok(None);
    }
    if Box::pin(shares_sessions(&control, connect)).await? {
        return Err(Fault::new(
            POOLER,
            "the address leads to a pooler in transaction mode: several clients share one server process; \
             the dispatcher needs a session of its own, so connect it directly to PostgreSQL",
        ));
    }
    let init = command(format!("init --consumer {}", shell_option("--dispatcher", role)));
    let holders = Holders::read(&control, &dispatcher_grants()).await?;
    let work = format!("dispatch in database {database:?}");
    // Report only the most serious finding: missing tables, a missing main privilege, or a missing optional one.
    Ok(Some(if !holders.is_installed {
        let what = format!("database {database:?} has no functions for workers in schema waljet");
        Check::fault(CHECK, Fault::new(no_tables, what).hint(init))
    } else if let Some(check) = holders.without_grant(CHECK, role, duty, &work, &init) {
        check
    } else if let Some(grant) = signal_grant().lacking(&control, "current_user").await?
        && !control.rows("look for the roles of workers", OTHER_WORKERS).await?.is_empty()
    {
        let what = format!("role {role:?} may not end the transactions of frozen workers that have another role");
        Check::warning(CHECK, what, grant.statement(database, role))
    } else if let Some(grant) = long_job_grant().lacking(&control, "current_user").await? {
        let what = format!("role {role:?} may {work}, but cannot hand long jobs over without {grant}");
        Check::warning(CHECK, what, hint!("as the owner of schema waljet: {}", init))
    } else if let Some(grant) = wait_log_grant().lacking(&control, "current_user").await? {
        let what = format!("role {role:?} may {work}, but writes the quotas of all tenants at once without {grant}");
        Check::warning(CHECK, what, hint!("as the owner of schema waljet: {}", init))
    } else {
        Check::good(CHECK, format!("role {role:?} may {work}"))
    }))
}

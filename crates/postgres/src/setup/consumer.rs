//! The table and the functions with which an event takes effect once in the database of a consumer.

use waljet_fault::{Check, Fault, shell_option};
use waljet_schema::{CONSUMERS, INBOX};

use crate::connect::control::{Control, flag};
use crate::connect::options::ConnectOptions;
use crate::error::PRIVILEGE;
use crate::options::TableName;
use crate::setup::check::before_init::Grantee;
use crate::setup::grant::{dispatcher_grants, signal_grant};
use crate::setup::install::{Done, Outcome};
use crate::setup::part::{hint_refusal, init_part};

/// The name of the dispatcher's check.
const CHECK: &str = "dispatcher";

/// What they create.
const WHAT: &str = "table waljet.inbox, functions waljet.first_time, waljet.first_time_exact and waljet.forget";
const FOR_WORKERS: &str = "the tables of consumers, functions waljet.add_consumer and waljet.claim";

/// Creates or upgrades the inbox, and the tables and functions for workers and the crate. First
/// checks that the roles can then get their privileges.
///
/// # Errors
///
/// Any fault of the connection, or the role may not create them or grant the privileges.
pub async fn init_consumer(connect: &ConnectOptions, grantees: &[Grantee<'_>]) -> Result<Vec<Done>, Fault> {
    let flags = if grantees.is_empty() { "--print" } else { "--print --grant-to ROLE" };
    let hint = format!("let the owner of the database run what waljet init --consumer {flags} prints");
    let inbox = Box::pin(init_part(connect, INBOX, WHAT, grantees)).await.map_err(|fault| hint_refusal(fault, hint))?;
    let others = match Box::pin(init_part(connect, CONSUMERS, FOR_WORKERS, &[])).await {
        // The inbox alone is enough for consumers without workers.
        Err(fault) if fault.code == PRIVILEGE => {
            let what = "schema waljet, without functions for workers: let its owner run waljet init --consumer";
            Done { what: what.to_owned(), outcome: Outcome::Existed }
        }
        done => done?,
    };
    Ok(vec![inbox, others])
}

/// Checks that the connected role can dispatch. Also returns whether workers have ever declared a consumer here.
pub async fn check_dispatcher(connect: &ConnectOptions) -> Result<(Check, bool), Fault> {
    let (control, role, database) = (Box::pin(Control::connect(connect)).await?, connect.user(), connect.dbname());
    // The size needs no privilege.
    let declarations = TableName::new("waljet", "consumer_declaration").oid();
    let sql = format!("SELECT {declarations} IS NOT NULL AS is_there, pg_relation_size({declarations}) > 0 AS is_used");
    let row = control.row("look for the declarations of workers", &sql).await?;
    let init = format!("waljet init --consumer {}", shell_option("--dispatcher", role));
    let mut missing = Vec::new();
    for grant in dispatcher_grants() {
        missing.extend(grant.lacking(&control, "current_user").await?);
    }
    let warning = |what: String, hint: &str| Check::warning(CHECK, what, hint);
    let check = if !flag(&row, "is_there") {
        warning(format!("database {database:?} has no functions for workers"), &init)
    } else if let Some(grant) = missing.first() {
        let hint = format!("if the dispatcher has this role, as the owner of schema waljet: {init}");
        warning(format!("role {role:?} cannot dispatch in database {database:?}: it lacks {grant}"), &hint)
    } else if let Some(grant) = signal_grant().lacking(&control, "current_user").await? {
        let what = format!("role {role:?} may not end the transactions of frozen workers that have another role");
        warning(what, &grant.statement(database, role))
    } else {
        Check::good(CHECK, format!("role {role:?} may dispatch in database {database:?}"))
    };
    Ok((check, flag(&row, "is_used")))
}

//! Preflight checks for everything that the relay needs in the database, with a fix for each problem.
//!
//! They run in `waljet check`, and at each start of a relay. A problem does not stop the other checks. The role only
//! needs `LOGIN` and `REPLICATION`.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use waljet_fault::hint::command;
use waljet_fault::{Action, Check, Fault, Finding, hint};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use crate::connect::commands::identify_system;
use crate::connect::control_connection::ControlConnection;
use crate::connect::shared_connection::SharedControlConnection;
use crate::connect::wire::Wire;
use crate::error::{POOLER, PRIVILEGE, SLOTS_EXHAUSTED, WAL_LEVEL};
use crate::options::SourceOptions;
use crate::setup::findings::{fault_of, result};
use crate::setup::{install, polling};

pub(crate) mod access;
pub(crate) mod before_init;
mod durability;
pub(crate) mod ids;
pub(crate) mod pooler;
mod publication;
mod published_operations;
mod security;
mod server;
mod slot;
pub(crate) mod table;
pub(crate) mod unpublished;
mod wal;

/// The check of the connection for SQL.
const CONNECTION: &str = "connection";
/// The check that fails if the settings of the server cannot be read.
const SERVER: &str = "server";
/// The check of the replication connection.
const REPLICATION: &str = "replication connection";

/// The hint for users who cannot get a replication slot.
const POLL_INSTEAD: &str = "if you cannot fix that, set postgres.source = \"poll\" in waljet.toml, or export \
    WALJET_POSTGRES__SOURCE=poll; see docs/reference/polling.md";

/// Runs all checks of the database. If they find no fault, their connection is left in `shared` for the relay.
pub fn check<'a>(options: &'a SourceOptions, shared: &'a SharedControlConnection) -> BoxFuture<'a, Vec<Check>> {
    Box::pin(check_with(options, shared, |_| async { Vec::new() }))
}

/// Like [`check`], and then calls `stores` to check the relay's own tables on the same connection, if there is one.
/// Those checks come last, since a locked table would block all requests behind it.
pub async fn check_with<F: Future<Output = Vec<Check>>>(
    options: &SourceOptions,
    shared: &SharedControlConnection,
    stores: impl FnOnce(SharedControlConnection) -> F,
) -> Vec<Check> {
    let control = match ControlConnection::connect(&options.connect).await {
        Ok(control) => Arc::new(control),
        Err(fault) => return with_suggestion(options, vec![Check::fault(CONNECTION, fault)]),
    };
    let checks = check_source(&control, options).boxed().await;
    let connection_for_stores = SharedControlConnection::default();
    connection_for_stores.put(Arc::clone(&control));
    let stores = stores(connection_for_stores).await;
    if !checks.iter().any(|check| matches!(check.finding, Finding::Fault(_)))
        && let Some(control) = Arc::into_inner(control)
    {
        shared.put_checked(control);
    }
    with_suggestion(options, checks).into_iter().chain(stores).collect()
}

/// Suggests polling if the checks show that no slot can be read.
fn with_suggestion(options: &SourceOptions, mut checks: Vec<Check>) -> Vec<Check> {
    let Some(reason) = checks.iter().find_map(why_no_slot).filter(|_| options.polled.is_none()) else { return checks };
    let hint = hint!(
        "{POLL_INSTEAD}; if the slot exists, drop it after that change ({DROP_SLOT_WARNING}): {}",
        command("slot drop --yes")
    );
    checks.push(Check::warning("source", format!("no slot can be read ({reason}), but the table can be polled"), hint));
    checks
}

/// Returns the fault that prevented the checks from completing a replication command.
pub(crate) fn why_untried(checks: Vec<Check>) -> Option<Fault> {
    checks.into_iter().filter(|check| [CONNECTION, SERVER, REPLICATION].contains(&&*check.name)).find_map(fault_of)
}

/// Returns why the relay cannot use a replication slot on this server, if a check shows that. Polling may still work.
pub(crate) fn why_no_slot(check: &Check) -> Option<&str> {
    let Finding::Fault(fault) = &check.finding else { return None };
    if fault.code == POOLER {
        return Some("the address leads to a connection pooler");
    }
    let is_server_unfit = [WAL_LEVEL, SLOTS_EXHAUSTED].contains(&fault.code) || check.name == "max_wal_senders";
    let is_replication_denied =
        check.name == server::ROLE || check.name == REPLICATION && fault.action != Action::Retry;
    (is_server_unfit || is_replication_denied).then_some(&fault.message)
}

/// Runs the checks of the source. Each relay start waits for them, so independent checks are pipelined.
async fn check_source(control: &ControlConnection, options: &SourceOptions) -> Vec<Check> {
    let source = match options.polled {
        Some(_) => check_polling(control, options).boxed(),
        None => check_slot(control, options).boxed(),
    };
    let (schema, commits, source) = tokio::join!(install::check(control), durability::check(control), source);
    let mut checks = vec![Check::good(CONNECTION, options.connect.describe())];
    add_results("schema", schema, &mut checks);
    add_results("commits", commits, &mut checks);
    checks.extend(source);
    checks
}

/// Runs the checks for a relay that polls the outbox.
async fn check_polling(control: &ControlConnection, options: &SourceOptions) -> Vec<Check> {
    let primary = result("primary", control.standby.then(polling::on_standby), "the server is a primary");
    let mut checks = vec![server::version(control), primary];
    let conditions = polling::conditions::check_all(control, options.polled_tables(), &options.patterns, None);
    let (table, conditions, own) =
        tokio::join!(Box::pin(table::check(control, options)), conditions, polling::check_own(control, options));
    add_results("table", table, &mut checks);
    add_results("polling", conditions, &mut checks);
    add_results("source", own, &mut checks);
    checks
}

/// Runs the checks for a relay that reads a slot.
async fn check_slot(control: &ControlConnection, options: &SourceOptions) -> Vec<Check> {
    let mut checks = Vec::new();
    let settings = match server::check(control, options, &mut checks).await {
        Ok(settings) => settings,
        Err(fault) => {
            checks.push(Check::fault(SERVER, fault));
            return checks;
        }
    };
    let (connection, table, publication, security, slot, wal) = tokio::join!(
        replication_connection(control, options),
        Box::pin(table::check(control, options)),
        publication::check(control, options),
        security::check(control, options),
        slot::check(control, options, &settings),
        wal::check(control, options),
    );
    // Leave out a privilege fault of the connection if the role check has already reported the missing REPLICATION.
    let denied = |check: &Check| matches!(&check.finding, Finding::Fault(fault) if fault.code == PRIVILEGE);
    if !denied(&connection) || !checks.iter().any(denied) {
        checks.push(connection);
    }
    add_results("table", table, &mut checks);
    add_results("publication", publication, &mut checks);
    add_results("row-level security", security, &mut checks);
    add_results("slot", slot, &mut checks);
    add_results("WAL", wal, &mut checks);
    checks
}

/// Adds the results of one group of checks, or the fault that prevented them.
fn add_results(name: &str, lines: Result<Vec<Check>, Fault>, checks: &mut Vec<Check>) {
    match lines {
        Ok(lines) => checks.extend(lines),
        Err(fault) => checks.push(Check::fault(name, fault)),
    }
}

/// Opens a replication connection. Poolers and `pg_hba.conf` treat it differently from one for SQL.
async fn replication_connection(control: &ControlConnection, options: &SourceOptions) -> Check {
    let attempt = async {
        let mut wire = Wire::connect(&options.connect, &control.endpoint).await?;
        identify_system(&mut wire).await
    };
    match Box::pin(attempt).await {
        Ok(system) => Check::good(
            REPLICATION,
            format!("system {}, timeline {}", system.history.system_id, system.history.timeline),
        ),
        Err(fault) => Check::fault(REPLICATION, fault),
    }
}

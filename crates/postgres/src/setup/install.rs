//! Online schema migrations: installs and upgrades the parts of schema `waljet`, even while the previous release uses them.
//!
//! A *part* is a group of objects with its own version, such as the tables of the relay or of webhooks. Its migrations
//! run in one transaction, as the part's owner, with a short lock timeout and retries.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::sleep;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::{Check, DEADLOCK_DETECTED, Fault, LOCK_NOT_AVAILABLE};
use waljet_schema::{LOCK, PARTS, Part, RELAY, SCHEMA_OLDER, State};

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::outdated::too_old;
use crate::connect::row::text;
use crate::connect::server_error::ServerError;
use crate::error::{PRIVILEGE, protocol};
use crate::options::TableName;
use crate::setup::init_lock::begin_with_init_lock;
use crate::setup::slot::DEFAULT_CREATE_TIMEOUT;
use crate::setup::subscribers;
use crate::sql::{quote_ident, quote_literal};

const READ_VERSION: &str = "read the version of schema waljet";

/// While a migration waits for a lock, all later statements on the table queue behind it. So the migration times out
/// quickly, and before the server's deadlock detection, which could abort one of the service's transactions.
const SHORT_LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '300ms';";
/// The pause before a retry, and the number of retries. With the lock timeout, each attempt takes one second.
const RETRY_DELAY: Duration = Duration::from_millis(700);
const RETRIES: u32 = 20;
/// The SQLSTATEs of a lock that was not granted in time, and of a deadlock.
const LOCK_SQLSTATES: [&str; 2] = [LOCK_NOT_AVAILABLE, DEADLOCK_DETECTED];

/// The result of one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepResult {
    /// The object.
    pub what: String,
    /// What was done.
    pub outcome: StepOutcome,
    /// The outbox table, if that is the object.
    pub table: Option<TableName>,
}

/// What a step has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// The object was missing and was created.
    Created,
    /// The object existed and was not changed.
    Existed,
    /// An older form of the object was replaced.
    Replaced,
}

/// Reads the installed version of a schema part.
pub(crate) async fn state(control: &ControlConnection, part: Part) -> Result<State, Fault> {
    read_state(part, &control.rows(READ_VERSION, &state_query(part)).await?)
}

/// Like [`state`], but cached, for a caller that polls.
pub(crate) async fn cached_state(control: &ControlConnection, part: Part) -> Result<State, Fault> {
    read_state(part, &control.cached(READ_VERSION, "", &state_query(part)).await?)
}

fn state_query(part: Part) -> String {
    format!("SELECT ({}) AS state", part.query())
}

fn read_state(part: Part, rows: &[SimpleQueryRow]) -> Result<State, Fault> {
    let state = rows.first().and_then(|row| State::read(part, text(row, "state")));
    state.ok_or_else(|| protocol("it sent no version of schema waljet"))
}

/// Like [`state`], and fails if the part needs a newer binary.
pub(crate) async fn upgradable(control: &ControlConnection, part: Part) -> Result<State, Fault> {
    let state = state(control, part).await?;
    state.too_new().map_or(Ok(state), Err)
}

/// Like [`state`], and fails if the part needs a newer binary or an upgrade.
pub(crate) async fn usable(control: &ControlConnection, part: Part) -> Result<State, Fault> {
    let state = state(control, part).await?;
    state.refusal().map_or(Ok(state), Err)
}

/// Fails if one of the parts needs an upgrade in the database of `connect`, which `control` leads to.
pub(crate) async fn reject_outdated(
    control: &ControlConnection,
    connect: &ConnectOptions,
    parts: &[Part],
) -> Result<(), Fault> {
    let mut states = states(control).await?;
    states.retain(|state| parts.iter().any(|part| part.name == state.part.name));
    states.iter().find_map(|state| too_old(state, connect)).map_or(Ok(()), Err)
}

/// Reads the installed versions of all parts, in one round trip.
async fn states(control: &ControlConnection) -> Result<Vec<State>, Fault> {
    let queries: Vec<String> = PARTS.iter().map(|part| format!("({}) AS {}", part.query(), part.name)).collect();
    let row = control.row("read the versions of schema waljet", &format!("SELECT {}", queries.join(", "))).await?;
    Ok(PARTS.iter().filter_map(|part| State::read(*part, text(&row, part.name))).collect())
}

/// Returns the parts that are installed in an older version, beginning with the relay's.
pub async fn outdated_parts(connect: &ConnectOptions) -> Result<Vec<Part>, Fault> {
    let control = connect.acquire().await?;
    outdated(&control).await.inspect(|_| control.keep_open())
}

pub(crate) async fn outdated(control: &ControlConnection) -> Result<Vec<Part>, Fault> {
    Ok(states(control).await?.iter().filter(|state| state.is_older()).map(|state| state.part).collect())
}

/// Upgrades an installed part.
///
/// # Errors
///
/// [`SCHEMA_OLDER`] if the role may not upgrade it, `SUBSCRIBER` if that would stop a subscriber, or any fault of the connection.
pub async fn upgrade_part(connect: &ConnectOptions, part: Part) -> Result<StepResult, Fault> {
    Box::pin(upgrade(&connect.acquire().await?.into_connection(), part)).await
}

pub(crate) async fn upgrade(control: &ControlConnection, part: Part) -> Result<StepResult, Fault> {
    let what = format!("part {} of schema waljet", part.name);
    install(control, part, &what, || begin_with_init_lock(control, DEFAULT_CREATE_TIMEOUT)).await
}

/// Brings a part to its latest version.
///
/// `begin` opens the transaction of each attempt.
pub(super) async fn install<F: Future<Output = Result<(), Fault>>>(
    control: &ControlConnection,
    part: Part,
    what: &str,
    begin: impl Fn() -> F,
) -> Result<StepResult, Fault> {
    if state(control, part).await?.is_older() {
        Box::pin(subscribers::check_upgrade(control, part)).await?;
    }
    let mut retries = 0;
    loop {
        begin().await?;
        let done = migrate(control, part, what).await;
        // If the migration has failed, this COMMIT rolls the transaction back.
        let ended = control.commit(&format!("create {what}")).await;
        match done {
            Err(fault) if LOCK_SQLSTATES.iter().any(|state| ServerError::has_sqlstate(&fault, state)) => {
                if retries == RETRIES {
                    return Err(fault.hint(format!(
                        "an open transaction uses part {} of schema waljet, so the part was not \
                         changed; run the command again when the transaction has ended",
                        part.name
                    )));
                }
                sleep(RETRY_DELAY).await;
                retries += 1;
            }
            done => return done.and_then(|done| ended.map(|()| done)),
        }
    }
}

/// Runs a statement that locks a table of the service, with the short waits of a migration.
pub(super) async fn change_table_in_use(control: &ControlConnection, context: &str, sql: &str) -> Result<(), Fault> {
    let mut retries = 0;
    loop {
        match control.rows(context, &format!("{SHORT_LOCK_TIMEOUT} {sql}")).await {
            Err(fault) if LOCK_SQLSTATES.iter().any(|state| ServerError::has_sqlstate(&fault, state)) => {
                if retries == RETRIES {
                    return Err(
                        fault.hint("an open transaction uses the table; run the command again when it has ended")
                    );
                }
                sleep(RETRY_DELAY).await;
                retries += 1;
            }
            done => return done.map(drop),
        }
    }
}

/// Applies the missing migrations in the open transaction.
async fn migrate(control: &ControlConnection, part: Part, what: &str) -> Result<StepResult, Fault> {
    // A consumer changes the schema, too, when it starts.
    let lock = format!("{SHORT_LOCK_TIMEOUT} SELECT pg_advisory_xact_lock({LOCK}, 0)");
    control.rows("wait for other changes of schema waljet", &lock).await?;
    let state = upgradable(control, part).await?;
    if state.version >= part.latest() {
        return Ok(StepResult { what: what.to_owned(), outcome: StepOutcome::Existed, table: None });
    }
    let (what, outcome) = match apply(control, &state, what).await {
        Ok(()) if state.version == 0 => (what.to_owned(), StepOutcome::Created),
        Ok(()) => (format!("{what}: version {} by version {}", state.version, part.latest()), StepOutcome::Replaced),
        Err(fault) => {
            return Err(match state.too_old().filter(|_| fault.code == PRIVILEGE) {
                Some(too_old) => too_old.cause(fault),
                None => fault,
            });
        }
    };
    Ok(StepResult { what, outcome, table: None })
}

/// Applies each migration after `from`, as the owner that the part has at that time.
async fn apply(control: &ControlConnection, from: &State, what: &str) -> Result<(), Fault> {
    let context = format!("{} {what}", if from.version == 0 { "create" } else { "upgrade" });
    if let Some(script) = from.before_migrations() {
        control.rows(&context, &format!("{script}\n;SET LOCAL role TO DEFAULT")).await?;
    }
    for _ in from.version..from.part.latest() {
        let current_state = state(control, from.part).await?;
        let script = current_state
            .next_migration()
            .ok_or_else(|| not_the_owner(what, current_state.owner().unwrap_or_default()))?;
        control.rows(&context, &format!("{script}\n;SET LOCAL role TO DEFAULT")).await?;
    }
    Ok(())
}

fn not_the_owner(what: &str, owner: &str) -> Fault {
    let message = format!("could not set up {what}: that needs role {owner}, and this role is not a member of it");
    Fault::new(PRIVILEGE, message).hint(format!("repeat the command as role {owner}, or as a member of it"))
}

/// Creates optional objects of the relay's part, such as the tables for polling. `sql` creates them as they were in
/// version 1, and the later migrations then bring them up to date.
pub(super) async fn create_for_relay(control: &ControlConnection, what: &str, sql: &str) -> Result<(), Fault> {
    let state = usable(control, RELAY).await?;
    // The later migrations would overwrite the objects of a newer version.
    let later = if state.version <= RELAY.latest() { RELAY.since(1) } else { String::new() };
    let script = state.script(&format!("{sql}\n{later}"));
    let script = script.ok_or_else(|| not_the_owner(what, state.owner().unwrap_or_default()))?;
    control.rows(&format!("create {what}"), &script).await.map(drop)
}

/// The name of the check of the relay's part.
pub const SCHEMA_CHECK: &str = "schema";

/// Returns a check for each schema part that this binary cannot use.
pub(crate) async fn check(control: &ControlConnection) -> Result<Vec<Check>, Fault> {
    let check = |state: &State| {
        let (name, fault) = (state.part.name, state.refusal()?);
        Some(if name == RELAY.name {
            Check::fault(SCHEMA_CHECK, fault)
        } else if fault.code == SCHEMA_OLDER {
            Check::fault(format!("{SCHEMA_CHECK} of {name}"), fault)
        } else {
            // After a rollback, the other components keep working without the one that needs a newer binary.
            Check::warning(SCHEMA_CHECK, fault.message, fault.advice.unwrap_or_default())
        })
    };
    Ok(states(control).await?.iter().filter_map(check).collect())
}

/// Returns the owner of schema `waljet`, or of one of the relay's tables, if the connected role is a superuser and the
/// owner is not. A relay would run the owner's code with superuser privileges.
pub fn owner_below_superuser(connect: &ConnectOptions) -> BoxFuture<'_, Result<Option<String>, Fault>> {
    Box::pin(async move {
        let sql = "SELECT quote_ident(rolname) AS owner FROM pg_roles r, pg_namespace n \
                   WHERE nspname = 'waljet' AND NOT rolsuper \
                   AND (SELECT rolsuper FROM pg_roles WHERE rolname = session_user) \
                   AND (r.oid = nspowner OR r.oid IN (SELECT relowner FROM pg_class WHERE relnamespace = n.oid \
                     AND (relname IN ('checkpoint', 'round') OR starts_with(relname, 'dead_letter')))) ORDER BY 1";
        let rows = connect.rows("read the owner of schema waljet", sql).await?;
        Ok(rows.first().map(|row| text(row, "owner").to_owned()))
    })
}

/// Returns a warning if `role` can act as the owner of schema `waljet`, although another role has connected.
pub fn ownership_warning<'a>(
    connect: &'a ConnectOptions,
    role: &'a str,
) -> BoxFuture<'a, Result<Option<String>, Fault>> {
    Box::pin(async move {
        let sql = format!(
            "SELECT FROM pg_namespace n, pg_roles r WHERE n.nspname = 'waljet' AND r.rolname = {} \
             AND r.rolname <> current_user AND NOT r.rolsuper AND pg_has_role(r.oid, n.nspowner, 'MEMBER')",
            quote_literal(role)
        );
        let owns = !connect.rows("read the owner of schema waljet", &sql).await?.is_empty();
        Ok(owns.then(|| {
            format!(
                "role {} is the owner of schema waljet, or a member of it: it can change every object there, \
                 and run code as any role that uses them",
                quote_ident(role)
            )
        }))
    })
}

//! Privileges: what a role needs, what it lacks, and the statements that grant it.
//!
//! The `*_grants` functions list what each kind of role needs. `waljet init` grants what is missing, and `waljet check`
//! reports it. The dispatcher hands events to a consumer's workers, and the deliverer sends them to webhook targets.

pub(crate) mod holders;
pub(crate) mod journal;
pub(super) mod sequences;

use std::fmt;

use futures_util::future::BoxFuture;
use waljet_fault::{Check, Fault};
use waljet_schema::dollar_quoted;

use self::sequences::Sequences;
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::error::{PRIVILEGE, ROLE_MISSING};
use crate::installation::{coverage, earlier_rows};
use crate::options::TableName;
use crate::setup::init_lock::acquire_init_lock;
use crate::setup::polling::commit_order;
use crate::setup::polling::objects::ROUND_TABLE;
use crate::setup::provision::ProvisionOptions;
use crate::setup::slot::DEFAULT_CREATE_TIMEOUT;
use crate::sql::{quote_ident, quote_literal};
use crate::store::checkpoint::CHECKPOINT_TABLE;
use crate::store::dead_letter::DEAD_LETTER_TABLE;
use crate::store::journal::{JOURNAL_PRIVILEGES, JOURNAL_TABLES};

/// The check of who may clean up.
pub const CLEAN_UP: &str = "clean-up";

/// The schema of the relay's own tables and functions.
const OWN_SCHEMA: &str = "waljet";

/// Privileges on one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    object: GrantObject,
    privileges: Vec<&'static str>,
}

/// What privileges are granted on.
#[derive(Clone, Debug, PartialEq, Eq)]
enum GrantObject {
    /// The database that is connected to.
    Database,
    Schema(String),
    Table(TableName),
    /// One column of a table.
    Column(TableName, String),
    Sequence(TableName),
    /// Sequences whose names must be looked up in the database: see [`resolved`].
    Sequences(Sequences),
    /// A function in waljet's schema, with the types of its arguments.
    Function(&'static str, &'static str),
    /// A role of which one can be a member.
    Role(&'static str),
}

/// How a relay cleans up outbox rows whose events are stored in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleansUp {
    /// The relay does not clean up.
    Not,
    /// The relay deletes the rows.
    Rows,
    /// The relay creates and drops partitions, which only the owner of a table may do.
    Partitions,
}

/// What a role is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleKind {
    /// A service.
    Service,
    /// A relay that polls. It must log in.
    PollingRelay,
    /// A relay with a slot. It must log in and read the WAL.
    WalRelay,
}

/// Returns what the role of a relay needs for all of its commands, besides `LOGIN` and `REPLICATION`.
#[must_use]
pub fn relay_grants(options: &ProvisionOptions, cleans_up: CleansUp) -> Vec<Grant> {
    let own = |name: &str| TableName::new(OWN_SCHEMA, name.trim_start_matches("waljet."));
    let mut all = Grants::default();
    all.add(GrantObject::Database, &["CONNECT"]);
    if options.checkpoint {
        all.table(own(CHECKPOINT_TABLE), &["SELECT", "INSERT", "UPDATE"]);
        // The last two are for `waljet serve`.
        for table in JOURNAL_TABLES.into_iter().chain([coverage::TABLE, "installation", "store_lease"]) {
            all.table(own(table), &JOURNAL_PRIVILEGES);
        }
    }
    if options.polled.is_some() {
        all.table(own(ROUND_TABLE), &["SELECT", "INSERT", "DELETE"]);
        all.table(own(commit_order::TABLE), &["SELECT", "DELETE"]);
    }
    if options.dead_letters {
        for suffix in ["", "_payload", "_relay"] {
            all.table(own(&format!("{DEAD_LETTER_TABLE}{suffix}")), &["SELECT", "INSERT", "UPDATE", "DELETE"]);
        }
    }
    if options.checkpoint || options.dead_letters {
        for table in earlier_rows::TABLES {
            all.table(own(table), &["SELECT", "INSERT", "DELETE"]);
        }
    }
    for table in &options.tables {
        let delete = cleans_up == CleansUp::Rows;
        all.table(table.name.clone(), if delete { &["SELECT", "DELETE"] } else { &["SELECT"] });
    }
    for table in options.polled.iter().flatten() {
        all.add(GrantObject::Sequences(Sequences::OfColumn(table.name.clone(), table.sequence.clone())), &["SELECT"]);
    }
    all.0
}

/// Returns what the role of a service needs to write events. `ids` are the outbox tables with their columns of the
/// event id, which the service may read: `INSERT … RETURNING id` and `ON CONFLICT (id)` need that.
#[must_use]
pub fn producer_grants(options: &ProvisionOptions, ids: &[(TableName, String)]) -> Vec<Grant> {
    let mut all = Grants::default();
    all.add(GrantObject::Database, &["CONNECT"]);
    if options.message_prefix.is_some() {
        all.add(GrantObject::Schema(OWN_SCHEMA.to_owned()), &["USAGE"]);
    }
    for (table, id) in ids {
        all.table(table.clone(), &["INSERT"]);
        all.add(GrantObject::Column(table.clone(), id.clone()), &["SELECT"]);
        all.add(GrantObject::Sequences(Sequences::InDefaults(table.clone())), &["USAGE"]);
    }
    all.0
}

/// Returns what the role of a service needs to set and cancel timers.
#[must_use]
pub fn timer_grants() -> Vec<Grant> {
    let mut all = Grants::default();
    all.table(TableName::timers(), &["SELECT", "INSERT", "UPDATE", "DELETE"]);
    all.0
}

/// Returns what the role of a relay needs to move timers into an outbox table.
#[must_use]
pub fn mover_grants(outbox: &TableName) -> Vec<Grant> {
    let mut all = Grants::default();
    all.table(TableName::timers(), &["SELECT", "UPDATE", "DELETE"]);
    all.table(outbox.clone(), &["INSERT"]);
    all.add(GrantObject::Sequences(Sequences::InDefaults(outbox.clone())), &["USAGE"]);
    all.0
}

/// Returns what the role of a service needs to call the functions of [`init_consumer`](crate::init_consumer).
#[must_use]
pub fn consumer_grants() -> Vec<Grant> {
    let mut all = Grants::default();
    all.add(GrantObject::Schema(OWN_SCHEMA.to_owned()), &["USAGE"]);
    all.add(GrantObject::Function("first_time", "text, text, text"), &["EXECUTE"]);
    all.add(GrantObject::Function("first_time", "text, uuid, text"), &["EXECUTE"]);
    all.add(GrantObject::Function("first_time_exact", "text, text"), &["EXECUTE"]);
    all.add(GrantObject::Function("first_time_exact", "text, uuid"), &["EXECUTE"]);
    all.add(GrantObject::Function("check_marked", "text, text"), &["EXECUTE"]);
    all.add(GrantObject::Function("check_start", "text"), &["EXECUTE"]);
    all.add(GrantObject::Function("forget", "text, interval, integer"), &["EXECUTE"]);
    all.add(GrantObject::Function("add_consumer", "text, text[], text, integer"), &["EXECUTE"]);
    all.add(GrantObject::Function("add_consumer", "text, text[], text, integer, text"), &["EXECUTE"]);
    all.add(GrantObject::Function("claim", "text, boolean"), &["EXECUTE"]);
    all.0
}

/// Returns what the role of `waljet dispatch` needs. It also suffices for the commands about consumers of workers.
#[must_use]
pub fn dispatcher_grants() -> Vec<Grant> {
    let mut all = Grants::default();
    for table in ["", "_position", "_done", "_event", "_discarded", "_declaration", "_type", "_dispatch"] {
        all.table(TableName::new(OWN_SCHEMA, format!("consumer{table}")), &["SELECT", "INSERT", "UPDATE", "DELETE"]);
    }
    all.0
}

/// Returns the grant that a dispatcher needs to hand over long jobs. The dispatcher also works without it.
#[must_use]
pub fn long_job_grant() -> Grant {
    let table = TableName::new(OWN_SCHEMA, "consumer_job");
    Grant { object: GrantObject::Table(table), privileges: vec!["SELECT", "INSERT", "UPDATE", "DELETE"] }
}

/// Returns the grant that a dispatcher needs to store the quota of a single tenant. Without it, the dispatcher writes
/// the quotas of all tenants.
#[must_use]
pub fn wait_log_grant() -> Grant {
    let table = TableName::new(OWN_SCHEMA, "consumer_wait");
    Grant { object: GrantObject::Table(table), privileges: vec!["SELECT", "INSERT", "DELETE"] }
}

/// Returns what a role needs to show the state of consumers. It cannot read their events.
#[must_use]
pub fn watcher_grants() -> Vec<Grant> {
    let own = |suffix| TableName::new(OWN_SCHEMA, format!("consumer{suffix}"));
    let mut all = Grants::default();
    for table in ["", "_position", "_done", "_type", "_dispatch"] {
        all.table(own(table), &["SELECT"]);
    }
    let of_events = ["consumer", "dead", "attempts", "stored_at", "published_at", "is_postponed", "event_type"];
    let of_declarations = [
        "name",
        "declared_at",
        "accepted_gaps",
        "paused_types",
        "pause_notes",
        "start_check",
        "resumes",
        "stream",
        "bound_role",
    ];
    for (table, columns) in [("_event", &of_events[..]), ("_declaration", &of_declarations)] {
        columns.iter().for_each(|name| all.add(GrantObject::Column(own(table), (*name).to_owned()), &["SELECT"]));
    }
    all.0
}

/// Returns what each role needs in a database to which `PUBLIC` may not connect.
#[must_use]
pub fn connect_grant() -> Grant {
    Grant { object: GrantObject::Database, privileges: vec!["CONNECT"] }
}

/// Returns [`connect_grant`] as a statement that works in a database of any name.
#[must_use]
pub fn connect_grant_sql(role: &str) -> String {
    let grant = format!("format('GRANT CONNECT ON DATABASE %I TO %I', current_database(), {})", quote_literal(role));
    format!("DO {};", dollar_quoted(&format!("BEGIN EXECUTE {grant}; END")))
}

/// Returns what a dispatcher needs to end the transactions of workers that have another role.
#[must_use]
pub fn signal_grant() -> Grant {
    Grant { object: GrantObject::Role("pg_signal_backend"), privileges: vec!["USAGE"] }
}

/// Returns what the role of `waljet deliver` and `waljet targets` needs. It cannot change where events are sent.
#[must_use]
pub fn deliverer_grants() -> Vec<Grant> {
    let own = |name| TableName::new(OWN_SCHEMA, name);
    let mut all = Grants::default();
    all.add(GrantObject::Database, &["CONNECT"]);
    all.table(own("target"), &["SELECT", "DELETE"]);
    let columns = [
        ("INSERT", &["name", "configured"][..]),
        ("UPDATE", &["paused", "pause_note", "secret_version", "credentials"]),
    ];
    for (privilege, names) in columns {
        names.iter().for_each(|name| all.add(GrantObject::Column(own("target"), (*name).to_owned()), &[privilege]));
    }
    for table in ["delivery", "target_state", "target_event", "target_recent", "target_change"] {
        all.table(own(table), &["SELECT", "INSERT", "UPDATE", "DELETE"]);
    }
    all.table(own("target_status"), &["SELECT"]);
    all.table(own("public_event_type"), &["SELECT"]);
    all.0
}

/// Returns the grant that a deliverer needs to record attempts in the database. The deliverer also works without it.
#[must_use]
pub fn attempt_grant() -> Grant {
    let table = TableName::new(OWN_SCHEMA, "target_attempt");
    Grant { object: GrantObject::Table(table), privileges: vec!["SELECT", "INSERT", "UPDATE", "DELETE"] }
}

/// Returns what the role of a service needs to manage targets, and to show their deliveries.
#[must_use]
pub fn target_grants() -> Vec<Grant> {
    let own = |name| TableName::new(OWN_SCHEMA, name);
    let mut all = Grants::default();
    all.table(own("target"), &["SELECT", "INSERT", "UPDATE", "DELETE"]);
    all.table(own("public_event_type"), &["SELECT", "INSERT", "UPDATE", "DELETE"]);
    all.table(own("target_status"), &["SELECT"]);
    all.table(own("target_delivery"), &["SELECT"]);
    all.0
}

/// A list of grants with at most one for each object. The first one counts.
#[derive(Default)]
struct Grants(Vec<Grant>);

impl Grants {
    fn add(&mut self, object: GrantObject, privileges: &[&'static str]) {
        if !self.0.iter().any(|grant| grant.object == object) {
            self.0.push(Grant { object, privileges: privileges.to_vec() });
        }
    }

    /// Adds a table, and the schema that it is in.
    fn table(&mut self, table: TableName, privileges: &[&'static str]) {
        self.add(GrantObject::Schema(table.schema.clone()), &["USAGE"]);
        self.add(GrantObject::Table(table), privileges);
    }
}

impl Grant {
    /// Returns the expression that checks whether a role has a privilege; `role` is SQL, too. It is NULL if the object
    /// is not known.
    fn has(&self, role: &str, privilege: &str) -> String {
        match &self.object {
            GrantObject::Database => format!("has_database_privilege({role}, current_database(), '{privilege}')"),
            GrantObject::Schema(schema) => {
                let schema = quote_literal(schema);
                format!(
                    "has_schema_privilege({role}, (SELECT oid FROM pg_namespace WHERE nspname = {schema}), \
                     '{privilege}')"
                )
            }
            GrantObject::Table(table) => format!("has_table_privilege({role}, {}, '{privilege}')", table.oid()),
            GrantObject::Column(table, column) => {
                // Pass the column's number, which is NULL until `waljet init` has installed the table. Its name would
                // raise an error.
                let (table, name) = (table.oid(), quote_literal(column));
                let number = format!("(SELECT attnum FROM pg_attribute WHERE attrelid = {table} AND attname = {name})");
                format!("has_column_privilege({role}, {table}, {number}, '{privilege}')")
            }
            GrantObject::Sequence(name) => format!("has_sequence_privilege({role}, {}, '{privilege}')", name.oid()),
            GrantObject::Sequences(_) => "NULL::boolean".to_owned(),
            GrantObject::Role(name) => format!("pg_has_role({role}, '{name}', '{privilege}')"),
            // A cast to regprocedure would need a privilege on the schema.
            GrantObject::Function(name, types) => format!(
                "has_function_privilege({role}, (SELECT p.oid FROM pg_proc p \
                 JOIN pg_namespace n ON n.oid = p.pronamespace \
                 WHERE nspname = '{OWN_SCHEMA}' AND proname = '{name}' AND oidvectortypes(proargtypes) = '{types}'), \
                 '{privilege}')"
            ),
        }
    }

    /// Returns the statement that grants the privileges to a role in a database.
    #[must_use]
    pub fn statement(&self, database: &str, role: &str) -> String {
        let on = match &self.object {
            GrantObject::Database => format!("DATABASE {}", quote_ident(database)),
            GrantObject::Schema(schema) => format!("SCHEMA {}", quote_ident(schema)),
            GrantObject::Table(table) | GrantObject::Column(table, _) => table.quoted(),
            GrantObject::Sequence(name) => format!("SEQUENCE {}", name.quoted()),
            GrantObject::Sequences(used) => return used.grant_statement(&self.privileges.join(", "), role),
            GrantObject::Role(name) => return format!("GRANT {name} TO {};", quote_ident(role)),
            GrantObject::Function(name, types) => format!("FUNCTION {OWN_SCHEMA}.{name}({types})"),
        };
        let (privileges, role) = (self.privileges.join(", "), quote_ident(role));
        let column = if let GrantObject::Column(_, column) = &self.object {
            format!(" ({})", quote_ident(column))
        } else {
            String::new()
        };
        format!("GRANT {privileges}{column} ON {on} TO {role};")
    }

    /// Returns the privileges of this grant that a role lacks. `role` is SQL.
    pub(super) async fn lacking(&self, control: &ControlConnection, role: &str) -> Result<Option<Self>, Fault> {
        // A function whose part is not installed counts as granted. The grants on its tables show what is missing.
        let if_missing = matches!(self.object, GrantObject::Function(..));
        self.without(control, |privilege| format!("coalesce({}, {if_missing})", self.has(role, privilege))).await
    }

    /// Returns the privileges of this grant that a role lacks and the connected role may not grant. `role` is SQL. The
    /// connected role will own the objects that do not exist yet.
    async fn not_grantable(&self, control: &ControlConnection, role: &str) -> Result<Option<Self>, Fault> {
        let may_grant = |privilege: &str| self.has("current_user", &format!("{privilege} WITH GRANT OPTION"));
        self.without(control, |privilege| {
            format!("coalesce({} OR {}, true)", self.has(role, privilege), may_grant(privilege))
        })
        .await
    }

    /// Returns this grant without the privileges for which an SQL condition is true, or `None` if none is left.
    async fn without(
        &self,
        control: &ControlConnection,
        condition: impl Fn(&str) -> String,
    ) -> Result<Option<Self>, Fault> {
        let each: Vec<String> =
            self.privileges.iter().map(|privilege| format!("{} AS \"{privilege}\"", condition(privilege))).collect();
        let row =
            control.row(&format!("look for privileges on {self}"), &format!("SELECT {}", each.join(", "))).await?;
        let privileges: Vec<_> = self.privileges.iter().copied().filter(|privilege| !flag(&row, privilege)).collect();
        Ok((!privileges.is_empty()).then(|| Self { privileges, ..self.clone() }))
    }
}

impl fmt::Display for Grant {
    /// Writes the privileges and their object: `SELECT, DELETE on table public.outbox`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let privileges = self.privileges.join(", ");
        match &self.object {
            GrantObject::Database => write!(f, "{privileges} on the database"),
            GrantObject::Schema(schema) => write!(f, "{privileges} on schema {schema}"),
            GrantObject::Table(table) => write!(f, "{privileges} on table {table}"),
            GrantObject::Column(table, column) => write!(f, "{privileges} on column {column} of table {table}"),
            GrantObject::Role(name) => write!(f, "role {name}"),
            GrantObject::Sequence(name) => write!(f, "{privileges} on sequence {name}"),
            GrantObject::Sequences(used) => write!(f, "{privileges} on the sequences of table {}", used.table()),
            GrantObject::Function(name, types) => write!(f, "{privileges} on function {OWN_SCHEMA}.{name}({types})"),
        }
    }
}

/// Returns the grants, with one for each sequence that the tables use now.
async fn resolved(control: &ControlConnection, grants: &[Grant]) -> Result<Vec<Grant>, Fault> {
    let mut all = Grants::default();
    let mut used = Vec::new();
    for grant in grants {
        if let GrantObject::Sequences(sequences) = &grant.object {
            used.push(sequences);
        }
    }
    let mut found = Sequences::to_grant(control, &used).await?.into_iter();
    for Grant { object, privileges } in grants {
        if let GrantObject::Sequences(_) = object {
            for name in found.next().unwrap_or_default() {
                all.add(GrantObject::Sequence(name), privileges);
            }
        } else {
            all.add(object.clone(), privileges);
        }
    }
    Ok(all.0)
}

/// Returns the parts of the grants that the connected role lacks.
pub(crate) async fn lacking(control: &ControlConnection, grants: &[Grant]) -> Result<Vec<Grant>, Fault> {
    let mut missing = Vec::new();
    for grant in resolved(control, grants).await? {
        missing.extend(grant.lacking(control, "current_user").await?);
    }
    Ok(missing)
}

/// Checks that the connected role may grant what an existing role lacks. Changes nothing.
pub(crate) async fn may_grant(
    control: &ControlConnection,
    connect: &ConnectOptions,
    role: &str,
    grants: &[Grant],
) -> Result<(), Fault> {
    let name = format!("{}::name", quote_literal(role));
    let mut denied = Vec::new();
    for grant in resolved(control, grants).await? {
        denied.extend(grant.not_grantable(control, &name).await?);
    }
    if denied.is_empty() { Ok(()) } else { Err(may_not_grant(connect, role, &denied)) }
}

fn may_not_grant(connect: &ConnectOptions, role: &str, denied: &[Grant]) -> Fault {
    let names: Vec<String> = denied.iter().map(ToString::to_string).collect();
    let statements: Vec<String> = denied.iter().map(|grant| grant.statement(connect.dbname(), role)).collect();
    let what = format!("role {:?} may not grant {} to {role:?}", connect.user(), names.join(" and "));
    Fault::new(PRIVILEGE, what).hint(format!("have the owner or a superuser run: {}", statements.join(" ")))
}

/// Grants a role the privileges that it lacks, and returns them.
///
/// # Errors
///
/// The role that is connected may not grant it, or any fault of the connection.
pub fn grant<'a>(
    connect: &'a ConnectOptions,
    role: &'a str,
    grants: &'a [Grant],
) -> BoxFuture<'a, Result<Vec<Grant>, Fault>> {
    Box::pin(async move {
        let _lock = acquire_init_lock(connect, DEFAULT_CREATE_TIMEOUT).await?;
        let control = connect.acquire().await?;
        let name = format!("{}::name", quote_literal(role));
        let mut granted = Vec::new();
        for grant in resolved(&control, grants).await? {
            let Some(missing) = grant.lacking(&control, &name).await? else { continue };
            let statement = missing.statement(connect.dbname(), role);
            let denied_fault = || may_not_grant(connect, role, std::slice::from_ref(&missing));
            match control.rows(&format!("grant {missing} to {role:?}"), &statement).await {
                Ok(_) => {}
                Err(fault) if fault.code == PRIVILEGE => return Err(denied_fault().cause(fault)),
                Err(fault) => return Err(fault),
            }
            // Check the result. A GRANT by a role without the grant option only warns, and grants nothing.
            if missing.lacking(&control, &name).await?.is_some() {
                return Err(denied_fault());
            }
            granted.push(missing);
        }
        control.keep_open();
        Ok(granted)
    })
}

/// Checks a role's attributes, without changing them.
///
/// Fails if the role does not exist, if a relay's role cannot log in, or if it lacks `REPLICATION` and the connected
/// role cannot give that. Returns whether `REPLICATION` still has to be given.
pub(crate) async fn attributes(control: &ControlConnection, role: &str, kind: RoleKind) -> Result<bool, Fault> {
    let managed =
        "EXISTS (SELECT FROM pg_roles m WHERE m.rolname = 'rds_replication' AND pg_has_role(r.oid, m.oid, 'MEMBER'))";
    let sql = format!(
        "SELECT r.rolcanlogin AS logs_in, r.rolreplication OR r.rolsuper OR {managed} AS replicates, \
         (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) AS super FROM pg_roles r WHERE r.rolname = {}",
        quote_literal(role)
    );
    let (rows, quoted) = (control.rows(&format!("read role {role:?}"), &sql).await?, quote_ident(role));
    let Some(row) = rows.first() else {
        let more = if kind == RoleKind::WalRelay { " REPLICATION" } else { "" };
        let fault = Fault::new(ROLE_MISSING, format!("role {role:?} does not exist"));
        return Err(fault.hint(format!("CREATE ROLE {quoted} LOGIN{more} PASSWORD 'choose one';")));
    };
    if kind != RoleKind::Service && !flag(row, "logs_in") {
        let fault = Fault::new(PRIVILEGE, format!("role {role:?} may not log in"));
        return Err(fault.hint(format!("ALTER ROLE {quoted} LOGIN;")));
    }
    let lacks = kind == RoleKind::WalRelay && !flag(row, "replicates");
    if lacks && !flag(row, "super") {
        let fault = Fault::new(
            PRIVILEGE,
            format!("role {role:?} lacks the REPLICATION attribute, which only a superuser can give"),
        );
        return Err(
            fault.hint(format!("ALTER ROLE {quoted} REPLICATION; on Amazon RDS: GRANT rds_replication TO {quoted};"))
        );
    }
    Ok(lacks)
}

/// Lets a role read the WAL, and returns whether it could not before.
///
/// # Errors
///
/// There is no such role, or only a superuser could change it.
pub fn let_replicate<'a>(connect: &'a ConnectOptions, role: &'a str) -> BoxFuture<'a, Result<bool, Fault>> {
    Box::pin(async move {
        let _lock = acquire_init_lock(connect, DEFAULT_CREATE_TIMEOUT).await?;
        let control = connect.acquire().await?;
        let lacks = attributes(&control, role, RoleKind::WalRelay).await?;
        if lacks {
            let statement = format!("ALTER ROLE {} REPLICATION", quote_ident(role));
            control.rows(&format!("let role {role:?} read the WAL"), &statement).await?;
        }
        control.keep_open();
        Ok(lacks)
    })
}

/// Checks that a role may clean up the outbox tables; the default is the connected role. `None` if cleanup is off.
pub fn check_clean_up<'a>(
    connect: &'a ConnectOptions,
    role: Option<&'a str>,
    tables: &'a [TableName],
    cleans_up: CleansUp,
) -> BoxFuture<'a, Option<Check>> {
    Box::pin(async move {
        if cleans_up == CleansUp::Not || tables.is_empty() {
            return None;
        }
        let role = role.unwrap_or(connect.user());
        Some(match may_clean_up(connect, role, tables, cleans_up).await {
            Ok(()) => Check::good(CLEAN_UP, format!("role {role:?} may remove rows that are stored in the stream")),
            Err(fault) => Check::fault(CLEAN_UP, fault),
        })
    })
}

async fn may_clean_up(
    connect: &ConnectOptions,
    role: &str,
    tables: &[TableName],
    cleans_up: CleansUp,
) -> Result<(), Fault> {
    let (control, name) = (connect.acquire().await?, format!("{}::name", quote_literal(role)));
    let sql = format!(
        "SELECT pg_has_role({name}, relowner, 'USAGE') AS owns, pg_get_userbyid(relowner) AS owner, \
         has_table_privilege({name}, oid, 'SELECT') AND has_table_privilege({name}, oid, 'DELETE') AS may_delete \
         FROM pg_class WHERE oid = listed.oid"
    );
    let listed: Vec<_> = tables.iter().map(|table| (table, [])).collect();
    for (table, rows) in
        tables.iter().zip(control.rows_of_each("read the owner of the outbox", [], listed, &sql).await?)
    {
        // Skip a missing table, which another check reports.
        let Some(row) = rows.first() else { continue };
        if cleans_up == CleansUp::Partitions {
            if !flag(row, "owns") {
                let what = format!(
                    "retention.mode is \"partitions\", and table {table} belongs to role {:?}: role {role:?} may not \
                     create or drop its partitions",
                    text(row, "owner")
                );
                let hint = format!("ALTER TABLE {} OWNER TO {};", table.quoted(), quote_ident(role));
                return Err(Fault::new(PRIVILEGE, what).hint(hint));
            }
            continue;
        }
        let needed = Grant { object: GrantObject::Table(table.clone()), privileges: vec!["SELECT", "DELETE"] };
        if !flag(row, "may_delete")
            && let Some(missing) = needed.lacking(&control, &name).await?
        {
            let what = format!("retention.mode is \"delete\", and role {role:?} lacks {missing}");
            return Err(Fault::new(PRIVILEGE, what).hint(missing.statement(connect.dbname(), role)));
        }
    }
    control.keep_open();
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed parse fails the test")]
mod tests {
    use super::*;
    use crate::setup::provision::ProvisionTable;

    fn options() -> ProvisionOptions {
        let table = ProvisionTable { name: TableName::new("public", "outbox"), form: None };
        ProvisionOptions::new(ConnectOptions::parse("host=h user=u").unwrap(), vec![table], "p", "s")
    }

    fn statements(grants: &[Grant]) -> Vec<String> {
        grants.iter().map(|grant| grant.statement("shop", "it's \"me\"")).collect()
    }

    #[test]
    fn a_relay_gets_what_its_configuration_needs_and_no_more() {
        let to = "TO \"it's \"\"me\"\"\";";
        let all = statements(&relay_grants(&options(), CleansUp::Rows));
        assert_eq!(all[0], format!("GRANT CONNECT ON DATABASE \"shop\" {to}"));
        assert_eq!(all[1], format!("GRANT USAGE ON SCHEMA \"waljet\" {to}"));
        assert_eq!(all[2], format!("GRANT SELECT, INSERT, UPDATE ON \"waljet\".\"checkpoint\" {to}"));
        assert_eq!(all[3], format!("GRANT SELECT, INSERT, UPDATE, DELETE ON \"waljet\".\"journal\" {to}"));
        assert_eq!(all[14], format!("GRANT SELECT, DELETE ON \"public\".\"outbox\" {to}"));
        assert_eq!(all.len(), 15);
        let elsewhere = ProvisionOptions { checkpoint: false, dead_letters: false, ..options() };
        let all = statements(&relay_grants(&elsewhere, CleansUp::Not));
        assert_eq!(
            all[1..],
            [format!("GRANT USAGE ON SCHEMA \"public\" {to}"), format!("GRANT SELECT ON \"public\".\"outbox\" {to}")]
        );
    }

    #[test]
    fn a_service_may_insert_and_read_the_id_of_what_it_inserted() {
        let ids = [(TableName::new("public", "outbox"), "id".to_owned())];
        let grants = producer_grants(&options(), &ids);
        let shown: Vec<String> = grants.iter().skip(1).map(ToString::to_string).collect();
        assert_eq!(
            shown,
            [
                "USAGE on schema public",
                "INSERT on table public.outbox",
                "SELECT on column id of table public.outbox",
                "USAGE on the sequences of table public.outbox"
            ]
        );
        assert!(statements(&grants)[3].starts_with("GRANT SELECT (\"id\") ON \"public\".\"outbox\" TO "));
    }
}

//! The part of `waljet check` that lists the roles that can read or write events, and warns about tables that are open
//! to everybody. Events are in the outbox tables, in some tables of schema `waljet`, and in the WAL.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::{Check, Fault};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, text};
use crate::options::{Messages, SourceOptions, TableName};
use crate::sql::array_literal;

/// The tables of schema `waljet` that hold events, each with the column that has their content. If that name is empty,
/// the privilege to read any column counts.
const OWN_TABLES: [(&str, &str); 6] = [
    ("timer", "payload"),
    ("dead_letter", ""),
    ("dead_letter_payload", ""),
    ("consumer_event", "payload"),
    ("consumer_discarded", "head"),
    ("target_event", "payload"),
];

/// The roles as which the HTTP APIs of Supabase, Neon and PostgREST run the requests of anybody, and `PUBLIC`.
const OPEN_ROLES: [&str; 5] = ["PUBLIC", "anon", "anonymous", "authenticated", "web_anon"];

/// Lists who can read and who can write events, and warns if everybody can. `outboxes` are the outbox tables, each
/// with its column of the payload.
///
/// # Errors
///
/// Any fault of the connection.
pub fn check_access<'a>(
    source: &'a SourceOptions,
    outboxes: &'a [(TableName, String)],
) -> BoxFuture<'a, Result<Vec<Check>, Fault>> {
    Box::pin(async move {
        let sql = query(outboxes, source.messages != Messages::Off);
        let rows =
            ControlConnection::connect(&source.connect).await?.rows("read who has access to events", &sql).await?;
        let list = |name, column| Check::good(name, joined(rows.iter().filter(|row| flag(row, column)), "role"));
        let lists = [list("readers of events", "reads"), list("writers of events", "writes")];
        Ok(lists.into_iter().chain(open_tables(&rows)).collect())
    })
}

/// Returns a warning if an [open role](OPEN_ROLES) can access a table, and no policy limits it.
fn open_tables(rows: &[SimpleQueryRow]) -> Option<Check> {
    let is_open = |row: &&SimpleQueryRow| flag(row, "is_unguarded") && OPEN_ROLES.contains(&text(row, "role"));
    let open: Vec<_> = rows.iter().filter(is_open).collect();
    let (roles, tables) = (joined(open.iter().copied(), "role"), joined(open.iter().copied(), "name"));
    let what = format!("{roles} can read or write the events in {tables}, and anybody may be able to use such a role");
    let hint = format!("as the owner of the tables: REVOKE ALL ON {tables} FROM {roles};");
    (!open.is_empty()).then(|| Check::warning("access to events", what, hint))
}

/// Lists the different values of a column.
fn joined<'a>(rows: impl Iterator<Item = &'a SimpleQueryRow>, column: &str) -> String {
    Vec::from_iter(rows.map(|row| text(row, column)).collect::<BTreeSet<_>>()).join(", ")
}

/// Returns the query. It reads only the catalog, and returns a row for each role and each way of accessing events.
///
/// - `tree` and `tables`: the tables with events, and their partitions, which have privileges of their own. `content`
///   and `attnum` identify the column with the content of the events.
/// - `admitted`: the roles that may connect to the database, or have a member that may.
/// - `roles`: all roles and `PUBLIC`, each with whether it is admitted (`connects`).
/// - `ways`: how a role gets at events. The first branch is privileges on a table; `is_unguarded` means that the table
///   has no row-level security. The second is the WAL: a role with `REPLICATION` reads all events, and, if
///   `has_messages`, a role that may emit logical messages writes events. The third passes each way on to the role's
///   members, since even a member that does not inherit privileges gets them with `SET ROLE`.
/// - The result has the ways of the admitted roles. It adds the other roles with `REPLICATION`, because physical
///   replication does not need the `CONNECT` privilege.
fn query(outboxes: &[(TableName, String)], has_messages: bool) -> String {
    let own = OWN_TABLES.map(|(name, column)| (TableName::new("waljet", name), column.to_owned()));
    let named = TableName::listed(outboxes.iter().chain(&own).map(|(table, _)| table));
    let contents = array_literal(outboxes.iter().chain(&own).map(|(_, column)| Some(column.as_str())));
    format!(
        "SET LOCAL jit = off;
        WITH RECURSIVE tree (oid, content) AS (
            SELECT named.oid, ({contents}::text[])[place::integer] FROM {named} named
            UNION SELECT inhrelid, content FROM pg_inherits JOIN tree ON inhparent = tree.oid),
        tables AS (
            SELECT c.oid, relnamespace, relrowsecurity, format('%I.%I', nspname, relname) AS name, attnum
            FROM tree JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = relnamespace
                LEFT JOIN pg_attribute ON attrelid = c.oid AND attname = content),
        admitted (oid) AS (
            SELECT oid FROM pg_roles WHERE has_database_privilege(oid, current_database(), 'CONNECT')
            UNION SELECT roleid FROM pg_auth_members JOIN admitted ON member = admitted.oid),
        roles AS (
            SELECT oid, rolname, quote_ident(rolname) AS role, rolreplication,
                oid IN (SELECT oid FROM admitted) AS connects FROM pg_roles
            UNION ALL SELECT 0, 'public', 'PUBLIC', false, true),
        ways (oid, name, is_unguarded, reads, writes) AS (
            SELECT r.oid, name, NOT relrowsecurity,
                coalesce(has_column_privilege(rolname, t.oid, attnum, 'SELECT'),
                    has_any_column_privilege(rolname, t.oid, 'SELECT')),
                has_any_column_privilege(rolname, t.oid, 'INSERT, UPDATE')
                    OR has_table_privilege(rolname, t.oid, 'DELETE, TRUNCATE')
            FROM roles r, tables t WHERE has_schema_privilege(rolname, relnamespace, 'USAGE')
            UNION SELECT oid, '', false, rolreplication, {has_messages} AND EXISTS (
                SELECT FROM pg_proc p WHERE proname = 'pg_logical_emit_message'
                    AND has_function_privilege(rolname, p.oid, 'EXECUTE'))
            FROM roles
            UNION SELECT member, '', false, reads, writes FROM ways JOIN pg_auth_members ON roleid = ways.oid)
        SELECT role, name, is_unguarded, reads, writes FROM ways JOIN roles USING (oid)
        WHERE (reads OR writes) AND connects AND NOT starts_with(rolname, 'pg_')
        UNION ALL SELECT role || ' (only by physical replication)', '', false, true, false FROM roles
        WHERE rolreplication AND NOT connects"
    )
}

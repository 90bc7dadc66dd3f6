//! The settings of each session. They override defaults of the role, the database and the server, which could change
//! what waljet reads and writes.
//!
//! They are applied in up to three steps. The [`PINNED`] settings are sent at login. Settings that only some versions
//! have follow in the session's first query. Finally, if the database has row-level security policies,
//! [`ALLOW_POLICIES`] permits those that hide no rows. For sessions behind a pooler, see the `pooled` module.

use std::time::Duration;

use crate::connect::primary::READ_ONLY_BY;
use crate::sql::quote_ident;

/// The server's limit for one statement. Queries of the catalog take milliseconds.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Settings that every session sends at login. All of them also exist in PostgreSQL versions that are too old for
/// waljet, so that the login succeeds there and the version check can report the real problem.
pub(crate) const PINNED: &[(&str, &str)] = &[
    // The text form of values.
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    // The same as UTC, which a server without the files of tzdata may not know.
    ("TimeZone", "GMT"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    ("quote_all_identifiers", "off"),
    // How the server parses statements.
    ("standard_conforming_strings", "on"),
    // Stricter levels fail on a standby, and if another session writes the same row.
    ("default_transaction_isolation", "read committed"),
    // If a policy would hide rows, the query fails. Hidden rows would not be published.
    ("row_security", "off"),
    // Behind a pooler, a transaction stays open for as long as a table is read.
    ("idle_in_transaction_session_timeout", "0"),
    // PostgreSQL 18 reports a publication that was missing at a position in the WAL only as a warning.
    ("client_min_messages", "warning"),
];

/// Settings of a replication session. Decoding has no time limit on the server, since the client has its own limits.
pub(crate) const OF_STREAM: &[(&str, &str)] = &[
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("default_transaction_read_only", "off"),
    // The messages about a slot's consistent point have this level.
    ("client_min_messages", "log"),
];

/// Turns `default_transaction_read_only` off, after the first query has read it. Hosting services make a server
/// read-only when its disk is nearly full. The relay must still store its checkpoint then, or the slot would keep even
/// more WAL.
///
/// `row_security = off` shows that the [`PINNED`] settings have arrived. If not, a pooler has dropped them and may give
/// this session to other clients, so it is not changed.
const ALLOW_WRITES: &str = "CASE WHEN pg_catalog.current_setting('row_security') = 'off' \
    THEN pg_catalog.set_config('default_transaction_read_only', 'off', false) END";

/// Timeouts to turn off, each with the major version that introduced it. They cannot be set at login, which fails if a
/// setting is unknown.
const TIMEOUTS_TO_DISABLE: &[(u32, &str)] = &[(14, "idle_session_timeout"), (17, "transaction_timeout")];

/// JIT is turned off in the same way, because compiling one of our queries takes longer than running it.
const JIT: (u32, &str) = (11, "jit");

/// Returns the `options` parameter for the login of an SQL session. `own` has the options from the user's URL.
pub(crate) fn session_options(own: Option<&str>) -> String {
    let mut options = own.unwrap_or_default().to_owned();
    // The server uses the last value of a setting, so options of the URL cannot change these.
    for (name, value) in PINNED {
        options.push_str(&format!(" -c {name}={}", value.replace(' ', "\\ ")));
    }
    let millis = STATEMENT_TIMEOUT.as_millis();
    // A stored checkpoint survives a crash of the server, but does not wait for a standby.
    options.push_str(" -c synchronous_commit=local");
    options.push_str(&format!(" -c statement_timeout={millis} -c lock_timeout={millis}"));
    options
}

/// Returns the first query of a session for SQL. It reads the server's version and changes settings that depend on it.
///
/// It also removes `pg_catalog` from the search path. Then PostgreSQL searches `pg_catalog` first, so that functions
/// and operators of other schemas cannot replace its own. Triggers still find their tables.
pub(crate) fn first_query() -> String {
    let unset = |(_, name): &(u32, &str)| {
        format!(
            "CASE WHEN pg_catalog.current_setting('{name}', true) IS NOT NULL THEN pg_catalog.set_config('{name}', \
             '0', false) END"
        )
    };
    format!(
        "SELECT pg_catalog.current_setting('server_version_num') AS num, \
         pg_catalog.current_setting('server_version') AS version, \
         extract(epoch FROM pg_catalog.pg_postmaster_start_time()) AS started, \
         pg_catalog.getdatabaseencoding() = 'SQL_ASCII' AS is_ascii, \
         pg_catalog.pg_is_in_recovery() AS standby, EXISTS (SELECT FROM pg_catalog.pg_policy) AS policies, {}, \
         pg_catalog.current_setting('row_security') = 'off' AS has_settings, {READ_ONLY_BY}, {ALLOW_WRITES}, \
         CASE WHEN 'pg_catalog' = ANY (pg_catalog.current_schemas(false)) THEN pg_catalog.set_config('search_path', \
           (SELECT coalesce(pg_catalog.string_agg(pg_catalog.quote_ident(s), ', '), '') \
             FROM pg_catalog.unnest(pg_catalog.current_schemas(false)) s WHERE s <> 'pg_catalog'), false) END",
        TIMEOUTS_TO_DISABLE.iter().chain([&JIT]).map(unset).collect::<Vec<_>>().join(", ")
    )
}

/// Returns the statement that restores a setting to the value that it had after the [first query](first_query). For a
/// setting that this query has turned off, `RESET` would wrongly restore the server's value.
pub(crate) fn undo(name: &str) -> String {
    let is_unset_at_first = TIMEOUTS_TO_DISABLE.iter().chain([&JIT]).any(|(_, unset)| *unset == name);
    if is_unset_at_first { format!("SET {name} = 0;") } else { format!("RESET {name};") }
}

/// Returns the statements that a replication session needs for this server. A database with the encoding `SQL_ASCII`
/// may contain any bytes, and the server cannot convert all of them to UTF-8.
pub(crate) fn of_server(version: &str, encoding: &str) -> String {
    let digits = version.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
    let major: u32 = digits.parse().unwrap_or_default();
    let known = TIMEOUTS_TO_DISABLE.iter().filter(|(since, _)| major >= *since);
    let mut all: Vec<String> = known.map(|(_, name)| format!("SET {name} = 0")).collect();
    if encoding == "SQL_ASCII" {
        all.push("SET client_encoding = 'SQL_ASCII'".to_owned());
    }
    all.join("; ")
}

/// Turns `row_security` on again if policies hide no rows from the role, in all tables that it may read. With
/// `row_security = off`, every query that is subject to a policy fails, even if the policy is harmless.
///
/// `policy` lists the policies that apply to the role or to `PUBLIC`; `shows_all` means that the condition is `true`.
/// `used` lists the commands that the role may run on a table: `SELECT` (r), `UPDATE` (w) and `DELETE` (d). A table
/// hides rows if one of these commands has no permissive policy that shows all rows, or if any restrictive policy does
/// not show all rows.
pub(crate) const ALLOW_POLICIES: &str = "WITH policy AS (SELECT polrelid, polcmd, polpermissive, \
      pg_get_expr(polqual, polrelid) = 'true' AS shows_all FROM pg_policy WHERE 0 = ANY (polroles) \
      OR EXISTS (SELECT FROM unnest(polroles) role WHERE role <> 0 AND pg_has_role(role, 'USAGE'))) \
    SELECT set_config('row_security', 'on', false) \
    WHERE NOT EXISTS ( SELECT FROM pg_class c, LATERAL (VALUES ('r', has_any_column_privilege(c.oid, 'SELECT')), \
        ('w', has_any_column_privilege(c.oid, 'UPDATE')), ('d', has_table_privilege(c.oid, 'DELETE'))) \
      AS used(command, may) \
      WHERE c.relrowsecurity AND row_security_active(c.oid) AND may AND ( NOT EXISTS (SELECT FROM policy \
          WHERE polrelid = c.oid AND polpermissive AND shows_all AND polcmd IN ('*', command::\"char\")) \
        OR EXISTS (SELECT FROM policy WHERE polrelid = c.oid AND NOT polpermissive AND shows_all IS NOT TRUE)))";

/// Returns the statements that let a role see all rows.
pub(crate) fn see_all_rows(role: &str) -> String {
    let role = quote_ident(role);
    format!(
        "ALTER ROLE {role} BYPASSRLS; \
         or, for each table with row-level security that it may read: CREATE POLICY waljet ON … TO {role} USING (true);"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_url_sets_does_not_reach_what_is_relied_on() {
        let options = session_options(Some("-c row_security=on"));
        assert!(options.starts_with("-c row_security=on -c DateStyle=ISO "), "{options}");
        assert!(options.contains(" -c row_security=off ") && options.contains("=read\\ committed "), "{options}");
    }

    #[test]
    fn settings_are_made_only_where_the_version_has_them() {
        assert_eq!(of_server("13.2", "UTF8"), "");
        assert_eq!(of_server("15.20 (Debian 15.20-0+deb12u1)", "UTF8"), "SET idle_session_timeout = 0");
        let all = "SET idle_session_timeout = 0; SET transaction_timeout = 0";
        assert_eq!(of_server("18beta1", "UTF8"), all);
        assert_eq!(of_server("17.1", "SQL_ASCII"), format!("{all}; SET client_encoding = 'SQL_ASCII'"));
        assert_eq!(of_server("", ""), "");
    }
}

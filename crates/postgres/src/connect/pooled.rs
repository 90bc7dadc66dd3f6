//! The settings of a connection that may lead through a pooler in transaction mode.
//!
//! A pooler in transaction mode rejects settings at login, and gives each transaction a different session, which other
//! clients also use. So the settings are sent with `SET LOCAL` at the start of each transaction.

use std::fmt::Write as _;

use crate::connect::primary::READ_ONLY_BY;
use crate::connect::settings::{ALLOW_POLICIES, PINNED, STATEMENT_TIMEOUT};
use crate::sql::quote_literal;

/// The first query. It changes nothing. `path` is the search path without `pg_catalog`, which is then searched first.
const FIRST_QUERY: &str = "SELECT pg_catalog.current_setting('server_version_num') AS num, \
    pg_catalog.current_setting('server_version') AS version, \
    extract(epoch FROM pg_catalog.pg_postmaster_start_time()) AS started, pg_catalog.pg_is_in_recovery() AS standby, \
    pg_catalog.getdatabaseencoding() = 'SQL_ASCII' AS is_ascii, \
    EXISTS (SELECT FROM pg_catalog.pg_policy WHERE pg_catalog.row_security_active(polrelid)) AS policies, \
    (SELECT pg_catalog.string_agg(pg_catalog.quote_ident(s), ', ') \
      FROM pg_catalog.unnest(pg_catalog.current_schemas(false)) s WHERE s <> 'pg_catalog') AS path";

/// The first version with `transaction_timeout`.
const VERSION_WITH_TRANSACTION_TIMEOUT: u32 = 170_000;

/// The SQLSTATE `admin_shutdown`, with which a direct connection would have ended.
pub(crate) const SERVER_REPLACED: &str = "57P01";

/// Returns [`FIRST_QUERY`], with a column that says what makes the session read-only by default, if anything. It sets
/// `statement_timeout` first, because the role's own limit may be too short for the query.
pub(crate) fn first_query() -> String {
    format!("SET LOCAL statement_timeout = {}; {FIRST_QUERY}, {READ_ONLY_BY}", STATEMENT_TIMEOUT.as_millis())
}

/// What each transaction begins with.
#[derive(Debug)]
pub(crate) struct LocalSettings {
    /// Names, and values as SQL.
    values: Vec<(&'static str, String)>,
    /// Whether transactions begin as `READ WRITE`, whatever the server's default is.
    pub(crate) writes: bool,
    /// Whether policies of row-level security apply to the role.
    pub(crate) policies: bool,
    /// Whether a transaction is open that already has the settings.
    pub(crate) in_transaction: bool,
    /// The statement of [`stay_with_server`](Self::stay_with_server).
    server_check: Option<String>,
}

impl LocalSettings {
    /// Returns the settings that a direct session gets at login. `path` comes from [`FIRST_QUERY`].
    pub(crate) fn new(version: u32, path: Option<String>) -> Self {
        let values = vec![("search_path", path.unwrap_or_else(|| "''".to_owned()))];
        let mut settings = Self { values, writes: false, policies: false, in_transaction: false, server_check: None };
        settings.set(PINNED);
        // Defaults for new transactions have no effect inside one. `statements` uses SET TRANSACTION instead.
        settings.values.retain(|(name, _)| !name.starts_with("default_transaction"));
        let limit = STATEMENT_TIMEOUT.as_millis().to_string();
        settings.set(&[("synchronous_commit", "local"), ("statement_timeout", &limit), ("lock_timeout", &limit)]);
        if version >= VERSION_WITH_TRANSACTION_TIMEOUT {
            settings.set(&[("transaction_timeout", "0")]);
        }
        settings
    }

    /// Changes settings for all later transactions.
    pub(crate) fn set(&mut self, settings: &[(&'static str, &str)]) {
        self.values.retain(|(name, _)| settings.iter().all(|(changed, _)| changed != name));
        self.values.extend(settings.iter().map(|(name, value)| (*name, quote_literal(value))));
    }

    /// Makes all later transactions fail unless their server's start time is `started`. A pooler keeps its clients
    /// connected through a failover.
    pub(crate) fn stay_with_server(&mut self, started: &str) {
        let body = format!(
            "BEGIN IF extract(epoch FROM pg_postmaster_start_time()) <> {} THEN \
             RAISE 'the server was restarted or replaced' USING ERRCODE = '{SERVER_REPLACED}'; END IF; END",
            quote_literal(started)
        );
        self.server_check = Some(format!("DO {};", quote_literal(&body)));
    }

    /// Returns the first statements of a transaction with this isolation level. They return no rows. `locks` runs
    /// before any of them takes a snapshot.
    pub(crate) fn statements(&self, isolation: &str, locks: &str) -> String {
        let access = if self.writes { "READ WRITE" } else { "READ ONLY" };
        let mut sql = format!("SET LOCAL TRANSACTION ISOLATION LEVEL {isolation}, {access};");
        for (name, value) in &self.values {
            let _ = write!(sql, "SET LOCAL {name}={value};");
        }
        sql.push_str(locks);
        sql.extend(self.server_check.as_deref());
        if self.policies {
            // Make `set_config` local to the transaction, and filter out its result row.
            let allow = ALLOW_POLICIES.replace("'on', false)", "'on', true)");
            let _ = write!(sql, "SELECT FROM ({allow}) allowed WHERE set_config IS NULL;");
        }
        sql
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_locked_before_the_policies_are_read() {
        let settings = LocalSettings { policies: true, ..LocalSettings::new(180_000, None) };
        let sql = settings.statements("REPEATABLE READ", "LOCK t;");
        assert!(sql.split_once("SELECT").is_some_and(|(before, _)| before.ends_with("LOCK t;")), "{sql}");
    }

    #[test]
    fn no_setting_outlives_its_transaction() {
        let mut settings = LocalSettings::new(180_000, None);
        settings.policies = true;
        settings.set(&[("statement_timeout", "0")]);
        let sql = settings.statements("READ COMMITTED", "");
        assert_eq!(sql.matches("SET ").count(), sql.matches("SET LOCAL ").count(), "{sql}");
        assert!(sql.contains("set_config('row_security', 'on', true)"), "{sql}");
        assert_eq!(sql.matches("statement_timeout").count(), 1, "{sql}");
    }
}

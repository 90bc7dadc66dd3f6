//! The commit guard prevents a partial effect if a handler sends `COMMIT` or `ROLLBACK` itself.
//!
//! The guard has two parts:
//!
//! 1. An open cursor makes each `COMMIT` fail until the crate has closed it. If the cursor is gone by then, the handler
//!    has ended the transaction.
//! 2. The session's later transactions are read-only until this one ends. The drivers do not notice that a transaction
//!    has ended, so without this part the handler's next statement would commit by itself.
//!
//! This module only chooses the guard and supplies its SQL. The drivers send that around the *claim*, the statement
//! that records an event as done.

use waljet_engine::sql::{Connection, SqlError};

/// Declares the guard's cursor for a consumer without a dispatcher, whose database may lack the functions for workers.
/// `COMMIT` runs the query of a `WITH HOLD` cursor. This one reads a setting that does not exist, so the commit fails
/// with an error that quotes the text. A worker gets its cursor from `waljet.claim`.
pub(super) const REFUSE_COMMIT: &str =
    "DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT current_setting('a handler must not commit'); ";

/// Lists the settings from the connection's startup message (source `client`). If ours are among them, the connection
/// is direct: a pooler opens its sessions by itself, and applies a client's settings with `SET`. The query also returns
/// `default_transaction_read_only` if it is on by default and the service has turned it off in this session.
const STARTUP_SETTINGS: &str = "SELECT name, setting FROM pg_catalog.pg_settings WHERE source = 'client' \
    OR name = 'default_transaction_read_only' AND source = 'session' AND setting = 'off' AND reset_val = 'on'";

/// Which parts of the guard are used. Its methods return statements, each followed by a semicolon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CommitGuard {
    /// Both parts. Afterwards the setting is reset instead of turned off, so that the session still becomes read-only
    /// if the server is made read-only, as a former primary may be.
    Session,
    /// Both parts, for a service that has turned off a read-only default in its sessions. Afterwards it is off again.
    WritableSession,
    /// Only the cursor, for use behind a pooler. After a handler's `ROLLBACK`, the pooler could give the read-only
    /// session to another client.
    #[default]
    Transaction,
}

impl CommitGuard {
    /// Chooses the guard by whether the connection has a session of its own, or goes through a pooler.
    pub(super) async fn choose(connection: &mut dyn Connection, own_name: Option<String>) -> Result<Self, SqlError> {
        let rows = connection.rows(STARTUP_SETTINGS, &[]).await?;
        let settings = rows.iter().map(|row| Ok((row.get(0)?, row.get(1)?))).collect::<Result<Vec<_>, SqlError>>()?;
        Ok(Self::for_session(&settings, own_name.as_deref()))
    }

    /// Chooses the guard from the (name, value) rows of `STARTUP_SETTINGS`. The connection is direct if they include
    /// `extra_float_digits`, which sqlx sends, or our application name. Some poolers send a name of their own.
    fn for_session(settings: &[(String, String)], own_name: Option<&str>) -> Self {
        let is_sent_by_us = |(name, value): &(String, String)| {
            name == "extra_float_digits" || (name == "application_name" && Some(value.as_str()) == own_name)
        };
        let is_overridden = settings.iter().any(|(name, _)| name == "default_transaction_read_only");
        match settings.iter().any(is_sent_by_us) {
            true if is_overridden => Self::WritableSession,
            true => Self::Session,
            false => Self::Transaction,
        }
    }

    /// Returns the statements between `BEGIN` and the claim.
    pub(super) fn before_claim(self) -> &'static str {
        match self {
            // A rollback would undo the `SET`, so it is committed first. `AND CHAIN` starts the handler's transaction
            // with the same mode as the last one, so that one can still write.
            Self::Session | Self::WritableSession => "SET default_transaction_read_only = on; COMMIT AND CHAIN; ",
            Self::Transaction => "",
        }
    }

    /// Returns a statement that fails if a handler of a group has ended the transaction. A read-only session needs none,
    /// since it rejects the writes of the later events.
    pub(super) fn between_events(self) -> Option<&'static str> {
        (self == Self::Transaction).then_some("MOVE 0 IN waljet_guard; ")
    }

    /// Returns the last statements before the crate's own `COMMIT`.
    ///
    /// They also fail if the handler has ignored a failed statement. `COMMIT` alone would then roll back, and report
    /// success.
    pub(super) fn before_commit(self) -> &'static str {
        match self {
            Self::Session => "CLOSE waljet_guard; RESET default_transaction_read_only; ",
            Self::WritableSession => "CLOSE waljet_guard; SET default_transaction_read_only = off; ",
            Self::Transaction => "CLOSE waljet_guard; ",
        }
    }

    /// Returns what makes the connection usable again after a transaction that was not committed.
    pub(super) fn after_rollback(self) -> &'static str {
        match self {
            Self::Session => "RESET default_transaction_read_only; ",
            Self::WritableSession => "SET default_transaction_read_only = off; ",
            Self::Transaction => "",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_that_a_pooler_has_opened_is_never_made_read_only() {
        let guard = |name: &str, value: &str| {
            let settings =
                [("client_encoding", "UTF8"), (name, value)].map(|(name, value)| (name.into(), value.into()));
            CommitGuard::for_session(&settings, Some("billing"))
        };
        assert_eq!(guard("extra_float_digits", "2"), CommitGuard::Session);
        assert_eq!(guard("application_name", "billing"), CommitGuard::Session);
        assert_eq!(guard("application_name", "PgDog"), CommitGuard::Transaction);
        assert_eq!(guard("DateStyle", "ISO"), CommitGuard::Transaction);
    }
}

//! What keeps a handler that sends `COMMIT` or `ROLLBACK` itself from having half an effect.
//!
//! The guard has two parts:
//!
//! 1. An open cursor makes each `COMMIT` fail until the crate has closed it. If the cursor is gone by then, the handler
//!    has ended the transaction.
//! 2. The session's later transactions are read-only until this one ends. The drivers do not notice that a transaction
//!    has ended, so without this part the handler's next statement would commit by itself.

use crate::sql::{Connection, SqlError};

/// The cursor for a consumer without a dispatcher, whose database may lack the functions for workers. `COMMIT` reads
/// it, and fails with an error that quotes the text. A worker gets its cursor from `waljet.claim`.
pub(super) const REFUSE_COMMIT: &str =
    "DECLARE waljet_guard NO SCROLL CURSOR WITH HOLD FOR SELECT current_setting('a handler must not commit'); ";

/// Both drivers send these settings when they connect: the encoding, and one of the other two. A pooler opens its
/// sessions by itself, and applies the settings of a client with `SET`, so that they have another source.
const IS_DIRECT: &str = "SELECT (count(*) > 1 AND bool_or(name = 'client_encoding'))::text FROM pg_catalog.pg_settings
    WHERE name IN ('client_encoding', 'application_name', 'extra_float_digits') AND source = 'client'";

/// Which parts of the guard are used. Its methods return statements, each followed by a semicolon.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Guard {
    /// Both.
    Session,
    /// Only the cursor. After a handler's `ROLLBACK`, a pooler would give the read-only session to another client.
    #[default]
    Transaction,
}

impl Guard {
    /// Finds out whether the connection has a session of its own.
    pub(super) async fn choose(connection: &mut dyn Connection) -> Result<Self, SqlError> {
        let is_direct = connection.rows(IS_DIRECT, &[]).await?.first().ok_or_else(SqlError::unexpected)?.get(0)?;
        Ok(if is_direct { Self::Session } else { Self::Transaction })
    }

    /// Returns what stands between `BEGIN` and the claim.
    pub(super) fn before_claim(self) -> &'static str {
        match self {
            // The setting has to be committed to outlast a rollback. The chained transaction can still write.
            Self::Session => "SET default_transaction_read_only = on; COMMIT AND CHAIN; ",
            Self::Transaction => "",
        }
    }

    /// Returns the last statements before the crate's own `COMMIT`.
    ///
    /// They also fail if the handler has ignored a failed statement. `COMMIT` alone would then roll back, and report
    /// success.
    pub(super) fn before_commit(self) -> &'static str {
        match self {
            Self::Session => "CLOSE waljet_guard; SET default_transaction_read_only = off; ",
            Self::Transaction => "CLOSE waljet_guard; ",
        }
    }

    /// Returns what makes the connection usable again after a transaction that was not committed.
    pub(super) fn after_rollback(self) -> &'static str {
        match self {
            Self::Session => "SET default_transaction_read_only = off; ",
            Self::Transaction => "",
        }
    }
}

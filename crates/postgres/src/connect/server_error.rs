//! Maps errors of the server to faults.
//!
//! The text of an error depends on the language in `lc_messages`, so no decision uses it. The SQLSTATE is the same in
//! all languages. If one SQLSTATE has several meanings, the error also contains the routine in the server's source that
//! reported it, and the file of that routine.

use std::error::Error;
use std::fmt;

use tokio_postgres::error::DbError;
use waljet_fault::Remedy::{CatchUp, Init};
use waljet_fault::hint::command;
use waljet_fault::{Code, Fault, Hint, LOCK_NOT_AVAILABLE, QUERY_CANCELED, hint};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use crate::error::{
    AUTHENTICATION, CONNECT_OPTIONS, CONNECTION_LOST, DATABASE_MISSING, POOLER, PRIVILEGE, PROTOCOL,
    PUBLICATION_MISSING, ROW_SECURITY, ROW_TOO_LONG, SERVER, SLOT_ACTIVE, SLOT_INVALIDATED, SLOT_MISSING, SLOT_WAITS,
    SLOTS_EXHAUSTED, STANDBY, TABLE_MISSING, TOO_MANY_CONNECTIONS, UNAVAILABLE, UNSUPPORTED, WAL_LEVEL, WAL_REMOVED,
};

const CONNECT_DIRECTLY: &str = "connect to PostgreSQL directly, not to a pooler";

/// An error or a notice as the server reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerError {
    /// The severity in the server's language: `ERROR`, `FATAL`, `WARNING`.
    pub severity: String,
    /// The SQLSTATE, which identifies the error.
    pub sqlstate: String,
    /// The primary message, in the server's language. Only for people.
    pub message: String,
    /// More details.
    pub detail: Option<String>,
    /// What the server suggests.
    pub hint: Option<String>,
    /// The routine in the server's source that reported it. Poolers and proxies send none.
    pub routine: Option<String>,
    /// The file of that routine.
    pub file: Option<String>,
}

impl From<&DbError> for ServerError {
    fn from(error: &DbError) -> Self {
        let own = |text: Option<&str>| text.map(str::to_owned);
        Self {
            severity: error.severity().to_owned(),
            sqlstate: error.code().code().to_owned(),
            message: error.message().to_owned(),
            detail: own(error.detail()),
            hint: own(error.hint()),
            routine: own(error.routine()),
            file: own(error.file()),
        }
    }
}

impl ServerError {
    /// Reads the payload of an `ErrorResponse` or `NoticeResponse`: each field is a letter, a text and a zero byte.
    pub(crate) fn parse(payload: &[u8]) -> Self {
        let mut error = Self::default();
        for field in payload.split(|byte| *byte == 0) {
            let Some((kind, text)) = field.split_first() else { break };
            let text = String::from_utf8_lossy(text).into_owned();
            match kind {
                b'S' => error.severity = text,
                b'C' => error.sqlstate = text,
                b'M' => error.message = text,
                b'D' => error.detail = Some(text),
                b'H' => error.hint = Some(text),
                b'R' => error.routine = Some(text),
                b'F' => error.file = Some(text),
                _ => {}
            }
        }
        error
    }

    /// Returns the server's error that caused a fault, if there is one.
    #[must_use]
    pub fn of(fault: &Fault) -> Option<&Self> {
        std::iter::successors(fault.source(), |cause| (*cause).source()).find_map(|cause| cause.downcast_ref())
    }

    /// Whether a server error with this SQLSTATE caused the fault. Two characters match the whole class.
    #[must_use]
    pub fn has_sqlstate(fault: &Fault, sqlstate: &str) -> bool {
        Self::of(fault).is_some_and(|error| error.sqlstate.starts_with(sqlstate))
    }

    /// Whether the server has ended a statement at `lock_timeout` or at `statement_timeout`.
    pub(crate) fn is_time_limit(fault: &Fault) -> bool {
        [LOCK_NOT_AVAILABLE, QUERY_CANCELED].into_iter().any(|sqlstate| Self::has_sqlstate(fault, sqlstate))
    }

    /// Whether a fault says that a literal is not a valid value for its column: it has the wrong format, is out of
    /// range, or has a character that the database's encoding lacks. No row can have that value.
    #[must_use]
    pub(crate) fn is_no_such_value(fault: &Fault) -> bool {
        ["22P02", "22003", "22P05"].into_iter().any(|sqlstate| Self::has_sqlstate(fault, sqlstate))
    }

    /// Whether this notice reports that the slot waits for a standby.
    pub(crate) fn is_about_standbys(&self) -> bool {
        self.code() == SLOT_WAITS
    }

    /// Returns the code for this error. An error that is not in the table is retried, because this never loses data.
    /// Some errors about slots are retried as well: each new connection reads the state of the slot, which gives a
    /// better fault.
    fn code(&self) -> Code {
        let [routine, file] = [&self.routine, &self.file].map(|field| field.as_deref().unwrap_or_default());
        match (self.sqlstate.as_str(), routine, file) {
            // PgBouncer. It sends no routine, and its messages are always English.
            ("08P01", "", _) if self.message.contains("unsupported startup parameter") => POOLER,
            ("08P01", ..) => PROTOCOL,
            // PostgreSQL 14 and 15.
            ("0A000", "CheckLogicalDecodingRequirements", _) => STANDBY,
            ("0A000", ..) => UNSUPPORTED,
            ("28000", "InitPostgres", _) => PRIVILEGE,
            ("28000" | "28P01", ..) => AUTHENTICATION,
            ("3D000", ..) => DATABASE_MISSING,
            ("42501", "check_enable_rls" | "ExecWithCheckOptions", _) => ROW_SECURITY,
            ("42501", ..) => PRIVILEGE,
            ("42704", "get_publication_oid", _) | ("42704", _, "publicationcmds.c") => PUBLICATION_MISSING,
            ("42704", _, "slot.c" | "slotfuncs.c") => SLOT_MISSING,
            ("42P01", ..) => TABLE_MISSING,
            ("53300", ..) => TOO_MANY_CONNECTIONS,
            ("53400", _, "slot.c") => SLOTS_EXHAUSTED,
            // The text of a value is longer than 1 GB.
            ("54000", ..) | ("XX000", _, "mcxt.c") => ROW_TOO_LONG,
            ("55000", "StandbySlotsHaveCaughtup", _) => SLOT_WAITS,
            ("55000", "LoadPublications", _) => PUBLICATION_MISSING,
            ("55000", "CheckLogicalDecodingRequirements" | "CheckSlotRequirements", _) => WAL_LEVEL,
            // Functions that do not work on a standby.
            ("55000", _, "xlogfuncs.c") => STANDBY,
            (
                "55000",
                "ReplicationSlotAcquire"
                | "StartLogicalReplication"
                | "copy_replication_slot"
                | "pg_replication_slot_advance",
                _,
            ) => SLOT_INVALIDATED,
            ("55006", _, "slot.c") => SLOT_ACTIVE,
            ("57P01" | "57P02" | "57P03", ..) => UNAVAILABLE,
            // Other routines report other missing files, for example that of the output plugin.
            ("58P01", "WalSndSegmentOpen" | "wal_segment_open", _) => WAL_REMOVED,
            (sqlstate, ..) if sqlstate.starts_with("08") => CONNECTION_LOST,
            _ => SERVER,
        }
    }

    /// Returns the fault for a failed step. `context` is a verb and its object: `read slot state`.
    pub(crate) fn into_fault(self, context: &str) -> Fault {
        let code = self.code();
        let hint = self.own_hint(code).or_else(|| self.hint.as_ref().map(Hint::from));
        Fault::new(code, format!("could not {context}")).with_advice(hint).cause(self)
    }

    /// Returns waljet's own hint, which replaces the server's.
    fn own_hint(&self, code: Code) -> Option<Hint> {
        let hint = match (code, self.routine.as_deref()) {
            // The login without a password failed, for example with a certificate.
            (AUTHENTICATION, Some("auth_failed")) if self.sqlstate == "28000" => {
                "set sslcert and sslkey to a certificate whose common name is the role, or map the common name to the \
                 role in pg_ident.conf"
            }
            // These routines compare the client's channel binding with the server's TLS session.
            (AUTHENTICATION, Some("read_client_first_message" | "read_client_final_message")) => {
                "a proxy terminates the TLS session before it reaches PostgreSQL, so channel binding fails: connect \
                 directly, or if you trust that proxy, set postgres.channel_binding = \"disable\""
            }
            (AUTHENTICATION, Some("ClientAuthentication")) => {
                "allow this client with a line in pg_hba.conf; if that line requires a certificate, set sslcert and \
                 sslkey"
            }
            (AUTHENTICATION, _) => {
                "correct the role and the password (postgres.url, or postgres.user and \
                 postgres.password), or allow this client with a line in pg_hba.conf"
            }
            (DATABASE_MISSING, _) => "correct the database in postgres.url or postgres.dbname, or create the database",
            (POOLER, _) => CONNECT_DIRECTLY,
            // These routines reject a role without the REPLICATION attribute.
            (PRIVILEGE, Some("InitPostgres" | "CheckSlotPermissions" | "check_permissions")) => {
                "give the role that waljet connects as the REPLICATION attribute: ALTER ROLE … REPLICATION;"
            }
            (PRIVILEGE, _) => {
                return Some(hint!(
                    "have a superuser run {} for the role that waljet connects as; that command finds and grants the \
                     privileges that a relay needs",
                    command("init --grant-to ROLE")
                ));
            }
            (ROW_SECURITY, _) => "ALTER ROLE … BYPASSRLS; for the role that waljet connects as",
            (WAL_LEVEL, Some("CheckSlotRequirements")) => {
                "ALTER SYSTEM SET wal_level = 'logical'; ALTER SYSTEM SET max_replication_slots = 10; then restart the \
                 server"
            }
            (WAL_LEVEL, _) => "ALTER SYSTEM SET wal_level = 'logical'; then restart the server",
            (TOO_MANY_CONNECTIONS, Some("InitializeSessionUserId")) => {
                "end idle sessions of the role, or raise its limit: ALTER ROLE … CONNECTION LIMIT …;"
            }
            (TOO_MANY_CONNECTIONS, Some("CheckMyDatabase")) => {
                "end idle sessions in the database, or raise its limit: ALTER DATABASE … CONNECTION LIMIT …;"
            }
            (TOO_MANY_CONNECTIONS, _) => "raise max_connections or max_wal_senders, or end idle sessions",
            (SLOTS_EXHAUSTED, _) => {
                return Some(hint!(
                    "raise max_replication_slots, or drop an unused slot ({DROP_SLOT_WARNING}); to list them: SELECT \
                     slot_name, active FROM pg_replication_slots"
                ));
            }
            (SLOT_MISSING, _) => {
                return Some(hint!(
                    "if the relay has run before, {} publishes the missing events from the table; if the slot never \
                     existed, {} creates it",
                    CatchUp,
                    Init
                ));
            }
            (SLOT_INVALIDATED, _) => {
                "the slot cannot send its events any more, so drop it unless it belongs to another program; see \
                 SELECT slot_name, wal_status FROM pg_replication_slots"
            }
            (STANDBY, _) => "connect to the primary",
            (PUBLICATION_MISSING, _) => {
                return Some(hint!(
                    "create the publication with {}; PostgreSQL never sends rows that were written \
                     between the slot's position and the creation of the publication",
                    Init
                ));
            }
            _ => return None,
        };
        Some(hint.into())
    }
}

/// Returns the fault for a failed call of the SQL client.
pub(crate) fn from_client(context: &str, error: tokio_postgres::Error) -> Fault {
    if let Some(db) = error.as_db_error() {
        return ServerError::from(db).into_fault(context);
    }
    let could_not = format!("could not {context}");
    let text = error.to_string();
    if text.starts_with("authentication error") || text.starts_with("invalid configuration") {
        let hint = error.source().and_then(|cause| scram_hint(&cause.to_string()));
        let hint = hint.unwrap_or("check user, password and channel_binding in [postgres]");
        return Fault::new(AUTHENTICATION, could_not).cause(error).hint(hint);
    }
    Fault::new(CONNECTION_LOST, could_not).cause(error)
}

/// Returns the hint for an error of the SCRAM client that has nothing to do with a wrong password. The client reports
/// its errors only as texts.
pub(crate) fn scram_hint(error: &str) -> Option<&'static str> {
    error.contains("iteration count exceeds").then_some(
        "waljet accepts at most 100,000 SCRAM iterations: lower scram_iterations, then store the role's password again, \
         because it keeps the count with which it was stored",
    )
}

/// Returns the fault for a failed login. If an error comes from the file that handles settings, one of the session's
/// settings is wrong.
pub(crate) fn at_login(fault: Fault) -> Fault {
    let is_about_setting = ServerError::of(&fault).is_some_and(|error| error.file.as_deref() == Some("guc.c"));
    if !is_about_setting {
        return fault;
    }
    let hint = "correct the options of postgres.url (options=-c name=value), or ALTER ROLE … RESET the setting that \
                the message names";
    Fault { code: CONNECT_OPTIONS, action: CONNECT_OPTIONS.action(), ..fault }.hint(hint)
}

/// Returns the fault for the first command of a replication session. A syntax error there means that the session is an
/// ordinary one: a pooler such as Supavisor has dropped the login parameter `replication`.
pub(crate) fn at_replication_command(fault: Fault) -> Fault {
    if !ServerError::has_sqlstate(&fault, "42601") {
        return fault;
    }
    let what = "expected a replication session, found an ordinary one, which suggests a connection pooler";
    Fault::new(POOLER, what).cause(fault).hint(CONNECT_DIRECTLY)
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (SQLSTATE {})", self.message, self.sqlstate)?;
        // The detail of a data exception (class 22) or a violated constraint (class 23) has the values of a row.
        let has_values = self.sqlstate.starts_with("22") || self.sqlstate.starts_with("23");
        if let Some(detail) = self.detail.as_ref().filter(|_| !has_values) {
            write!(f, "; {detail}")?;
        }
        Ok(())
    }
}

impl Error for ServerError {}

#[cfg(test)]
#[path = "server_error_tests.rs"]
mod tests;

//! The small interface through which a consumer uses a database driver (sqlx or tokio-postgres).
//!
//! Parameters and results are strings, and the statements cast them. So each statement is written once for all drivers.
//! No named prepared statements are used, because a connection pooler may not support them.

#[cfg(feature = "sqlx")]
mod sqlx;
#[cfg(feature = "tokio-postgres")]
mod tokio_postgres;

use std::error::Error;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;

/// The prefixes of SQLSTATEs for transient errors, which say nothing about the event: connection failures, a read-only
/// server after a failover, a transaction that the server terminated, conflicts between transactions, exhausted
/// resources, and a shutdown.
const TRANSIENT_STATE_PREFIXES: &[&str] = &["08", "25006", "25P03", "40", "53", "55P03", "57P", "58"];
/// The maximum length of an error chain that is followed, because a handler's error may be its own cause.
const MAX_CAUSES: usize = 32;

/// The connections to your database: a `sqlx::PgPool`, or a `Database` for tokio-postgres.
pub trait Pool: Send + Sync + 'static {
    /// Returns a connection that the pool does not count or use any more.
    #[doc(hidden)]
    fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>>;

    /// Returns the pool's `application_name`, if it has one.
    #[doc(hidden)]
    fn own_name(&self) -> Option<String> {
        None
    }

    /// Returns the pool's maximum number of connections, if it has one.
    #[doc(hidden)]
    fn capacity(&self) -> Option<usize> {
        None
    }

    /// Closes the idle connections after another connection has hung. They lead to the same server, so each would hang
    /// too.
    #[doc(hidden)]
    fn close_idle(&self) {}

    /// Returns whether the pool is at its maximum size, and all connections are in use.
    #[doc(hidden)]
    fn is_exhausted(&self) -> bool {
        false
    }
}

/// An open transaction of sqlx or tokio-postgres.
pub trait Transaction: Connection {}

/// Runs statements. `waljet-consumer` does not export this trait, so that services cannot implement [`Pool`] or
/// [`Transaction`].
pub trait Connection: Send {
    /// Runs one statement, or several if there are no parameters. With parameters, all columns must have the type
    /// `text`.
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>>;
}

/// A row of a result. Its columns share one string to save allocations, because a backlog can have very many rows.
#[derive(Debug)]
pub struct Row {
    texts: String,
    columns: Vec<Range<usize>>,
}

impl Row {
    /// Copies the texts of the columns.
    #[cfg(any(feature = "sqlx", feature = "tokio-postgres"))]
    fn new(columns: &[&str]) -> Self {
        let mut texts = String::with_capacity(columns.iter().map(|text| text.len()).sum());
        let append = |text: &&str| {
            texts.push_str(text);
            texts.len() - text.len()..texts.len()
        };
        let columns = columns.iter().map(append).collect();
        Self { texts, columns }
    }

    pub(crate) fn text(&self, column: usize) -> Option<&str> {
        self.texts.get(self.columns.get(column)?.clone())
    }

    /// Parses the text of a column.
    pub fn get<T: FromStr>(&self, column: usize) -> Result<T, SqlError> {
        self.text(column).and_then(|text| text.parse().ok()).ok_or_else(SqlError::unexpected)
    }

    /// Reads the result of `encode(…, 'base64')`.
    pub(crate) fn bytes(&self, column: usize) -> Result<Vec<u8>, SqlError> {
        let text = self.text(column).ok_or_else(SqlError::unexpected)?;
        let mut bytes = Vec::with_capacity(::base64::decoded_len_estimate(text.len()));
        // PostgreSQL breaks the lines between groups of four characters, so each line can be decoded alone.
        for line in text.lines() {
            STANDARD.decode_vec(line, &mut bytes).map_err(|_| SqlError::unexpected())?;
        }
        Ok(bytes)
    }
}

/// Writes a parameter for `decode(…, 'base64')`.
pub(crate) fn base64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// Translates a pattern of types for `LIKE`.
pub(crate) fn like_pattern(pattern: &str) -> String {
    pattern.replace('\\', r"\\").replace('%', r"\%").replace('_', r"\_").replace('*', "%")
}

/// Why a statement failed.
#[derive(Debug)]
pub struct SqlError {
    /// The SQLSTATE, if the server has responded.
    pub state: Option<String>,
    /// Whether the same statement may succeed later.
    pub is_temporary: bool,
    cause: Box<dyn Error + Send + Sync>,
}

impl SqlError {
    /// Returns the error for a result that has another form than the statement promises.
    pub fn unexpected() -> Self {
        Self { state: None, is_temporary: false, cause: "the database returned an unexpected result".into() }
    }

    /// Returns the error for a database that does not respond.
    pub fn no_answer() -> Self {
        Self { state: None, is_temporary: true, cause: "the database did not answer in time".into() }
    }

    /// Wraps the error of a failed connection attempt.
    pub fn unreachable(cause: impl Error + Send + Sync + 'static) -> Self {
        Self { state: None, is_temporary: true, cause: cause.into() }
    }

    /// Wraps an error of a driver.
    pub fn of(cause: impl Error + Send + Sync + 'static) -> Self {
        Self { state: first_state(&cause), is_temporary: is_temporary(&cause), cause: cause.into() }
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

impl Error for SqlError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.source()
    }
}

/// Returns whether an error or one of its causes is a temporary failure of the database.
pub fn is_temporary(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(|cause| {
        cause.downcast_ref::<SqlError>().is_some_and(|error| error.is_temporary)
            || state(cause).as_deref().is_some_and(is_temporary_state)
            || is_disconnected(cause)
    })
}

/// Returns whether an SQLSTATE says nothing about the event.
pub fn is_temporary_state(state: &str) -> bool {
    TRANSIENT_STATE_PREFIXES.iter().any(|prefix| state.starts_with(prefix))
}

/// Returns whether an SQLSTATE is that of a serialization failure or a deadlock.
pub fn is_conflict_state(state: &str) -> bool {
    matches!(state, waljet_fault::SERIALIZATION_FAILURE | waljet_fault::DEADLOCK_DETECTED)
}

/// Returns the SQLSTATE of an error, or of one of its causes.
pub fn first_state(error: &(dyn Error + 'static)) -> Option<String> {
    causes(error).find_map(state)
}

/// Returns an error and its causes.
pub fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source()).take(MAX_CAUSES)
}

/// Returns the error and its causes in one line, without the values of rows that PostgreSQL has put into it.
pub fn error_text(error: &(dyn Error + 'static)) -> String {
    let mut texts: Vec<String> = causes(error).map(ToString::to_string).collect();
    // Errors of sqlx repeat the text of their cause.
    texts.dedup_by(|cause, before| before.ends_with(cause.as_str()));
    let mut text = texts.join(": ");
    for (cause, state) in causes(error).filter_map(|cause| Some((cause, state(cause)?))) {
        // An outer error may quote the server's.
        let whole = cause.to_string();
        text = text.replace(&whole, &without_values(&whole, &state));
    }
    // A handler may have copied the server's message into an error of its own, which has no SQLSTATE.
    match text.split_once("invalid input ") {
        Some((before, rest)) => format!("{before}invalid input {}", without_values(rest, "22P02")),
        None => text,
    }
}

/// Removes the detail of a server's error, such as `Failing row contains …`. A data exception (class 22) also quotes the
/// value in its message, except for 22023, with which waljet's own functions explain their arguments.
fn without_values(error: &str, state: &str) -> String {
    const QUOTES: [char; 4] = ['"', '\'', '«', '»'];
    let message = error.split_once("\nDETAIL: ").map_or(error, |(message, _)| message);
    match message.split_once(QUOTES) {
        Some((before, quoted)) if state.starts_with("22") && state != "22023" => {
            format!("{before}\"…\"{}", quoted.rsplit_once(QUOTES).map_or("", |(_, after)| after))
        }
        _ => message.to_owned(),
    }
}

/// Returns the SQLSTATE if this is the server's error itself. It does not look for the driver's error that wraps it,
/// because `anyhow` hides the type of the outermost error from a downcast.
#[cfg_attr(not(any(feature = "sqlx", feature = "tokio-postgres")), allow(unused, reason = "there is no driver"))]
fn state(error: &(dyn Error + 'static)) -> Option<String> {
    #[cfg(feature = "sqlx")]
    if let Some(error) = error.downcast_ref::<Box<dyn ::sqlx::error::DatabaseError>>() {
        return error.code().map(String::from);
    }
    #[cfg(feature = "tokio-postgres")]
    if let Some(error) = error.downcast_ref::<::tokio_postgres::error::DbError>() {
        return Some(error.code().code().to_owned());
    }
    None
}

#[cfg_attr(not(any(feature = "sqlx", feature = "tokio-postgres")), allow(unused, reason = "there is no driver"))]
fn is_disconnected(error: &(dyn Error + 'static)) -> bool {
    #[cfg(feature = "sqlx")]
    if let Some(error) = error.downcast_ref::<::sqlx::Error>() {
        use ::sqlx::Error::{Io, PoolTimedOut, Protocol, Tls};
        // A connection that is closed during its start appears as one of the last two.
        return matches!(error, Io(_) | PoolTimedOut | Protocol(_) | Tls(_));
    }
    #[cfg(feature = "tokio-postgres")]
    if let Some(error) = error.downcast_ref::<::tokio_postgres::Error>() {
        return error.is_closed() || error.source().is_some_and(|cause| cause.is::<std::io::Error>());
    }
    false
}

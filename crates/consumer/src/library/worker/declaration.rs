//! Declares a worker's consumer: stores its name and its event types in the database, where the dispatcher finds them.
//!
//! The database returns the NATS subject for the worker's requests. A worker declares at its start, and again whenever
//! the dispatcher asks for that or does not reply.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::time::{sleep, timeout};
use waljet_engine::sql::{Pool, Row, SqlError, error_text};
use waljet_fault::Fault;

use super::HEARTBEAT_INTERVAL;
use crate::error::DATABASE;
use crate::library::claim::CLAIM_TIMEOUT;

/// The arguments of `waljet.add_consumer`, and the pool to call it on.
#[derive(Clone)]
pub(crate) struct Declarer {
    pub(crate) pool: Arc<dyn Pool>,
    pub(crate) name: String,
    pub(crate) types: Vec<String>,
    /// The subset of `types` that also gets earlier events.
    pub(crate) first_types: Vec<String>,
    pub(crate) only_new: bool,
    /// The patterns of the handlers for which old events deserve a warning.
    pub(crate) warned_types: Vec<String>,
    pub(crate) attempts: u32,
    pub(crate) stream: Option<String>,
}

/// The result of a worker's first declaration.
pub(super) struct Declared {
    /// Where the worker sends its requests.
    pub(super) subject: String,
    /// Whether the database did not know the consumer. It is found out only if there are `warned_types`.
    pub(super) is_new: bool,
}

impl Declarer {
    /// Declares the consumer at the worker's start. It waits for a database that is unavailable, but fails at a
    /// configuration error, so that a deployment shows it.
    pub(super) async fn declare_first(&self) -> Result<Declared, Fault> {
        let mut has_warned = false;
        loop {
            let error = match self.declare_and_compare().await {
                Ok(declared) => return Ok(declared),
                Err(error) => error,
            };
            if let Some(hint) = configuration_hint(&error) {
                return Err(Fault::new(DATABASE, self.explain(&error)).hint(hint));
            }
            self.warn_once(&error, &mut has_warned);
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Declares the consumer, and finds out whether it is new. For that, a dry run is rolled back first. An existing
    /// consumer gets the same subject from both calls, and a new one gets two different ones.
    async fn declare_and_compare(&self) -> Result<Declared, SqlError> {
        let dry_run =
            if self.warned_types.is_empty() { None } else { Some(self.add_consumer("ROLLBACK", CLAIM_TIMEOUT).await?) };
        let subject = self.add_consumer("COMMIT", CLAIM_TIMEOUT).await?;
        Ok(Declared { is_new: dry_run.is_some_and(|dry_run| dry_run != subject), subject })
    }

    /// Declares the consumer again, and returns the subject for requests.
    pub(super) async fn declare(self, time_limit: Duration) -> Result<String, SqlError> {
        self.add_consumer("COMMIT", time_limit).await
    }

    /// Calls `waljet.add_consumer` in a transaction that ends with the statement `end`. Returns the subject.
    async fn add_consumer(&self, end: &str, time_limit: Duration) -> Result<String, SqlError> {
        let start = if self.only_new { "new" } else { "first" };
        let attempts = self.attempts.min(i32::MAX as u32);
        let parameters = [
            self.name.clone(),
            json!(self.types).to_string(),
            start.to_owned(),
            attempts.to_string(),
            json!(self.stream).to_string(),
            json!(self.first_types).to_string(),
        ];
        let statement = "SELECT waljet.add_consumer($1, ARRAY(SELECT json_array_elements_text($2::json)), $3,
            $4::integer, $5::json #>> '{}', ARRAY(SELECT json_array_elements_text($6::json)))";
        let response = timeout(time_limit, self.transact(statement, &parameters, end)).await;
        let Ok(row) = response else {
            // The connection hangs, as after a failover, so the idle ones probably do too.
            self.pool.close_idle();
            return Err(SqlError::no_answer());
        };
        row?.get(0)
    }

    /// Runs a statement in a transaction that ends with `end`, and returns its first row.
    pub(super) async fn transact(&self, statement: &str, parameters: &[String], end: &str) -> Result<Row, SqlError> {
        let mut connection = self.pool.dedicated().await?;
        // Outside of a transaction, a pooler may give the steps of one statement to different sessions.
        connection.rows("BEGIN", &[]).await?;
        let rows = connection.rows(statement, parameters).await?;
        connection.rows(end, &[]).await?;
        rows.into_iter().next().ok_or_else(SqlError::unexpected)
    }

    /// Logs the first failure of a series.
    pub(super) fn warn_once(&self, error: &SqlError, has_warned: &mut bool) {
        if !std::mem::replace(has_warned, true) {
            tracing::warn!("{}; trying again", self.explain(error));
        }
    }

    fn explain(&self, error: &SqlError) -> String {
        format!("{}: could not call waljet.add_consumer: {}", self.name, error_text(error))
    }
}

/// Returns a hint for a configuration error, which retrying would not fix.
fn configuration_hint(error: &SqlError) -> Option<&'static str> {
    // 42883: no such function. WJ00x: raised by waljet's SQL. 3D000: no such database. 28xxx: login rejected. 3F000: no
    // such schema. 42501: missing privilege. 22023: invalid argument.
    match error.state.as_deref() {
        Some("WJ004" | "WJ005" | "WJ006") => {
            Some("correct the worker's settings, or run the command that the error names")
        }
        Some("3D000") => Some("check the name of the database in its URL, or create the database"),
        Some("28000" | "28P01") => Some("check the role and the password in the database's URL, and pg_hba.conf"),
        Some("3F000" | "42883" | "42501") => Some("prepare the database with: waljet init --consumer --grant-to ROLE"),
        Some("22023") => Some("check the consumer's name, its types, `stream` and `attempts`"),
        // The driver itself has refused to connect, as it does if a password is missing.
        None if !error.is_temporary => Some("check the database's URL"),
        _ => None,
    }
}

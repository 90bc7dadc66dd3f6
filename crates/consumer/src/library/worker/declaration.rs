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
    /// `first` or `new`, or the empty text if the service has not chosen.
    pub(crate) start: &'static str,
    pub(crate) attempts: u32,
    pub(crate) stream: Option<String>,
}

impl Declarer {
    /// Declares the consumer at the worker's start. It waits for a database that is unavailable, but fails at a
    /// configuration error, so that a deployment shows it. Returns the subject for requests.
    pub(super) async fn declare_first(&self) -> Result<String, Fault> {
        let mut has_warned = false;
        loop {
            let error = match self.add_consumer(CLAIM_TIMEOUT).await {
                Ok(subject) => return Ok(subject),
                Err(error) => error,
            };
            if let Some(hint) = configuration_hint(&error) {
                return Err(Fault::new(DATABASE, self.explain(&error)).hint(hint));
            }
            self.warn_once(&error, &mut has_warned);
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Declares the consumer again, and returns the subject for requests.
    pub(super) async fn declare(self, time_limit: Duration) -> Result<String, SqlError> {
        self.add_consumer(time_limit).await
    }

    /// Calls `waljet.add_consumer`, and returns the subject.
    async fn add_consumer(&self, time_limit: Duration) -> Result<String, SqlError> {
        let attempts = self.attempts.min(i32::MAX as u32);
        let parameters = [
            self.name.clone(),
            json!(self.types).to_string(),
            self.start.to_owned(),
            attempts.to_string(),
            json!(self.stream).to_string(),
            json!(self.first_types).to_string(),
        ];
        let statement = "SELECT waljet.add_consumer($1, ARRAY(SELECT json_array_elements_text($2::json)),
            coalesce(nullif($3::text, ''), set_config('waljet.default_start', 'first', true)),
            $4::integer, $5::json #>> '{}', ARRAY(SELECT json_array_elements_text($6::json)))";
        let response = timeout(time_limit, self.transact(statement, &parameters)).await;
        let Ok(row) = response else {
            // The connection hangs, as after a failover, so the idle ones probably do too.
            self.pool.close_idle();
            return Err(SqlError::no_answer());
        };
        row?.get(0)
    }

    /// Runs a statement in a transaction, and returns its first row.
    async fn transact(&self, statement: &str, parameters: &[String]) -> Result<Row, SqlError> {
        let mut connection = self.pool.dedicated().await?;
        // Outside of a transaction, a pooler may give the steps of one statement to different sessions.
        connection.rows("BEGIN", &[]).await?;
        let rows = connection.rows(statement, parameters).await?;
        connection.rows("COMMIT", &[]).await?;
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

//! A session that stays with one connection.

use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use waljet_fault::Fault;
use waljet_schema::Part;

use crate::connect::control::{ANSWER_TIMEOUT, Control};
use crate::connect::options::ConnectOptions;
use crate::error::timed_out;
use crate::setup::install::usable;

/// A session for a command that reads, decides, and then writes. Closed when dropped.
///
/// It never connects again. After a failover or a restore, the ids and positions that it has read may mean something else.
#[derive(Debug)]
pub struct PinnedSession {
    control: Mutex<Control>,
    role: String,
}

impl PinnedSession {
    /// Connects.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, Fault> {
        let control = Control::connect(options).await?;
        Ok(Self { role: control.role.clone(), control: Mutex::new(control) })
    }

    /// Returns the role.
    #[must_use]
    pub fn role(&self) -> &str {
        &self.role
    }

    /// Runs a statement in a transaction of its own, and reads each row of its result. `context` is a verb and its object.
    pub async fn query<T>(
        &self,
        context: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
        read: impl Fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Fault> {
        let mut control = self.control.lock().await;
        let query = async {
            let transaction = control.transaction().await?;
            // With many rows, the server would compile a query, which takes longer than running it.
            transaction.batch_execute("SET LOCAL jit = off").await?;
            let found = transaction.query(sql, parameters).await?.iter().map(read).collect();
            transaction.commit().await.and(found)
        };
        let found = timeout(ANSWER_TIMEOUT, query).await.map_err(|_| timed_out(context, ANSWER_TIMEOUT))?;
        found.map_err(|error| control.failed(context, error))
    }

    /// Runs statements whose results are not needed.
    pub async fn execute(&self, context: &str, statements: &str) -> Result<(), Fault> {
        self.control.lock().await.rows(context, statements).await.map(drop)
    }

    /// Returns whether a table of schema `waljet` exists and takes up space. That needs no privilege.
    pub async fn has_had_rows(&self, table: &str) -> Result<bool, Fault> {
        self.control.lock().await.has_had_rows(table).await
    }

    /// Returns the version of a part of schema `waljet`, or 0 if it is not installed.
    ///
    /// # Errors
    ///
    /// The part needs a newer program, or any fault of the connection.
    pub async fn version_of(&self, part: Part) -> Result<usize, Fault> {
        Ok(usable(&*self.control.lock().await, part).await?.version)
    }
}

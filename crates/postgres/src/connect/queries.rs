//! A session for SQL that comes from outside this crate.

use waljet_fault::Fault;

use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;
use crate::setup::install::usable;

/// A session. Closed when dropped.
#[derive(Debug)]
pub struct SqlSession(Control);

impl SqlSession {
    /// Connects.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, Fault> {
        Ok(Self(Box::pin(Control::connect(options)).await?))
    }

    /// Connects with a session that can only read.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn read_only(options: &ConnectOptions) -> Result<Self, Fault> {
        let control = Control::connect(options).await?;
        control.forbid_writes().await?;
        Ok(Self(control))
    }

    /// Fails if the tables of webhooks need a newer program. Returns whether they have an older version.
    ///
    /// # Errors
    ///
    /// That, or any fault of the connection.
    pub async fn has_older_webhooks(&self) -> Result<bool, Fault> {
        Ok(usable(&self.0, waljet_schema::WEBHOOKS).await?.is_older())
    }

    /// Runs a query and returns the first column of each row, without NULL. `context` is a verb and its object.
    ///
    /// # Errors
    ///
    /// Any fault of the connection, and the server's reason for refusing the query.
    pub async fn first_column(&self, context: &str, query: &str) -> Result<Vec<String>, Fault> {
        let rows = self.0.rows(context, query).await?;
        Ok(rows.iter().filter_map(|row| row.try_get(0).ok().flatten().map(str::to_owned)).collect())
    }
}

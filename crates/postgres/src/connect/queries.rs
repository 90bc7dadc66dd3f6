//! A session for SQL that comes from outside this crate.

use waljet_fault::Fault;

use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;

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

//! An SQL session for queries that other crates supply, such as those of the dispatcher and the webhook deliverer.
//!
//! The session connects lazily. It can use the *common connection*, which the components of a process share.

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_schema::{CONSUMERS, Part, WEBHOOKS};

use crate::connect::control_connection::ControlConnection;
use crate::connect::lazy_connection::{ConnectionGuard, LazyConnection};
use crate::connect::options::ConnectOptions;
use crate::connect::outdated::too_old;
use crate::setup::install::{state, upgradable};
use crate::sql::NO_JIT;

/// A session for one request at a time. It connects again after a fault, and is closed when dropped.
#[derive(Debug)]
pub struct SqlSession {
    options: ConnectOptions,
    purpose: SessionPurpose,
    connection: LazyConnection,
}

/// Decides how each new connection is prepared.
#[derive(Clone, Copy, Debug)]
enum SessionPurpose {
    /// No preparation.
    Any,
    /// The session is made read-only.
    ReadOnly,
    /// The version of this part of the schema is checked.
    Part(&'static Part),
}

impl SqlSession {
    /// Creates a session for the webhook tables. It connects at the first request, and fails if the tables need an
    /// upgrade or a newer binary.
    #[must_use]
    pub fn for_webhooks(options: &ConnectOptions) -> Self {
        Self::new(options, SessionPurpose::Part(&WEBHOOKS))
    }

    /// Connects for the consumer tables. Fails if the tables need an upgrade or a newer binary.
    pub fn for_consumers(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(Self::new(options, SessionPurpose::Part(&CONSUMERS)).connected())
    }

    /// Connects.
    pub fn connect(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(Self::new(options, SessionPurpose::Any).connected())
    }

    /// Uses the [common connection](ConnectOptions::use_common_connection), or else connects at the first request.
    #[must_use]
    pub fn common(options: &ConnectOptions) -> Self {
        Self::new(options, SessionPurpose::Any).sharing()
    }

    /// Connects with a session that can only read.
    pub fn read_only(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(Self::new(options, SessionPurpose::ReadOnly).connected())
    }

    /// Lets later requests use the [common connection](ConnectOptions::use_common_connection), if there is one.
    #[must_use]
    pub fn sharing(self) -> Self {
        match self.purpose {
            SessionPurpose::ReadOnly => self,
            _ if self.options.has_common_connection() => {
                Self { connection: LazyConnection::common(&self.options), ..self }
            }
            _ => self,
        }
    }

    /// Returns the role.
    #[must_use]
    pub fn role(&self) -> &str {
        self.options.user()
    }

    /// Runs a query and returns the first column of each row, without NULL. `context` is a verb and its object.
    pub async fn first_column(&self, context: &str, query: &str) -> Result<Vec<String>, Fault> {
        let control = self.acquire().await?;
        let rows = control.rows(context, query).await?;
        control.keep_open();
        Ok(first_column(&rows))
    }

    /// Like [`first_column`](Self::first_column), but prepares the statement once it is repeated. `settings` are
    /// `SET LOCAL` statements that run before it.
    pub async fn repeated(&self, context: &str, settings: &str, statement: &str) -> Result<Vec<String>, Fault> {
        let control = self.acquire().await?;
        let rows = control.repeated(context, settings, &[statement]).await?;
        control.keep_open();
        Ok(first_column(&rows))
    }

    /// Like [`first_column`](Self::first_column), for one query without side effects. The server does not send a result
    /// that stays the same.
    pub async fn cached(&self, context: &str, query: &str) -> Result<Vec<String>, Fault> {
        let control = self.acquire().await?;
        let rows = control.cached(context, NO_JIT, query).await?;
        control.keep_open();
        Ok(first_column(&rows))
    }

    /// Returns whether an SQL condition is true. The query is prepared once it is repeated.
    pub async fn holds(&self, context: &str, condition: &str) -> Result<bool, Fault> {
        let control = self.acquire().await?;
        control.holds(context, "", condition).await.inspect(|_| control.keep_open())
    }

    /// Runs one statement on a table of schema `waljet`, and returns the first column of its first row. Whatever the
    /// table's owner has attached to it runs with the owner's privileges, not with those of a superuser who calls this.
    pub async fn value_as_owner(&self, context: &str, table: &str, statement: &str) -> Result<Option<String>, Fault> {
        let control = self.acquire().await?;
        let value = control.value_as_owner(context, &[table], statement).await?;
        control.keep_open();
        Ok(value)
    }

    /// Fails if a part of the schema needs an upgrade now, whatever its version was when the session connected.
    pub async fn reject_outdated(&self, part: Part) -> Result<(), Fault> {
        let control = self.acquire().await?;
        let state = state(&control, part).await?;
        control.keep_open();
        too_old(&state, &self.options).map_or(Ok(()), Err)
    }

    /// Returns the driver's client. The session ends when that is dropped.
    pub async fn into_client(self) -> Result<tokio_postgres::Client, Fault> {
        Ok(self.acquire().await?.into_connection().into_client())
    }

    /// Lets the next request open a new connection.
    pub async fn disconnect(&self) {
        self.connection.close().await;
    }

    fn new(options: &ConnectOptions, purpose: SessionPurpose) -> Self {
        Self { options: options.clone(), purpose, connection: LazyConnection::default() }
    }

    async fn connected(self) -> Result<Self, Fault> {
        self.acquire().await?.keep_open();
        Ok(self)
    }

    /// Waits for the connection, and prepares it for the session's purpose if it is new. The tables' version is checked
    /// for each new connection, because it may lead to another server.
    pub(crate) async fn acquire(&self) -> Result<ConnectionGuard<'_>, Fault> {
        let control = self.connection.acquire(ControlConnection::connect(&self.options)).await?;
        match self.purpose {
            SessionPurpose::ReadOnly if control.is_first_use("reading") => control.forbid_writes().await?,
            SessionPurpose::Part(part) if control.is_first_use(part.name) => {
                if let Some(fault) = too_old(&upgradable(&control, *part).await?, &self.options) {
                    // Other components may share the connection. So keep it, and check again at the next request.
                    control.forget_use(part.name);
                    control.keep_open();
                    return Err(fault);
                }
            }
            _ => {}
        }
        Ok(control)
    }
}

fn first_column(rows: &[SimpleQueryRow]) -> Vec<String> {
    rows.iter().filter_map(|row| row.try_get(0).ok().flatten().map(str::to_owned)).collect()
}

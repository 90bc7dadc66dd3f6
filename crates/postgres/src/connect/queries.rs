//! A session for SQL that comes from outside this crate.

use std::sync::Once;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_schema::{CONSUMERS, WEBHOOKS};

use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;
use crate::connect::reopening::Reopening;
use crate::setup::install::usable;

/// A session for one request at a time. It connects again after a fault, and is closed when dropped.
#[derive(Debug)]
pub struct SqlSession {
    options: ConnectOptions,
    purpose: Purpose,
    connection: Reopening,
}

#[derive(Clone, Copy, Debug)]
enum Purpose {
    Any,
    Reading,
    Webhooks,
}

impl SqlSession {
    /// Makes a session for the tables of webhooks. It connects at the first request, unless they need a newer program.
    #[must_use]
    pub fn for_webhooks(options: &ConnectOptions) -> Self {
        Self::new(options, Purpose::Webhooks)
    }

    /// Connects.
    pub fn connect(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(Self::new(options, Purpose::Any).connected())
    }

    /// Connects with a session that can only read.
    pub fn read_only(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(Self::new(options, Purpose::Reading).connected())
    }

    /// Returns the role.
    #[must_use]
    pub fn role(&self) -> &str {
        self.options.user()
    }

    /// Runs a query and returns the first column of each row, without NULL. `context` is a verb and its object.
    pub async fn first_column(&self, context: &str, query: &str) -> Result<Vec<String>, Fault> {
        let control = self.connection.turn(self.open()).await?;
        let rows = control.rows(context, query).await?;
        control.keep();
        Ok(rows.iter().filter_map(|row| row.try_get(0).ok().flatten().map(str::to_owned)).collect())
    }

    /// Runs one statement on a table of schema `waljet`, and returns the first column of its first row. Whatever the
    /// table's owner has attached to it runs with the owner's privileges, not with those of a superuser who calls this.
    pub async fn value_as_owner(&self, context: &str, table: &str, statement: &str) -> Result<Option<String>, Fault> {
        let control = self.connection.turn(self.open()).await?;
        let value = control.value_as_owner(context, &[table], statement).await?;
        control.keep();
        Ok(value)
    }

    /// Fails if the tables of consumers need a newer program.
    ///
    /// # Errors
    ///
    /// That, or any fault of the connection.
    pub async fn check_consumer_tables(&self) -> Result<(), Fault> {
        let control = self.connection.turn(self.open()).await?;
        usable(&control, CONSUMERS).await.map(|_| control.keep())
    }

    /// Returns the driver's client. The session ends when that is dropped.
    pub async fn into_client(self) -> Result<tokio_postgres::Client, Fault> {
        Ok(self.connection.turn(self.open()).await?.into_control().into_client())
    }

    /// Lets the next request open a new connection.
    pub async fn disconnect(&self) {
        self.connection.close().await;
    }

    fn new(options: &ConnectOptions, purpose: Purpose) -> Self {
        Self { options: options.clone(), purpose, connection: Reopening::default() }
    }

    async fn connected(self) -> Result<Self, Fault> {
        self.connection.turn(self.open()).await?.keep();
        Ok(self)
    }

    async fn open(&self) -> Result<Control, Fault> {
        static LOGGED: Once = Once::new();
        let control = Control::connect(&self.options).await?;
        match self.purpose {
            Purpose::Reading => control.forbid_writes().await?,
            Purpose::Webhooks if usable(&control, WEBHOOKS).await?.is_older() => LOGGED.call_once(|| {
                let hint = "as their owner: waljet init --deliver";
                tracing::info!(hint, "the tables of webhooks have an older version, which still works");
            }),
            Purpose::Any | Purpose::Webhooks => {}
        }
        Ok(control)
    }
}

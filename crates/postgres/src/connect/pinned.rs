//! A session that is pinned to one server: after a failover or a restart, it fails instead of reconnecting. Commands
//! use it when they write on the basis of what they have read, since another server may not have that data.
//!
//! The session either has a connection of its own, which is never reopened, or borrows the *common connection* that the
//! components of a process share. That one is reopened after a fault, so each request compares the server's start time
//! with the one that the session saw first.

use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use waljet_fault::Fault;
use waljet_schema::Part;

use crate::connect::control_connection::{ControlConnection, RESPONSE_TIMEOUT};
use crate::connect::lazy_connection::{ConnectionGuard, LazyConnection};
use crate::connect::options::ConnectOptions;
use crate::connect::outdated::too_old;
use crate::connect::repeated::{HASH_COLUMN, with_hashes};
use crate::error::{CONNECTION_LOST, timed_out};
use crate::setup::install::cached_state;
use crate::sql::NO_JIT;

/// A session for a command that reads, decides, and then writes. Closed when dropped.
///
/// It never changes to another server. After a failover or a restore, the ids and positions that it has read may mean
/// something else.
#[derive(Debug)]
pub struct PinnedSession {
    connection: PinnedConnection,
    role: String,
    options: Box<ConnectOptions>,
}

#[derive(Debug)]
enum PinnedConnection {
    Own(Box<Mutex<ControlConnection>>),
    /// The connection that the process's components share, valid only while its server's start time equals `started`.
    Common {
        common: LazyConnection,
        started: String,
    },
}

/// The connection during one request.
enum PinnedGuard<'a> {
    Own(MutexGuard<'a, ControlConnection>),
    Common(Box<ConnectionGuard<'a>>),
}

impl PinnedSession {
    /// Opens a connection of its own. A command that [only reads](ConnectOptions::use_for_reading) uses its shared one.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, Fault> {
        if options.only_reads { Self::common(options).await } else { Self::own(options).await }
    }

    /// Uses the [common connection](ConnectOptions::use_common_connection), and connects only if there is none.
    pub async fn sharing(options: &ConnectOptions) -> Result<Self, Fault> {
        if options.has_common_connection() { Self::common(options).await } else { Self::own(options).await }
    }

    async fn own(options: &ConnectOptions) -> Result<Self, Fault> {
        let control = ControlConnection::connect(options).await?;
        Ok(Self {
            role: control.role.clone(),
            connection: PinnedConnection::Own(Box::new(Mutex::new(control))),
            options: Box::new(options.clone()),
        })
    }

    async fn common(options: &ConnectOptions) -> Result<Self, Fault> {
        let common = LazyConnection::common(options);
        let control = common.acquire(ControlConnection::connect(options)).await?;
        let (role, started) = (control.role.clone(), control.started.clone());
        control.keep_open();
        Ok(Self { role, connection: PinnedConnection::Common { common, started }, options: Box::new(options.clone()) })
    }

    /// Returns the role.
    #[must_use]
    pub fn role(&self) -> &str {
        &self.role
    }

    /// Runs a statement in a transaction of its own, and reads each row of its result. `context` is a verb and its
    /// object.
    pub async fn query<T>(
        &self,
        context: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
        read: impl Fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Fault> {
        let mut locked = self.lock().await?;
        let control = locked.control();
        let query = async {
            let transaction = control.transaction().await?;
            transaction.batch_execute(NO_JIT).await?;
            // Only the types of parameters need a round trip of their own.
            let found = match parameters {
                [] => transaction.query_typed(sql, &[]).await?.iter().map(read).collect(),
                _ => transaction.query(sql, parameters).await?.iter().map(read).collect(),
            };
            transaction.commit().await.and(found)
        };
        let found = timeout(RESPONSE_TIMEOUT, query).await.map_err(|_| timed_out(context, RESPONSE_TIMEOUT))?;
        let found = found.map_err(|error| control.failed(context, error))?;
        control.note_idle();
        locked.keep_open();
        Ok(found)
    }

    /// Like [`query`](Self::query), for a query without side effects. The server does not send a result that stays the
    /// same, so `read` must depend on nothing but the query and the row.
    pub async fn cached<T: Clone + Send + Sync + 'static>(
        &self,
        context: &str,
        query: &str,
        read: impl Fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Fault> {
        let mut locked = self.lock().await?;
        let known = locked.control().unchanged(context, query).await?;
        locked.keep_open();
        if let Some(known) = known {
            return Ok(Arc::unwrap_or_clone(known));
        }
        // Read the result with a hash of each row. The next call sends these hashes for the server to compare.
        let with_hash = move |row: &Row| Ok((row.try_get::<_, i64>(HASH_COLUMN)?, read(row)?));
        let (hashes, rows) = self.query(context, &with_hashes(query), &[], with_hash).await?.into_iter().unzip();
        let mut locked = self.lock().await?;
        let rows = locked.control().remember(query, hashes, rows);
        locked.keep_open();
        Ok(Arc::unwrap_or_clone(rows))
    }

    /// Runs statements whose results are not needed.
    pub async fn execute(&self, context: &str, statements: &str) -> Result<(), Fault> {
        let mut locked = self.lock().await?;
        locked.control().rows(context, statements).await.map(|_| locked.keep_open())
    }

    /// Returns whether a table of schema `waljet` exists and takes up space. That needs no privilege.
    pub async fn has_had_rows(&self, table: &str) -> Result<bool, Fault> {
        let mut locked = self.lock().await?;
        locked.control().has_had_rows(table).await.inspect(|_| locked.keep_open())
    }

    /// Returns whether a part (a separately versioned group of tables) of schema `waljet` is installed.
    ///
    /// # Errors
    ///
    /// The part needs an upgrade or a newer waljet binary, or any fault of the connection.
    pub async fn is_installed(&self, part: Part) -> Result<bool, Fault> {
        let mut locked = self.lock().await?;
        let state = cached_state(locked.control(), part).await?;
        locked.keep_open();
        state.too_new().or_else(|| too_old(&state, &self.options)).map_or(Ok(state.version > 0), Err)
    }

    /// Acquires the connection for one request. Fails if it now leads to a restarted or different server.
    async fn lock(&self) -> Result<PinnedGuard<'_>, Fault> {
        match &self.connection {
            PinnedConnection::Own(control) => Ok(PinnedGuard::Own(control.lock().await)),
            PinnedConnection::Common { common, started } => {
                let control = Box::pin(common.acquire(ControlConnection::connect(&self.options))).await?;
                if control.started == *started {
                    return Ok(PinnedGuard::Common(Box::new(control)));
                }
                control.keep_open();
                Err(Fault::new(CONNECTION_LOST, "the server was restarted or replaced since the last query"))
            }
        }
    }
}

impl PinnedGuard<'_> {
    fn control(&mut self) -> &mut ControlConnection {
        match self {
            Self::Own(control) => control,
            Self::Common(control) => control,
        }
    }

    /// Ends a request that has succeeded.
    fn keep_open(self) {
        if let Self::Common(control) = self {
            control.keep_open();
        }
    }
}

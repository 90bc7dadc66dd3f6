//! A connection pool for tokio-postgres, which has none of its own.
//!
//! The pool is a stack of idle connections without a size limit: the consumer's concurrency already limits how many are
//! in use. Most of the code sets TCP keepalives and timeouts on both ends of a connection, so that either side notices
//! when the other machine disappears.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::AbortHandle;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Config, Socket};
use waljet_fault::Fault;

use crate::error::{self, Error};

/// How long a new connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The connect timeout if the URL has several hosts: after one that does not respond, the next must be reached in time.
const MULTI_HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection is closed if the server has not responded for about this long.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Enables TCP keepalives on the server's side, so that the server notices if this machine disappears.
///
/// The `WHERE` clause has three conditions:
///
/// 1. The setting still has its default value.
/// 2. The session was opened with our application name (`$1`), so it is not a pooler's shared session.
/// 3. For `tcp_user_timeout`: the operator has not configured keepalives, which this timeout would override.
const ASK_FOR_KEEPALIVES: &str = "SELECT set_config(name, wanted, false) FROM pg_catalog.pg_settings JOIN (VALUES \
    ('tcp_keepalives_idle', '10'), ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '4'), \
    ('tcp_user_timeout', '30000')) AS ours (name, wanted) USING (name) WHERE source = 'default' AND EXISTS ( \
    SELECT FROM pg_catalog.pg_settings WHERE name = 'application_name' AND source = 'client' AND setting = $1) \
    AND (name <> 'tcp_user_timeout' OR NOT EXISTS (SELECT FROM pg_catalog.pg_settings \
    WHERE name ~ '^tcp_keepalives_' AND source NOT IN ('default', 'session')))";
/// The `tcp_user_timeout` that `ASK_FOR_KEEPALIVES` sets. The server also closes the connection if a handler stops
/// reading a large result for this long.
pub(super) const SERVER_TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);
/// Lifts that timeout for the transaction of a handler that may take longer. NULL restores the operator's value.
pub(super) const ALLOW_SLOW_READING: &str =
    "SELECT set_config('tcp_user_timeout', NULL, true) WHERE current_setting('tcp_user_timeout') = '30000'";

type Connecting = BoxFuture<'static, Result<Pooled, tokio_postgres::Error>>;

/// The PostgreSQL database in which events have their effects, for tokio-postgres.
///
/// Connections are opened when they are needed, and used again.
///
/// ```
/// use tokio_postgres::NoTls;
/// use waljet_consumer::Database;
///
/// let database = Database::new("postgres://billing@localhost/shop", NoTls)?;
/// # Ok::<(), waljet_consumer::Error>(())
/// ```
///
/// For TLS, give it what you would give to [`tokio_postgres::connect`], such as `MakeRustlsConnect` of the crate
/// `tokio-postgres-rustls`.
#[derive(Clone)]
pub struct Database(Arc<PoolState>);

struct PoolState {
    connect: Box<dyn Fn() -> Connecting + Send + Sync>,
    idle: Mutex<Vec<Pooled>>,
    application_name: String,
}

/// A connection whose socket is closed when it is dropped. The driver alone would first wait for pending responses.
pub(crate) struct Pooled {
    pub(crate) client: Client,
    socket: AbortHandle,
}

impl Drop for Pooled {
    fn drop(&mut self) {
        self.socket.abort();
    }
}

impl Database {
    /// Creates the pool for the database at this URL. It does not connect yet.
    pub fn new<T>(url: &str, tls: T) -> Result<Self, Error>
    where
        T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
        T::Stream: Send,
        T::TlsConnect: Send,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let config = Config::from_str(url).map_err(|cause| {
            Fault::new(error::SETTINGS, "the URL of the database cannot be read")
                .hint("it has the form postgres://user:password@host:5432/database")
                .cause(cause)
        })?;
        Ok(Self::with_config(config, tls))
    }

    /// Uses the driver's own configuration. Timeouts and the application name get defaults if they are not set. If
    /// there are several hosts, it uses the one that accepts writes.
    pub fn with_config<T>(mut config: Config, tls: T) -> Self
    where
        T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
        T::Stream: Send,
        T::TlsConnect: Send,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let hosts = config.get_hosts().len().max(config.get_hostaddrs().len());
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(if hosts > 1 { MULTI_HOST_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT });
        }
        if config.get_tcp_user_timeout().is_none() {
            config.tcp_user_timeout(UNRESPONSIVE_TIMEOUT);
        }
        // The commit guard uses the application name to detect a pooler.
        let application_name = config.get_application_name().unwrap_or("waljet-consumer").to_owned();
        config.application_name(&application_name);
        config
            .keepalives_idle(UNRESPONSIVE_TIMEOUT / 3)
            .keepalives_interval(UNRESPONSIVE_TIMEOUT / 3)
            .keepalives_retries(3);
        // The driver would take the first host, even if it is a standby.
        let prefers_primary = hosts > 1 && config.get_target_session_attrs() == TargetSessionAttrs::Any;
        let connect = move || -> Connecting {
            let config = config.clone();
            let tls = tls.clone();
            Box::pin(async move {
                let mut writable = config.clone();
                let same_tls = tls.clone();
                writable.target_session_attrs(TargetSessionAttrs::ReadWrite);
                let primary = if prefers_primary { writable.connect(same_tls).await.ok() } else { None };
                // If no host accepted writes, fall back to any host. The role may merely be read-only by default.
                let (client, connection) = match primary {
                    Some(connected) => connected,
                    None => config.connect(tls).await?,
                };
                // An error of the connection is only logged at debug level, since the client's next request fails too.
                let socket = tokio::spawn(async move {
                    connection.await.map_err(|error| tracing::debug!(%error, "connection ended"))
                });
                let pooled = Pooled { client, socket: socket.abort_handle() };
                let name = config.get_application_name();
                // The server may reject the settings. If the connection is lost, its next request reports that.
                let _ = pooled.client.query_typed(ASK_FOR_KEEPALIVES, &[(&name, Type::TEXT)]).await;
                Ok(pooled)
            })
        };
        Self(Arc::new(PoolState { connect: Box::new(connect), idle: Mutex::default(), application_name }))
    }

    pub(crate) fn application_name(&self) -> &str {
        &self.0.application_name
    }

    /// Returns a connection that is not in use, or a new one.
    pub(crate) async fn connection(&self) -> Result<Pooled, tokio_postgres::Error> {
        loop {
            let idle = self.idle().pop();
            match idle {
                Some(connection) if connection.client.is_closed() => {}
                Some(connection) => return Ok(connection),
                None => return (self.0.connect)().await,
            }
        }
    }

    /// Takes a connection back, to be used again.
    pub(crate) fn give_back(&self, connection: Option<Pooled>) {
        self.idle().extend(connection);
    }

    pub(super) fn idle(&self) -> MutexGuard<'_, Vec<Pooled>> {
        self.0.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").finish_non_exhaustive()
    }
}

//! The control connection: an ordinary SQL session, as opposed to the replication connection.
//!
//! This file holds the state of a session. `logging_in` opens one, and `statements` runs SQL in it. Behind a pooler in
//! transaction mode, a session cannot keep settings or prepared statements, so each transaction sends its settings.

mod each_table;
mod logging_in;
pub(crate) mod long_read;
mod statements;

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_postgres::Client;
use waljet_fault::Fault;

use crate::connect::options::{ConnectOptions, Endpoint};
use crate::connect::pooled::LocalSettings;
use crate::connect::primary::{self, IS_READ_ONLY, Primary};
use crate::connect::session_cache::SessionCache;
use crate::connect::settings::ALLOW_POLICIES;
use crate::connect::steps::Steps;
use crate::connect::wal_functions::WalFunctions;

/// How long to wait for a response. Longer than the server's `statement_timeout`, so that the server's error arrives
/// first.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

const CLIENT_TAKEN_MESSAGE: &str = "only the end of a session takes its client";

/// The usual isolation level.
pub(crate) const READ_COMMITTED: &str = "READ COMMITTED";
/// The isolation level with one snapshot for the whole transaction.
pub(crate) const REPEATABLE_READ: &str = "REPEATABLE READ";

/// An SQL session. When dropped, it is closed, or kept for the next step of the same command (see [`Steps`]). A caller
/// must therefore change settings, take locks and begin transactions only through [`set`](Self::set),
/// [`try_lock`](Self::try_lock) and [`begin`](Self::begin), which track that state.
#[derive(Debug)]
pub(crate) struct ControlConnection {
    /// `None` after [`Self::into_client`] has taken the client.
    client: Option<Client>,
    /// The options used for the login, without the process's shared (common) connection, to avoid a reference cycle.
    login: Arc<ConnectOptions>,
    /// Whether the login's settings are in effect. A pooler may have dropped them.
    has_settings: bool,
    /// Whether the server was asked to send TCP [`keepalives`]. That is never done behind a pooler, where other clients
    /// share the session.
    pub(crate) has_keepalives: bool,
    /// Where the session is returned for reuse.
    pub(super) steps: Weak<Steps>,
    /// Counts the requests and transactions that are not known to have ended.
    unfinished: AtomicUsize,
    /// Whether the session has a lock, or a setting that cannot be undone, and so must not be reused.
    is_private: AtomicBool,
    /// The settings that [`reset`](Self::reset) undoes.
    changed: Mutex<BTreeSet<&'static str>>,
    /// The role that has logged in.
    pub(crate) role: String,
    /// Whether the session belongs to a read-only command.
    only_reads: bool,
    /// Whether the connection should be replaced: its server was replaced, or row-level security has failed a query.
    /// Policies are only checked at the start of a session, so a new one may succeed.
    is_outdated: AtomicBool,
    /// The address of the server. The replication connection uses the same one.
    pub(crate) endpoint: Endpoint,
    /// `server_version_num`.
    pub(crate) version: u32,
    /// `server_version`.
    pub(crate) version_text: String,
    /// Whether the server is a standby.
    pub(crate) standby: bool,
    /// When the server was started. Two connections with the same value lead to the same server, which was not restored
    /// in between.
    pub(crate) started: String,
    /// The encoding for converting texts to bytes. With `SQL_ASCII`, a text may contain any bytes.
    pub(crate) encoding: &'static str,
    /// Whether the WAL functions may be called. Only a polling relay can work without them.
    pub(crate) wal: WalFunctions,
    /// The settings of each transaction, if the session cannot keep them.
    local: Option<Box<Mutex<LocalSettings>>>,
    /// Serializes requests behind a pooler. Elsewhere concurrent requests are pipelined, which not every pooler can
    /// handle.
    request: Box<tokio::sync::Mutex<()>>,
    /// `None` if the session cannot keep prepared statements.
    cache: Mutex<Option<Box<SessionCache>>>,
    /// The names for which [`is_first_use`](Self::is_first_use) was already called.
    uses: Mutex<Vec<&'static str>>,
    /// Tracks whether the server has become read-only and was replaced. `None` on a standby, and if a setting of the
    /// role or the database hides whether the server is read-only.
    pub(super) primary: Option<Primary>,
    /// The task that drives the socket. Dropping it closes the connection.
    connection: JoinSet<()>,
}

impl ControlConnection {
    /// Creates the state of a session without a client.
    fn unconnected(endpoint: Endpoint, login: Arc<ConnectOptions>) -> Self {
        Self {
            client: None,
            login,
            has_settings: false,
            has_keepalives: false,
            steps: Weak::new(),
            unfinished: AtomicUsize::new(0),
            is_private: AtomicBool::new(false),
            changed: Mutex::default(),
            role: String::new(),
            only_reads: false,
            is_outdated: AtomicBool::new(false),
            endpoint,
            version: 0,
            version_text: String::new(),
            standby: false,
            started: String::new(),
            encoding: "UTF8",
            wal: WalFunctions::Allowed,
            local: None,
            request: Box::default(),
            cache: Mutex::default(),
            uses: Mutex::default(),
            primary: None,
            connection: JoinSet::new(),
        }
    }

    fn client(&self) -> &Client {
        self.client.as_ref().expect(CLIENT_TAKEN_MESSAGE)
    }

    /// Records that a request or transaction has begun. The session is not reused until a matching
    /// [`note_ended`](Self::note_ended).
    fn note_begun(&self) {
        self.unfinished.fetch_add(1, Ordering::Relaxed);
    }

    fn note_ended(&self) {
        self.unfinished.fetch_sub(1, Ordering::Relaxed);
    }

    /// Records that every request has its response, and that every [transaction](Self::transaction) is committed.
    pub(crate) fn note_idle(&mut self) {
        *self.unfinished.get_mut() = 0;
    }

    /// Waits until a writable server has replaced the read-only one of this session. Cancel safe.
    pub(crate) fn replaced(&self) -> impl Future<Output = Fault> + use<> {
        let primary = self.primary.clone();
        async move {
            let Some(primary) = primary else { return pending().await };
            primary.replaced().await;
            primary::replaced()
        }
    }

    /// Asks whether the whole server is read-only by default.
    pub(crate) async fn is_read_only(&self) -> Result<bool, Fault> {
        Ok(self.primary.is_some() && self.holds("ask whether the server is read-only", "", IS_READ_ONLY).await?)
    }

    /// Checks that row-level security hides no rows now. A long session must repeat this, because a policy may be new.
    pub(crate) async fn check_policies(&self) -> Result<(), Fault> {
        if self.local.is_some() {
            // Each transaction checks it.
            return Ok(());
        }
        let sql = format!("SET row_security = off; {ALLOW_POLICIES}");
        self.rows("check row-level security", &sql).await.map(drop)
    }

    pub(super) fn cache(&self) -> MutexGuard<'_, Option<Box<SessionCache>>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn local(&self) -> Option<MutexGuard<'_, LocalSettings>> {
        self.local.as_ref().map(|local| local.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the client. Dropping the client then closes the connection.
    pub(crate) fn into_client(mut self) -> Client {
        self.connection.detach_all();
        self.client.take().expect(CLIENT_TAKEN_MESSAGE)
    }

    /// Returns `true` once for each name. A component that has to prepare each connection calls this, since another
    /// component may have opened the connection.
    pub(crate) fn is_first_use(&self, name: &'static str) -> bool {
        let mut uses = self.uses.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = !uses.contains(&name);
        if is_first {
            uses.push(name);
        }
        is_first
    }

    /// Lets [`is_first_use`](Self::is_first_use) return `true` again, after the preparation has failed.
    pub(crate) fn forget_use(&self, name: &str) {
        self.uses.lock().unwrap_or_else(PoisonError::into_inner).retain(|used| *used != name);
    }

    /// Whether the connection is closed or should be replaced.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_outdated.load(Ordering::Relaxed) || self.client.as_ref().is_none_or(Client::is_closed)
    }
}

impl Drop for ControlConnection {
    fn drop(&mut self) {
        let is_reusable = *self.unfinished.get_mut() == 0 && !*self.is_private.get_mut() && !self.is_closed();
        if is_reusable && let Some(steps) = std::mem::take(&mut self.steps).upgrade() {
            // `drop` cannot move out of `self`, so swap in an empty value.
            let empty = Self::unconnected(self.endpoint.clone(), Arc::clone(&self.login));
            steps.put_idle(std::mem::replace(self, empty));
        }
    }
}

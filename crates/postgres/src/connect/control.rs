//! The control connection: a session for SQL beside the replication stream.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::{SslMode, SslNegotiation, TargetSessionAttrs};
use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow, SimpleQueryStream, Transaction};
use waljet_fault::{Action, Fault};

use crate::connect::client_stream::{ClientStream, Established};
use crate::connect::dial::{HANDSHAKE_TIMEOUT, Stream, open_session, resolve};
use crate::connect::fence::INCARNATION;
use crate::connect::keepalives::{self, NO_USER_TIMEOUT, Reading};
use crate::connect::login::{Login, from_login};
use crate::connect::options::{ConnectOptions, Endpoint};
use crate::connect::pooled::{self, LocalSettings};
use crate::connect::primary::{self, Access, IS_READ_ONLY, Primary};
use crate::connect::row::{flag, optional, parsed, text};
use crate::connect::server_error::{ServerError, from_client};
use crate::connect::session_cache::SessionCache;
use crate::connect::settings::{ALLOW_POLICIES, first_query, see_all_rows, session_options, undo};
use crate::connect::silent_hosts::silent_last;
use crate::connect::steps::Steps;
use crate::connect::wal_functions::{PROBE, WalFunctions};
use crate::error;
use crate::error::{ROW_SECURITY, STANDBY, UNREACHABLE};
use crate::options::TableName;
use crate::sql::{quote_ident, quote_literal};

/// The SQLSTATE of a write on a read-only server.
const READ_ONLY: &str = "25006";
/// How long to wait for an answer. Longer than the server's own limit, so that the server's error arrives first.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

const HAS_CLIENT: &str = "only the end of a session takes its client";

/// The usual isolation level.
pub(crate) const READ_COMMITTED: &str = "READ COMMITTED";
/// The isolation level with one snapshot for the whole transaction.
pub(crate) const REPEATABLE_READ: &str = "REPEATABLE READ";

/// A session for SQL. When dropped, it is closed or left to the next of the [`Steps`]. So a caller that leaves a
/// setting, a lock or a transaction in it has to use [`set`](Self::set), [`try_lock`](Self::try_lock) or
/// [`begin`](Self::begin).
#[derive(Debug)]
pub(crate) struct Control {
    /// `None` when the session has been given away.
    client: Option<Client>,
    /// The options of its login, without their common connection, which must not keep itself alive.
    login: Arc<ConnectOptions>,
    /// A pooler may have dropped the settings of the login.
    has_settings: bool,
    /// Whether the server was asked for [`keepalives`]. The shared session of a pooler never is.
    pub(crate) has_keepalives: bool,
    /// Who gets the session next, if it is reusable.
    pub(super) steps: Weak<Steps>,
    /// Counts the requests and transactions that are not known to have ended.
    unfinished: AtomicUsize,
    /// Whether it has a lock, or a setting that cannot be undone.
    is_private: AtomicBool,
    /// The settings that [`reset`](Self::reset) undoes.
    changed: Mutex<BTreeSet<&'static str>>,
    /// The role.
    pub(crate) role: String,
    /// Whether it belongs to a command that only reads.
    only_reads: bool,
    /// Whether a new connection may have more rights: row-level security is only checked at the start of a session.
    is_outdated: AtomicBool,
    /// The address of the server. The replication connection uses the same one.
    pub(crate) endpoint: Endpoint,
    /// `server_version_num`.
    pub(crate) version: u32,
    /// `server_version`.
    pub(crate) version_text: String,
    /// Whether the server is a standby.
    pub(crate) standby: bool,
    /// When the server was started. Two connections with the same text lead to one server that was not restored in
    /// between.
    pub(crate) started: String,
    /// The encoding for converting texts to bytes. With `SQL_ASCII`, a text may contain any bytes.
    pub(crate) encoding: &'static str,
    /// Whether the functions of the WAL work. Only a polling relay can do without them.
    pub(crate) wal: WalFunctions,
    /// The settings of each transaction, if the session cannot keep them.
    local: Option<Box<Mutex<LocalSettings>>>,
    /// Concurrent requests share a round trip. Not every pooler can handle that, so there they wait for this lock.
    request: Box<tokio::sync::Mutex<()>>,
    /// `None` if the session cannot keep prepared statements.
    cache: Mutex<Option<Box<SessionCache>>>,
    /// The names that [`is_first_use`](Self::is_first_use) has seen.
    uses: Mutex<Vec<&'static str>>,
    /// `None` on a standby, and if a setting of the role or the database hides whether the server is read-only.
    pub(super) primary: Option<Primary>,
    connection: JoinSet<()>,
}

impl Control {
    /// Takes the session of the last step if it fits, or else logs in.
    pub(crate) fn connect(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let fits = |idle: &Self| !idle.is_closed() && options.accepts(&idle.login, idle.has_settings);
            let idle = Steps::take_idle().and_then(|idle| idle.downcast::<Self>().ok());
            let mut control = match idle.filter(|idle| fits(idle)) {
                Some(idle) if idle.reset().await.is_ok() => *idle,
                unusable => {
                    drop(unusable);
                    Self::log_in(options).await?
                }
            };
            (control.steps, control.only_reads) = (Steps::current(), options.only_reads);
            Ok(control)
        })
    }

    /// Connects to the first address that answers and is the wanted kind of server. A read-only primary is taken only
    /// if no later address has a writable one. No other step gets this session.
    pub(crate) fn log_in(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let wanted = options.target;
            let (mut last, mut read_only) = (None, None);
            // If any server will do, only the order of the URL leads back from a standby to the primary.
            let hosts = options.endpoints();
            let hosts = if wanted == TargetSessionAttrs::Any { hosts.to_vec() } else { silent_last(hosts) };
            for endpoint in &hosts {
                let addresses = match resolve(options, endpoint).await {
                    Ok(addresses) => addresses,
                    Err(fault) => {
                        last = Some(fault);
                        continue;
                    }
                };
                for endpoint in &silent_last(&addresses) {
                    let (found, required) = match Self::connect_to(options, endpoint).await {
                        Ok(control) if wanted == TargetSessionAttrs::ReadWrite && control.standby => {
                            ("standby", "primary")
                        }
                        Ok(control) if wanted == TargetSessionAttrs::ReadOnly && !control.standby => {
                            ("primary", "standby")
                        }
                        // For some time after a switchover, a name may lead to either server.
                        Ok(control) if control.primary.as_ref().is_some_and(Primary::is_replaced) => {
                            last = Some(primary::replaced());
                            continue;
                        }
                        Ok(control) if control.primary.as_ref().is_some_and(Primary::is_read_only) => {
                            read_only.get_or_insert(control);
                            continue;
                        }
                        Ok(control) if read_only.is_some() && control.primary.is_none() => continue,
                        Ok(control) => return Ok(control),
                        Err(fault) if fault.action == Action::Retry || read_only.is_some() => {
                            last = Some(fault);
                            continue;
                        }
                        Err(fault) => return Err(fault),
                    };
                    let what = format!("{endpoint} is a {found}, but a {required} is required");
                    last = Some(Fault::new(UNREACHABLE, what));
                }
            }
            read_only
                .ok_or_else(|| last.unwrap_or_else(|| Fault::new(UNREACHABLE, "the connection options name no host")))
        })
    }

    /// Connects to one address.
    pub(crate) fn connect_to<'a>(
        options: &'a ConnectOptions,
        endpoint: &'a Endpoint,
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move { open_session(options, endpoint, |stream| Self::start(options, endpoint, stream)).await })
    }

    async fn start(options: &ConnectOptions, endpoint: &Endpoint, stream: Stream) -> Result<Self, Fault> {
        let login = Login::at(endpoint, options)?;
        let mut config = options.config();
        config.user(&login.user);
        if !options.pooled || options.is_known_direct {
            config.options(session_options(options.session_options()));
        } else if let Some(own) = options.session_options() {
            config.options(own);
        }
        if let Some(password) = &login.password {
            config.password(password);
        }
        // The TLS session exists already. The client only needs to know that, for channel binding.
        match &stream {
            Stream::Tls(_) => config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct),
            Stream::Tcp(_) | Stream::Unix(_) => {
                config.ssl_mode(SslMode::Disable).ssl_negotiation(SslNegotiation::Postgres)
            }
        };
        let context = format!("connect to {endpoint}");
        let endpoint = endpoint.at(stream.address());
        let (client, mut connection) = timeout(HANDSHAKE_TIMEOUT, ClientStream::new(stream).log_in(&config))
            .await
            .map_err(|_| error::timed_out(&context, HANDSHAKE_TIMEOUT))?
            .map_err(|error| hint_connect(from_login(&context, &login, error), options.dbname(), &login.user))?;
        let mut task = JoinSet::new();
        // The server reports a new default to a session that does not override it. The others ask, in `repeated`.
        let without_override = Arc::new(OnceLock::<Primary>::new());
        let reported_to = Arc::clone(&without_override);
        let connection = poll_fn(move |context| {
            let was_on = connection.parameter(primary::SETTING) == Some("on");
            let polled = connection.poll_unpin(context);
            if !was_on
                && connection.parameter(primary::SETTING) == Some("on")
                && let Some(primary) = reported_to.get()
            {
                primary.note_read_only();
            }
            polled
        });
        task.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(error = %error, "control connection ended");
            }
        });
        let mut control = Self::unconnected(endpoint, Arc::new(options.named(options.application_name())));
        (control.client, control.connection) = (Some(client), task);
        (control.role, control.only_reads) = (login.user, options.only_reads);
        let first_row = control.prepare_session(options).await?;
        if let Some(primary) = control.primary.clone() {
            // Only a caller that names this very server gets such a session. It must not trip the fence.
            if primary.is_replaced() {
                return if options.fence.is_some() { Err(primary::replaced()) } else { Ok(control) };
            }
            if control.local.is_some() {
                without_override.get_or_init(|| primary.clone());
            }
            control.follow(primary, options);
        }
        if let Some(fence) = &options.fence {
            fence.admit(text(&first_row, "incarnation"), control.standby)?;
            if let Some(mut local) = control.local() {
                local.stay_with_server(&control.started);
            }
        }
        Ok(control)
    }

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
        self.client.as_ref().expect(HAS_CLIENT)
    }

    /// Keeps the session from the next step until [`note_ended`](Self::note_ended) is called as often.
    fn note_begun(&self) {
        self.unfinished.fetch_add(1, Ordering::Relaxed);
    }

    fn note_ended(&self) {
        self.unfinished.fetch_sub(1, Ordering::Relaxed);
    }

    /// Notes that every request has its answer, and that every [transaction](Self::transaction) is committed.
    pub(crate) fn note_idle(&mut self) {
        *self.unfinished.get_mut() = 0;
    }

    /// Looks for a writable server while this one is read-only, and closes the connection when there is one.
    fn follow(&mut self, primary: Primary, options: &ConnectOptions) {
        let (mut connection, mut options) = (std::mem::take(&mut self.connection), options.clone());
        // A search must not start the parts again, and the common connection must not keep itself alive.
        (options.fence, options.common) = (None, None);
        self.connection.spawn(async move {
            let log_in = || async { drop(Self::log_in(&options).await) };
            tokio::select! {
                biased;
                _ = connection.join_next() => {}
                () = primary.replaced() => {}
                () = primary.search(&options, log_in) => {}
            }
        });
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

    /// Returns the row of the first query.
    async fn prepare_session(&mut self, options: &ConnectOptions) -> Result<SimpleQueryRow, Fault> {
        let sql = if options.pooled { pooled::first_query() } else { first_query() };
        let sql = if options.fence.is_some() { format!("{sql}, {INCARNATION}") } else { sql };
        let row = self.row("read the server's version", &format!("{sql}, pg_catalog.pg_backend_pid() AS pid")).await?;
        let pid = parsed(&row, "pid")?;
        // A pooler announces a pid that it has made up. Its sessions serve other clients, too.
        if announced_pid(self.client()).await == Some(pid) {
            // Nobody waits for the answer, so this costs no round trip.
            let request = keepalives::request(pid, Reading::Prompt);
            self.has_keepalives = self.client().simple_query_raw(&request).await.is_ok();
        }
        self.version = text(&row, "num").parse().unwrap_or_default();
        // Distributions add their own text after the number.
        self.version_text = text(&row, "version").split_whitespace().next().unwrap_or_default().to_owned();
        self.standby = flag(&row, "standby");
        self.started = text(&row, "started").to_owned();
        if !self.standby && options.target != TargetSessionAttrs::ReadOnly {
            self.primary = Primary::at_login(options, &self.started, Access::parse(text(&row, "read_only_by")));
        }
        self.has_settings = options.pooled || flag(&row, "has_settings");
        if flag(&row, "is_ascii") {
            self.encoding = "SQL_ASCII";
        }
        // A polling relay would lose the rows that a changed policy hides, so each of its transactions checks that.
        if options.pooled && (!options.is_known_direct || flag(&row, "policies")) {
            let mut local = LocalSettings::new(self.version, optional(&row, "path"));
            (local.writes, local.policies) = (!self.standby, flag(&row, "policies"));
            self.local = Some(Box::new(Mutex::new(local)));
        } else {
            *self.cache() = Some(Box::new(SessionCache::new()));
        }
        if options.pooled {
            let sql = first_query();
            let set = self.local.is_none().then(|| self.row("change the settings of the session", &sql));
            let probe = (!self.standby).then(|| self.alone("try the functions of the WAL", PROBE, ANSWER_TIMEOUT));
            let (set, probed) = tokio::join!(OptionFuture::from(set), OptionFuture::from(probe));
            set.transpose()?;
            self.wal = WalFunctions::from_probe(probed.transpose().map(drop))?;
        }
        if flag(&row, "policies") { self.check_policies().await.map(|()| row) } else { Ok(row) }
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

    /// Puts the settings before statements that begin a transaction, unless the session has them.
    fn with_settings<'a>(&self, isolation: &str, sql: &'a str) -> Cow<'a, str> {
        match self.local().filter(|local| !local.in_transaction) {
            Some(local) => Cow::Owned(local.statements(isolation, "") + sql),
            None => Cow::Borrowed(sql),
        }
    }

    /// Changes settings for all later transactions. A plain `SET` would stay in a session of a pooler.
    pub(crate) async fn set(&self, settings: &[(&'static str, &str)]) -> Result<(), Fault> {
        if let Some(mut local) = self.local() {
            self.is_private.store(true, Ordering::Relaxed);
            local.set(settings);
            return Ok(());
        }
        self.changed().extend(settings.iter().map(|(name, _)| *name));
        let sql: String =
            settings.iter().map(|(name, value)| format!("SET {name} = {};", quote_literal(value))).collect();
        self.rows("change the settings of the session", &sql).await.map(drop)
    }

    /// Returns to the settings of the login. It does nothing where a pooler may be in between.
    pub(crate) async fn reset(&self) -> Result<(), Fault> {
        let sql: String = std::mem::take(&mut *self.changed()).into_iter().map(undo).collect();
        if sql.is_empty() { Ok(()) } else { self.rows("reset the settings of the session", &sql).await.map(drop) }
    }

    fn changed(&self) -> MutexGuard<'_, BTreeSet<&'static str>> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an advisory lock until the session ends, unless another session has it. `key` is SQL.
    pub(crate) async fn try_lock(&self, context: &str, key: &str) -> Result<bool, Fault> {
        self.is_private.store(true, Ordering::Relaxed);
        Ok(flag(&self.row(context, &format!("SELECT pg_try_advisory_lock({key}) AS taken")).await?, "taken"))
    }

    /// Lets all later transactions only read.
    pub(crate) async fn forbid_writes(&self) -> Result<(), Fault> {
        // A reset would return to the default of the role, which the first query has overridden.
        self.is_private.store(true, Ordering::Relaxed);
        if let Some(mut local) = self.local() {
            local.writes = false;
        }
        self.set(&[("default_transaction_read_only", "on")]).await
    }

    /// Begins a transaction that lasts for several requests.
    pub(crate) async fn begin(&self, context: &str, isolation: &str) -> Result<(), Fault> {
        self.begin_locked(context, isolation, "").await
    }

    /// Like [`begin`](Self::begin), and runs statements such as `LOCK` before the transaction takes its snapshot.
    pub(crate) async fn begin_locked(&self, context: &str, isolation: &str, locks: &str) -> Result<(), Fault> {
        self.note_begun();
        let first = self.local().map_or_else(|| locks.to_owned(), |local| local.statements(isolation, locks));
        let sql = format!("BEGIN ISOLATION LEVEL {isolation};{first}");
        if let Some(mut local) = self.local() {
            local.in_transaction = true;
        }
        self.rows(context, &sql).await.map(drop)
    }

    /// Commits the transaction of [`begin`](Self::begin).
    pub(crate) async fn commit(&self, context: &str) -> Result<(), Fault> {
        if let Some(mut local) = self.local() {
            local.in_transaction = false;
        }
        self.alone(context, "COMMIT", ANSWER_TIMEOUT).await.map(|_| self.note_ended())
    }

    /// Begins a transaction for statements with parameters.
    ///
    /// Drop its prepared statements and their rows before it ends: afterwards, a pooler would close them in another
    /// session. After the commit, [`note_idle`](Self::note_idle) lets the next step have the session.
    pub(crate) async fn transaction(&mut self) -> Result<Transaction<'_>, tokio_postgres::Error> {
        let settings = self.with_settings(READ_COMMITTED, "");
        self.note_begun();
        let transaction = self.client.as_mut().expect(HAS_CLIENT).transaction().await?;
        if !settings.is_empty() {
            transaction.batch_execute(&settings).await?;
        }
        Ok(transaction)
    }

    /// Runs statements, without a time limit of the client.
    pub(crate) async fn execute(&self, sql: &str) -> Result<(), tokio_postgres::Error> {
        self.note_begun();
        self.client().batch_execute(&self.with_settings(READ_COMMITTED, sql)).await
    }

    /// Returns the client, whose end then ends the connection.
    pub(crate) fn into_client(mut self) -> Client {
        self.connection.detach_all();
        self.client.take().expect(HAS_CLIENT)
    }

    /// Returns `true` once for each name. A part asks this if it has to prepare each connection, since another part may
    /// have opened it.
    pub(crate) fn is_first_use(&self, name: &'static str) -> bool {
        let mut uses = self.uses.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = !uses.contains(&name);
        if is_first {
            uses.push(name);
        }
        is_first
    }

    /// Whether the connection is closed or should be replaced.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_outdated.load(Ordering::Relaxed) || self.client.as_ref().is_none_or(Client::is_closed)
    }

    /// Returns the fault for a failed statement. The state of this session makes some faults more precise.
    pub(crate) fn failed(&self, context: &str, error: tokio_postgres::Error) -> Fault {
        let fault = from_client(context, error);
        if fault.code == ROW_SECURITY {
            self.is_outdated.store(true, Ordering::Relaxed);
            return fault.hint(see_all_rows(&self.role));
        }
        // Only the text of the error names the table. Callers who know it give a narrower grant.
        if fault.code == error::PRIVILEGE && self.only_reads {
            return error::hint_own_tables(fault, "SELECT", "ALL TABLES IN SCHEMA waljet", &self.role);
        }
        if ServerError::is_behind(&fault, pooled::SERVER_REPLACED) {
            self.is_outdated.store(true, Ordering::Relaxed);
        }
        if self.standby && ServerError::is_behind(&fault, READ_ONLY) {
            return Fault { code: STANDBY, action: STANDBY.action(), ..fault }.hint("connect to the primary");
        }
        fault
    }

    /// Returns whether a table of schema `waljet` exists and takes up space. This needs no privilege, so a role that may
    /// not read the table can still tell that nobody uses it.
    pub(crate) async fn has_had_rows(&self, table: &str) -> Result<bool, Fault> {
        let sql = format!("SELECT pg_relation_size({}) > 0 AS is_used", TableName::new("waljet", table).oid());
        Ok(flag(&self.row(&format!("read the size of waljet.{table}"), &sql).await?, "is_used"))
    }

    /// Runs statements and returns the rows of all of them. `context` is a verb and its object.
    pub(crate) async fn rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.rows_within(context, sql, ANSWER_TIMEOUT).await
    }

    /// Like [`rows`](Self::rows), with another time limit. The statements must change the server's own limit.
    pub(crate) async fn rows_within(
        &self,
        context: &str,
        sql: &str,
        limit: Duration,
    ) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.alone(context, &self.with_settings(READ_COMMITTED, sql), limit).await
    }

    /// Runs a statement that needs no settings or must not be part of a transaction, such as VACUUM.
    pub(crate) fn alone<'a>(
        &'a self,
        context: &'a str,
        sql: &'a str,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Vec<SimpleQueryRow>, Fault>> {
        Box::pin(async move {
            let _alone = if self.local.is_some() { Some(self.request.lock().await) } else { None };
            self.note_begun();
            let messages = timeout(limit, self.client().simple_query(sql))
                .await
                .map_err(|_| error::timed_out(context, limit))?
                .map_err(|error| self.failed(context, error));
            // A missing object or privilege says nothing against the session, unless it has aborted a transaction.
            if messages.as_ref().err().is_none_or(|fault| ServerError::is_behind(fault, "42") && !sql.contains("BEGIN"))
            {
                self.note_ended();
            }
            let row = |message| match message {
                SimpleQueryMessage::Row(row) => Some(row),
                _ => None,
            };
            Ok(messages?.into_iter().filter_map(row).collect())
        })
    }

    /// Runs a query and returns its rows one by one. The server waits while nobody reads them, so the result can be
    /// large.
    pub(crate) async fn stream(&self, context: &str, sql: &str) -> Result<SimpleQueryStream, Fault> {
        let first = if self.has_keepalives { NO_USER_TIMEOUT } else { "" };
        self.stream_promptly(context, &format!("{first}{sql}")).await
    }

    /// Like [`stream`](Self::stream), for a caller that reads all rows without a pause.
    pub(crate) async fn stream_promptly(&self, context: &str, sql: &str) -> Result<SimpleQueryStream, Fault> {
        let sql = self.with_settings(READ_COMMITTED, sql);
        self.note_begun();
        self.client().simple_query_raw(&sql).await.map_err(|error| self.failed(context, error))
    }

    /// Runs statements that return at least one row, and returns the first.
    pub(crate) async fn row(&self, context: &str, sql: &str) -> Result<SimpleQueryRow, Fault> {
        let first = self.rows(context, sql).await?.into_iter().next();
        first.ok_or_else(|| error::protocol(format_args!("it sent no row for the request to {context}")))
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        let is_reusable = *self.unfinished.get_mut() == 0 && !*self.is_private.get_mut() && !self.is_closed();
        if is_reusable && let Some(steps) = std::mem::take(&mut self.steps).upgrade() {
            let empty = Self::unconnected(self.endpoint.clone(), Arc::clone(&self.login));
            steps.leave(std::mem::replace(self, empty));
        }
    }
}

/// Returns the pid that the server has announced at the login. The driver shows it only in a request to cancel, so one
/// is written to a pair of sockets within this process.
async fn announced_pid(client: &Client) -> Option<i32> {
    let (writer, mut reader) = UnixStream::pair().ok()?;
    client.cancel_token().cancel_query_raw(ClientStream::new(Stream::Unix(writer)), Established).await.ok()?;
    let _length_and_code = reader.read_u64().await.ok()?;
    reader.read_i32().await.ok()
}

/// Names the grant, if the role may not connect to the database.
fn hint_connect(fault: Fault, database: &str, role: &str) -> Fault {
    if ServerError::of(&fault).is_none_or(|error| error.routine.as_deref() != Some("CheckMyDatabase")) {
        return fault;
    }
    let grant = format!("GRANT CONNECT ON DATABASE {} TO {};", quote_ident(database), quote_ident(role));
    error::hint_for(error::PRIVILEGE, fault, grant)
}

//! Opens a control connection (an ordinary SQL session).
//!
//! `log_in` tries the hosts until one is the wanted kind of server. `start` logs in, and `prepare_session` runs a first
//! query that reads the server's properties and applies the session's settings. If a pooler in transaction mode may be
//! in between (`options.pooled`), the settings are kept in `local` instead, and sent with each transaction.
//!
//! A *fence* in the options rejects the session if the database has been restarted or replaced, which makes it a new
//! *incarnation*. `Primary` tracks whether a primary has become read-only, and whether a writable server has taken its
//! place. `Steps` passes one idle session from one step of a CLI command to the next.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, OnceLock};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::{SslMode, SslNegotiation, TargetSessionAttrs};
use tokio_postgres::{Client, SimpleQueryRow};
use waljet_fault::{Action, Fault};
use waljet_schema::{RELAY, State};

use super::{ControlConnection, RESPONSE_TIMEOUT};
use crate::connect::client_stream::{ClientStream, Established};
use crate::connect::dial::{HANDSHAKE_TIMEOUT, ServerSocket, open_session, resolve};
use crate::connect::fence::INCARNATION;
use crate::connect::keepalives::{self, ReadPattern};
use crate::connect::login::{Login, from_login};
use crate::connect::options::{ConnectOptions, Endpoint};
use crate::connect::pooled::{self, LocalSettings};
use crate::connect::primary::{self, DefaultAccess, Primary};
use crate::connect::row::{flag, optional, parsed, text};
use crate::connect::server_error::ServerError;
use crate::connect::session_cache::SessionCache;
use crate::connect::settings::{first_query, session_options};
use crate::connect::silent_hosts::silent_last;
use crate::connect::steps::Steps;
use crate::connect::wal_functions::{PROBE, WalFunctions};
use crate::error::{self, UNREACHABLE};
use crate::sql::quote_ident;

impl ControlConnection {
    /// Reuses the idle session that the command's previous step has left, if it is compatible, or else logs in.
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

    /// Opens a new session, which is never passed on to another step.
    pub(crate) fn log_in(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let control = Self::find_server(options).await?;
            if options.checks_schema {
                let sql = format!("SELECT ({}) AS state", RELAY.query());
                let row = control.row("read the version of schema waljet", &sql).await?;
                State::read(RELAY, text(&row, "state")).and_then(|state| state.too_old()).map_or(Ok(()), Err)?;
            }
            Ok(control)
        })
    }

    /// Connects to the first address that responds and is the wanted kind of server. A read-only primary is used only
    /// if no later address has a writable one.
    fn find_server(options: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let wanted = options.target;
            let (mut last_fault, mut read_only) = (None, None);
            // Hosts that did not respond recently are tried last. But if any kind of server is accepted, keep the URL's
            // order, or the process would stay with a standby after the first host has come back.
            let hosts = options.endpoints();
            let hosts = if wanted == TargetSessionAttrs::Any { hosts.to_vec() } else { silent_last(hosts) };
            for endpoint in &hosts {
                let addresses = match resolve(options, endpoint).await {
                    Ok(addresses) => addresses,
                    Err(fault) => {
                        last_fault = Some(fault);
                        continue;
                    }
                };
                for endpoint in &silent_last(&addresses) {
                    // Only a server of the wrong kind gets past this `match`. All other cases return or continue.
                    let (found, required) = match Self::connect_to(options, endpoint).await {
                        Ok(control) if wanted == TargetSessionAttrs::ReadWrite && control.standby => {
                            ("standby", "primary")
                        }
                        Ok(control) if wanted == TargetSessionAttrs::ReadOnly && !control.standby => {
                            ("primary", "standby")
                        }
                        // For some time after a switchover, a name may lead to either server.
                        Ok(control) if control.primary.as_ref().is_some_and(Primary::is_replaced) => {
                            last_fault = Some(primary::replaced());
                            continue;
                        }
                        Ok(control) if control.primary.as_ref().is_some_and(Primary::is_read_only) => {
                            read_only.get_or_insert(control);
                            continue;
                        }
                        // A standby, or a server whose mode is unknown, is no better than the read-only primary.
                        Ok(control) if read_only.is_some() && control.primary.is_none() => continue,
                        Ok(control) => return Ok(control),
                        Err(fault) if fault.action == Action::Retry || read_only.is_some() => {
                            last_fault = Some(fault);
                            continue;
                        }
                        Err(fault) => return Err(fault),
                    };
                    let what = format!("{endpoint} is a {found}, but a {required} is required");
                    last_fault = Some(Fault::new(UNREACHABLE, what));
                }
            }
            read_only.ok_or_else(|| {
                last_fault.unwrap_or_else(|| Fault::new(UNREACHABLE, "the connection options name no host"))
            })
        })
    }

    /// Connects to one address.
    pub(crate) fn connect_to<'a>(
        options: &'a ConnectOptions,
        endpoint: &'a Endpoint,
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move { open_session(options, endpoint, |stream| Self::start(options, endpoint, stream)).await })
    }

    /// Logs in over an open socket, starts the task that drives the connection, and prepares the session.
    async fn start(options: &ConnectOptions, endpoint: &Endpoint, stream: ServerSocket) -> Result<Self, Fault> {
        let login = Login::at(endpoint, options)?;
        let mut config = options.config();
        config.user(&login.user);
        // A pooler may reject settings at login, so waljet's own are sent only if there is none.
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
            ServerSocket::Tls(_) => config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct),
            ServerSocket::Tcp(_) | ServerSocket::Unix(_) => {
                config.ssl_mode(SslMode::Disable).ssl_negotiation(SslNegotiation::Postgres)
            }
        };
        let context = format!("connect to {endpoint}");
        let endpoint = endpoint.at(stream.address());
        let withheld = login.password.as_deref().filter(|_| stream.exposes_password(options));
        let stream = ClientStream::new(stream).withholding(withheld);
        let (client, mut connection) = timeout(HANDSHAKE_TIMEOUT, stream.log_in(&config))
            .await
            .map_err(|_| error::timed_out(&context, HANDSHAKE_TIMEOUT))?
            .map_err(|error| hint_connect(from_login(&context, &login, error), options.dbname(), &login.user))?;
        let mut task = JoinSet::new();
        // Watch for the server becoming read-only. The server reports a new default only to sessions that do not
        // override the setting, so `without_override` is filled only for those. The other sessions ask for it in their
        // repeated queries (see the module `repeated`).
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
            // This is a former primary. `log_in` skips it, but a caller that asks for this very address gets the
            // session. With a fence, fail here: the fence would take the server for a new incarnation and restart all
            // components.
            if primary.is_replaced() {
                return if options.fence.is_some() { Err(primary::replaced()) } else { Ok(control) };
            }
            if control.local.is_some() {
                without_override.get_or_init(|| primary.clone());
            }
            control.spawn_primary_search(primary, options);
        }
        if let Some(fence) = &options.fence {
            fence.admit(text(&first_row, "incarnation"), control.standby)?;
            if let Some(mut local) = control.local() {
                local.stay_with_server(&control.started);
            }
        }
        Ok(control)
    }

    /// Looks for a writable server while this one is read-only, and closes the connection when there is one.
    fn spawn_primary_search(&mut self, primary: Primary, options: &ConnectOptions) {
        let (mut connection, mut options) = (std::mem::take(&mut self.connection), options.clone());
        // The search logs in to other servers, which the fence would take as a reason to restart the components. And a
        // task of the common connection must not hold a reference to it, or it would never be dropped.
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

    /// Runs the first query, stores the server's properties, and sets the session up. Returns that query's row.
    async fn prepare_session(&mut self, options: &ConnectOptions) -> Result<SimpleQueryRow, Fault> {
        let sql = if options.pooled { pooled::first_query() } else { first_query() };
        let sql = if options.fence.is_some() { format!("{sql}, {INCARNATION}") } else { sql };
        let row = self.row("read the server's version", &format!("{sql}, pg_catalog.pg_backend_pid() AS pid")).await?;
        let pid = parsed(&row, "pid")?;
        // Ask for keepalives only on a direct connection, since a pooler's sessions serve other clients, too. A pooler
        // is recognized by announcing a made-up pid at login.
        if announced_pid(self.client()).await == Some(pid) {
            // The response is not awaited, so this costs no round trip.
            let request = keepalives::request(pid, ReadPattern::Prompt);
            self.has_keepalives = self.client().simple_query_raw(&request).await.is_ok();
        }
        self.version = text(&row, "num").parse().unwrap_or_default();
        // Distributions add their own text after the number.
        self.version_text = text(&row, "version").split_whitespace().next().unwrap_or_default().to_owned();
        self.standby = flag(&row, "standby");
        self.started = text(&row, "started").to_owned();
        if !self.standby && options.target != TargetSessionAttrs::ReadOnly {
            self.primary = Primary::at_login(options, &self.started, DefaultAccess::parse(text(&row, "read_only_by")));
        }
        self.has_settings = options.pooled || flag(&row, "has_settings");
        if flag(&row, "is_ascii") {
            self.encoding = "SQL_ASCII";
        }
        // Send the settings with each transaction if there may be a pooler. Do so on a direct connection, too, if
        // policies apply: each transaction then checks them, or polling would lose the rows that a changed one hides.
        if options.pooled && (!options.is_known_direct || flag(&row, "policies")) {
            let mut local = LocalSettings::new(self.version, optional(&row, "path"));
            (local.writes, local.policies) = (!self.standby, flag(&row, "policies"));
            self.local = Some(Box::new(Mutex::new(local)));
        } else {
            *self.cache() = Some(Box::new(SessionCache::new()));
        }
        // A pooled login has changed no setting yet. Apply them now if the connection is direct after all, and find out
        // whether the WAL functions may be called.
        if options.pooled {
            let sql = first_query();
            let set = self.local.is_none().then(|| self.row("change the settings of the session", &sql));
            let probe =
                (!self.standby).then(|| self.run_standalone("try the functions of the WAL", PROBE, RESPONSE_TIMEOUT));
            let (set, probed) = tokio::join!(OptionFuture::from(set), OptionFuture::from(probe));
            set.transpose()?;
            self.wal = WalFunctions::from_probe(probed.transpose().map(drop))?;
        }
        if flag(&row, "policies") { self.check_policies().await.map(|()| row) } else { Ok(row) }
    }
}

/// Returns the pid that the server announced at login. The driver exposes the pid only in a cancel request, so this
/// writes a cancel request to an in-process socket pair and reads it back.
async fn announced_pid(client: &Client) -> Option<i32> {
    let (writer, mut reader) = UnixStream::pair().ok()?;
    client.cancel_token().cancel_query_raw(ClientStream::new(ServerSocket::Unix(writer)), Established).await.ok()?;
    let _length_and_code = reader.read_u64().await.ok()?;
    reader.read_i32().await.ok()
}

/// Adds a hint with the `GRANT` statement, if the role may not connect to the database.
fn hint_connect(fault: Fault, database: &str, role: &str) -> Fault {
    if ServerError::of(&fault).is_none_or(|error| error.routine.as_deref() != Some("CheckMyDatabase")) {
        return fault;
    }
    let grant = format!("GRANT CONNECT ON DATABASE {} TO {};", quote_ident(database), quote_ident(role));
    error::hint_for(error::PRIVILEGE, fault, grant)
}

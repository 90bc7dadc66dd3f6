//! The admin endpoint: the single HTTP server of a process. It serves `/livez`, `/readyz`, `/status`, `/metrics`, the
//! status page, and the actions that require a token.
//!
//! All actions go through `waljet-ops`. The server runs on its own thread, so requests never delay events.
//!
//! A process has one main component: the relay (PostgreSQL to NATS), the dispatcher (NATS to workers) or the deliverer
//! (NATS to webhooks). The main component decides which setting holds the listen address.

#![forbid(unsafe_code)]

mod access;
mod actions;
pub mod error;
mod events;
mod http;
mod listener;
mod page;
mod routes;
mod targets;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::{info, warn};
use waljet_config::{Config, Listen};
use waljet_fault::Fault;
use waljet_job::error::START;
use waljet_job::halt;
use waljet_pipeline::log_fault;
use waljet_supervisor::process::{CompanionHandles, MainPart, RunningProcess};

use crate::error::ADMIN_LISTEN;
use crate::listener::{CONNECTION_TTL, LimitedListener, Remote};

/// How long in-flight requests may continue during shutdown.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// A running admin endpoint, which serves requests until it is dropped.
#[derive(Debug)]
pub struct Admin {
    address: SocketAddr,
    /// Dropped to stop the thread.
    stop: Option<oneshot::Sender<()>>,
    /// Closed when the thread has ended.
    ended: mpsc::Receiver<()>,
}

impl Admin {
    /// Starts the endpoint at the address configured for the `main` component. It also reports on `others`, the other
    /// components in this process. Returns `None` if the endpoint is off.
    ///
    /// # Errors
    ///
    /// The address is in use, or does not belong to this machine.
    pub fn start(config: &Arc<Config>, main: MainPart, others: CompanionHandles) -> Result<Option<Self>, Fault> {
        let relay_listen = config.admin_listen.clone().map(|address| Listen { address, is_default: false });
        let (key, listen) = match main {
            MainPart::Relay(_) => ("admin.listen", &relay_listen),
            MainPart::Dispatcher(_) => ("dispatch.listen", &config.dispatch.listen),
            MainPart::Deliverer(_) => ("deliver.listen", &config.deliver.listen),
        };
        let Some(Listen { address: listen, is_default: is_optional }) = listen else { return Ok(None) };
        let listener = match TcpListener::bind(listen) {
            Ok(listener) => listener,
            Err(error) => {
                let fault =
                    halt(ADMIN_LISTEN, format!("could not listen on {listen} for the admin endpoint")).cause(error);
                let fault = fault.hint(format!("set {key} to a free address of this machine, or to \"off\""));
                // If a default address is in use, run without the endpoint, so that a standby on the same machine needs
                // no settings.
                if !is_optional {
                    return Err(fault);
                }
                log_fault!(warn, fault, "running without an admin endpoint");
                return Ok(None);
            }
        };
        let has_token = config.admin_token.is_some() || config.deliver.token.is_some();
        let config = Arc::clone(config);
        let admin = Self::serve(listener, listen, || RunningProcess::start(config, main, others));
        let admin = admin.map_err(|error| halt(START, "could not start the admin endpoint").cause(error))?;
        let address = admin.address;
        info!(%address, "admin endpoint listens");
        if !address.ip().is_loopback() {
            let token = if has_token { ", and tokens and secrets are sent unencrypted" } else { "" };
            warn!(%address, "the admin endpoint listens on the network: anyone who can reach it can read it{token}");
        }
        Ok(Some(admin))
    }

    /// Returns the address that is bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves `listener` on a new thread. `listen` is the configured address, and `process` is called on that thread.
    fn serve(
        listener: TcpListener,
        listen: &str,
        process: impl FnOnce() -> RunningProcess + Send + 'static,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        // On a loopback address, the `Host` header is checked against this name to prevent DNS rebinding.
        let allowed_host =
            address.ip().is_loopback().then(|| listen.rsplit_once(':').map_or(listen, |(name, _)| name).into());
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        // Nothing is sent on this channel. The thread drops `ending` when the server has ended.
        let (ending, ended) = mpsc::sync_channel(0);
        let serving = async move {
            let listener = LimitedListener::new(tokio::net::TcpListener::from_std(listener)?, CONNECTION_TTL);
            let router = routes::router(process(), allowed_host);
            let server = axum::serve(listener, router.into_make_service_with_connect_info::<Remote>());
            server.with_graceful_shutdown(async { drop(stopped.await) }).await
        };
        std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            if let Err(error) = runtime.block_on(serving) {
                warn!(%error, "admin endpoint ended");
            }
            drop(ending);
            // A DNS lookup that hangs must not delay the exit.
            runtime.shutdown_background();
        })?;
        Ok(Self { address, stop: Some(stop), ended })
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        self.stop = None;
        // Do not wait for clients that are still reading a response after the grace period.
        let _ = self.ended.recv_timeout(SHUTDOWN_GRACE_PERIOD);
    }
}

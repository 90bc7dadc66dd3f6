//! The admin endpoint over HTTP, one for a process: `/livez`, `/readyz`, `/status` and `/metrics` for programs, the
//! status page for people, and what they can do there with a token.
//!
//! It acts only through `waljet-ops`. It has a thread of its own, so no request delays an event.

#![forbid(unsafe_code)]

mod actions;
pub mod error;
mod events;
mod guard;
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
use waljet_supervisor::process::{CompanionHandles, MainPart, Process};

use crate::error::ADMIN_LISTEN;
use crate::listener::{LIFETIME, LimitedListener, Remote};

/// How long requests may still take once the process ends.
const GRACE: Duration = Duration::from_millis(500);

/// An endpoint that answers until it is dropped.
#[derive(Debug)]
pub struct Admin {
    address: SocketAddr,
    /// Dropped to stop the thread.
    stop: Option<oneshot::Sender<()>>,
    /// Closed when the thread has ended.
    ended: mpsc::Receiver<()>,
}

impl Admin {
    /// Listens where the configuration says for the main part, and also shows the others. `None` if it is off.
    ///
    /// # Errors
    ///
    /// The address is taken, or not one of this machine.
    pub fn start(config: &Arc<Config>, main: MainPart, others: CompanionHandles) -> Result<Option<Self>, Fault> {
        let of_relay = config.admin_listen.clone().map(|address| Listen { address, is_default: false });
        let (key, listen) = match main {
            MainPart::Relay(_) => ("admin.listen", &of_relay),
            MainPart::Dispatcher(_) => ("dispatch.listen", &config.dispatch.listen),
            MainPart::Deliverer(_) => ("deliver.listen", &config.deliver.listen),
        };
        // A default may be taken, so that a standby on the same machine works without further settings.
        let Some(Listen { address: listen, is_default: is_optional }) = listen else { return Ok(None) };
        let listener = match TcpListener::bind(listen) {
            Ok(listener) => listener,
            Err(error) => {
                let fault =
                    halt(ADMIN_LISTEN, format!("could not listen on {listen} for the admin endpoint")).cause(error);
                let fault = fault.hint(format!("set {key} to a free address of this machine, or to \"off\""));
                if !is_optional {
                    return Err(fault);
                }
                log_fault!(warn, fault, "running without an admin endpoint");
                return Ok(None);
            }
        };
        let has_token = config.admin_token.is_some() || config.deliver.token.is_some();
        let config = Arc::clone(config);
        let admin = Self::serve(listener, listen, || Process::start(config, main, others));
        let admin = admin.map_err(|error| halt(START, "could not start the admin endpoint").cause(error))?;
        let address = admin.address;
        info!(%address, "admin endpoint listens");
        if !address.ip().is_loopback() {
            let token = if has_token { ", and tokens and secrets are sent unencrypted" } else { "" };
            warn!(%address, "the admin endpoint listens on the network: everybody who can reach it can read it{token}");
        }
        Ok(Some(admin))
    }

    /// Returns the address that is bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    fn serve(
        listener: TcpListener,
        listen: &str,
        process: impl FnOnce() -> Process + Send + 'static,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        // If only this machine can reach the endpoint, requests have to use its name.
        let only_name =
            address.ip().is_loopback().then(|| listen.rsplit_once(':').map_or(listen, |(name, _)| name).into());
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let ((stop, stopped), (ending, ended)) = (oneshot::channel(), mpsc::sync_channel(0));
        let answer = async move {
            let listener = LimitedListener::new(tokio::net::TcpListener::from_std(listener)?, LIFETIME);
            let router = routes::router(process(), only_name);
            let server = axum::serve(listener, router.into_make_service_with_connect_info::<Remote>());
            server.with_graceful_shutdown(async { drop(stopped.await) }).await
        };
        std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            if let Err(error) = runtime.block_on(answer) {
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
        // Clients that still read a response after this time are not waited for.
        let _ = self.ended.recv_timeout(GRACE);
    }
}

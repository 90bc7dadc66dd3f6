//! A TCP listener on a free local port, for the test's proxies.

use std::io;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use waljet_fault::Fault;
use waljet_job::halt;

use crate::error::CONSUMER_TEST;

/// A port that is served. When it is dropped, the port and all connections are closed.
#[derive(Debug)]
pub(crate) struct Listener {
    /// The port to connect to.
    pub(crate) port: u16,
    _accepting: JoinSet<()>,
}

impl Listener {
    /// Listens, and calls `serve` for each client.
    pub(crate) async fn start<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> Result<Self, Fault>
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let failed = |cause| halt(CONSUMER_TEST, "could not listen on a local port for the consumer").cause(cause);
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.map_err(failed)?;
        let port = listener.local_addr().map_err(failed)?.port();
        let mut accepting = JoinSet::new();
        accepting.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    // It fails if the client has disconnected again, or if no file descriptor is free.
                    accepted = listener.accept() => if let Ok((client, _)) = accepted {
                        connections.spawn(serve(client));
                    },
                    Some(ended) = connections.join_next() => if let Ok(Err(error)) = ended {
                        tracing::debug!(%error, "connection of the consumer ended");
                    },
                }
            }
        });
        Ok(Self { port, _accepting: accepting })
    }
}

//! Hands an established connection to tokio-postgres, and limits what it reads before the login has succeeded.
//!
//! The driver buffers a message of any announced size, and any number of notices. The peer is untrusted until the login
//! has succeeded.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{Client, Config, Connection};

use crate::connect::dial::ServerSocket;

/// How many bytes the server may send during the login. PostgreSQL sends about one KiB.
const MAX_LOGIN_BYTES: usize = 256 * 1024;

/// The driver's side of a connection.
#[derive(Debug)]
pub(super) struct ClientStream {
    stream: ServerSocket,
    is_logged_in: Arc<AtomicBool>,
    login_bytes: usize,
}

impl ClientStream {
    pub(super) fn new(stream: ServerSocket) -> Self {
        Self { stream, is_logged_in: Arc::default(), login_bytes: 0 }
    }

    /// Logs in, and then lifts the limit.
    pub(super) async fn log_in(
        self,
        config: &Config,
    ) -> Result<(Client, Connection<Self, Self>), tokio_postgres::Error> {
        let is_logged_in = Arc::clone(&self.is_logged_in);
        config.connect_raw(self, Established).await.inspect(|_| is_logged_in.store(true, Ordering::Relaxed))
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_logged_in.load(Ordering::Relaxed) {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        if self.login_bytes > MAX_LOGIN_BYTES {
            let what =
                format!("the server sent more than {} KiB before the login was complete", MAX_LOGIN_BYTES / 1024);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, what)));
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.login_bytes += buf.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl TlsStream for ClientStream {
    fn channel_binding(&self) -> ChannelBinding {
        self.stream.server_end_point().map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// Gives the driver a connection on which TLS has already started.
pub(super) struct Established;

impl TlsConnect<ClientStream> for Established {
    type Stream = ClientStream;
    type Error = io::Error;
    type Future = std::future::Ready<io::Result<ClientStream>>;

    fn connect(self, stream: ClientStream) -> Self::Future {
        std::future::ready(Ok(stream))
    }
}

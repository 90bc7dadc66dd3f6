//! Hands an established connection to tokio-postgres, and limits what it reads before the login has succeeded.
//!
//! The driver buffers a message of any announced size, and any number of notices. The peer is untrusted until the login
//! has succeeded. The driver also sends the password in clear text to any server that asks for it, and has no option
//! against that, so this stream can refuse to write it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use postgres_protocol::message::frontend::password_message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{Client, Config, Connection};

use crate::connect::dial::ServerSocket;
use crate::connect::login::PASSWORD_WITHHELD;

/// How many bytes the server may send during the login. PostgreSQL sends about one KiB.
const MAX_LOGIN_BYTES: usize = 256 * 1024;

/// The driver's side of a connection.
pub(super) struct ClientStream {
    stream: ServerSocket,
    is_logged_in: Arc<AtomicBool>,
    login_bytes: usize,
    /// The message that would contain the password in clear text, if it must not be sent.
    withheld: Option<BytesMut>,
}

impl ClientStream {
    pub(super) fn new(stream: ServerSocket) -> Self {
        Self { stream, is_logged_in: Arc::default(), login_bytes: 0, withheld: None }
    }

    /// Makes the login fail instead of sending this password in clear text.
    pub(super) fn withholding(self, password: Option<&[u8]>) -> Self {
        let message = |password| {
            let mut message = BytesMut::new();
            password_message(password, &mut message).ok().map(|()| message)
        };
        Self { withheld: password.and_then(message), ..self }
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
        // During the login, the driver flushes each message, so a message begins a write.
        if !self.is_logged_in.load(Ordering::Relaxed)
            && self.withheld.as_ref().is_some_and(|message| buf.starts_with(message))
        {
            return Poll::Ready(Err(io::Error::other(PASSWORD_WITHHELD)));
        }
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

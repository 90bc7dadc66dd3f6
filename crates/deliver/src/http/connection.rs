//! A connection, with or without TLS, from which only a limited number of bytes is read.

use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// The most bytes from the connection for one request: interim answers, headers, body, and what TLS adds.
pub(super) const ANSWER_BYTES: usize = 256 << 10;
/// The same for opening it. Certificates stay in memory with the connection and with its session.
const HANDSHAKE_BYTES: usize = 64 << 10;

/// An open connection.
#[derive(Debug)]
pub(super) struct Connection(Box<dyn Socket>);

impl Connection {
    pub(super) fn new(socket: impl Socket + 'static) -> Self {
        Self(Box::new(socket))
    }

    /// Returns the socket for the next request.
    pub(super) fn begin(&mut self) -> &mut dyn Socket {
        self.0.metered().left = ANSWER_BYTES;
        &mut *self.0
    }

    /// Returns whether the server has neither closed it nor sent anything that nobody has asked for.
    pub(super) fn is_idle(&mut self) -> bool {
        self.0.read(&mut [0]).now_or_never().is_none()
    }
}

impl Drop for Connection {
    /// Some servers do not resume a TLS session that has ended without notice.
    fn drop(&mut self) {
        let _ = self.0.shutdown().now_or_never();
    }
}

pub(super) trait Socket: AsyncRead + AsyncWrite + Debug + Send + Unpin {
    fn metered(&mut self) -> &mut Metered;
}

impl Socket for Metered {
    fn metered(&mut self) -> &mut Metered {
        self
    }
}

impl Socket for TlsStream<Metered> {
    fn metered(&mut self) -> &mut Metered {
        self.get_mut().0
    }
}

/// Counts beneath TLS, so that no layer above it can be kept busy without end.
#[derive(Debug)]
pub(super) struct Metered {
    socket: TcpStream,
    left: usize,
}

impl Metered {
    pub(super) fn new(socket: TcpStream) -> Self {
        Self { socket, left: HANDSHAKE_BYTES }
    }
}

impl AsyncRead for Metered {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.left == 0 {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        self.left = self.left.saturating_sub(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    /// TLS writes several records at once with this.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

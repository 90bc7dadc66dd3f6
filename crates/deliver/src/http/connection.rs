//! A TCP or TLS connection that enforces a limit on the bytes read for each handshake and each response.
//!
//! A webhook's server is not trusted, and could send data without end. So `Metered` wraps the TCP socket beneath TLS,
//! and fails a read once the limit is reached. It also makes an unusually large handshake or response wait for a
//! *reservation*: memory from a budget that all connections share (see `tls_budget`).

use std::fmt::Debug;
use std::io;
use std::mem::replace;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::tls_budget::{FOR_CERTIFICATES, FOR_RESPONSES, MAX_TLS_MESSAGE_BYTES, TlsReservation};
use super::wire::MAX_RESPONSE_BYTES;

/// The memory of a connection with TLS besides its certificates, roughly.
const OVERHEAD: usize = 8 << 10;

/// An open connection.
#[derive(Debug)]
pub(super) struct HttpConnection {
    socket: Box<dyn Socket>,
    /// The size of the server's certificates, which stay in memory as long as the connection.
    certificate_bytes: usize,
    /// The memory that is reserved for the certificates.
    certificate_reservation: TlsReservation,
}

impl HttpConnection {
    /// Wraps a socket after its handshake, and keeps only as much of the handshake's reservation as was needed.
    pub(super) fn new(mut socket: impl Socket + 'static, certificate_bytes: usize) -> Self {
        let (handshake_bytes, mut certificate_reservation) = socket.metered().begin_next_response();
        certificate_reservation.shrink_to(handshake_bytes);
        Self { socket: Box::new(socket), certificate_bytes, certificate_reservation }
    }

    pub(super) fn socket(&mut self) -> &mut dyn Socket {
        &mut *self.socket
    }

    /// Prepares the connection for the idle pool. Returns its memory use while idle. Returns `None` if it should be
    /// closed instead, because its certificates hold reserved memory and that budget is running low.
    pub(super) fn prepare_for_idle(&mut self) -> Option<usize> {
        // This releases the reservation of the response that has just ended.
        let (response_bytes, _) = self.socket.metered().begin_next_response();
        if self.certificate_reservation.holds_scarce_memory() {
            return None;
        }
        Some(OVERHEAD + self.certificate_bytes + response_bytes.min(MAX_TLS_MESSAGE_BYTES))
    }

    /// Returns whether the server has neither closed the connection nor sent unsolicited data.
    pub(super) fn is_idle(&mut self) -> bool {
        self.socket.read(&mut [0]).now_or_never().is_none()
    }
}

impl Drop for HttpConnection {
    /// Sends `close_notify`, because some servers do not resume a TLS session that ended without it.
    fn drop(&mut self) {
        let _ = self.socket.shutdown().now_or_never();
    }
}

/// A plain or TLS stream on top of a `Metered` socket.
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

/// A socket that counts the bytes read beneath TLS, so that a server cannot keep any higher layer busy indefinitely.
#[derive(Debug)]
pub(super) struct Metered {
    socket: TcpStream,
    /// All bytes that were read.
    pub(super) read: Arc<AtomicUsize>,
    /// The range of `read` that the current handshake or response may use.
    allowed: Range<usize>,
    /// Memory from the shared TLS budget. A read that goes beyond the usual size waits for it.
    reservation: TlsReservation,
}

impl Metered {
    pub(super) fn new(socket: TcpStream) -> Self {
        Self {
            socket,
            read: Arc::default(),
            allowed: 0..MAX_TLS_MESSAGE_BYTES,
            reservation: TlsReservation::new(&FOR_CERTIFICATES),
        }
    }

    /// Ends a handshake or a response, and resets the limit for the next response. Returns the size and the memory
    /// reservation of what has ended.
    fn begin_next_response(&mut self) -> (usize, TlsReservation) {
        let read = self.read.load(Relaxed);
        let before = replace(&mut self.allowed, read..read + MAX_RESPONSE_BYTES);
        (read - before.start, replace(&mut self.reservation, TlsReservation::new(&FOR_RESPONSES)))
    }
}

impl AsyncRead for Metered {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, read, allowed, reservation } = self.get_mut();
        if read.load(Relaxed) >= allowed.end {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        ready!(reservation.poll_after(read.load(Relaxed) - allowed.start, cx));
        let before = buffer.filled().len();
        ready!(Pin::new(socket).poll_read(cx, buffer))?;
        read.fetch_add(buffer.filled().len() - before, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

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

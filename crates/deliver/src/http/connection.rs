//! A connection, with or without TLS, from which only a limited number of bytes is read.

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

use super::room::{FOR_ANSWERS, FOR_CERTIFICATES, LARGEST, Room};
use super::wire::ANSWER_BYTES;

/// The memory of a connection with TLS besides its certificates, roughly.
const OVERHEAD: usize = 8 << 10;

/// An open connection.
#[derive(Debug)]
pub(super) struct Connection {
    socket: Box<dyn Socket>,
    /// Certificates stay in memory with the connection: their bytes, and the room for them.
    certificates: (usize, Room),
}

impl Connection {
    pub(super) fn new(mut socket: impl Socket + 'static, certificates: usize) -> Self {
        let (read, mut room) = socket.metered().next_answer();
        room.shrink_to(read);
        Self { socket: Box::new(socket), certificates: (certificates, room) }
    }

    pub(super) fn socket(&mut self) -> &mut dyn Socket {
        &mut *self.socket
    }

    /// Prepares it for the next request. Returns its memory until then; `None` if others need its room.
    pub(super) fn rest(&mut self) -> Option<usize> {
        let ((read, _), (certificates, room)) = (self.socket.metered().next_answer(), &self.certificates);
        (!room.is_wanted()).then(|| OVERHEAD + certificates + read.min(LARGEST))
    }

    /// Returns whether the server has neither closed it nor sent anything that nobody has asked for.
    pub(super) fn is_idle(&mut self) -> bool {
        self.socket.read(&mut [0]).now_or_never().is_none()
    }
}

impl Drop for Connection {
    /// Some servers do not resume a TLS session that has ended without notice.
    fn drop(&mut self) {
        let _ = self.socket.shutdown().now_or_never();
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
    /// All bytes that were read.
    pub(super) read: Arc<AtomicUsize>,
    /// Those of them that belong to the current handshake or answer, at most.
    allowed: Range<usize>,
    room: Room,
}

impl Metered {
    pub(super) fn new(socket: TcpStream) -> Self {
        Self { socket, read: Arc::default(), allowed: 0..LARGEST, room: Room::new(&FOR_CERTIFICATES) }
    }

    /// Ends a handshake or an answer. Returns its bytes and its room.
    fn next_answer(&mut self) -> (usize, Room) {
        let read = self.read.load(Relaxed);
        let before = replace(&mut self.allowed, read..read + ANSWER_BYTES);
        (read - before.start, replace(&mut self.room, Room::new(&FOR_ANSWERS)))
    }
}

impl AsyncRead for Metered {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, read, allowed, room } = self.get_mut();
        if read.load(Relaxed) >= allowed.end {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        ready!(room.poll_after(read.load(Relaxed) - allowed.start, cx));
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

//! Connections that cannot pile up: a few at once, each for a few seconds and a few bytes.
//!
//! If all places are taken, the oldest connections make room. Otherwise silent ones would delay a liveness probe.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, Sleep, timeout};

/// Connections at once: probes, a scraper or two and some people.
const MAX_CONNECTIONS: usize = 64;

/// How long a connection lives: each is for one request, whose answer is made at once.
pub(super) const LIFETIME: Duration = Duration::from_secs(10);

/// How long a connection lives if another one needs its place, and the headers of its request have not arrived.
const CROWDED_SILENCE: Duration = Duration::from_millis(50);

/// The same, if they have arrived.
const CROWDED_LIFETIME: Duration = Duration::from_secs(2);

/// The largest request with its headers. Each connection is for one.
const MAX_REQUEST: usize = 64 * 1024;

/// The pause after a failed accept, usually because no file descriptor is free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(500);

/// Accepts connections within the limits.
pub(super) struct LimitedListener {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    lifetime: Duration,
    /// Tells a connection that its place is needed; the oldest one is first.
    open: VecDeque<oneshot::Sender<()>>,
}

impl LimitedListener {
    /// Limits what `listener` accepts to connections that live for `lifetime`.
    pub(super) fn new(listener: TcpListener, lifetime: Duration) -> Self {
        Self { listener, permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)), lifetime, open: VecDeque::new() }
    }

    /// Takes a place. While none is free, it asks one connection after the other for its place.
    async fn place(&mut self) -> OwnedSemaphorePermit {
        loop {
            self.open.retain(|connection| !connection.is_closed());
            if self.permits.available_permits() == 0
                && let Some(oldest) = self.open.pop_front()
            {
                // If it has just ended, its place is free, too.
                let _ = oldest.send(());
            }
            // Nobody closes the semaphore.
            if let Ok(Ok(permit)) = timeout(CROWDED_SILENCE, Arc::clone(&self.permits).acquire_owned()).await {
                return permit;
            }
        }
    }
}

impl Listener for LimitedListener {
    type Io = LimitedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, address)) => {
                    let permit = self.place().await;
                    let (ask, needed) = oneshot::channel();
                    self.open.push_back(ask);
                    let stream = LimitedStream {
                        stream,
                        left: MAX_REQUEST,
                        line_ends: 0,
                        accepted: Instant::now(),
                        end: Box::pin(tokio::time::sleep(self.lifetime)),
                        granted_end: Arc::default(),
                        needed: Some(needed),
                        _permit: permit,
                    };
                    return (stream, address);
                }
                Err(error) => {
                    tracing::debug!(%error, "a connection to the admin endpoint was not accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(super) struct Remote {
    pub(super) address: IpAddr,
    granted_end: Arc<OnceLock<Instant>>,
}

impl Remote {
    /// Lets the connection live for this long from now on, even if its place is needed. Only for a few requests at
    /// once, and only for those with a token.
    pub(super) fn keep_open(&self, time: Duration) {
        self.granted_end.get_or_init(|| Instant::now() + time);
    }
}

impl Connected<IncomingStream<'_, LimitedListener>> for Remote {
    fn connect_info(stream: IncomingStream<'_, LimitedListener>) -> Self {
        Self { address: stream.remote_addr().ip().to_canonical(), granted_end: Arc::clone(&stream.io().granted_end) }
    }
}

/// A connection that fails when its time is over, or when more bytes were sent than a request may have.
pub(super) struct LimitedStream {
    stream: TcpStream,
    /// How many more bytes are taken.
    left: usize,
    /// The line breaks in a row that were last received. It stays at 2, which is the end of the headers.
    line_ends: u8,
    accepted: Instant,
    end: Pin<Box<Sleep>>,
    /// Replaces all other ends.
    granted_end: Arc<OnceLock<Instant>>,
    /// Says when another connection needs the place; `None` from then on.
    needed: Option<oneshot::Receiver<()>>,
    _permit: OwnedSemaphorePermit,
}

impl LimitedStream {
    fn has_headers(&self) -> bool {
        self.line_ends == 2
    }

    fn find_end_of_headers(&mut self, received: &[u8]) {
        for byte in received {
            match byte {
                _ if self.has_headers() => return,
                b'\n' => self.line_ends += 1,
                b'\r' => {}
                _ => self.line_ends = 0,
            }
        }
    }

    fn is_over(&mut self, cx: &mut Context<'_>) -> bool {
        self.needed.take_if(|needed| Pin::new(needed).poll(cx).is_ready());
        let crowded = self.accepted + if self.has_headers() { CROWDED_LIFETIME } else { CROWDED_SILENCE };
        let end = self.granted_end.get().copied().or(self.needed.is_none().then_some(crowded));
        if let Some(end) = end.filter(|end| *end != self.end.deadline()) {
            self.end.as_mut().reset(end);
        }
        self.end.as_mut().poll(cx).is_ready()
    }

    /// Passes on what the socket says, or the end of the time.
    fn within_time<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_pending() && self.is_over(cx) {
            return Poll::Ready(Err(io::Error::from(io::ErrorKind::TimedOut)));
        }
        polled
    }
}

impl AsyncRead for LimitedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        match self.left.checked_sub(buf.filled().len() - before) {
            Some(left) => self.left = left,
            None => {
                // What fails has read nothing.
                buf.set_filled(before);
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "the request is too large")));
            }
        }
        self.find_end_of_headers(&buf.filled()[before..]);
        self.within_time(cx, polled)
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.within_time(cx, polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.within_time(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_connection_that_says_nothing_ends_and_frees_its_place() {
        let mut listener =
            LimitedListener::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), Duration::from_millis(20));
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut stream, _) = listener.accept().await;
        assert_eq!(listener.permits.available_permits(), MAX_CONNECTIONS - 1);

        let error = stream.read(&mut [0; 1]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(stream);
        assert_eq!(listener.permits.available_permits(), MAX_CONNECTIONS);
    }

    #[tokio::test]
    async fn a_silent_connection_makes_room_and_an_older_one_that_has_asked_is_answered() {
        // Without making room, the last accept would wait for an hour.
        let hour = Duration::from_secs(3600);
        let mut listener = LimitedListener::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), hour);
        let address = listener.local_addr().unwrap();
        let request = b"GET / HTTP/1.1\r\n\r\n";
        let mut clients = vec![TcpStream::connect(address).await.unwrap()];
        clients[0].write_all(request).await.unwrap();
        let (mut asked, _) = listener.accept().await;
        asked.read_exact(&mut vec![0; request.len()]).await.unwrap();
        for _ in 0..MAX_CONNECTIONS {
            clients.push(TcpStream::connect(address).await.unwrap());
            let (mut stream, _) = timeout(hour / 60, listener.accept()).await.unwrap();
            tokio::spawn(async move { stream.read(&mut [0; 1]).await });
        }
        assert_eq!(clients[1].read(&mut [0; 1]).await.unwrap(), 0);
        assert!(asked.has_headers());
        asked.write_all(b"a").await.unwrap();
        assert_eq!(clients[0].read_u8().await.unwrap(), b'a');
    }

    #[tokio::test]
    async fn a_request_without_an_end_is_not_read_to_it() {
        let mut listener = LimitedListener::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), LIFETIME);
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut stream, _) = listener.accept().await;
        tokio::spawn(async move { while client.write_all(&[b'x'; 1024]).await.is_ok() {} });
        let mut taken = Vec::new();
        let error = stream.read_to_end(&mut taken).await.unwrap_err();
        assert_eq!((error.kind(), taken.len() <= MAX_REQUEST), (io::ErrorKind::InvalidData, true));
    }
}

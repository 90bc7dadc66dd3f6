//! A TCP listener that limits the number of connections, and each connection's lifetime and request size.
//!
//! At the connection limit, the oldest connections are evicted. Otherwise idle connections, as in a slowloris attack,
//! could delay a liveness probe.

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

/// The maximum number of concurrent connections: enough for probes, a scraper or two, and a few users.
const MAX_CONNECTIONS: usize = 64;

/// The maximum lifetime of a connection. Each connection carries one request, which gets a prompt response.
pub(super) const CONNECTION_TTL: Duration = Duration::from_secs(10);

/// The lifetime of an evicted connection whose request headers have not arrived, counted from when it was accepted.
const EVICTED_IDLE_TIMEOUT: Duration = Duration::from_millis(50);

/// The lifetime of an evicted connection whose request headers have arrived, counted from when it was accepted.
const EVICTED_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum size of a request, including its headers. Each connection carries one request.
const MAX_REQUEST: usize = 64 * 1024;

/// The delay after a failed accept, which usually means that no file descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Accepts connections within the limits.
pub(super) struct LimitedListener {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    lifetime: Duration,
    /// The eviction signal of each open connection, oldest first.
    open: VecDeque<oneshot::Sender<()>>,
}

impl LimitedListener {
    /// Limits what `listener` accepts to connections that live for `lifetime`.
    pub(super) fn new(listener: TcpListener, lifetime: Duration) -> Self {
        Self { listener, permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)), lifetime, open: VecDeque::new() }
    }

    /// Acquires a connection permit. While none is free, evicts connections one at a time, oldest first.
    async fn acquire_permit(&mut self) -> OwnedSemaphorePermit {
        loop {
            self.open.retain(|connection| !connection.is_closed());
            if self.permits.available_permits() == 0
                && let Some(oldest) = self.open.pop_front()
            {
                // If the connection has just closed, its permit is free anyway.
                let _ = oldest.send(());
            }
            // The semaphore is never closed, so only the timeout can fail. The loop then evicts the next connection.
            if let Ok(Ok(permit)) = timeout(EVICTED_IDLE_TIMEOUT, Arc::clone(&self.permits).acquire_owned()).await {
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
                    let permit = self.acquire_permit().await;
                    let (evict, eviction) = oneshot::channel();
                    self.open.push_back(evict);
                    let stream = LimitedStream {
                        stream,
                        remaining_bytes: MAX_REQUEST,
                        consecutive_line_breaks: 0,
                        accepted: Instant::now(),
                        end: Box::pin(tokio::time::sleep(self.lifetime)),
                        extended_deadline: Arc::default(),
                        eviction: Some(eviction),
                        _permit: permit,
                    };
                    return (stream, address);
                }
                Err(error) => {
                    tracing::debug!(%error, "a connection to the admin endpoint was not accepted");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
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
    extended_deadline: Arc<OnceLock<Instant>>,
}

impl Remote {
    /// Keeps the connection open for `time` from now, even if it is evicted. Use this only for authenticated requests,
    /// and only for a few at once.
    pub(super) fn keep_open(&self, time: Duration) {
        self.extended_deadline.get_or_init(|| Instant::now() + time);
    }
}

impl Connected<IncomingStream<'_, LimitedListener>> for Remote {
    fn connect_info(stream: IncomingStream<'_, LimitedListener>) -> Self {
        Self {
            address: stream.remote_addr().ip().to_canonical(),
            extended_deadline: Arc::clone(&stream.io().extended_deadline),
        }
    }
}

/// A connection that fails when its deadline passes, or when it receives more than the maximum request size.
pub(super) struct LimitedStream {
    stream: TcpStream,
    /// How many more bytes may be read.
    remaining_bytes: usize,
    /// The number of consecutive line breaks just received. It stays at 2, which marks the end of the headers.
    consecutive_line_breaks: u8,
    accepted: Instant,
    /// The timer for the deadline that currently applies.
    end: Pin<Box<Sleep>>,
    /// A deadline set by [`Remote::keep_open`], which overrides all other deadlines.
    extended_deadline: Arc<OnceLock<Instant>>,
    /// Signals that this connection is evicted; `None` once the signal has arrived.
    eviction: Option<oneshot::Receiver<()>>,
    _permit: OwnedSemaphorePermit,
}

impl LimitedStream {
    fn has_headers(&self) -> bool {
        self.consecutive_line_breaks == 2
    }

    fn find_end_of_headers(&mut self, received: &[u8]) {
        for byte in received {
            match byte {
                _ if self.has_headers() => return,
                b'\n' => self.consecutive_line_breaks += 1,
                b'\r' => {}
                _ => self.consecutive_line_breaks = 0,
            }
        }
    }

    /// Moves the timer if the connection was evicted or extended, and returns whether the deadline has passed.
    fn poll_expired(&mut self, cx: &mut Context<'_>) -> bool {
        // `eviction` becomes `None` when the signal has arrived. Until then, polling it registers the waker.
        self.eviction.take_if(|eviction| Pin::new(eviction).poll(cx).is_ready());
        let eviction_deadline =
            self.accepted + if self.has_headers() { EVICTED_REQUEST_TIMEOUT } else { EVICTED_IDLE_TIMEOUT };
        let is_evicted = self.eviction.is_none();
        let end = self.extended_deadline.get().copied().or(is_evicted.then_some(eviction_deadline));
        if let Some(end) = end.filter(|end| *end != self.end.deadline()) {
            self.end.as_mut().reset(end);
        }
        self.end.as_mut().poll(cx).is_ready()
    }

    /// Returns the socket's result, or a timeout error if the socket is still pending after the deadline.
    fn apply_deadline<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_pending() && self.poll_expired(cx) {
            return Poll::Ready(Err(io::Error::from(io::ErrorKind::TimedOut)));
        }
        polled
    }
}

impl AsyncRead for LimitedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        match self.remaining_bytes.checked_sub(buf.filled().len() - before) {
            Some(remaining_bytes) => self.remaining_bytes = remaining_bytes,
            None => {
                // A failed read must not report any bytes.
                buf.set_filled(before);
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "the request is too large")));
            }
        }
        self.find_end_of_headers(&buf.filled()[before..]);
        self.apply_deadline(cx, polled)
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.apply_deadline(cx, polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.apply_deadline(cx, polled)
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
        // Without eviction, the last accept would wait for an hour.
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
        let mut listener = LimitedListener::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), CONNECTION_TTL);
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut stream, _) = listener.accept().await;
        tokio::spawn(async move { while client.write_all(&[b'x'; 1024]).await.is_ok() {} });
        let mut taken = Vec::new();
        let error = stream.read_to_end(&mut taken).await.unwrap_err();
        assert_eq!((error.kind(), taken.len() <= MAX_REQUEST), (io::ErrorKind::InvalidData, true));
    }
}

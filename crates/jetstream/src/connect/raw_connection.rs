//! A raw NATS protocol connection, over which the sink (the relay's publisher) sends events and receives their
//! acknowledgements.
//!
//! No background task or queue sits between the sink and the socket. A published message is serialized straight into
//! the [`WriteBuffer`], so the sink knows exactly what was written, and what was lost with a connection. The sink
//! applies backpressure by checking [`RawConnection::has_capacity`] before it sends more of a batch. All other requests
//! use an async-nats client; see `docs/contributing/decisions/0013`.

mod consumed;
mod dial;
mod output;
mod protocol;

use std::fmt;
use std::future::poll_fn;
use std::io::{Error, ErrorKind};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use waljet_fault::Fault;
use waljet_pipeline::OutboundMessage;

pub(crate) use self::consumed::ConsumedMessage;
pub(crate) use self::dial::{open, open_named};
use self::output::WriteBuffer;
pub(crate) use self::protocol::InboxMessage;
use self::protocol::{ServerInfo, ServerMessage};
use crate::connect::api::inbox_filter;
use crate::connect::client::Violation;
use crate::connect::encryption::with_tls;
use crate::error;

/// The space that is reserved for one read.
const READ_BLOCK: usize = 16 * 1024;
/// Buffered messages are written as soon as they reach this size, so that the server can start on them while more are
/// serialized.
const WRITE_BLOCK: usize = 64 * 1024;
/// The high watermark of the write buffer, for backpressure. It keeps a batch of large messages from being in memory
/// twice.
const HIGH_WATERMARK: usize = 256 * 1024;
/// The connection is considered lost if this many pings are outstanding when the next one is due.
const MAX_PINGS_OUTSTANDING: u32 = 2;

/// A message to publish, as borrowed parts in wire format.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OutgoingMessage<'a> {
    pub(crate) subject: &'a str,
    /// The reply subject, as a prefix and a suffix.
    pub(crate) reply: (&'a str, &'a str),
    /// The header lines that the sink adds, such as the expected last sequence.
    pub(crate) added: &'a str,
    /// The message's own headers, as lines.
    pub(crate) headers: &'a str,
    pub(crate) payload: Option<&'a Bytes>,
}

impl<'a> OutgoingMessage<'a> {
    /// Creates the message of an event.
    pub(crate) fn event(message: &'a OutboundMessage, reply: (&'a str, &'a str), added: &'a str) -> Self {
        let (subject, headers) = (message.subject.as_str(), message.headers.as_str());
        Self { subject, reply, added, headers, payload: Some(&message.payload) }
    }
}

/// What the server sends to the sink.
#[derive(Debug)]
pub(crate) enum ServerEvent {
    /// A message for the subscription.
    Message(InboxMessage),
    /// The server reported a permission violation.
    Refused(Violation),
    /// The response to a ping.
    Pong,
}

/// A byte stream in both directions.
trait Duplex: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Duplex for T {}

/// A connection with at most one subscription.
pub(crate) struct RawConnection {
    stream: Box<dyn Duplex>,
    is_encrypted: bool,
    /// The server's address, for error messages.
    server: String,
    /// The server's name in its cluster.
    pub(crate) server_name: String,
    /// The read buffer: received bytes that are not parsed yet.
    input: BytesMut,
    output: WriteBuffer,
    /// Whether written bytes may still be in the buffer of the TLS session.
    unflushed: bool,
    /// The largest message that the server accepts, including headers.
    pub(crate) max_payload: usize,
    /// The addresses that the cluster has advertised. They require TLS if this connection is encrypted.
    pub(crate) servers: Vec<String>,
    /// The id (`sid`) of the current subscription; 0 before the first one.
    subscription: u64,
    ping_interval: Duration,
    /// When the server last sent anything.
    last_received: Instant,
    /// When the last ping was sent.
    last_ping_at: Instant,
    pings_outstanding: u32,
    /// The last error that the server sent, which may explain why it closed the connection.
    last_error: Option<String>,
}

impl RawConnection {
    fn new(stream: Box<dyn Duplex>, server: String, ping_interval: Duration) -> Self {
        let now = Instant::now();
        Self {
            stream,
            is_encrypted: false,
            server,
            server_name: String::new(),
            input: BytesMut::new(),
            output: WriteBuffer::default(),
            unflushed: false,
            max_payload: 0,
            servers: Vec::new(),
            subscription: 0,
            ping_interval,
            last_received: now,
            last_ping_at: now,
            pings_outstanding: 0,
            last_error: None,
        }
    }

    /// Returns whether everything was written.
    pub(crate) fn is_idle(&self) -> bool {
        self.output.waiting() == 0 && !self.unflushed
    }

    /// Subscribes to `filter`, replacing the previous subscription, and waits until the server has processed the
    /// request.
    ///
    /// # Errors
    ///
    /// The user may not subscribe to `filter`, the connection was lost, or the server did not respond within `limit`.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the connection must not be used again.
    pub(crate) async fn subscribe(&mut self, filter: &str, limit: Duration) -> Result<(), Fault> {
        let before = self.subscription;
        self.subscription += 1;
        if before > 0 {
            self.output.text(&format!("UNSUB {before}\r\n"));
        }
        self.output.text(&format!("SUB {filter} {}\r\n", self.subscription));
        self.round_trip(limit).await.map(drop)
    }

    /// Performs a PING/PONG round trip, after which the server has processed everything sent so far, and has sent its
    /// post-login `INFO`. Returns the last publish permission violation, if there was one.
    pub(crate) async fn round_trip(&mut self, limit: Duration) -> Result<Option<Violation>, Fault> {
        self.ping();
        let round_trip = async {
            let mut refused = None;
            while self.pings_outstanding > 0 {
                match self.next_event().await? {
                    ServerEvent::Refused(violation) if violation.permission == "subscribe" => {
                        return Err(violation.fault(&inbox_filter(&violation.subject)));
                    }
                    ServerEvent::Refused(violation) => refused = Some(violation),
                    _ => {}
                }
            }
            Ok(refused)
        };
        let round_trip = timeout(limit, round_trip).await;
        round_trip.unwrap_or_else(|_| Err(self.disconnect_fault(Error::from(ErrorKind::TimedOut))))
    }

    /// Serializes a message into the write buffer.
    pub(crate) fn publish(&mut self, message: &OutgoingMessage<'_>) {
        let OutgoingMessage { subject, reply, added, headers, payload } = *message;
        let size = payload.map_or(0, Bytes::len);
        let output = &mut self.output;
        // The size of the header block; 0 for a message without headers.
        let header_len = if added.len() + headers.len() == 0 {
            0
        } else {
            HEADER_PREAMBLE.len() + added.len() + headers.len() + CRLF.len()
        };
        output.text(if header_len == 0 { "PUB " } else { "HPUB " });
        for part in [subject, " ", reply.0, reply.1, " "] {
            output.text(part);
        }
        if header_len > 0 {
            output.number(header_len);
            output.text(" ");
        }
        output.number(header_len + size);
        output.text(CRLF);
        if header_len > 0 {
            for part in [HEADER_PREAMBLE, added, headers, CRLF] {
                output.text(part);
            }
        }
        if let Some(payload) = payload {
            output.payload(payload);
        }
        output.text(CRLF);
        if output.waiting() >= WRITE_BLOCK {
            // Whatever the socket does not accept now is written later. A write error will recur then.
            let _ = self.poll_write(&mut Context::from_waker(Waker::noop()));
        }
    }

    /// Writes as much as the socket accepts without blocking. [`next_event`](Self::next_event) writes the rest while it
    /// waits.
    pub(crate) async fn flush(&mut self) -> Result<(), Fault> {
        let write = poll_fn(|cx| match self.poll_write(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => Poll::Ready(Ok(())),
        });
        write.await.map_err(|error| self.disconnect_fault(error))
    }

    /// Waits for the next event from the server, and meanwhile drains the write buffer.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses nothing.
    pub(crate) async fn next_event(&mut self) -> Result<ServerEvent, Fault> {
        loop {
            if let Some(event) = self.next_event_or_capacity(false).await? {
                return Ok(event);
            }
        }
    }

    /// Like [`next_event`](Self::next_event). If the caller `has_unsent` messages, it also returns `None` as soon as
    /// the write buffer has capacity for them.
    pub(crate) async fn next_event_or_capacity(&mut self, has_unsent: bool) -> Result<Option<ServerEvent>, Fault> {
        loop {
            if let Some(event) = self.try_next_event()? {
                return Ok(Some(event));
            }
            if has_unsent && self.has_capacity() {
                return Ok(None);
            }
            let exchange = poll_fn(|cx| self.poll_exchange(cx, has_unsent));
            exchange.await.map_err(|error| self.disconnect_fault(error))?;
        }
    }

    /// Returns whether the write buffer is below its high watermark.
    pub(crate) fn has_capacity(&self) -> bool {
        self.output.waiting() < HIGH_WATERMARK
    }

    /// Returns the next event from the read buffer, without any I/O.
    ///
    /// # Errors
    ///
    /// The data does not follow the NATS protocol.
    pub(crate) fn try_next_event(&mut self) -> Result<Option<ServerEvent>, Fault> {
        loop {
            let server_message = protocol::next(&mut self.input)
                .map_err(|what| self.disconnect_fault(Error::new(ErrorKind::InvalidData, what)))?;
            match server_message {
                None => return Ok(None),
                Some(ServerMessage::Message(delivery)) if delivery.subscription == self.subscription => {
                    return Ok(Some(ServerEvent::Message(delivery)));
                }
                Some(ServerMessage::Ping) => self.output.text("PONG\r\n"),
                Some(ServerMessage::Pong) => {
                    self.pings_outstanding = self.pings_outstanding.saturating_sub(1);
                    return Ok(Some(ServerEvent::Pong));
                }
                Some(ServerMessage::Info(info)) => self.apply_server_info(&info),
                Some(ServerMessage::Error(text)) => match Violation::parse(&text) {
                    Some(violation) => return Ok(Some(ServerEvent::Refused(violation))),
                    None => self.last_error = Some(text),
                },
                Some(ServerMessage::Message(_) | ServerMessage::Ignored) => {}
            }
        }
    }

    /// Applies an `INFO` message, which the server sends on connect and whenever its cluster changes.
    fn apply_server_info(&mut self, info: &ServerInfo) {
        if info.max_payload > 0 {
            self.max_payload = info.max_payload;
        }
        if !info.connect_urls.is_empty() {
            let address = |url: &String| if self.is_encrypted { with_tls(url) } else { url.clone() };
            self.servers = info.connect_urls.iter().map(address).collect();
        }
    }

    /// Returns when to call [`ping_if_due`](Self::ping_if_due).
    pub(crate) fn ping_at(&self) -> Instant {
        self.last_received.max(self.last_ping_at) + self.ping_interval
    }

    /// Sends a keepalive ping if nothing was received for one ping interval.
    ///
    /// # Errors
    ///
    /// The server did not respond to the previous pings.
    pub(crate) fn ping_if_due(&mut self, now: Instant) -> Result<(), Fault> {
        if now < self.ping_at() {
            return Ok(());
        }
        if self.pings_outstanding >= MAX_PINGS_OUTSTANDING {
            return Err(self.disconnect_fault(Error::from(ErrorKind::TimedOut)));
        }
        self.ping();
        Ok(())
    }

    fn ping(&mut self) {
        self.output.text("PING\r\n");
        self.last_ping_at = Instant::now();
        self.pings_outstanding += 1;
    }

    /// Writes and reads. Ready when data was read or, if the caller `has_unsent` messages, when the write buffer has
    /// capacity.
    fn poll_exchange(&mut self, cx: &mut Context<'_>, has_unsent: bool) -> Poll<Result<(), Error>> {
        if let Poll::Ready(Err(error)) = self.poll_write(cx) {
            return Poll::Ready(Err(error));
        }
        if has_unsent && self.has_capacity() {
            return Poll::Ready(Ok(()));
        }
        if self.input.capacity() - self.input.len() < READ_BLOCK / 4 {
            self.input.reserve(READ_BLOCK);
        }
        match ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))? {
            0 => Poll::Ready(Err(ErrorKind::UnexpectedEof.into())),
            _ => {
                self.last_received = Instant::now();
                Poll::Ready(Ok(()))
            }
        }
    }

    /// Ready when everything was written.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.output.seal();
        while self.output.has_remaining() {
            self.unflushed = true;
            if ready!(pin!(self.stream.write_buf(&mut self.output)).poll(cx))? == 0 {
                return Poll::Ready(Err(ErrorKind::WriteZero.into()));
            }
        }
        if self.unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Creates the fault for a lost connection, with the last error of the server if there was one.
    fn disconnect_fault(&mut self, error: Error) -> Fault {
        let what = format!("the connection to {} was lost", self.server);
        Fault::new(error::DISCONNECTED, what).cause(self.last_error.take().map_or(error, Error::other))
    }
}

/// The first line of every header block.
const HEADER_PREAMBLE: &str = "NATS/1.0\r\n";
/// The end of lines and payloads.
const CRLF: &str = "\r\n";

impl fmt::Debug for RawConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawConnection").field("subscription", &self.subscription).finish_non_exhaustive()
    }
}

#[cfg(test)]
#[path = "raw_connection/tests.rs"]
mod tests;

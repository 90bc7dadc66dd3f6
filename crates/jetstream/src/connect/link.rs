//! The connection for events, between the lane and the socket.
//!
//! There is no other task and no queue in between. A published message is in the [`Output`] at once, in its final form,
//! so that it is known exactly what was written and what was lost with a connection. All other requests use a
//! connection of the client library; see `docs/contributing/decisions/0013`.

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

pub(crate) use self::consumed::Consumed;
pub(crate) use self::dial::{open, open_named};
use self::output::Output;
pub(crate) use self::protocol::Delivery;
use self::protocol::{ServerInfo, ServerMessage};
use crate::connect::api::inbox_filter;
use crate::connect::client::Violation;
use crate::connect::encryption::with_tls;
use crate::error;

/// The space that is reserved for one read.
const READ_BLOCK: usize = 16 * 1024;
/// Published messages are written at the latest when they reach this size, so that the broker can start while more are
/// created.
const WRITE_BLOCK: usize = 64 * 1024;
/// There is space for more if less than this is waiting. A batch of large messages must not be in memory twice.
const ROOM: usize = 256 * 1024;
/// If this many pings are unanswered when the next one is due, the connection counts as lost.
const UNANSWERED: u32 = 2;

/// The parts of a message, in the form in which they are sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outgoing<'a> {
    pub(crate) subject: &'a str,
    /// The reply subject, in two parts.
    pub(crate) reply: (&'a str, &'a str),
    /// Headers that the lane adds, as lines.
    pub(crate) added: &'a str,
    /// The message's own headers, as lines.
    pub(crate) headers: &'a str,
    pub(crate) payload: Option<&'a Bytes>,
}

impl<'a> Outgoing<'a> {
    /// Creates the message of an event.
    pub(crate) fn event(message: &'a OutboundMessage, reply: (&'a str, &'a str), added: &'a str) -> Self {
        let (subject, headers) = (message.subject.as_str(), message.headers.as_str());
        Self { subject, reply, added, headers, payload: Some(&message.payload) }
    }
}

/// What the server sends to the lane.
#[derive(Debug)]
pub(crate) enum ServerEvent {
    /// A message for the subscription.
    Message(Delivery),
    /// The server refused an operation.
    Refused(Violation),
    /// The answer to a ping.
    Pong,
}

/// A byte stream in both directions.
trait Duplex: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Duplex for T {}

/// A connection with at most one subscription.
pub(crate) struct Link {
    stream: Box<dyn Duplex>,
    is_encrypted: bool,
    /// The server's address, for messages.
    server: String,
    /// The server's name in its cluster.
    pub(crate) server_name: String,
    input: BytesMut,
    output: Output,
    /// Whether written bytes may still be in the buffer of the TLS session.
    unflushed: bool,
    /// The largest message that the server accepts, including headers.
    pub(crate) max_payload: usize,
    /// The servers that the cluster has announced. They need TLS if this connection has it.
    pub(crate) servers: Vec<String>,
    /// The number of the subscription; 0 before the first.
    subscription: u64,
    ping_interval: Duration,
    /// When the server last sent anything.
    last_received: Instant,
    pinged: Instant,
    unanswered: u32,
    /// The last error that the server sent, which may explain why it closed the connection.
    last_error: Option<String>,
}

impl Link {
    fn new(stream: Box<dyn Duplex>, server: String, ping_interval: Duration) -> Self {
        let now = Instant::now();
        Self {
            stream,
            is_encrypted: false,
            server,
            server_name: String::new(),
            input: BytesMut::new(),
            output: Output::default(),
            unflushed: false,
            max_payload: 0,
            servers: Vec::new(),
            subscription: 0,
            ping_interval,
            last_received: now,
            pinged: now,
            unanswered: 0,
            last_error: None,
        }
    }

    /// Returns whether everything was written.
    pub(crate) fn is_idle(&self) -> bool {
        self.output.waiting() == 0 && !self.unflushed
    }

    /// Subscribes to a subject filter, in place of the last one, and waits for the confirmation.
    ///
    /// # Errors
    ///
    /// The user is not allowed to subscribe to it, or the connection was lost or does not answer within `limit`.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the link must not be used any more.
    pub(crate) async fn subscribe(&mut self, filter: &str, limit: Duration) -> Result<(), Fault> {
        let before = self.subscription;
        self.subscription += 1;
        if before > 0 {
            self.output.text(&format!("UNSUB {before}\r\n"));
        }
        self.output.text(&format!("SUB {filter} {}\r\n", self.subscription));
        self.settle(limit).await.map(drop)
    }

    /// Waits until the server has handled everything that was sent to it, and has sent its information for new clients.
    /// Returns a publish operation that it refused, if there was one.
    pub(crate) async fn settle(&mut self, limit: Duration) -> Result<Option<Violation>, Fault> {
        self.ping();
        let answered = async {
            let mut refused = None;
            while self.unanswered > 0 {
                match self.next().await? {
                    ServerEvent::Refused(violation) if violation.permission == "subscribe" => {
                        return Err(violation.fault(&inbox_filter(&violation.subject)));
                    }
                    ServerEvent::Refused(violation) => refused = Some(violation),
                    _ => {}
                }
            }
            Ok(refused)
        };
        let answered = timeout(limit, answered).await;
        answered.unwrap_or_else(|_| Err(self.lost(Error::from(ErrorKind::TimedOut))))
    }

    /// Adds a message to those that are waiting to be written.
    pub(crate) fn publish(&mut self, message: &Outgoing<'_>) {
        let Outgoing { subject, reply, added, headers, payload } = *message;
        let size = payload.map_or(0, Bytes::len);
        let output = &mut self.output;
        let block =
            if added.len() + headers.len() == 0 { 0 } else { BEGIN.len() + added.len() + headers.len() + END.len() };
        output.text(if block == 0 { "PUB " } else { "HPUB " });
        for part in [subject, " ", reply.0, reply.1, " "] {
            output.text(part);
        }
        if block > 0 {
            output.number(block);
            output.text(" ");
        }
        output.number(block + size);
        output.text(END);
        if block > 0 {
            for part in [BEGIN, added, headers, END] {
                output.text(part);
            }
        }
        if let Some(payload) = payload {
            output.payload(payload);
        }
        output.text(END);
        if output.waiting() >= WRITE_BLOCK {
            // What cannot be written now is written later; an error will occur again then.
            let _ = self.poll_write(&mut Context::from_waker(Waker::noop()));
        }
    }

    /// Writes as much as the connection accepts at once. The rest is written while [`next`](Self::next) waits.
    pub(crate) async fn flush(&mut self) -> Result<(), Fault> {
        let write = poll_fn(|cx| match self.poll_write(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => Poll::Ready(Ok(())),
        });
        write.await.map_err(|error| self.lost(error))
    }

    /// Waits for the next message of the server, and writes meanwhile.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses nothing.
    pub(crate) async fn next(&mut self) -> Result<ServerEvent, Fault> {
        loop {
            if let Some(event) = self.next_or_room(false).await? {
                return Ok(event);
            }
        }
    }

    /// Like [`next`](Self::next), but if there is a `rest` to publish, it returns `None` as soon as there is space for
    /// it.
    pub(crate) async fn next_or_room(&mut self, rest: bool) -> Result<Option<ServerEvent>, Fault> {
        loop {
            if let Some(event) = self.take()? {
                return Ok(Some(event));
            }
            if rest && self.has_room() {
                return Ok(None);
            }
            let exchange = poll_fn(|cx| self.poll_exchange(cx, rest));
            exchange.await.map_err(|error| self.lost(error))?;
        }
    }

    /// Returns whether there is space to publish more.
    pub(crate) fn has_room(&self) -> bool {
        self.output.waiting() < ROOM
    }

    /// Returns the next message of the server, if it was already read.
    ///
    /// # Errors
    ///
    /// The data does not follow the NATS protocol.
    pub(crate) fn take(&mut self) -> Result<Option<ServerEvent>, Fault> {
        loop {
            let server_message =
                protocol::next(&mut self.input).map_err(|what| self.lost(Error::new(ErrorKind::InvalidData, what)))?;
            match server_message {
                None => return Ok(None),
                Some(ServerMessage::Message(delivery)) if delivery.subscription == self.subscription => {
                    return Ok(Some(ServerEvent::Message(delivery)));
                }
                Some(ServerMessage::Ping) => self.output.text("PONG\r\n"),
                Some(ServerMessage::Pong) => {
                    self.unanswered = self.unanswered.saturating_sub(1);
                    return Ok(Some(ServerEvent::Pong));
                }
                Some(ServerMessage::Info(info)) => self.take_note(&info),
                Some(ServerMessage::Error(text)) => match Violation::parse(&text) {
                    Some(violation) => return Ok(Some(ServerEvent::Refused(violation))),
                    None => self.last_error = Some(text),
                },
                Some(ServerMessage::Message(_) | ServerMessage::Ignored) => {}
            }
        }
    }

    /// Stores the information that a server sends about itself and its cluster, at the beginning and after each change.
    fn take_note(&mut self, info: &ServerInfo) {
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
        self.last_received.max(self.pinged) + self.ping_interval
    }

    /// Sends a ping to a silent server.
    ///
    /// # Errors
    ///
    /// It did not answer the earlier ones.
    pub(crate) fn ping_if_due(&mut self, now: Instant) -> Result<(), Fault> {
        if now < self.ping_at() {
            return Ok(());
        }
        if self.unanswered >= UNANSWERED {
            return Err(self.lost(Error::from(ErrorKind::TimedOut)));
        }
        self.ping();
        Ok(())
    }

    fn ping(&mut self) {
        self.output.text("PING\r\n");
        self.pinged = Instant::now();
        self.unanswered += 1;
    }

    /// Ready when something was read, or, if there is a `rest` to publish, when there is space for it.
    fn poll_exchange(&mut self, cx: &mut Context<'_>, rest: bool) -> Poll<Result<(), Error>> {
        if let Poll::Ready(Err(error)) = self.poll_write(cx) {
            return Poll::Ready(Err(error));
        }
        if rest && self.has_room() {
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
    fn lost(&mut self, error: Error) -> Fault {
        let what = format!("the connection to {} was lost", self.server);
        Fault::new(error::DISCONNECTED, what).cause(self.last_error.take().map_or(error, Error::other))
    }
}

/// The beginning of all headers.
const BEGIN: &str = "NATS/1.0\r\n";
/// The end of lines and payloads.
const END: &str = "\r\n";

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("subscription", &self.subscription).finish_non_exhaustive()
    }
}

#[cfg(test)]
#[path = "link/tests.rs"]
mod tests;

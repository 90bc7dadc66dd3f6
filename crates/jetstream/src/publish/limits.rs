//! The size limits of server and stream.

use std::time::Duration;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::api::{Api, StreamInfo};
use crate::connect::client::{Connection, Reconnect};
use crate::connect::link;
use crate::options::NatsOptions;

/// How long reading the limits may take.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The largest message that the server and the stream accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The server's `max_payload`, which includes headers.
    pub(crate) max_payload: usize,
    /// The stream's `max_msg_size`, which includes headers.
    pub(crate) max_msg_size: Option<usize>,
}

impl Limits {
    /// Combines the limit that the server sent for the connection with those of the stream.
    pub(crate) fn of(max_payload: usize, stream: &StreamInfo) -> Self {
        Self { max_payload, max_msg_size: usize::try_from(stream.config.max_msg_size).ok().filter(|size| *size > 0) }
    }
}

impl Limits {
    /// Lowers the limits to the size that reaches the stream, if that is smaller.
    pub(crate) fn lowered_to(self, limit: Option<usize>) -> Self {
        Self { max_payload: limit.map_or(self.max_payload, |limit| limit.min(self.max_payload)), ..self }
    }
}

/// Reads the limits over a separate connection; `None` if that fails.
///
/// After a reload of its configuration, a server does not report its new `max_payload` to connected clients.
pub(crate) async fn now(nats: &NatsOptions, known_servers: &[String], stream: &str) -> Option<Limits> {
    let info = async {
        let connection = Connection::open(nats, known_servers, Reconnect::Once).await.ok()?;
        Api::new(&connection, nats, TIMEOUT).stream_info(stream).await.ok()
    };
    let read = async {
        let (info, max_payload) = tokio::join!(info, max_payload_of(nats, known_servers));
        Some(Limits::of(max_payload.ok()?, &info?))
    };
    tokio::time::timeout(TIMEOUT, Box::pin(read)).await.ok().flatten()
}

/// Returns how many bytes of headers and payload server and stream accept in one message; `None` if they do not say it
/// soon.
pub fn largest_message<'a>(nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Option<usize>> {
    Box::pin(async move {
        let limits = Box::pin(now(nats, &[], stream)).await?;
        Some(limits.max_msg_size.map_or(limits.max_payload, |size| size.min(limits.max_payload)))
    })
}

/// Returns the largest message that a server accepts from this user. An account or a user may have its own limit, which
/// the server reports only after the login.
///
/// # Errors
///
/// Any fault of the connection.
pub fn max_payload(nats: &NatsOptions) -> BoxFuture<'_, Result<usize, Fault>> {
    Box::pin(max_payload_of(nats, &[]))
}

/// The same, also with the servers that a cluster has announced.
async fn max_payload_of(nats: &NatsOptions, known_servers: &[String]) -> Result<usize, Fault> {
    let mut link = link::open(nats, known_servers).await?;
    link.settle(nats.connect_timeout).await?;
    Ok(link.max_payload)
}

//! Reads the message size limits of the server (`max_payload`) and of the stream (`max_msg_size`).

use std::time::Duration;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::connect::client::{ApiConnection, Reconnect};
use crate::connect::raw_connection;
use crate::options::NatsOptions;

/// How long reading the limits may take.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The largest message that the server and the stream accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SizeLimits {
    /// The server's `max_payload`, which includes headers.
    pub(crate) max_payload: usize,
    /// The stream's `max_msg_size`, which includes headers.
    pub(crate) max_msg_size: Option<usize>,
}

impl SizeLimits {
    /// Combines the limit that the server sent for the connection with those of the stream.
    pub(crate) fn of(max_payload: usize, stream: &StreamInfo) -> Self {
        Self { max_payload, max_msg_size: usize::try_from(stream.config.max_msg_size).ok().filter(|size| *size > 0) }
    }
}

impl SizeLimits {
    /// Lowers `max_payload` to `limit`, the largest size that passes the servers on the way to the stream.
    pub(crate) fn lowered_to(self, limit: Option<usize>) -> Self {
        Self { max_payload: limit.map_or(self.max_payload, |limit| limit.min(self.max_payload)), ..self }
    }
}

/// Reads the limits over a separate connection; `None` if that fails.
///
/// After a reload of its configuration, a server does not report its new `max_payload` to connected clients.
pub(crate) async fn fetch_current(nats: &NatsOptions, known_servers: &[String], stream: &str) -> Option<SizeLimits> {
    let info = async {
        let connection = ApiConnection::open(nats, known_servers, Reconnect::Once).await.ok()?;
        JetStreamApi::new(&connection, nats, TIMEOUT).stream_info(stream).await.ok()
    };
    let read = async {
        let (info, max_payload) = tokio::join!(info, max_payload_of(nats, known_servers));
        Some(SizeLimits::of(max_payload.ok()?, &info?))
    };
    tokio::time::timeout(TIMEOUT, Box::pin(read)).await.ok().flatten()
}

/// Returns the maximum size of headers plus payload that the server and the stream accept; `None` if the limits cannot
/// be read within a second.
pub fn largest_message<'a>(nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Option<usize>> {
    Box::pin(async move {
        let limits = Box::pin(fetch_current(nats, &[], stream)).await?;
        Some(limits.max_msg_size.map_or(limits.max_payload, |size| size.min(limits.max_payload)))
    })
}

/// Returns the largest message that a server accepts from this user. An account or a user may have its own limit, which
/// the server reports only after the login.
///
/// # Errors
///
/// The connection failed.
pub fn max_payload(nats: &NatsOptions) -> BoxFuture<'_, Result<usize, Fault>> {
    Box::pin(max_payload_of(nats, &[]))
}

/// Like [`max_payload`], but may also connect to a server that the cluster has advertised.
async fn max_payload_of(nats: &NatsOptions, known_servers: &[String]) -> Result<usize, Fault> {
    let mut raw_connection = raw_connection::open(nats, known_servers).await?;
    raw_connection.round_trip(nats.connect_timeout).await?;
    Ok(raw_connection.max_payload)
}

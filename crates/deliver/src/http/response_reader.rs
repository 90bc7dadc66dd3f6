//! Reads one HTTP response from a connection, within a deadline. The `answers` fuzz target feeds it arbitrary bytes.

use std::time::{Duration, SystemTime};

use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::time::{Instant, timeout_at};

use super::response::HttpResponse;
use super::wire::{self, Framing, Head, MAX_RESPONSE_BYTES};
use crate::rules::FailureReason;

/// How long to read a body that is too long or has no recognizable end. Its beginning may say what is wrong.
const PARTIAL_BODY_TIMEOUT: Duration = Duration::from_millis(250);
/// The size of the read buffer for each request in flight.
const READ_BUFFER_BYTES: usize = 1024;

/// Returns the response, and how long the connection can be reused, which is zero if it must be closed.
///
/// Only the status decides the result. The body is read anyway, because web frameworks cancel a handler whose client
/// has disconnected.
pub(super) async fn read_response(socket: impl AsyncRead + Unpin, deadline: Instant) -> (HttpResponse, Duration) {
    let mut socket = BufReader::with_capacity(READ_BUFFER_BYTES, socket);
    let head = match timeout_at(deadline, read_head(&mut socket)).await {
        Ok(Ok(head)) => head,
        Ok(Err(response)) => return (response, Duration::ZERO),
        Err(_) => return (FailureReason::Timeout.into(), Duration::ZERO),
    };
    let (now, mut body_prefix) = (SystemTime::now(), Vec::new());
    let can_reach_end = match head.framing {
        Framing::Length(length) => length < MAX_RESPONSE_BYTES as u64,
        Framing::Chunks | Framing::UntilClosed => true,
        Framing::Unknown => false,
    };
    let deadline = if can_reach_end { deadline } else { deadline.min(Instant::now() + PARTIAL_BODY_TIMEOUT) };
    let body = timeout_at(deadline, wire::read_body(&mut socket, head.framing, &mut body_prefix)).await;
    let is_whole = matches!(body, Ok(Ok(()))) && socket.buffer().is_empty();
    (HttpResponse::new(&head, body_prefix, now), if is_whole { head.keep_alive } else { Duration::ZERO })
}

/// Returns the response head, or the failure that prevented it.
async fn read_head(socket: &mut BufReader<impl AsyncRead + Unpin>) -> Result<Head, HttpResponse> {
    let failed = |error| HttpResponse::of_error(&error, FailureReason::ConnectionClosed);
    let response = match socket.fill_buf().await.map(<[u8]>::is_empty) {
        Ok(false) => return Head::read(socket).await.map_err(failed),
        Ok(true) => FailureReason::ConnectionClosed.into(),
        Err(error) => failed(error),
    };
    let closed_without_response =
        response.failure.is_some_and(|failure| failure.reason == FailureReason::ConnectionClosed);
    Err(HttpResponse { closed_without_response, ..response })
}

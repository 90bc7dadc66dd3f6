//! Reads one answer from a connection, within a deadline. The fuzz target `answers` gives it any bytes.

use std::time::{Duration, SystemTime};

use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::time::{Instant, timeout_at};

use super::answer::Answer;
use super::wire::{self, ANSWER_BYTES, Framing, Head};
use crate::rules::Reason;

/// How long a body is read whose end cannot be reached or cannot be recognised. Its beginning may say what is wrong.
const GLANCE: Duration = Duration::from_millis(250);
/// The buffer of each request in flight.
const READ_AT_ONCE: usize = 1024;

/// Returns the answer, and for how long the connection can be used again.
///
/// The status decides. The body is read anyway, because frameworks cancel a handler whose client has gone.
pub(super) async fn read_answer(socket: impl AsyncRead + Unpin, deadline: Instant) -> (Answer, Duration) {
    let mut socket = BufReader::with_capacity(READ_AT_ONCE, socket);
    let head = match timeout_at(deadline, read_head(&mut socket)).await {
        Ok(Ok(head)) => head,
        Ok(Err(answer)) => return (answer, Duration::ZERO),
        Err(_) => return (Reason::Timeout.into(), Duration::ZERO),
    };
    let (now, mut beginning) = (SystemTime::now(), Vec::new());
    let has_end = match head.framing {
        Framing::Length(length) => length < ANSWER_BYTES as u64,
        Framing::Chunks | Framing::UntilClosed => true,
        Framing::Unknown => false,
    };
    let deadline = if has_end { deadline } else { deadline.min(Instant::now() + GLANCE) };
    let body = timeout_at(deadline, wire::read_body(&mut socket, head.framing, &mut beginning)).await;
    let is_whole = matches!(body, Ok(Ok(()))) && socket.buffer().is_empty();
    (Answer::new(&head, beginning, now), if is_whole { head.keep_alive } else { Duration::ZERO })
}

/// Returns the head, or the failure that takes its place.
async fn read_head(socket: &mut BufReader<impl AsyncRead + Unpin>) -> Result<Head, Answer> {
    let failed = |error| Answer::of_error(&error, Reason::ConnectionClosed);
    let answer = match socket.fill_buf().await.map(<[u8]>::is_empty) {
        Ok(false) => return Head::read(socket).await.map_err(failed),
        Ok(true) => Reason::ConnectionClosed.into(),
        Err(error) => failed(error),
    };
    let is_unanswered = answer.failure.is_some_and(|failure| failure.reason == Reason::ConnectionClosed);
    Err(Answer { is_unanswered, ..answer })
}

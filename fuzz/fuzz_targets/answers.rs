//! The deliverer reads any bytes from an endpoint within its limits, with the same result in pieces as at once. It uses the connection
//! again only if the end of the answer is certain. It agrees with `httparse` about each answer that this stricter parser accepts.
//!
//! The first byte of an input is the size of the pieces, and the rest is what the endpoint sends.

#![no_main]
#![allow(dead_code, reason = "the crate uses the rest")]

#[path = "../../crates/deliver/src/http"]
mod http {
    pub(crate) mod response;
    mod response_reader;
    mod wire;

    pub(crate) async fn read_answer(socket: &mut crate::Socket<'_>) -> (response::HttpResponse, std::time::Duration) {
        // The socket never lets the reader wait, so the deadline does not matter.
        response_reader::read_response(socket, tokio::time::Instant::now()).await
    }
}

#[path = "../../crates/deliver/src/mask.rs"]
mod mask;

#[path = "../../crates/deliver/src/rules"]
mod rules {
    mod outcome;

    pub(crate) use outcome::{FailureReason, RequestFailure};

    type Sequence = i64;
}

use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use httparse::{EMPTY_HEADER, Response, Status, parse_chunk_size};
use rules::FailureReason;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::{Builder, Runtime};

/// The path of the request. Error pages repeat it, and it must not be stored with them.
const SECRET: &str = "/hooks/aBcDeFgH12";
/// The deliverer refuses a head with more lines, and `httparse` does not.
const HEAD_LINES: usize = 2000;

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime"));

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((piece, bytes)) = input.split_first() else { return };
    let piece = usize::from(*piece).max(1);
    let at_once = read(bytes, usize::MAX);
    assert_eq!(read(bytes, piece), at_once);
    if at_once.is_reusable {
        // No shorter answer and no longer one looks complete. Otherwise, a part of one answer could be taken for the next one.
        assert!(!read(&bytes[..bytes.len().saturating_sub(piece)], piece).is_reusable);
        assert_eq!(
            read(&[bytes, b"HTTP/1.1 200 OK\r\n\r\n"].concat(), piece),
            Read { is_reusable: false, ..at_once.clone() }
        );
    }
    if memchr::memchr_iter(b'\n', bytes).count() <= HEAD_LINES {
        compare_with_httparse(bytes, &at_once);
    }
});

/// What the deliverer has made of an answer, without what depends on the clock.
#[derive(Clone, Debug, PartialEq)]
struct Read {
    status: Option<u16>,
    failure: Option<FailureReason>,
    body: Vec<u8>,
    explanation: Option<Box<str>>,
    /// The next request would be sent over the same connection.
    is_reusable: bool,
}

/// Reads an answer, and checks what holds for each one.
fn read(bytes: &[u8], piece: usize) -> Read {
    let mut socket = Socket { unread: bytes, piece, has_reported_end: false };
    let (answer, keep_alive) = RUNTIME.block_on(http::read_answer(&mut socket));

    assert_eq!(answer.failure.is_none(), matches!(answer.status, Some(200..300)));
    if let Some(status) = answer.status {
        assert!(matches!(status, 101 | 200..1000), "{status} is not the status of a final answer");
        assert!(memchr::memmem::find(bytes, status.to_string().as_bytes()).is_some());
    }
    assert!(answer.body.len() <= mask::BODY_PREFIX_BYTES);
    let stored = mask::masked(&answer.body, [SECRET.as_bytes()].into_iter());
    assert!(stored.len() <= 1024 && !stored.contains(SECRET), "{stored}");
    assert!(keep_alive <= Duration::from_secs(4));
    // An open connection reports no end, so the deliverer would have waited there until its deadline.
    assert!(keep_alive.is_zero() || !socket.has_reported_end);

    Read {
        status: answer.status,
        failure: answer.failure.map(|failure| failure.reason),
        body: answer.body,
        explanation: answer.explanation,
        // The pool closes a connection that has unread bytes.
        is_reusable: !keep_alive.is_zero() && socket.unread.is_empty(),
    }
}

/// Checks the status, and that a reusable connection has the body that RFC 9112, section 6.3, finds.
fn compare_with_httparse(bytes: &[u8], read: &Read) {
    let mut headers = [EMPTY_HEADER; 64];
    let mut head = Response::new(&mut headers);
    let Ok(Status::Complete(head_size)) = head.parse(bytes) else { return };
    let rest = &bytes[head_size..];
    match head.code {
        Some(..100) => return,
        Some(100 | 102..200) => return compare_with_httparse(rest, read),
        status => assert_eq!(read.status, status),
    }
    if !read.is_reusable {
        return;
    }
    assert!(head.version == Some(1) && !items(&head, "connection").contains(&"close".to_owned()));
    let body = if matches!(head.code, Some(204 | 304)) {
        assert_eq!(rest, b"");
        Vec::new()
    } else if let Some(last_coding) = items(&head, "transfer-encoding").last() {
        assert_eq!(last_coding, "chunked");
        let Some(body) = joined_chunks(rest) else { return };
        body
    } else {
        let lengths = items(&head, "content-length");
        assert!(!lengths.is_empty() && lengths.iter().all(|length| length.parse() == Ok(rest.len())), "{lengths:?}");
        rest.to_vec()
    };
    assert_eq!(read.body, body[..body.len().min(mask::BODY_PREFIX_BYTES)]);
}

/// Returns the items of all headers with this name, in lower case.
fn items(head: &Response<'_, '_>, name: &str) -> Vec<String> {
    let headers = head.headers.iter().filter(|header| header.name.eq_ignore_ascii_case(name));
    let items = headers.flat_map(|header| header.value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    items.filter(|item| !item.is_empty()).map(|item| String::from_utf8_lossy(item).to_ascii_lowercase()).collect()
}

/// Returns the body, or `None` if the chunks are not in their strict form.
fn joined_chunks(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let Ok(Status::Complete((line_size, size))) = parse_chunk_size(rest) else { return None };
        // `httparse` takes a bare line feed as a part of a chunk's extension. For the deliverer, it ends the line.
        if rest.split_off(..line_size)?[..line_size - 1].contains(&b'\n') {
            return None;
        }
        if size == 0 {
            return Some(body);
        }
        body.extend_from_slice(rest.split_off(..usize::try_from(size).ok()?)?);
        rest = rest.strip_prefix(b"\r\n")?;
    }
}

/// A connection over which bytes arrive in pieces, and which is closed after them.
struct Socket<'a> {
    unread: &'a [u8],
    piece: usize,
    has_reported_end: bool,
}

impl AsyncRead for Socket<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.has_reported_end |= self.unread.is_empty();
        let (piece, rest) = self.unread.split_at(self.unread.len().min(self.piece).min(buffer.remaining()));
        buffer.put_slice(piece);
        self.unread = rest;
        Poll::Ready(Ok(()))
    }
}

//! The HTTP/1.1 wire format: writes requests, and parses responses leniently.
//!
//! An endpoint that has responded with 200 has the event, even if a firewall or a framework has mangled the rest of the
//! response. So only the status line must be valid, and other malformed lines are skipped. A connection is reused only
//! if the end of its response is certain. No response needs more memory than one line and the beginning of the body.

use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::Buf;
use http::Uri;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWrite, AsyncWriteExt};

use crate::mask::BODY_PREFIX_BYTES;

/// The bytes of a request before its body, unless the target adds long headers.
const TYPICAL_HEAD_BYTES: usize = 768;
/// The maximum number of bytes read for one request: interim responses, headers, body, and TLS overhead.
pub(super) const MAX_RESPONSE_BYTES: usize = 256 << 10;
/// The maximum number of lines before the body, including those of interim responses.
const MAX_HEAD_LINES: usize = 2000;
/// The maximum length of a line. The rest of a longer line is skipped.
const MAX_LINE_BYTES: usize = 1024;
/// Node and Apache close an idle connection after 5 s. A request at that moment would fail.
const MAX_IDLE_PERIOD: Duration = Duration::from_secs(4);

/// How the names of headers are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spelling {
    Lower,
    Title,
}

/// The name and the value of a header. The name is in lower case, and the value has no line break.
pub(crate) type Header<'a> = (&'a str, &'a [u8]);

/// A `POST` that is ready to be sent.
#[derive(Debug)]
pub(crate) struct HttpRequest<'a> {
    pub(super) uri: &'a Uri,
    head: Vec<u8>,
    body: &'a [u8],
}

impl<'a> HttpRequest<'a> {
    pub(super) fn new<'h>(
        uri: &'a Uri,
        headers: impl Iterator<Item = Header<'h>>,
        spelling: Spelling,
        body: &'a [u8],
    ) -> Self {
        let mut head = Vec::with_capacity(TYPICAL_HEAD_BYTES);
        let query = uri.query().map_or([""; 2], |query| ["?", query]);
        for part in ["POST ", uri.path(), query[0], query[1], " HTTP/1.1\r\n"] {
            head.extend_from_slice(part.as_bytes());
        }
        for (name, value) in headers {
            let begin = head.len();
            head.extend_from_slice(name.as_bytes());
            if spelling == Spelling::Title {
                let words = head[begin..].split_mut(|byte| *byte == b'-');
                words.filter_map(<[u8]>::first_mut).for_each(u8::make_ascii_uppercase);
            }
            [b": ", value, b"\r\n"].into_iter().for_each(|part| head.extend_from_slice(part));
        }
        head.extend_from_slice(b"\r\n");
        Self { uri, head, body }
    }

    /// Writes head and body together, so that a small request is one packet.
    pub(super) async fn write(&self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        socket.write_all_buf(&mut Buf::chain(self.head.as_slice(), self.body)).await?;
        socket.flush().await
    }
}

/// Where a body ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    Length(u64),
    Chunks,
    UntilClosed,
    /// The headers contradict each other.
    Unknown,
}

/// The relevant parts of a response's status line and headers.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) status: u16,
    pub(super) date: Option<String>,
    pub(super) location: Option<String>,
    pub(super) retry_after: Option<String>,
    pub(super) framing: Framing,
    /// For how long the connection can be used again after the body.
    pub(super) keep_alive: Duration,
}

impl Head {
    /// Reads the head of the final response, skipping interim (1xx) responses.
    pub(super) async fn read(socket: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Self> {
        let (mut line, mut current) = (Vec::with_capacity(128), None::<Self>);
        for _ in 0..MAX_HEAD_LINES {
            if let Err(error) = read_line(socket, &mut line).await {
                // If the connection closes within the headers of the final response, its status still counts.
                let is_cut = |head: &Self| head.is_final() && error.kind() == ErrorKind::UnexpectedEof;
                let cut = current.filter(is_cut).map(|head| Self { framing: Framing::Unknown, ..head });
                return cut.ok_or(error);
            }
            let text = String::from_utf8_lossy(&line);
            // `current` is the head being parsed, or `None` before a status line. An empty line ends a head: a final
            // one is returned, and an interim one is dropped.
            current = match current {
                Some(head) if !text.is_empty() => Some(head.with_header(&text)),
                Some(head) if head.is_final() => return Ok(head.complete()),
                None if !text.trim_ascii().is_empty() => Some(Self::begin(&text).ok_or(ErrorKind::InvalidData)?),
                _ => None,
            };
        }
        Err(ErrorKind::InvalidData.into())
    }

    /// Parses a status line into a head that has no headers yet.
    fn begin(status_line: &str) -> Option<Self> {
        let mut words = status_line.trim_start_matches('\u{feff}').split_ascii_whitespace();
        let (_, version) = words.next()?.split_once('/').filter(|(name, _)| name.eq_ignore_ascii_case("HTTP"))?;
        let status = words.next()?.split(|c: char| !c.is_ascii_digit()).next()?;
        Some(Self {
            status: status.parse().ok().filter(|status| (100..1000).contains(status))?,
            date: None,
            location: None,
            retry_after: None,
            framing: Framing::UntilClosed,
            keep_alive: if version == "1.1" { MAX_IDLE_PERIOD } else { Duration::ZERO },
        })
    }

    fn is_final(&self) -> bool {
        self.status >= 200 || self.status == 101
    }

    /// Applies one header line. A folded line begins with a space, so it matches no name.
    fn with_header(mut self, line: &str) -> Self {
        let Some((name, value)) = line.split_once(':') else { return self };
        let (name, value) = (name.trim_ascii_end(), value.trim_ascii());
        let is = |known: &str| name.eq_ignore_ascii_case(known);
        let mut items = value.split(',').map(str::trim_ascii);
        // If a header that decides where the body ends was truncated, the end is uncertain, so do not reuse the
        // connection.
        if may_be_cut(line.as_bytes()) && ["content-length", "transfer-encoding", "connection"].into_iter().any(is) {
            self.keep_alive = Duration::ZERO;
        }
        if is("content-length") {
            // Chunked encoding overrides any length. Repeated lengths must agree.
            self.framing = items.fold(self.framing, |earlier, item| match (earlier, item.parse()) {
                (Framing::Chunks, _) => earlier,
                (Framing::UntilClosed, Ok(length)) => Framing::Length(length),
                (Framing::Length(length), Ok(again)) if again == length => earlier,
                _ => Framing::Unknown,
            });
        } else if is("transfer-encoding") {
            let is_chunked = |coding: &str| coding.eq_ignore_ascii_case("chunked");
            if items.clone().any(is_chunked) {
                self.framing = Framing::Chunks;
            }
            // With another last coding, as in `chunked, gzip`, the body may go on until the connection is closed,
            // whatever the chunks or `Content-Length` say (RFC 9112, section 6.3).
            if items.rfind(|coding| !coding.is_empty()).is_some_and(|last| !is_chunked(last)) {
                self.keep_alive = Duration::ZERO;
            }
        } else if is("connection") && items.any(|item| item.eq_ignore_ascii_case("close")) {
            self.keep_alive = Duration::ZERO;
        } else if is("keep-alive")
            && let Some(seconds) = items.find_map(|item| item.strip_prefix("timeout=")?.parse().ok())
        {
            // Stay a fifth below the server's idle timeout.
            self.keep_alive = self.keep_alive.min(Duration::from_secs(seconds) / 5 * 4);
        } else if is("date") {
            self.date = Some(value.to_owned());
        } else if is("location") {
            self.location = Some(value.to_owned());
        } else if is("retry-after") {
            self.retry_after = Some(value.to_owned());
        }
        self
    }

    /// Settles the framing after the last header, and forbids reuse unless the end of the body is certain.
    fn complete(mut self) -> Self {
        let has_no_body = matches!(self.status, 101 | 204 | 304);
        let is_end_certain = match self.framing {
            // Some servers send the body that they have announced, although the status forbids it.
            _ if has_no_body => self.status != 101 && matches!(self.framing, Framing::UntilClosed | Framing::Length(0)),
            Framing::Length(_) | Framing::Chunks => true,
            Framing::UntilClosed | Framing::Unknown => false,
        };
        if !is_end_certain {
            self.keep_alive = Duration::ZERO;
        }
        if has_no_body {
            self.framing = Framing::Length(0);
        }
        self
    }
}

/// Reads a body to its end, and keeps its beginning.
pub(super) async fn read_body(
    socket: &mut (impl AsyncBufRead + Unpin),
    framing: Framing,
    beginning: &mut Vec<u8>,
) -> io::Result<()> {
    match framing {
        Framing::Length(length) => read_bytes(socket, length, beginning).await,
        Framing::UntilClosed | Framing::Unknown => read_bytes(socket, u64::MAX, beginning).await,
        Framing::Chunks => read_chunks(socket, beginning).await,
    }
}

async fn read_chunks(socket: &mut (impl AsyncBufRead + Unpin), beginning: &mut Vec<u8>) -> io::Result<()> {
    let mut line = Vec::new();
    loop {
        read_line(socket, &mut line).await?;
        let digits = line.split(|byte| *byte == b';').next().filter(|digits| !may_be_cut(digits)).unwrap_or_default();
        let size = str::from_utf8(digits.trim_ascii()).ok().and_then(|digits| u64::from_str_radix(digits, 16).ok());
        let size = size.ok_or(ErrorKind::InvalidData)?;
        read_bytes(socket, size, beginning).await?;
        read_line(socket, &mut line).await?;
        if size == 0 {
            break;
        }
        if !line.is_empty() {
            return Err(ErrorKind::InvalidData.into());
        }
    }
    // Trailers.
    while !line.is_empty() {
        read_line(socket, &mut line).await?;
    }
    Ok(())
}

/// Consumes `left` bytes, and appends them to `kept` until that has `BODY_PREFIX_BYTES`.
async fn read_bytes(socket: &mut (impl AsyncBufRead + Unpin), mut left: u64, kept: &mut Vec<u8>) -> io::Result<()> {
    while left > 0 {
        let arrived = fill(socket).await?;
        let count = arrived.len().min(left.try_into().unwrap_or(usize::MAX));
        extend_up_to(BODY_PREFIX_BYTES, kept, &arrived[..count]);
        socket.consume(count);
        left -= count as u64;
    }
    Ok(())
}

/// Reads a line without its end, which may be a bare line feed.
async fn read_line(socket: &mut (impl AsyncBufRead + Unpin), line: &mut Vec<u8>) -> io::Result<()> {
    line.clear();
    loop {
        let arrived = fill(socket).await?;
        let end = memchr::memchr(b'\n', arrived);
        let count = end.unwrap_or(arrived.len());
        extend_up_to(MAX_LINE_BYTES, line, &arrived[..count]);
        socket.consume(count + usize::from(end.is_some()));
        if end.is_some() {
            line.pop_if(|last| *last == b'\r');
            return Ok(());
        }
    }
}

/// Returns whether [`read_line`] may have skipped what followed these first bytes of a line.
fn may_be_cut(beginning: &[u8]) -> bool {
    // One less than the limit, because `read_line` also removes a carriage return that ends the kept bytes.
    beginning.len() >= MAX_LINE_BYTES - 1
}

async fn fill(socket: &mut (impl AsyncBufRead + Unpin)) -> io::Result<&[u8]> {
    let arrived = socket.fill_buf().await?;
    if arrived.is_empty() { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(arrived) }
}

fn extend_up_to(limit: usize, kept: &mut Vec<u8>, more: &[u8]) {
    kept.extend_from_slice(&more[..more.len().min(limit.saturating_sub(kept.len()))]);
}

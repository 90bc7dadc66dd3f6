//! A minimal HTTP client for monitoring ports.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};

/// How long each step may take. The machine may be busy.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the response may take if the server must do something first.
const ACTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code, such as 200.
    pub status: u16,
    /// The body as text.
    pub body: String,
}

/// Sends a GET request to a port on loopback, and reads the whole response, which must not be chunked.
///
/// Blocks for at most half a minute. With HTTP/1.0, the server closes the connection after the body and sends no
/// chunks.
pub fn http_get(port: u16, path: &str) -> Result<HttpResponse> {
    exchange(port, IO_TIMEOUT, &format!("GET {path}"), &[], "")
}

/// Sends any request, which may take longer: its method and path, such as `POST /x`, further headers, and a body.
pub fn http_send(port: u16, request: &str, headers: &[(&str, &str)], body: &str) -> Result<HttpResponse> {
    exchange(port, ACTION_TIMEOUT, request, headers, body)
}

fn exchange(port: u16, limit: Duration, request: &str, headers: &[(&str, &str)], body: &str) -> Result<HttpResponse> {
    let what = || format!("{request} to http://127.0.0.1:{port}");
    let mut stream =
        TcpStream::connect_timeout(&SocketAddr::from(([127, 0, 0, 1], port)), IO_TIMEOUT).with_context(what)?;
    stream.set_read_timeout(Some(limit)).with_context(what)?;
    stream.set_write_timeout(Some(IO_TIMEOUT)).with_context(what)?;
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let length = body.len();
    let text = format!("{request} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Length: {length}\r\n{headers}\r\n{body}");
    stream.write_all(text.as_bytes()).with_context(what)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).with_context(what)?;
    parse(&String::from_utf8_lossy(&response)).with_context(|| format!("read the answer to {}", what()))
}

fn parse(response: &str) -> Option<HttpResponse> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.")?.get(2..5)?.parse().ok()?;
    Some(HttpResponse { status, body: body.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_and_body_are_read() {
        let expected = HttpResponse { status: 503, body: "{}\r\n".to_owned() };
        assert_eq!(parse("HTTP/1.0 503 Service Unavailable\r\nA: b\r\n\r\n{}\r\n"), Some(expected));
        assert_eq!(parse("SSH-2.0-x\r\n\r\n"), None);
    }
}

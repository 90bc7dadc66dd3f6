//! The HTTP requests to the admin endpoint of a running relay.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::RunningRelay;

/// The timeout of a whole request. The relay is on this machine, and responds from memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A status is a few kilobytes, so a much larger response does not come from a relay.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;

/// Asks the relay that listens on `listen` for its status.
pub(super) async fn status(listen: &str) -> Result<RunningRelay, String> {
    ask(listen, "/status", |code, body| RunningRelay::parse(&body).filter(|_| code == "200")).await
}

/// Requests a health endpoint of the relay at `listen`. Returns whether the check passed, and the response body.
pub(super) async fn probe(listen: &str, path: &str) -> Result<(bool, String), String> {
    ask(listen, path, |code, body| matches!(code, "200" | "503").then_some((code == "200", body))).await
}

/// Returns whether nothing listens on `listen`. A timeout does not show that, since a process may hang.
pub(super) async fn is_closed(listen: &str) -> bool {
    matches!(tokio::time::timeout(REQUEST_TIMEOUT, TcpStream::connect(reachable(listen))).await, Ok(Err(_)))
}

/// Sends a request, and parses the response with `read`. Fails on a timeout, or if the server is not a relay.
async fn ask<T>(listen: &str, path: &str, read: fn(&str, String) -> Option<T>) -> Result<T, String> {
    let response = match tokio::time::timeout(REQUEST_TIMEOUT, get(listen, path)).await {
        Ok(response) => response.and_then(|(code, body)| read(&code, body).ok_or_else(not_a_relay)),
        Err(_) => Err(io::Error::other("no response within 3 s")),
    };
    response.map_err(|error| format!("no relay responds at {listen}: {error}"))
}

/// Returns the status code and body. Uses HTTP/1.0, so that the body is not chunked, and ends with the connection.
async fn get(listen: &str, path: &str) -> io::Result<(String, String)> {
    let mut stream = TcpStream::connect(reachable(listen)).await?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: {listen}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await?;
    let response = String::from_utf8(response).map_err(|_| not_a_relay())?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or_else(not_a_relay)?;
    let code = head.split(' ').nth(1).filter(|_| head.starts_with("HTTP/1.")).ok_or_else(not_a_relay)?;
    Ok((code.to_owned(), body.to_owned()))
}

/// Replaces a wildcard listen address with the loopback address.
fn reachable(listen: &str) -> String {
    match listen.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => {
            let ip = if address.is_ipv4() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { IpAddr::V6(Ipv6Addr::LOCALHOST) };
            SocketAddr::new(ip, address.port()).to_string()
        }
        _ => listen.to_owned(),
    }
}

/// Returns the error for a response that does not come from a relay.
fn not_a_relay() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the response does not come from a relay")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    async fn status_for_response(response: &'static str) -> Result<RunningRelay, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        let status = status(&address.to_string()).await;
        server.await.unwrap();
        status
    }

    #[tokio::test]
    async fn a_relay_is_known_by_its_answer() {
        let status =
            status_for_response("HTTP/1.0 200 OK\r\ncontent-type: application/json\r\n\r\n{\"ready\":false}").await;
        assert!(!status.unwrap().ready);
        for other in ["HTTP/1.1 404 Not Found\r\n\r\n{\"ready\":true}", "HTTP/1.1 200 OK\r\n\r\n<html>", "hello", ""] {
            assert!(status_for_response(other).await.is_err(), "{other}");
        }
    }

    #[tokio::test]
    async fn nobody_there_is_an_error() {
        assert!(status("127.0.0.1:1").await.is_err());
    }

    #[test]
    fn an_address_that_means_all_is_reached_on_this_machine() {
        assert_eq!(reachable("0.0.0.0:9464"), "127.0.0.1:9464");
        assert_eq!(reachable("[::]:9464"), "[::1]:9464");
        assert_eq!(reachable("10.0.0.1:9464"), "10.0.0.1:9464");
        assert_eq!(reachable("localhost:9464"), "localhost:9464");
    }
}

//! The HTTP requests to the admin endpoint of a running relay.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::RunningRelay;

/// How long the whole may take: the relay is on this machine and answers from memory.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A status is a few kilobytes; whatever is longer is something else.
const MAX_ANSWER: u64 = 1 << 20;

/// Asks the relay that listens on `listen` for its status.
pub(super) async fn status(listen: &str) -> Result<RunningRelay, String> {
    ask(listen, "/status", |code, body| RunningRelay::parse(&body).filter(|_| code == "200")).await
}

/// Asks the relay that listens on `listen` for its answer on one path. Returns whether that is a yes, and its text.
pub(super) async fn probe(listen: &str, path: &str) -> Result<(bool, String), String> {
    ask(listen, path, |code, body| matches!(code, "200" | "503").then_some((code == "200", body))).await
}

/// Returns whether nothing listens on `listen`. A timeout does not show that, since a process may hang.
pub(super) async fn is_closed(listen: &str) -> bool {
    matches!(tokio::time::timeout(TIMEOUT, TcpStream::connect(reachable(listen))).await, Ok(Err(_)))
}

/// Fails if nobody answers in time, or if `read` finds that it is not a relay.
async fn ask<T>(listen: &str, path: &str, read: fn(&str, String) -> Option<T>) -> Result<T, String> {
    let answer = match tokio::time::timeout(TIMEOUT, get(listen, path)).await {
        Ok(answer) => answer.and_then(|(code, body)| read(&code, body).ok_or_else(not_a_relay)),
        Err(_) => Err(io::Error::other("no answer within 3 s")),
    };
    answer.map_err(|error| format!("no relay answers at {listen}: {error}"))
}

/// Returns code and body of an answer. HTTP/1.0, so that it comes in one piece and ends with the connection.
async fn get(listen: &str, path: &str) -> io::Result<(String, String)> {
    let mut stream = TcpStream::connect(reachable(listen)).await?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: {listen}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(MAX_ANSWER).read_to_end(&mut answer).await?;
    let answer = String::from_utf8(answer).map_err(|_| not_a_relay())?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(not_a_relay)?;
    let code = head.split(' ').nth(1).filter(|_| head.starts_with("HTTP/1.")).ok_or_else(not_a_relay)?;
    Ok((code.to_owned(), body.to_owned()))
}

/// Returns an address at which something that listens on all addresses can be reached.
fn reachable(listen: &str) -> String {
    match listen.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => {
            let ip = if address.is_ipv4() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { IpAddr::V6(Ipv6Addr::LOCALHOST) };
            SocketAddr::new(ip, address.port()).to_string()
        }
        _ => listen.to_owned(),
    }
}

/// Whoever listens there is something else.
fn not_a_relay() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the answer is not that of a relay")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    async fn answered(answer: &'static str) -> Result<RunningRelay, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await.unwrap();
            stream.write_all(answer.as_bytes()).await.unwrap();
        });
        let status = status(&address.to_string()).await;
        server.await.unwrap();
        status
    }

    #[tokio::test]
    async fn a_relay_is_known_by_its_answer() {
        let status = answered("HTTP/1.0 200 OK\r\ncontent-type: application/json\r\n\r\n{\"ready\":false}").await;
        assert!(!status.unwrap().ready);
        for other in ["HTTP/1.1 404 Not Found\r\n\r\n{\"ready\":true}", "HTTP/1.1 200 OK\r\n\r\n<html>", "hello", ""] {
            assert!(answered(other).await.is_err(), "{other}");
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

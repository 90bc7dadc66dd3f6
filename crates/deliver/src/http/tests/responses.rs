//! Tests with responses that are malformed, slow, early or endless.

use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::http::wire::{Head, read_body};
use crate::http::{Client, HttpResponse, Resolver};
use crate::mask::BODY_PREFIX_BYTES;
use crate::options::NetworkAccess;
use crate::rules::FailureReason;

/// Returns status and body, and whether the connection can be used again.
async fn parse(mut bytes: &[u8]) -> Option<(u16, String, bool)> {
    let (head, mut body) = (Head::read(&mut bytes).await.ok()?, Vec::new());
    let is_whole = read_body(&mut bytes, head.framing, &mut body).await.is_ok() && bytes.is_empty();
    assert!(body.len() <= BODY_PREFIX_BYTES);
    Some((head.status, String::from_utf8_lossy(&body).into(), is_whole && !head.keep_alive.is_zero()))
}

#[tokio::test]
async fn untidy_headers_change_neither_status_nor_body() {
    let cookies = "Set-Cookie: a=1\r\n".repeat(500);
    let long = format!("Content-Security-Policy: {}\r\n", "x".repeat(100_000));
    for untidy in [
        &b"X-Name: caf\xe9\r\n"[..],
        b"Content-Length: 2, 2\r\n",
        b"Policy: a;\r\n  content-length: 7\r\n \r\n",
        b"Expires : 0\r\n",
        b"PHP Warning: a module is missing\r\nno colon\n",
        b"Set-Cookie: a=b\x01\x00\rc\r\n",
        cookies.as_bytes(),
        long.as_bytes(),
    ] {
        let response = [b"HTTP/1.1 200 OK\r\n", untidy, b"Content-Length : 2\r\n\r\nok"].concat();
        assert_eq!(parse(&response).await, Some((200, "ok".into(), true)), "{:.80}", untidy.escape_ascii().to_string());
    }
}

#[tokio::test]
async fn a_connection_is_used_again_only_if_the_end_of_its_answer_is_certain() {
    for (response, is_certain) in [
        ("HTTP/1.1 100\r\n\r\nHTTP/1.1 103\r\ncontent-length: 9\r\n\r\nHTTP/1.1 200\ncontent-length:2\n\nok", true),
        ("\r\nhttp/1.1  200 OK\r\ncontent-length: 2\r\nkeep-alive: timeout=2, max=9\r\n\r\nok", true),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n1;a=b\r\no\r\n01 \r\nk\r\n0\r\nx: y\r\n\r\n", true),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nokay\r\n0\r\n\r\n", false),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n", false),
        ("HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: x, Close\r\n\r\nok", false),
        ("HTTP/1.1 200 OK\r\ncontent-length: 2\r\ncontent-length: 1\r\n\r\nok", false),
        ("HTTP/1.1 200 OK\r\ncontent-length: many\r\n\r\nok", false),
        ("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nokHTTP/1.1 200 OK\r\n\r\n", false),
        ("HTTP/1.0 200 OK\r\ncontent-length: 2\r\n\r\nok", false),
        ("HTTP/1.1 200 OK\r\n\r\nok", false),
    ] {
        assert_eq!(parse(response.as_bytes()).await, Some((200, "ok".into(), is_certain)), "{response:?}");
    }
    assert_eq!(parse(b"HTTP/1.1 204 \r\n\r\n").await, Some((204, String::new(), true)));
    assert_eq!(parse(b"HTTP/1.1 204 \r\ncontent-length: 2\r\n\r\n").await, Some((204, String::new(), false)));
    assert_eq!(parse(b"HTTP/1.1 200 OK\r\nx: y\r\n").await, Some((200, String::new(), false)));
    for invalid_response in
        ["", "ok\r\n", "HTTP/1.1 20", "HTTP/1.1 2000\r\n\r\n", "HTTP/1.1 100\r\n\r\n", "ICY 200\r\n\r\n"]
    {
        assert_eq!(parse(invalid_response.as_bytes()).await, None, "{invalid_response:?}");
    }
}

#[tokio::test]
async fn a_connection_is_not_used_again_if_the_last_coding_of_its_answer_is_not_chunked() {
    for (rest, is_certain) in [
        ("transfer-encoding: gzip, chunked,\r\n\r\n2\r\nok\r\n0\r\n\r\n", true),
        ("transfer-encoding: chunked, gzip\r\n\r\n2\r\nok\r\n0\r\n\r\n", false),
        ("transfer-encoding: chunked\r\ntransfer-encoding: gzip\r\n\r\n2\r\nok\r\n0\r\n\r\n", false),
        ("transfer-encoding: gzip\r\ncontent-length: 2\r\n\r\nok", false),
    ] {
        let response = format!("HTTP/1.1 200 OK\r\n{rest}");
        assert_eq!(parse(response.as_bytes()).await, Some((200, "ok".into(), is_certain)), "{response:?}");
    }
}

#[tokio::test]
async fn a_connection_is_not_used_again_if_the_skipped_rest_of_a_long_line_may_move_the_end_of_its_answer() {
    let (zeros, blanks) = ("0".repeat(2000), " ".repeat(2000));
    for (rest, is_certain) in [
        (format!("content-length: {zeros}2\r\n\r\n"), false),
        (format!("content-length: 0\r\nconnection: x,{blanks}close\r\n\r\n"), false),
        (format!("transfer-encoding: chunked,{blanks}gzip\r\n\r\n0\r\n\r\n"), false),
        (format!("transfer-encoding: chunked\r\n\r\n{zeros}2\r\n\r\n"), false),
        (format!("transfer-encoding: chunked\r\n\r\n0;a={zeros}\r\n\r\n"), true),
    ] {
        let response = format!("HTTP/1.1 200 OK\r\n{rest}");
        assert_eq!(parse(response.as_bytes()).await, Some((200, String::new(), is_certain)), "{response:.70}");
    }
}

#[tokio::test]
async fn no_answer_is_a_success_without_its_status_line() {
    let parts = "HTTP/1.1 200\r\n|HTTP/1.1 100\n|HTTP/1.1 |500|\r\n|\n| |:|content-length:|\
                 transfer-encoding: chunked\n|ffffffffffffffff|99999999999999999999|0|2|;|\u{e9}|\
                 keep-alive: timeout=18446744073709551615";
    let (parts, mut successes): (Vec<&str>, _) = (parts.split('|').collect(), 0);
    for seed in 0..10_000 {
        let mut random = fastrand::Rng::with_seed(seed);
        let response: String = (0..12).map(|index| parts[random.usize(..parts.len().min(3 + 9 * index))]).collect();
        if let Some((200, ..)) = parse(response.as_bytes()).await {
            assert!(response.contains("HTTP/1.1 200"), "{response:?}");
            successes += 1;
        }
    }
    assert!(successes > 1000);
}

fn client() -> Client {
    let allow_networks = vec!["127.0.0.1/32".parse().unwrap()];
    let access = NetworkAccess { allow_networks, timeout: Duration::from_secs(3600), ..NetworkAccess::default() };
    Client::new(&access, Resolver::SYSTEM).unwrap()
}

/// Sends a request to a server that has read its first bytes. Returns the response, and the result of the server.
async fn exchange<T>(body: Bytes, serve: impl AsyncFnOnce(TcpStream) -> T) -> (HttpResponse, T) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
    let client = client();
    let server = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
        serve(socket).await
    };
    tokio::join!(client.send_alone(client.request(&uri, [].into_iter(), &body)), server)
}

#[tokio::test]
async fn a_body_that_is_written_while_the_handler_works_is_read_to_its_end() {
    let (response, ()) = exchange(Bytes::new(), async |mut socket| {
        socket.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await.unwrap();
        tokio::time::sleep(Duration::from_millis(600)).await;
        socket.write_all(b"4\r\ndone\r\n0\r\n\r\n").await.unwrap();
    })
    .await;
    assert_eq!((response.failure, &*response.body), (None, &b"done"[..]));
}

/// Without a limit on the bytes, each would take until the deadline of an hour.
#[tokio::test]
async fn an_endless_answer_is_not_read_to_its_end() {
    const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    let invalid = Some(FailureReason::InvalidResponse);
    for (first, again, reason) in [
        ("", "HTTP/1.1 100 Continue\r\n\r\n", invalid),
        ("", "\r\n", invalid),
        ("HTTP/1.1 200 OK\r\n", "x: y\r\n", invalid),
        (&format!("{CHUNKED}1"), " ", None),
        (&format!("{CHUNKED}0\r\n"), "trailer: x\r\n", None),
        (CHUNKED, "1\r\nx\r\n", None),
        ("HTTP/1.1 200 OK\r\n\r\n", "x", None),
    ] {
        let (response, ()) = exchange(Bytes::new(), async |mut socket| {
            socket.write_all(first.as_bytes()).await.unwrap();
            while socket.write_all(again.repeat(4096).as_bytes()).await.is_ok() {}
        })
        .await;
        assert_eq!(response.failure.map(|failure| failure.reason), reason, "{again:?}");
    }
}

#[tokio::test]
async fn a_server_may_answer_before_it_has_read_a_large_request() {
    let body = Bytes::from(vec![b'x'; 32 << 20]);
    let (refused, _unread) = exchange(body.clone(), async |mut socket| {
        socket.write_all(b"HTTP/1.1 413 \r\ncontent-length: 0\r\n\r\n").await.map(|()| socket).unwrap()
    })
    .await;
    let (accepted, read) = exchange(body.clone(), async |mut socket| {
        socket.write_all(b"HTTP/1.1 204 \r\n\r\n").await.unwrap();
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.unwrap()
    })
    .await;
    assert_eq!((refused.status, accepted.status), (Some(413), Some(204)));
    assert!(read as usize >= body.len() - 1024);
}

/// Sends two requests. The server responds to the first. When it has received the second, it sends `last_bytes` and
/// closes the connection. A new connection gets `on_new_connection`. Returns the result of the second request.
async fn after_reuse(last_bytes: &'static [u8], on_new_connection: &'static [u8]) -> Option<FailureReason> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
    tokio::spawn(async move {
        for responses in [&[NO_CONTENT, last_bytes][..], &[on_new_connection], &[NO_CONTENT]] {
            let (mut socket, _) = listener.accept().await.unwrap();
            for response in responses {
                assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
                socket.write_all(response).await.unwrap();
            }
        }
    });
    let client = client();
    let send = async || client.send(client.request(&uri, [].into_iter(), b"")).await.failure;
    assert_eq!(send().await, None);
    send().await.map(|failure| failure.reason)
}

const NO_CONTENT: &[u8] = b"HTTP/1.1 204 \r\n\r\n";

#[tokio::test]
async fn only_a_reused_connection_that_ends_without_a_byte_is_replaced_at_once() {
    assert_eq!(after_reuse(b"", NO_CONTENT).await, None);
    assert_eq!(after_reuse(b"", b"").await, Some(FailureReason::ConnectionClosed));
    assert_eq!(after_reuse(b"H", NO_CONTENT).await, Some(FailureReason::ConnectionClosed));
}

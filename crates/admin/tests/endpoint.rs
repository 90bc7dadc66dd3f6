//! Tests the admin endpoint of a relay that has not connected to any server.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

use std::net::SocketAddr;
use std::sync::Arc;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use waljet_admin::Admin;
use waljet_admin::error::ADMIN_LISTEN;
use waljet_fault::Fault;
use waljet_relay::service::{OnGap, RelayService};
use waljet_supervisor::process::{CompanionHandles, MainPart};

fn start(listen: &str) -> Result<Option<Admin>, Fault> {
    let text = "postgres.url = 'postgres://a@127.0.0.1:1/c'
        nats.url = 'nats://127.0.0.1:1'
        admin.token = '0123456789abcdef'";
    let config =
        Arc::new(waljet_config::Config { admin_listen: Some(listen.to_owned()), ..waljet_config::parsed(text) });
    let relay = RelayService::new(&config.relay, OnGap::AsConfigured)?;
    Admin::start(&config, MainPart::Relay(relay.handle()), CompanionHandles::default())
}

fn serve() -> (SocketAddr, Admin) {
    let admin = start("127.0.0.1:0").unwrap().unwrap();
    (admin.address(), admin)
}

async fn request(address: SocketAddr, text: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn get(address: SocketAddr, path: &str, headers: &str) -> String {
    request(address, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n")).await
}

#[tokio::test]
async fn a_relay_that_stands_still_says_why() {
    let (address, _end) = serve();
    for path in ["/readyz", "/readyz?standby=ok"] {
        let response = get(address, path, "").await;
        assert!(response.starts_with("HTTP/1.1 503 ") && response.ends_with("[connecting]\n"), "{response}");
    }
    let response = get(address, "/readyz", "Accept: application/json\r\n").await;
    assert!(response.starts_with("HTTP/1.1 503 ") && response.contains("\"ready\":false"), "{response}");
    assert!(get(address, "/livez", "").await.ends_with("\r\n\r\nlive\n"));
}

#[tokio::test]
async fn status_is_json_and_metrics_are_prometheus_text() {
    let (address, _end) = serve();
    let response = get(address, "/status", "").await;
    assert!(
        response.contains("content-type: application/json") && response.contains("\"stream\": \"OUTBOX\""),
        "{response}"
    );
    let response = get(address, "/metrics", "").await;
    assert!(response.contains("content-type: text/plain; version=0.0.4"), "{response}");
    assert!(response.contains("\nwaljet_ready 0\n"), "{response}");
}

#[tokio::test]
async fn nothing_else_is_answered() {
    let (address, _end) = serve();
    assert!(get(address, "/other", "").await.starts_with("HTTP/1.1 404 "));
    let post = "POST /status HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx";
    assert!(request(address, post).await.starts_with("HTTP/1.1 405 "));
}

#[tokio::test]
async fn a_site_that_takes_this_machines_address_reads_nothing_and_a_probe_is_answered() {
    let (address, _end) = serve();
    for path in ["/", "/status", "/readyz", "/metrics", "/dead-letters", "/page.js"] {
        let response = request(address, &format!("GET {path} HTTP/1.1\r\nHost: evil.example:9464\r\n\r\n")).await;
        assert!(response.starts_with("HTTP/1.1 403 ") && !response.contains("OUTBOX"), "{path}: {response}");
    }
    assert!(request(address, "GET /livez HTTP/1.1\r\nHost: probe\r\n\r\n").await.starts_with("HTTP/1.1 200 "));
}

#[tokio::test]
async fn every_response_says_that_it_is_to_be_shown_nowhere_else() {
    let (address, _end) = serve();
    for path in ["/", "/page.css", "/page.js", "/plot.js", "/icon.svg", "/status", "/livez", "/other"] {
        let response = get(address, path, "").await.to_ascii_lowercase();
        for line in [
            "content-security-policy: default-src 'none'; script-src 'self'; style-src 'self';",
            "frame-ancestors 'none'",
            "x-content-type-options: nosniff",
            "referrer-policy: no-referrer",
            "connection: close",
        ] {
            assert!(response.contains(line), "{path}: {line} is missing in {response}");
        }
    }
}

/// Requests an action and returns the status with the body.
async fn act(address: SocketAddr, action: &str, headers: &str, body: &str) -> (String, Value) {
    let length = body.len();
    let text = format!(
        "POST /actions/{action} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    );
    let response = request(address, &text).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().to_owned(), serde_json::from_str(body).unwrap_or_default())
}

const TOKEN: &str = "Authorization: Bearer 0123456789abcdef\r\n";
const JSON: &str = "Content-Type: application/json\r\n";

#[tokio::test]
async fn whoever_has_the_token_pauses_and_resumes_and_nobody_else() {
    let (address, _end) = serve();
    let good = format!("{TOKEN}{JSON}");
    let cases = [
        (JSON.to_owned(), "{}", "401"),
        (format!("{JSON}Authorization: Bearer 0123456789abcdeX\r\n"), "{}", "401"),
        (format!("{good}Sec-Fetch-Site: cross-site\r\n"), "{}", "403"),
        (format!("{good}Origin: http://evil.example\r\n"), "{}", "403"),
        (TOKEN.to_owned(), "{}", "415"),
        (format!("{TOKEN}Content-Type: text/plain\r\n"), "{}", "415"),
        (good.clone(), "{\"why\": \"a test\"}", "400"),
        (good.clone(), "{\"by\": \"a\\nb\"}", "400"),
    ];
    for (headers, body, expected) in cases {
        let (status, result) = act(address, "pause", &headers, body).await;
        assert_eq!(status, expected, "{headers}{body}");
        assert!(result["error"]["code"].as_str().is_some_and(|code| code.starts_with("admin-")), "{result}");
    }
    let large = format!("{{\"reason\": \"{}\"}}", "x".repeat(20_000));
    assert_eq!(act(address, "pause", &good, &large).await.0, "413");
    assert_eq!(act(address, "stop", &good, "").await.0, "404");
    assert_eq!(act(address, "discard", &good, "{\"letters\": [1]}").await.0, "400");
    assert!(get(address, "/status", "").await.contains("\"paused\": null"));

    assert_eq!(act(address, "pause", &good, "{\"by\": \"anna\", \"reason\": \"a test\"}").await.1["done"], true);
    assert_eq!(act(address, "pause", &good, "").await.1["done"], false);
    let status = get(address, "/status", "").await;
    assert!(status.contains("\"by\": \"anna at 127.0.0.1\"") && status.contains("paused by anna"), "{status}");
    assert_eq!(act(address, "resume", &good, "{}").await.1["done"], true);
    assert!(get(address, "/status", "").await.contains("\"paused\": null"));
    assert!(get(address, "/dead-letters", "").await.starts_with("HTTP/1.1 401 "));
}

#[tokio::test]
async fn an_address_that_is_taken_is_named_with_the_key_that_changes_it() {
    let (address, _end) = serve();
    let fault = start(&address.to_string()).unwrap_err();
    assert_eq!(fault.code, ADMIN_LISTEN);
    assert!(fault.message.contains(&address.to_string()));
    assert!(fault.hint.is_some_and(|hint| hint.contains("admin.listen")));
}

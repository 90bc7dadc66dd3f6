//! The admin endpoint over HTTP: `/livez`, `/readyz`, `/status` and `/metrics` for programs, the status page for people, and what they can
//! do there with a token.

mod actions;
pub(crate) mod client;
mod deliverer;
mod guard;
mod listener;
mod page;

use std::net::SocketAddr;
use std::sync::Arc;

pub(crate) use actions::Actions;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Router, middleware};
pub(crate) use deliverer::DelivererAnswers;
use listener::{LIFETIME, LimitedListener, Remote};
use prometheus::{Encoder, Registry, TextEncoder};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use waljet_fault::Fault;
pub(crate) use waljet_relay::assemble::{Snapshot, SnapshotSource};

use crate::consumers::monitor::ConsumerMonitor;
use crate::deliver::monitor::TargetMonitor;
use crate::error::ADMIN_LISTEN;
use crate::render::{json_text, plain_text};
use waljet_job::halt;
use waljet_relay::process_state::ProcessState;

/// The endpoint, bound but not yet answering.
pub(crate) struct Admin {
    listener: TcpListener,
    address: SocketAddr,
    /// The name or address that is configured.
    name: String,
}

impl Admin {
    /// Binds `listen`, an address or a name with a port.
    ///
    /// # Errors
    ///
    /// The address is taken, or not one of this machine.
    pub(crate) async fn bind(listen: &str) -> Result<Self, Fault> {
        let fault = |error| {
            halt(ADMIN_LISTEN, format!("listen on {listen} for the admin endpoint"))
                .cause(error)
                .hint("set admin.listen to a free address of this machine, or to \"off\"")
        };
        let listener = TcpListener::bind(listen).await.map_err(fault)?;
        let address = listener.local_addr().map_err(fault)?;
        let name = listen.rsplit_once(':').map_or(listen, |(name, _)| name).to_owned();
        Ok(Self { listener, address, name })
    }

    /// Returns the address that is bound.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Answers until `end` resolves.
    ///
    /// # Errors
    ///
    /// The listener failed.
    pub(crate) async fn serve(
        self,
        answers: Answers,
        end: impl Future<Output = ()> + Send + 'static,
    ) -> std::io::Result<()> {
        let router = router(answers, self.only_name());
        self.answer(router, end).await
    }

    /// Returns the name that requests must use, if only this machine can reach the endpoint.
    fn only_name(&self) -> Option<Arc<str>> {
        self.address.ip().is_loopback().then(|| self.name.as_str().into())
    }

    async fn answer(self, router: Router, end: impl Future<Output = ()> + Send + 'static) -> std::io::Result<()> {
        let service = router.into_make_service_with_connect_info::<Remote>();
        axum::serve(LimitedListener::new(self.listener, LIFETIME), service).with_graceful_shutdown(end).await
    }
}

/// What the endpoint answers from.
#[derive(Clone)]
pub(crate) struct Answers {
    /// The state.
    pub(crate) source: SnapshotSource,
    /// The metrics.
    pub(crate) registry: Registry,
    /// What is remembered, and the pause.
    pub(crate) process: ProcessState,
    /// The consumers of `consumers.databases`.
    pub(crate) consumers: ConsumerMonitor,
    /// The targets of webhooks.
    pub(crate) targets: TargetMonitor,
    /// `None` if actions are off.
    pub(crate) actions: Option<Actions>,
}

/// Routes all paths. With a name, the header `Host` must have that name or a loopback name, except for `/livez`.
fn router(answers: Answers, only: Option<Arc<str>>) -> Router {
    Router::new()
        .route("/readyz", get(readyz))
        .route("/status", get(status))
        .route("/metrics", get(metrics))
        .merge(page::routes(page::OF_RELAY))
        .merge(actions::routes())
        .layer(middleware::from_fn_with_state(only, guard::known_by_name))
        .route("/livez", get(livez))
        .layer(middleware::map_response(secure))
        .with_state(answers)
}

/// Adds the security headers. The response is the last of its connection: the next request gets
/// a new one, so that none stays open for longer than the listener allows.
async fn secure(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, page::POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONNECTION, "close"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Says whether the relay responds; if it does not, it has to be restarted.
async fn livez(State(answers): State<Answers>, headers: HeaderMap) -> Response {
    let Snapshot { dead, .. } = (answers.source)();
    health(&headers, "live", dead.as_deref(), &Value::Null)
}

/// The query with which a standby counts as ready. Without it, a rolling update would wait for ever for the new relay.
pub(crate) const STANDBY_TOO: &str = "standby=ok";

/// Says whether events flow, or why not.
async fn readyz(State(answers): State<Answers>, uri: Uri, headers: HeaderMap) -> Response {
    let Snapshot { not_ready, standby, status, .. } = (answers.source)();
    let excused = standby && uri.query() == Some(STANDBY_TOO);
    let code = if excused { &Value::Null } else { &status["code"] };
    health(&headers, "ready", not_ready.as_deref().filter(|_| !excused), code)
}

/// Answers 200 with `word`, or 503 with the reason and its code.
fn health(headers: &HeaderMap, word: &str, reason: Option<&str>, reason_code: &Value) -> Response {
    let code = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let accepts = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    if accepts.is_some_and(|accepts| accepts.contains("application/json")) {
        let body = json!({ word: reason.is_none(), "reason": reason, "code": reason_code });
        return answer(code, "application/json", body.to_string());
    }
    answer(code, "text/plain; charset=utf-8", format!("{}\n", plain_text(reason.unwrap_or(word))))
}

/// Returns the whole state, and what is remembered.
async fn status(State(answers): State<Answers>) -> Response {
    let mut status = (answers.source)().status;
    answers.process.add_to(&mut status);
    answers.consumers.add_to(&mut status);
    answers.targets.add_to(&mut status);
    status["actions"] = json!(answers.actions.is_some());
    answer(StatusCode::OK, "application/json", json_text(&status))
}

/// Returns the metrics in Prometheus' text format.
async fn metrics(State(answers): State<Answers>) -> Response {
    // Gauges are set as the snapshot is taken, so that they cannot disagree with it.
    (answers.source)();
    let mut body = Vec::new();
    let families = answers.consumers.metrics().map(|consumers| [answers.registry.gather(), consumers].concat());
    match families.and_then(|families| TextEncoder::new().encode(&families, &mut body)) {
        Ok(()) => answer(StatusCode::OK, prometheus::TEXT_FORMAT, body),
        Err(error) => {
            tracing::warn!(%error, "metrics could not be written");
            answer(StatusCode::INTERNAL_SERVER_ERROR, "text/plain; charset=utf-8", format!("{error}\n"))
        }
    }
}

/// Makes a response.
fn answer(code: StatusCode, content_type: &'static str, body: impl Into<axum::body::Body>) -> Response {
    (code, [(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], body.into()).into_response()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use prometheus::IntCounter;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::sync::oneshot;

    use super::*;

    const CONFIG: &str = "[postgres]\nurl = \"postgres://a@127.0.0.1:1/c\"\n[admin]\ntoken = \"0123456789abcdef\"\n";

    /// Serves a snapshot and returns the address; ends when the sender is dropped.
    async fn serve(snapshot: Snapshot) -> (SocketAddr, oneshot::Sender<()>) {
        let registry = Registry::new();
        let counter = IntCounter::new("waljet_test_total", "Counts tests.").unwrap();
        registry.register(Box::new(counter.clone())).unwrap();
        counter.inc();
        let admin = Admin::bind("127.0.0.1:0").await.unwrap();
        let address = admin.address();
        let (sender, receiver) = oneshot::channel::<()>();
        let end = async move { drop(receiver.await) };
        let (source, config) = (Arc::new(move || snapshot.clone()), waljet_config::parsed(CONFIG));
        let answers = Answers {
            source,
            registry,
            process: ProcessState::default(),
            targets: TargetMonitor::default(),
            consumers: ConsumerMonitor::default(),
            actions: Actions::new(&config),
        };
        tokio::spawn(admin.serve(answers, end));
        (address, sender)
    }

    async fn request(address: SocketAddr, text: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    async fn get(address: SocketAddr, path: &str, headers: &str) -> String {
        request(address, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n")).await
    }

    fn snapshot(reason: Option<&str>) -> Snapshot {
        Snapshot {
            dead: None,
            not_ready: reason.map(str::to_owned),
            standby: false,
            status: json!({ "mode": "chain" }),
        }
    }

    #[tokio::test]
    async fn a_moving_relay_is_live_and_ready() {
        let (address, _end) = serve(snapshot(None)).await;
        let answer = get(address, "/readyz", "").await;
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n") && answer.ends_with("\r\n\r\nready\n"), "{answer}");
        assert!(get(address, "/livez", "").await.ends_with("\r\n\r\nlive\n"));
        let answer = get(address, "/readyz", "Accept: application/json\r\n").await;
        assert!(answer.ends_with("{\"code\":null,\"ready\":true,\"reason\":null}"), "{answer}");
    }

    #[tokio::test]
    async fn a_relay_that_stands_still_says_why() {
        let (address, _end) = serve(snapshot(Some("waiting for slot \"waljet\""))).await;
        let answer = get(address, "/readyz", "").await;
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        assert!(answer.ends_with("waiting for slot \"waljet\"\n"), "{answer}");
        let answer = get(address, "/readyz", "Accept: application/json\r\n").await;
        assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("\"ready\":false"), "{answer}");
        assert!(get(address, "/livez", "").await.starts_with("HTTP/1.1 200 "));
    }

    #[tokio::test]
    async fn a_standby_is_ready_for_those_who_ask_for_it() {
        let standby = Snapshot { standby: true, ..snapshot(Some("waiting for slot \"waljet\"")) };
        let (address, _end) = serve(standby).await;
        assert!(get(address, "/readyz", "").await.starts_with("HTTP/1.1 503 "));
        assert!(get(address, "/readyz?standby=ok", "").await.ends_with("\r\n\r\nready\n"));
        let (address, _end) = serve(snapshot(Some("no database"))).await;
        assert!(get(address, "/readyz?standby=ok", "").await.starts_with("HTTP/1.1 503 "));
    }

    #[tokio::test]
    async fn status_is_json_and_metrics_are_prometheus_text() {
        let (address, _end) = serve(snapshot(None)).await;
        let answer = get(address, "/status", "").await;
        assert!(
            answer.contains("content-type: application/json") && answer.contains("\"mode\": \"chain\""),
            "{answer}"
        );
        let answer = get(address, "/metrics", "").await;
        assert!(answer.contains("content-type: text/plain; version=0.0.4"), "{answer}");
        assert!(answer.contains("\nwaljet_test_total 1\n"), "{answer}");
    }

    #[tokio::test]
    async fn nothing_else_is_answered() {
        let (address, _end) = serve(snapshot(None)).await;
        assert!(get(address, "/other", "").await.starts_with("HTTP/1.1 404 "));
        let post = "POST /status HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx";
        assert!(request(address, post).await.starts_with("HTTP/1.1 405 "));
    }

    #[tokio::test]
    async fn a_site_that_takes_this_machines_address_reads_nothing_and_a_probe_is_answered() {
        let (address, _end) = serve(snapshot(None)).await;
        for path in ["/", "/status", "/readyz", "/metrics", "/dead-letters", "/page.js"] {
            let answer = request(address, &format!("GET {path} HTTP/1.1\r\nHost: evil.example:9464\r\n\r\n")).await;
            assert!(answer.starts_with("HTTP/1.1 403 ") && !answer.contains("chain"), "{path}: {answer}");
        }
        assert!(request(address, "GET /livez HTTP/1.1\r\nHost: probe\r\n\r\n").await.starts_with("HTTP/1.1 200 "));
    }

    #[tokio::test]
    async fn every_response_says_that_it_is_to_be_shown_nowhere_else() {
        let (address, _end) = serve(snapshot(None)).await;
        for path in ["/", "/page.css", "/page.js", "/plot.js", "/icon.svg", "/status", "/livez", "/other"] {
            let answer = get(address, path, "").await.to_ascii_lowercase();
            for line in [
                "content-security-policy: default-src 'none'; script-src 'self'; style-src 'self';",
                "frame-ancestors 'none'",
                "x-content-type-options: nosniff",
                "referrer-policy: no-referrer",
                "connection: close",
            ] {
                assert!(answer.contains(line), "{path}: {line} is missing in {answer}");
            }
        }
    }

    /// Requests an action and returns the status with the body.
    async fn act(address: SocketAddr, action: &str, headers: &str, body: &str) -> (String, Value) {
        let length = body.len();
        let text = format!(
            "POST /actions/{action} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        );
        let answer = request(address, &text).await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().to_owned(), serde_json::from_str(body).unwrap_or_default())
    }

    const TOKEN: &str = "Authorization: Bearer 0123456789abcdef\r\n";
    const JSON: &str = "Content-Type: application/json\r\n";

    #[tokio::test]
    async fn whoever_has_the_token_pauses_and_resumes_and_nobody_else() {
        let (address, _end) = serve(snapshot(None)).await;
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
        let (address, _end) = serve(snapshot(None)).await;
        let fault = Admin::bind(&address.to_string()).await.err().unwrap();
        assert_eq!(fault.code, ADMIN_LISTEN);
        assert!(fault.message.contains(&address.to_string()));
        assert!(fault.hint.is_some_and(|hint| hint.contains("admin.listen")));
    }
}

//! Access control for requests: bearer token authentication, and protection against CSRF and DNS rebinding.
//!
//! Anyone who can reach the endpoint may read from it. Actions require the token in the `Authorization` header. Another
//! site cannot make a browser send that header, because it requires a CORS preflight, which this endpoint never allows.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::{Bytes, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use subtle::ConstantTimeEq;
use waljet_config::Token;
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_pipeline::log_fault;

use crate::error::{ADMIN_REQUEST, ADMIN_TOKEN};
use crate::http::{JSON, http_response};

/// A rejected request, which becomes an error response.
#[derive(Debug)]
pub(super) struct Rejection {
    /// The HTTP status.
    pub(super) status: StatusCode,
    /// What is wrong, and what fixes it.
    pub(super) fault: Box<Fault>,
}

impl Rejection {
    pub(super) fn new(status: StatusCode, fault: Fault) -> Self {
        Self { status, fault: Box::new(fault) }
    }

    /// Rejects an invalid request.
    pub(super) fn request(status: StatusCode, what: impl Into<String>) -> Self {
        Self::new(status, halt(ADMIN_REQUEST, what))
    }

    pub(super) fn hint(mut self, hint: &str) -> Self {
        self.fault.set_advice(Some(hint.into()));
        self
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let Self { status, fault } = self;
        let error = json!({ "code": fault.code.name(), "message": fault.summary(), "hint": fault.advice });
        http_response(status, JSON, format!("{}\n", json!({ "error": error })))
    }
}

/// Rejects a request whose parameters or body are invalid.
pub(super) fn bad_request(what: impl Into<String>) -> Rejection {
    Rejection::request(StatusCode::BAD_REQUEST, what)
}

/// Reads a body of at most `limit` bytes.
pub(super) async fn body(request: Request, limit: usize) -> Result<Bytes, Rejection> {
    let too_large = format!("expected a body of at most {limit} bytes");
    to_bytes(request.into_body(), limit).await.map_err(|_| Rejection::request(StatusCode::PAYLOAD_TOO_LARGE, too_large))
}

/// Middleware against DNS rebinding, in which another site points its own host name at this machine, so that a browser
/// treats this endpoint as part of that site. `name` is the configured host name. It is set, and the `Host` header is
/// checked, only if the listener is on a loopback address.
pub(super) async fn require_known_host(State(name): State<Option<Arc<str>>>, request: Request, next: Next) -> Response {
    if let Some(configured_name) = name
        && let Err(rejection) = check_host(request.headers(), &configured_name)
    {
        return rejection.into_response();
    }
    next.run(request).await
}

/// Checks that `Host` is a loopback name or the configured name. A request without it passes: it is not from a browser.
fn check_host(headers: &HeaderMap, configured_name: &str) -> Result<(), Rejection> {
    let Some(host) = headers.get(header::HOST) else { return Ok(()) };
    let host = host.to_str().unwrap_or_default();
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.split(':').next().unwrap_or_default(),
    };
    let is = |known: &str| name.eq_ignore_ascii_case(known);
    if is("localhost") || is(configured_name) || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()) {
        return Ok(());
    }
    let what = format!("expected localhost or 127.0.0.1 in the Host header, found {host:?}");
    let hint = "if you use a reverse proxy, make it set the Host header to the address that it connects to";
    Err(Rejection::request(StatusCode::FORBIDDEN, what).hint(hint))
}

/// CSRF check: accepts a request only if it comes from the status page itself, or not from a browser at all.
pub(super) fn check_same_origin(headers: &HeaderMap) -> Result<(), Rejection> {
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    // Prefer this header to `Origin`: a page cannot forge it, and it stays correct if a proxy rewrites `Host`.
    if let Some(relation) = text(HeaderName::from_static("sec-fetch-site")) {
        let what =
            format!("a browser may send this request only from the status page, but Sec-Fetch-Site is {relation}");
        return if relation == "same-origin" { Ok(()) } else { Err(Rejection::request(StatusCode::FORBIDDEN, what)) };
    }
    let Some(origin) = text(header::ORIGIN) else { return Ok(()) };
    let origin_host = origin.split_once("://").map(|(_, origin_host)| origin_host);
    if origin_host.is_some() && origin_host == text(header::HOST) {
        return Ok(());
    }
    let what = format!("a browser may send this request only from the status page, but it came from {origin:?}");
    // Browsers send the Sec-Fetch-Site header only to HTTPS addresses and to localhost.
    Err(Rejection::request(StatusCode::FORBIDDEN, what).hint("if the page is behind a proxy, open it over HTTPS"))
}

/// Checks the bearer token. The comparison takes constant time, so timing does not reveal a partly correct token.
/// `key` is the name of the token's setting, for error messages.
pub(super) fn check_token(headers: &HeaderMap, token: &Token, key: &str) -> Result<(), Rejection> {
    let rejection = |what: &str| Rejection::new(StatusCode::UNAUTHORIZED, halt(ADMIN_TOKEN, what));
    let given = headers.get(header::AUTHORIZATION).map(|value| value.as_bytes());
    let given =
        given.and_then(|value| value.split_at_checked(7)).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "));
    let Some((_, given)) = given else {
        let hint = format!("send the value of {key} in an \"Authorization: Bearer\" header");
        return Err(rejection("the request has no token").hint(&hint));
    };
    let token = token.current().map_err(|fault| {
        // The caller is not authenticated, so the file's path goes only to the log.
        log_fault!(warn, fault, "no {key} is valid");
        let fault = halt(ADMIN_TOKEN, format!("the file configured for {key} does not contain a usable token"));
        Rejection::new(StatusCode::FORBIDDEN, fault.hint("see the log of the process for the reason"))
    })?;
    if bool::from(token.expose().as_bytes().ct_eq(given)) { Ok(()) } else { Err(rejection("the token is incorrect")) }
}

/// Checks that the content type is JSON, which an HTML form on another site cannot send.
pub(super) fn require_json(headers: &HeaderMap) -> Result<(), Rejection> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")) {
        return Ok(());
    }
    let what = format!("expected the content type application/json, found {kind:?}");
    Err(Rejection::request(StatusCode::UNSUPPORTED_MEDIA_TYPE, what))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        lines.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn only_names_of_this_machine_are_answered_on_its_own_address() {
        let is_accepted = |name| check_host(&headers(&[("host", name)]), "db1").is_ok();
        for name in ["localhost", "LocalHost:9464", "127.0.0.1:9464", "127.1.2.3", "[::1]:9464", "[::1]", "db1:9464"] {
            assert!(is_accepted(name), "{name}");
        }
        for name in [
            "",
            "evil.example",
            "localhost.evil.example:9464",
            "127.0.0.1.evil.example",
            "10.0.0.1",
            "[::2]:1",
            "0.0.0.0:9464",
        ] {
            assert!(!is_accepted(name), "{name}");
        }
        assert!(check_host(&HeaderMap::new(), "db1").is_ok());
    }

    #[test]
    fn a_request_that_another_site_makes_is_refused_by_either_header() {
        let passes = |lines: &[(&'static str, &'static str)]| check_same_origin(&headers(lines)).is_ok();
        assert!(passes(&[]));
        assert!(passes(&[("host", "localhost:9464"), ("origin", "http://localhost:9464")]));
        assert!(passes(&[
            ("sec-fetch-site", "same-origin"),
            ("host", "127.0.0.1:9464"),
            ("origin", "https://waljet.example")
        ]));
        assert!(!passes(&[("host", "localhost:9464"), ("origin", "http://localhost:8080")]));
        assert!(!passes(&[("host", "localhost:9464"), ("origin", "null")]));
        assert!(!passes(&[("origin", "http://localhost:9464")]));
        for origin_host in ["cross-site", "same-site", "none", ""] {
            let lines = [("sec-fetch-site", origin_host), ("host", "a"), ("origin", "http://a")];
            assert!(!passes(&lines), "{origin_host}");
        }
    }

    #[test]
    fn the_page_behind_a_proxy_without_tls_is_told_to_use_https() {
        let request = headers(&[("host", "127.0.0.1:9464"), ("origin", "http://waljet.example")]);
        let hint = check_same_origin(&request).err().and_then(|rejection| rejection.fault.hint);
        assert!(hint.is_some_and(|hint| hint.contains("HTTPS")));
    }

    #[test]
    fn only_the_whole_token_in_its_header_will_do() {
        let token = Token::Fixed(waljet_config::secret::Secret::new("0123456789abcdef"));
        let status = |lines: &[(&'static str, &'static str)]| {
            check_token(&headers(lines), &token, "admin.token").err().map(|rejection| rejection.status)
        };
        assert_eq!(status(&[("authorization", "Bearer 0123456789abcdef")]), None);
        assert_eq!(status(&[("authorization", "bearer 0123456789abcdef")]), None);
        let rejection = Some(StatusCode::UNAUTHORIZED);
        for value in [
            "",
            "Bearer",
            "Bearer ",
            "Bearer 0123456789abcde",
            "Bearer 0123456789abcdef0",
            "Basic 0123456789abcdef",
            "0123456789abcdef",
        ] {
            assert_eq!(status(&[("authorization", value)]), rejection, "{value}");
        }
        assert_eq!(status(&[("cookie", "token=0123456789abcdef")]), rejection);
    }

    #[test]
    fn what_a_form_can_send_is_no_json() {
        let passes = |kind| require_json(&headers(&[("content-type", kind)])).is_ok();
        assert!(passes("application/json") && passes("Application/JSON; charset=utf-8"));
        for kind in ["", "text/plain", "application/x-www-form-urlencoded", "multipart/form-data; application/json"] {
            assert!(!passes(kind), "{kind}");
        }
        assert!(require_json(&HeaderMap::new()).is_err());
    }
}

//! Who may request what: rules for single requests, each of which says what is wrong.
//!
//! Whoever reaches the endpoint may read. Actions need the token, in a header that no other site can make a browser
//! send: that needs a CORS preflight, which this endpoint does not answer.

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
use crate::http::{JSON, answer};

/// Why a request is refused.
#[derive(Debug)]
pub(super) struct Refused {
    /// The HTTP status.
    pub(super) status: StatusCode,
    /// What is wrong, and what fixes it.
    pub(super) fault: Box<Fault>,
}

impl Refused {
    pub(super) fn new(status: StatusCode, fault: Fault) -> Self {
        Self { status, fault: Box::new(fault) }
    }

    /// Refuses an invalid request.
    pub(super) fn request(status: StatusCode, what: impl Into<String>) -> Self {
        Self::new(status, halt(ADMIN_REQUEST, what))
    }

    pub(super) fn hint(mut self, hint: &str) -> Self {
        self.fault.set_advice(Some(hint.into()));
        self
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let Self { status, fault } = self;
        let error = json!({ "code": fault.code.name(), "message": fault.summary(), "hint": fault.advice });
        answer(status, JSON, format!("{}\n", json!({ "error": error })))
    }
}

/// Refuses a request whose parameters or body are wrong.
pub(super) fn bad_request(what: impl Into<String>) -> Refused {
    Refused::request(StatusCode::BAD_REQUEST, what)
}

/// Reads a body of at most `limit` bytes.
pub(super) async fn body(request: Request, limit: usize) -> Result<Bytes, Refused> {
    let too_large = format!("expected a body of {limit} bytes at most");
    to_bytes(request.into_body(), limit).await.map_err(|_| Refused::request(StatusCode::PAYLOAD_TOO_LARGE, too_large))
}

/// Checks the header `Host` if the listener is for this machine alone and so has a `name`: another
/// site may give its name this machine's address, and then a browser takes what is here for that site's (DNS
/// rebinding).
pub(super) async fn known_by_name(State(name): State<Option<Arc<str>>>, request: Request, next: Next) -> Response {
    if let Some(own) = name
        && let Err(refused) = host(request.headers(), &own)
    {
        return refused.into_response();
    }
    next.run(request).await
}

/// The name in `Host` belongs to this machine only, or is the configured one. Every browser sends it.
fn host(headers: &HeaderMap, own: &str) -> Result<(), Refused> {
    let Some(host) = headers.get(header::HOST) else { return Ok(()) };
    let host = host.to_str().unwrap_or_default();
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.split(':').next().unwrap_or_default(),
    };
    let is = |known: &str| name.eq_ignore_ascii_case(known);
    if is("localhost") || is(own) || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()) {
        return Ok(());
    }
    let what = format!("expected localhost or 127.0.0.1 in the header Host, found {host:?}");
    Err(Refused::request(StatusCode::FORBIDDEN, what).hint("let a proxy in front send the name that it connects to"))
}

/// The request comes from the status page, or from no browser.
pub(super) fn same_site(headers: &HeaderMap) -> Result<(), Refused> {
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    // Set by the browser alone, and right behind a proxy, too.
    if let Some(site) = text(HeaderName::from_static("sec-fetch-site")) {
        let what = format!("expected a request of the status page, found one that is {site}");
        return if site == "same-origin" { Ok(()) } else { Err(Refused::request(StatusCode::FORBIDDEN, what)) };
    }
    let Some(origin) = text(header::ORIGIN) else { return Ok(()) };
    let site = origin.split_once("://").map(|(_, site)| site);
    if site.is_some() && site == text(header::HOST) {
        return Ok(());
    }
    let what = format!("expected a request of the status page, found one of {origin:?}");
    // Browsers send the header Sec-Fetch-Site only to HTTPS addresses and to localhost.
    Err(Refused::request(StatusCode::FORBIDDEN, what).hint("if the page is behind a proxy, open it over HTTPS"))
}

/// The request has the token. It takes as long to refuse a token that is nearly right as any other.
pub(super) fn has_token(headers: &HeaderMap, token: &Token, key: &str) -> Result<(), Refused> {
    let refused = |what: &str| Refused::new(StatusCode::UNAUTHORIZED, halt(ADMIN_TOKEN, what));
    let given = headers.get(header::AUTHORIZATION).map(|value| value.as_bytes());
    let given =
        given.and_then(|value| value.split_at_checked(7)).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "));
    let Some((_, given)) = given else {
        let hint = format!("send the header \"Authorization: Bearer\" with {key}");
        return Err(refused("the request has no token").hint(&hint));
    };
    let token = token.current().map_err(|fault| {
        // The caller has proved nothing yet, so only the log has the path.
        log_fault!(warn, fault, "no {key} is valid");
        let fault = halt(ADMIN_TOKEN, format!("the file of {key} has no token that can be used"));
        Refused::new(StatusCode::FORBIDDEN, fault.hint("the log of the process says why"))
    })?;
    if bool::from(token.expose().as_bytes().ct_eq(given)) {
        Ok(())
    } else {
        Err(refused("the token is not the right one"))
    }
}

/// The body says that it is JSON, which no form of another site can.
pub(super) fn is_json(headers: &HeaderMap) -> Result<(), Refused> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")) {
        return Ok(());
    }
    let what = format!("expected the content type application/json, found {kind:?}");
    Err(Refused::request(StatusCode::UNSUPPORTED_MEDIA_TYPE, what))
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
        let answers = |name| host(&headers(&[("host", name)]), "db1").is_ok();
        for name in ["localhost", "LocalHost:9464", "127.0.0.1:9464", "127.1.2.3", "[::1]:9464", "[::1]", "db1:9464"] {
            assert!(answers(name), "{name}");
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
            assert!(!answers(name), "{name}");
        }
        assert!(host(&HeaderMap::new(), "db1").is_ok());
    }

    #[test]
    fn a_request_that_another_site_makes_is_refused_by_either_header() {
        let passes = |lines: &[(&'static str, &'static str)]| same_site(&headers(lines)).is_ok();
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
        for site in ["cross-site", "same-site", "none", ""] {
            let lines = [("sec-fetch-site", site), ("host", "a"), ("origin", "http://a")];
            assert!(!passes(&lines), "{site}");
        }
    }

    #[test]
    fn the_page_behind_a_proxy_without_tls_is_told_to_use_https() {
        let request = headers(&[("host", "127.0.0.1:9464"), ("origin", "http://waljet.example")]);
        let hint = same_site(&request).err().and_then(|refused| refused.fault.hint);
        assert!(hint.is_some_and(|hint| hint.contains("HTTPS")));
    }

    #[test]
    fn only_the_whole_token_in_its_header_will_do() {
        let token = Token::Fixed(waljet_config::secret::Secret::new("0123456789abcdef"));
        let status = |lines: &[(&'static str, &'static str)]| {
            has_token(&headers(lines), &token, "admin.token").err().map(|refused| refused.status)
        };
        assert_eq!(status(&[("authorization", "Bearer 0123456789abcdef")]), None);
        assert_eq!(status(&[("authorization", "bearer 0123456789abcdef")]), None);
        let refused = Some(StatusCode::UNAUTHORIZED);
        for value in [
            "",
            "Bearer",
            "Bearer ",
            "Bearer 0123456789abcde",
            "Bearer 0123456789abcdef0",
            "Basic 0123456789abcdef",
            "0123456789abcdef",
        ] {
            assert_eq!(status(&[("authorization", value)]), refused, "{value}");
        }
        assert_eq!(status(&[("cookie", "token=0123456789abcdef")]), refused);
    }

    #[test]
    fn what_a_form_can_send_is_no_json() {
        let passes = |kind| is_json(&headers(&[("content-type", kind)])).is_ok();
        assert!(passes("application/json") && passes("Application/JSON; charset=utf-8"));
        for kind in ["", "text/plain", "application/x-www-form-urlencoded", "multipart/form-data; application/json"] {
            assert!(!passes(kind), "{kind}");
        }
        assert!(is_json(&HeaderMap::new()).is_err());
    }
}

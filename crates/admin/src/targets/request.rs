//! Parses a request to the `/targets` routes. Anything unknown is rejected: a misspelt `tenant` must not be ignored.

use std::collections::BTreeMap;

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use waljet_event::Timestamp;
use waljet_job::units::parse_time;
use waljet_ops::targets::{AttemptQuery, KEPT_ATTEMPTS, NewCredentials};

use crate::access::{Rejection, bad_request, body};

/// The maximum body size, which is enough for 8 KiB of credentials after JSON escaping.
const MAX_BODY: usize = 32 << 10;
const DEFAULT_LIMIT: usize = 50;
/// The path segments that may follow the target's name, each with its HTTP method.
const ROUTES: [(&str, Method); 7] = [
    ("", Method::GET),
    ("secret", Method::GET),
    ("credentials", Method::PUT),
    ("test", Method::POST),
    ("attempts", Method::GET),
    ("resend", Method::POST),
    ("discard", Method::POST),
];

/// A parsed request about the webhook target `name`.
#[derive(Debug)]
pub(super) struct TargetRequest {
    pub(super) name: String,
    /// If set, the request matches only a target of this tenant.
    pub(super) tenant: Option<String>,
    pub(super) verb: Verb,
}

/// The operation that a request asks for.
#[derive(Debug)]
pub(super) enum Verb {
    State,
    Secret,
    Credentials(NewCredentials),
    Test,
    Attempts(AttemptQuery),
    ResendEvent(String),
    ResendSince(Timestamp),
    ResendDead,
    /// Discards the dead letter of one event, or all dead letters if `None`.
    Discard(Option<String>),
}

impl Verb {
    /// Returns the operation's name for the log, or `None` if it changes nothing.
    pub(super) fn logged_name(&self) -> Option<&'static str> {
        match self {
            Self::State | Self::Secret | Self::Test | Self::Attempts(_) => None,
            Self::Credentials(_) => Some("credentials"),
            Self::ResendEvent(_) | Self::ResendSince(_) | Self::ResendDead => Some("resend"),
            Self::Discard(_) => Some("discard"),
        }
    }
}

impl TargetRequest {
    pub(super) async fn read(request: Request) -> Result<Self, Rejection> {
        let path = request.uri().path().strip_prefix("/targets/").unwrap_or_default();
        let (name, route) = path.split_once('/').unwrap_or((path, ""));
        let Some((route, method)) = ROUTES.into_iter().find(|(known, _)| *known == route) else {
            let rejection = Rejection::request(StatusCode::NOT_FOUND, "there is no such route");
            return Err(rejection.hint("/openapi.json lists the routes; write a slash in a name as %2F"));
        };
        if request.method() != method {
            return Err(Rejection::request(StatusCode::METHOD_NOT_ALLOWED, format!("expected the method {method}")));
        }
        let (name, mut parameters) = (decoded(name)?, parameters(request.uri().query().unwrap_or_default())?);
        let verb = match route {
            "secret" => Verb::Secret,
            "credentials" => match NewCredentials::from_json(&body(request, MAX_BODY).await?) {
                Ok(new) => Verb::Credentials(new),
                Err(fault) => return Err(Rejection::new(StatusCode::BAD_REQUEST, fault)),
            },
            "test" => Verb::Test,
            "attempts" => Verb::Attempts(attempt_query(&mut parameters)?),
            "resend" => resend(&body(request, MAX_BODY).await?)?,
            "discard" => discard(&body(request, MAX_BODY).await?)?,
            _ => Verb::State,
        };
        let tenant = parameters.remove("tenant");
        match parameters.into_keys().next() {
            Some(unknown) => Err(bad_request(format!("this route has no parameter {unknown:?}"))),
            None => Ok(Self { name, tenant, verb }),
        }
    }
}

fn parameters(query: &str) -> Result<BTreeMap<String, String>, Rejection> {
    let mut parameters = BTreeMap::new();
    for pair in query.replace('+', " ").split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if parameters.insert(decoded(name)?, decoded(value)?).is_some() {
            return Err(bad_request(format!("expected the parameter {name:?} once")));
        }
    }
    Ok(parameters)
}

fn decoded(text: &str) -> Result<String, Rejection> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| bad_request("expected percent-encoded UTF-8 in the URL"))
}

fn attempt_query(parameters: &mut BTreeMap<String, String>) -> Result<AttemptQuery, Rejection> {
    let limit = parameters.remove("limit").map_or(Some(DEFAULT_LIMIT), |limit| limit.parse().ok());
    let limit = limit.filter(|limit| *limit > 0).ok_or_else(|| bad_request("expected a limit of at least 1"))?;
    let cursor = parameters.remove("cursor").map(|cursor| cursor.parse()).transpose().map_err(bad_request)?;
    Ok(AttemptQuery { event: parameters.remove("event"), limit: limit.min(KEPT_ATTEMPTS), cursor })
}

/// The events that a resend or discard request selects.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum EventSelector {
    Event(String),
    Since(String),
    Dead(bool),
}

fn resend(body: &[u8]) -> Result<Verb, Rejection> {
    match serde_json::from_slice(body) {
        Ok(EventSelector::Event(id)) => Ok(Verb::ResendEvent(id)),
        Ok(EventSelector::Since(time)) => parse_time(&time).map(Verb::ResendSince).map_err(bad_request),
        Ok(EventSelector::Dead(true)) => Ok(Verb::ResendDead),
        _ => Err(bad_request(r#"expected one of {"event": "ID"}, {"since": "TIME"} and {"dead": true}"#)),
    }
}

fn discard(body: &[u8]) -> Result<Verb, Rejection> {
    match serde_json::from_slice(body) {
        Ok(EventSelector::Event(id)) => Ok(Verb::Discard(Some(id))),
        Ok(EventSelector::Dead(true)) => Ok(Verb::Discard(None)),
        _ => Err(bad_request(r#"expected {"event": "ID"} or {"dead": true}"#)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use serde_json::Value;

    use super::*;

    async fn read(line: &str, body: &str) -> Result<TargetRequest, u16> {
        let (method, uri) = line.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(uri).body(body.to_owned().into()).unwrap();
        TargetRequest::read(request).await.map_err(|rejection| rejection.status.as_u16())
    }

    #[tokio::test]
    async fn any_name_and_any_tenant_can_be_written() {
        let request = read("GET /targets/a%2Fb+%C3%A9/secret?tenant=x%26y+z", "").await.unwrap();
        assert_eq!((&*request.name, request.tenant.as_deref()), ("a/b+\u{e9}", Some("x&y z")));
        assert_eq!(read("GET /targets/a?tenant=", "").await.unwrap().tenant.as_deref(), Some(""));
    }

    #[tokio::test]
    async fn what_is_not_understood_is_refused() {
        for (line, body, status) in [
            ("GET /targets/a?tenant_id=t", "", 400),
            ("GET /targets/a?tenant=t&tenant=u", "", 400),
            ("GET /targets/a?tenant=%FF", "", 400),
            ("GET /targets/a/attempts?limit=0", "", 400),
            ("GET /targets/a/attempts?cursor=x", "", 400),
            ("GET /targets/a/b/secret", "", 404),
            ("GET /targets/a/test", "", 405),
            ("POST /targets/a/resend", "{}", 400),
            ("POST /targets/a/resend", r#"{"dead": false}"#, 400),
            ("POST /targets/a/resend", r#"{"dead": true, "event": "1"}"#, 400),
            ("POST /targets/a/resend", r#"{"since": "yesterday"}"#, 400),
            ("POST /targets/a/discard", "{}", 400),
            ("POST /targets/a/discard", r#"{"since": "1h"}"#, 400),
            ("PUT /targets/a/credentials", &" ".repeat(MAX_BODY + 1), 413),
        ] {
            assert_eq!(read(line, body).await.err(), Some(status), "{line}");
        }
    }

    #[test]
    fn the_description_has_exactly_these_routes() {
        let description: Value = serde_json::from_str(crate::targets::OPENAPI).unwrap();
        assert_eq!(description["paths"].as_object().unwrap().len(), ROUTES.len());
        for (route, method) in ROUTES {
            let path = &description["paths"][format!("/targets/{{name}}/{route}").trim_end_matches('/')];
            assert!(path[method.as_str().to_lowercase()]["responses"]["200"].is_object(), "{route}");
        }
    }
}

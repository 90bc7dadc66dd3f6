//! Builds the router, and implements the routes that need no token: health checks, status, overview and metrics.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use axum::routing::get;
use axum::{Router, middleware};
use serde_json::json;
use waljet_fault::{Invocation, plain_text};
use waljet_ops::json_text;
use waljet_ops::status::STANDBY_TOO;
use waljet_supervisor::process::{Health, Readiness, RunningProcess};

use crate::http::{JSON, http_response, parameter};
use crate::{access, actions, events, page, targets};

/// The `/readyz` query that makes a dispatcher report ready even if a consumer has stopped or a database is down.
const STOPPED_TOO: &str = "stopped=ok";
const TEXT: &str = "text/plain; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4";

/// Routes all paths. With `allowed_host`, the `Host` header must be that name or a loopback name, except for `/livez`.
pub(crate) fn router(process: RunningProcess, allowed_host: Option<Arc<str>>) -> Router {
    let target_routes = process.deliverer().map(|deliverer| targets::routes(&process.config, deliverer));
    let invocation = process.config.relay.invocation.clone();
    Router::new()
        .route("/readyz", get(readyz))
        .route("/status", get(status))
        .route("/metrics", get(metrics))
        .route("/overview", get(overview))
        .merge(page::routes())
        .merge(actions::routes())
        .merge(events::routes())
        .merge(target_routes.unwrap_or_default())
        .layer(middleware::from_fn_with_state(allowed_host, access::require_known_host))
        // A layer applies only to the routes before it, so `/livez` is exempt from the `Host` check.
        .route("/livez", get(livez))
        .layer(middleware::from_fn_with_state(invocation, print_hints))
        .layer(middleware::map_response(add_security_headers))
        .with_state(Arc::new(process))
}

/// Middleware for the hints in responses. A hint that suggests a `waljet` command must repeat the flags with which this
/// process was started (its `Invocation`). `printing` puts these flags into a thread-local variable for the duration of
/// one call, so each poll of the handler is wrapped in it.
async fn print_hints(State(invocation): State<Invocation>, request: Request, next: middleware::Next) -> Response {
    let mut response = pin!(next.run(request));
    poll_fn(|context| invocation.printing(|| response.as_mut().poll(context))).await
}

/// Adds the security headers and disables keep-alive, so that no connection stays open longer than the listener allows.
async fn add_security_headers(mut response: Response) -> Response {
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

/// The liveness probe. If it fails, the process must be restarted.
async fn livez(State(process): State<Arc<RunningProcess>>, headers: HeaderMap) -> Response {
    health(&headers, "live", process.health(Readiness::Working).dead, None)
}

/// The readiness probe: reports whether events are flowing, or why not.
async fn readyz(State(process): State<Arc<RunningProcess>>, uri: Uri, headers: HeaderMap) -> Response {
    let readiness = match uri.query() {
        Some(STANDBY_TOO) => Readiness::StandbyToo,
        Some(STOPPED_TOO) => Readiness::StoppedToo,
        _ => Readiness::Working,
    };
    let Health { not_ready, code, .. } = process.health(readiness);
    let reason = not_ready.map(|reason| reason.printed().to_string());
    health(&headers, "ready", reason.as_deref(), code.as_deref())
}

/// Responds with 200 and `word`, or with 503, the reason and its code.
fn health(headers: &HeaderMap, word: &str, reason: Option<&str>, reason_code: Option<&str>) -> Response {
    let code = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let accepts = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    if accepts.is_some_and(|accepts| accepts.contains(JSON)) {
        let body = json!({ word: reason.is_none(), "reason": reason, "code": reason_code });
        return http_response(code, JSON, body.to_string());
    }
    http_response(code, TEXT, format!("{}\n", plain_text(reason.unwrap_or(word))))
}

async fn status(State(process): State<Arc<RunningProcess>>) -> Response {
    http_response(StatusCode::OK, JSON, json_text(&process.status().await))
}

/// Returns the state of all components, including those in other processes. `search` filters the webhook targets.
async fn overview(State(process): State<Arc<RunningProcess>>, uri: Uri) -> Response {
    let search = parameter(&uri, "search").unwrap_or_default();
    http_response(StatusCode::OK, JSON, json_text(&process.overview(&search).await))
}

async fn metrics(State(process): State<Arc<RunningProcess>>) -> Response {
    match process.metrics().await {
        Ok(text) => http_response(StatusCode::OK, PROMETHEUS_TEXT, text),
        Err(error) => {
            tracing::warn!(%error, "metrics could not be written");
            http_response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error}\n"))
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use axum::body::to_bytes;

    use super::*;

    #[tokio::test]
    async fn a_process_without_a_fault_says_so_as_text_or_as_json() {
        let body = async |response: Response| (response.status(), to_bytes(response.into_body(), 100).await.unwrap());
        assert_eq!(body(health(&HeaderMap::new(), "ready", None, None)).await, (StatusCode::OK, "ready\n".into()));
        let accepts = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(JSON))]);
        assert_eq!(body(health(&accepts, "ready", None, None)).await.1, r#"{"code":null,"ready":true,"reason":null}"#);
    }
}

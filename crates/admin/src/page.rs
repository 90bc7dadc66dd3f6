//! Serves the status page. Its HTML, CSS and JavaScript files are embedded in the binary.

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;

use crate::http::http_response;

/// Embeds a file as a tuple of its URL path, content type and text.
macro_rules! asset {
    ($name:literal, $kind:expr) => {
        (concat!("/", $name), $kind, include_str!(concat!("page/", $name)))
    };
}

const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    asset!("page.css", "text/css; charset=utf-8"),
    asset!("icon.svg", "image/svg+xml"),
    asset!("address.js", SCRIPT),
    asset!("ask.js", SCRIPT),
    asset!("consumers.js", SCRIPT),
    asset!("dead-letters.js", SCRIPT),
    asset!("dom.js", SCRIPT),
    asset!("event.js", SCRIPT),
    asset!("json.js", SCRIPT),
    asset!("page.js", SCRIPT),
    asset!("plot.js", SCRIPT),
    asset!("problems.js", SCRIPT),
    asset!("readers.js", SCRIPT),
    asset!("relay.js", SCRIPT),
    asset!("search.js", SCRIPT),
    asset!("state.js", SCRIPT),
    asset!("steps.js", SCRIPT),
    asset!("targets.js", SCRIPT),
    asset!("timers.js", SCRIPT),
    asset!("values.js", SCRIPT),
    asset!("verdict.js", SCRIPT),
    asset!("way.js", SCRIPT),
];

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The Content-Security-Policy: the page may only load its own files and call this endpoint, and cannot be embedded in
/// another page.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src \
    'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Routes the page and its files.
pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.iter().fold(Router::new(), |router, &(path, kind, text)| {
        router.route(path, get(async move || http_response(StatusCode::OK, kind, text)))
    })
}

//! The status page: HTML, style and scripts as files of their own, which come with the program.

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;

use crate::routes::answer;

/// The two pages.
pub(super) const OF_RELAY: &str = include_str!("page/index.html");
pub(super) const OF_DELIVERER: &str = include_str!("page/deliverer.html");

/// What they load: path, content type and text.
const FILES: [(&str, &str, &str); 10] = [
    ("/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/page.js", SCRIPT, include_str!("page/page.js")),
    ("/plot.js", SCRIPT, include_str!("page/plot.js")),
    ("/dead-letters.js", SCRIPT, include_str!("page/dead-letters.js")),
    ("/consumers.js", SCRIPT, include_str!("page/consumers.js")),
    ("/targets.js", SCRIPT, include_str!("page/targets.js")),
    ("/deliverer.js", SCRIPT, include_str!("page/deliverer.js")),
    ("/ask.js", SCRIPT, include_str!("page/ask.js")),
    ("/values.js", SCRIPT, include_str!("page/values.js")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// What the page may do: load its own files and call this endpoint, nothing else. Nobody may show it within another page.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                                 base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Routes a page and the files.
pub(super) fn routes<S: Clone + Send + Sync + 'static>(page: &'static str) -> Router<S> {
    let file = |router: Router<S>, (path, kind, text): (&'static str, &'static str, &'static str)| {
        router.route(path, get(async move || answer(StatusCode::OK, kind, text)))
    };
    FILES.into_iter().chain([("/", "text/html; charset=utf-8", page)]).fold(Router::new(), file)
}

//! The status page: HTML, style and scripts as files of their own, which come with the program.

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;

use super::{Answers, answer};

/// What the page is made of: path, content type and text.
const FILES: [(&str, &str, &str); 9] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/page.js", SCRIPT, include_str!("page/page.js")),
    ("/plot.js", SCRIPT, include_str!("page/plot.js")),
    ("/dead-letters.js", SCRIPT, include_str!("page/dead-letters.js")),
    ("/consumers.js", SCRIPT, include_str!("page/consumers.js")),
    ("/ask.js", SCRIPT, include_str!("page/ask.js")),
    ("/values.js", SCRIPT, include_str!("page/values.js")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// What the page may do: load its own files and call this endpoint, nothing else. Nobody may show it within another page.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                                 base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Routes the files.
pub(super) fn routes() -> Router<Answers> {
    let file = |router: Router<Answers>, (path, kind, text): (&'static str, &'static str, &'static str)| {
        router.route(path, get(async move || answer(StatusCode::OK, kind, text)))
    };
    FILES.into_iter().fold(Router::new(), file)
}

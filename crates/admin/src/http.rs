//! What all routes need of HTTP.

use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

pub(crate) const JSON: &str = "application/json";

/// Returns a parameter of the query. A NUL is left out: PostgreSQL has no text with one.
pub(crate) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut all = url::form_urlencoded::parse(uri.query()?.as_bytes());
    all.find(|(found, _)| found == name).map(|(_, value)| value.replace('\0', ""))
}

/// Makes a response.
pub(crate) fn answer(code: StatusCode, content_type: &'static str, body: impl Into<axum::body::Body>) -> Response {
    (code, [(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], body.into()).into_response()
}

//! HTTP helpers shared by all routes.

use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

pub(crate) const JSON: &str = "application/json";

/// Returns a query parameter. NUL characters are removed, because PostgreSQL text cannot contain them.
pub(crate) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut all = url::form_urlencoded::parse(uri.query()?.as_bytes());
    all.find(|(found, _)| found == name).map(|(_, value)| value.replace('\0', ""))
}

/// Builds a response with a status code, a content type and a body.
pub(crate) fn http_response(
    code: StatusCode,
    content_type: &'static str,
    body: impl Into<axum::body::Body>,
) -> Response {
    (code, [(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], body.into()).into_response()
}

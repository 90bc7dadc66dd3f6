//! Parses the URL and the headers for the export of traces.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;

/// The default path at which a collector receives traces.
pub(super) const PATH: &str = "/v1/traces";

/// Returns the URL that traces are sent to; `None` for `off`, or if they cannot be sent there. A URL with a password is
/// refused: credentials belong in a header.
pub(super) fn endpoint(text: &str) -> Option<Uri> {
    let uri: Uri = text.parse().ok()?;
    if !matches!(uri.scheme_str()?, "http" | "https")
        || uri.host()?.is_empty()
        || uri.authority()?.as_str().contains('@')
    {
        return None;
    }
    if uri.path() == "/" && uri.query().is_none() {
        return format!("{}{PATH}", text.trim_end_matches('/')).parse().ok();
    }
    Some(uri)
}

/// Splits `name=value`.
pub(super) fn pair(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;
    Some((name.trim(), value.trim())).filter(|(name, _)| !name.is_empty())
}

/// Reads headers as `name=value`, separated by commas; values may be percent-encoded.
pub(super) fn headers(text: &str) -> Option<HeaderMap> {
    let header = |item: &str| {
        let (name, value) = pair(item)?;
        let value = percent_decode_str(value).decode_utf8().ok()?;
        let mut value = HeaderValue::from_str(&value).ok()?;
        // So that no form of printing shows it.
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.as_bytes()).ok()?, value))
    };
    text.split(',').filter(|item| !item.trim().is_empty()).map(header).collect()
}

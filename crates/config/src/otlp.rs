//! Parses the URL and the attributes for the export of traces.

use http::Uri;

/// The default path at which a collector receives traces.
pub(super) const PATH: &str = "/v1/traces";

/// Returns the URL that traces are sent to; `None` for `off`, or if they cannot be sent there. A URL with a password is
/// rejected, because credentials belong in a header.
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

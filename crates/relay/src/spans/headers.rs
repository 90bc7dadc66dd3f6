//! Parses the HTTP headers for the trace collector, from the configuration or from a file.

use std::path::Path;

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

/// Reads headers as `name=value`, separated by commas; values may be percent-encoded.
pub fn parse_headers(text: &str) -> Option<HeaderMap> {
    let header = |item: &str| {
        let (name, value) = item.split_once('=')?;
        let value = percent_decode_str(value.trim()).decode_utf8().ok()?;
        let mut value = HeaderValue::from_str(&value).ok()?;
        // The value may be a secret. This keeps it out of `Debug` output.
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.trim().as_bytes()).ok()?, value))
    };
    text.split(',').filter(|item| !item.trim().is_empty()).map(header).collect()
}

/// Reads the headers that a file has now, if it has any.
pub(super) fn read(path: &Path) -> Option<HeaderMap> {
    parse_headers(&waljet_tls::read_text(path).ok()?).filter(|headers| !headers.is_empty())
}

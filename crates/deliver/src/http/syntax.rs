//! Checks URLs and header names. An error says what was expected, and never repeats the text: it may be a secret.

use base64::prelude::{BASE64_STANDARD, Engine};
use http::{HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use url::Url;

use crate::options::NetworkAccess;

/// Returns a target's URL in its normal form, in which `0x7f.1` and `2130706433` are `127.0.0.1`.
pub fn check_url(text: &str, access: &NetworkAccess) -> Result<Uri, &'static str> {
    const EXPECTED: &str = "expected a URL such as https://example.com/hooks";
    let url = Url::parse(without_blanks(text)).map_err(|_| EXPECTED)?;
    match url.scheme() {
        "http" if !access.allow_http => return Err("expected https; allow_http = true allows http"),
        "http" | "https" => {}
        _ => return Err(EXPECTED),
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("expected a URL without user and password");
    }
    if !access.allow_low_ports && !matches!(url.port(), None | Some(80 | 443 | 1024..)) {
        return Err("expected port 443, 80, or one above 1023");
    }
    url.as_str().parse().map_err(|_| EXPECTED)
}

/// Trims the characters that people copy by accident: all kinds of spaces, soft hyphens, and invisible marks.
pub(crate) fn without_blanks(text: &str) -> &str {
    let is_invisible = |c| matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}');
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}' || is_invisible(c))
}

/// Returns the address of a proxy, and the value of `Proxy-Authorization`.
pub fn check_proxy(text: &str) -> Result<(Uri, Option<HeaderValue>), &'static str> {
    const EXPECTED: &str = "expected a URL such as http://proxy.internal:3128";
    let url = Url::parse(text).ok().filter(|url| url.scheme() == "http").ok_or(EXPECTED)?;
    let login: Vec<u8> =
        percent_decode_str(&format!("{}:{}", url.username(), url.password().unwrap_or_default())).collect();
    let header =
        HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(&login))).ok().filter(|_| login != b":");
    Ok((url.origin().ascii_serialization().parse().map_err(|_| EXPECTED)?, header))
}

/// Validates the name of a custom header.
///
/// # Errors
///
/// It is not a name, or the header would break the request or its signature.
pub fn check_header(name: &str) -> Result<HeaderName, &'static str> {
    const MANAGED_HEADERS: [&str; 9] = [
        "webhook-id",
        "webhook-timestamp",
        "webhook-signature",
        "connection",
        "content-encoding",
        "content-length",
        "expect",
        "transfer-encoding",
        "upgrade",
    ];
    let name: HeaderName = name.parse().map_err(|_| "expected a header name of letters, digits and hyphens")?;
    if MANAGED_HEADERS.contains(&name.as_str()) {
        Err("expected a header that waljet does not manage itself")
    } else {
        Ok(name)
    }
}

/// Describes a header for an error message. It shows only the leading characters that are valid in a name, since people
/// paste the secret value after the name by mistake.
#[must_use]
pub fn header_in_message(name: &str) -> String {
    const MAX_SHOWN_CHARS: usize = 64;
    let is_in_name = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
    let shown: String = name.trim_start().chars().take_while(is_in_name).take(MAX_SHOWN_CHARS).collect();
    if shown == name { format!("header {name:?}") } else { format!("the header that begins with {shown:?}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_work_as_people_paste_them() {
        let url = check_url(" HTTPS://B\u{fc}cher.example:443/a b?x=\u{e9}#top\n", &NetworkAccess::default()).unwrap();
        assert_eq!(url, "https://xn--bcher-kva.example/a%20b?x=%C3%A9");
        let url = check_url("\u{feff}\u{a0}https://a.example/hooks\u{200b}\u{a0}", &NetworkAccess::default()).unwrap();
        assert_eq!(url, "https://a.example/hooks");
    }

    #[test]
    fn what_cannot_be_checked_or_is_not_https_is_refused() {
        for url in [
            "http://a.example",
            "ftp://a.example",
            "https://u:p@a.example",
            "https://a.example:25",
            "https://[fe80::1%25eth0]",
            "https://[::1",
            "https://",
        ] {
            assert!(check_url(url, &NetworkAccess::default()).is_err(), "{url}");
        }
    }
}

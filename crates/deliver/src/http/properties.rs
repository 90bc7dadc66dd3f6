//! A property test of the invariants for every URL of a target or a proxy. The `urls` fuzz target also calls [`check`].

use url::Url;

use super::syntax::{check_proxy, check_url, without_blanks};
use crate::options::NetworkAccess;

/// A URL is checked with one parser and requested with another. Both must see the same server. Returns whether it is
/// accepted.
pub(super) fn check(text: &str) -> bool {
    if let Ok((proxy, _)) = check_proxy(text) {
        assert!(proxy.scheme_str() == Some("http") && !proxy.to_string().contains('@'), "{text:?}");
    }
    let Ok(uri) = check_url(text, &NetworkAccess::default()) else { return false };
    let url = Url::parse(without_blanks(text)).expect("it was accepted");
    assert_eq!((uri.scheme_str(), uri.host(), uri.port_u16()), (Some("https"), url.host_str(), url.port()), "{text:?}");
    assert!(uri.authority().is_some_and(|authority| !authority.as_str().contains('@')), "{text:?}");
    assert!(uri.port_u16().is_none_or(|port| port == 80 || port > 1023), "{text:?}");
    assert!(uri.to_string().bytes().all(|byte| byte.is_ascii_graphic()), "{text:?}");
    true
}

#[test]
fn an_accepted_url_names_the_server_that_was_checked() {
    let starts = ["https://", "https://a.example", " HTTPS:\\\\", "http://", ""];
    let parts: Vec<&str> = "a|.example|ü|[::1]|0x7f.1|:|25|8443|@|/|\\|?|#|%|%40|%2e| |\r\n|.".split('|').collect();
    let accepted = (0..10_000).filter(|seed| {
        let mut random = fastrand::Rng::with_seed(*seed);
        let rest: String = (0..seed % 7).map(|_| parts[random.usize(..parts.len())]).collect();
        check(&format!("{}{rest}", starts[random.usize(..starts.len())]))
    });
    assert!((500..9_500).contains(&accepted.count()), "both results must be common");
}

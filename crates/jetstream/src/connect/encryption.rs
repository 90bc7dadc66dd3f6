//! Prevents TLS downgrades: decides whether credentials may be sent to a server without TLS.
//!
//! A server advertises the other members of its cluster in its `INFO`, which usually arrives before the TLS handshake.
//! Anyone on the network could have forged these addresses, so they must never turn encryption off.

use async_nats::ServerAddr;
use waljet_tls::Weakness;

use crate::options::NatsOptions;

/// Returns whether any setting suggests that the connections are encrypted.
pub(super) fn is_expected(options: &NatsOptions, servers: &[ServerAddr]) -> bool {
    let tls = &options.tls;
    tls.required || tls.ca_file.is_some() || tls.cert_file.is_some() || servers.iter().any(ServerAddr::tls_required)
}

/// Returns an announced address with the scheme `tls`, in place of any other.
pub(super) fn with_tls(server: &str) -> String {
    format!("tls://{}", server.split_once("://").map_or(server, |(_, host)| host))
}

/// Logs a warning, once, about an unencrypted login when the settings suggest that TLS is expected.
pub(super) fn warn_of_plain_text(options: &NatsOptions, servers: &[ServerAddr]) {
    let weakness = Weakness {
        end: "nats",
        message: format!("a connection to {} is not encrypted, although TLS is configured", options.describe()),
        hint: "turn on TLS on all servers, and set nats.tls.required = true",
    };
    if is_expected(options, servers) && weakness.record() {
        tracing::warn!(hint = weakness.hint, "{}", weakness.message);
    }
}

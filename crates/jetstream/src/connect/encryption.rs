//! Prevents TLS downgrades: decides whether credentials may be sent to a server without TLS.
//!
//! A server advertises the other members of its cluster in its `INFO`, which usually arrives before the TLS handshake.
//! Anyone on the network could have forged these addresses, so they must never turn encryption off.

use async_nats::ServerAddr;

use crate::options::NatsOptions;

/// Returns whether all connections need TLS. That is so if any setting or address mentions it.
pub(crate) fn is_required(options: &NatsOptions, servers: &[ServerAddr]) -> bool {
    let tls = &options.tls;
    tls.required || tls.ca_file.is_some() || tls.cert_file.is_some() || servers.iter().any(ServerAddr::tls_required)
}

/// Returns an announced address with the scheme `tls`, in place of any other.
pub(super) fn with_tls(server: &str) -> String {
    format!("tls://{}", server.split_once("://").map_or(server, |(_, host)| host))
}

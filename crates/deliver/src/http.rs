//! A small HTTP/1.1 client for webhooks. URLs come from customers, so it trusts neither the URLs nor the responses.
//!
//! 1. `syntax` checks a URL.
//! 2. `pool` may have a connection to the URL's origin. Otherwise `dns` resolves the host, and `connector` connects to
//!    an address that `address` allows.
//! 3. `client` writes the request while `response_reader` reads the response, within one deadline. `wire` has the
//!    formats.
//! 4. `response` classifies the result.
//!
//! `tls_budget` and `sessions` limit the memory that servers can make TLS use.
//!
//! Redirects are not followed, nothing is decompressed, and proxy environment variables are ignored.

mod address;
mod client;
mod connection;
mod connector;
mod dns;
mod files;
mod pool;
#[cfg(test)]
mod properties;
mod response;
mod response_reader;
mod sessions;
mod syntax;
#[cfg(test)]
mod tests;
mod tls_budget;
mod wire;

pub(crate) use client::{Client, TlsCache, replaced};
pub(crate) use dns::Resolver;
pub(crate) use files::max_requests;
pub(crate) use response::HttpResponse;
pub(crate) use syntax::without_blanks;
pub use syntax::{check_header, check_proxy, check_url, header_in_message};
pub(crate) use wire::{Header, HttpRequest};

//! The HTTP client. URLs come from customers, so it trusts neither them nor the answers.
//!
//! 1. `syntax` checks a URL.
//! 2. `pool` may have a connection to its origin. Otherwise `names` resolves the host, and `connector` connects to an
//!    address that `address` allows.
//! 3. `client` writes the request while `reading` reads the answer, within one deadline. `wire` has their formats.
//! 4. `answer` says what the result means.
//!
//! `room` and `sessions` limit the memory that servers can make TLS use.
//!
//! Redirects are not followed, nothing is decompressed, and the variables of the environment for proxies are ignored.

mod address;
mod answer;
mod client;
mod connection;
mod connector;
mod files;
mod names;
mod pool;
#[cfg(test)]
mod properties;
mod reading;
mod room;
mod sessions;
mod syntax;
#[cfg(test)]
mod tests;
mod wire;

pub(crate) use answer::Answer;
pub(crate) use client::{Client, TlsSettings, replaced};
pub(crate) use files::most_requests;
pub(crate) use names::Resolver;
pub(crate) use syntax::without_blanks;
pub use syntax::{check_header, check_proxy, check_url, header_in_message};
pub(crate) use wire::{Header, Request};

//! The HTTP client. URLs come from customers, so it trusts neither them nor the answers.
//!
//! `syntax` checks a URL, `connector` resolves its host and connects to the addresses that `address` allows, `client` sends the request
//! within one deadline, and `answer` says what the result means. Redirects are not followed, nothing is decompressed, and the variables of the
//! environment for proxies are ignored.

mod address;
mod answer;
mod client;
mod connector;
#[cfg(test)]
mod properties;
mod syntax;
#[cfg(test)]
mod tests;

pub(crate) use answer::Answer;
pub(crate) use client::{Client, TlsSettings};
pub(crate) use connector::Resolver;
pub use syntax::{check_header, check_proxy, check_url};

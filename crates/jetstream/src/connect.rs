//! The two connections to NATS: an async-nats client for JetStream API requests, and a raw connection for publishing.

#[cfg(test)]
mod access_tests;
pub(crate) mod api;
pub(crate) mod api_error;
pub(crate) mod client;
pub(crate) mod credentials;
pub(crate) mod encryption;
pub(crate) mod raw_connection;
pub(crate) mod stored;
pub(crate) mod version;

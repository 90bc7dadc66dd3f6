//! The connections to the broker: one for requests, one for events.

#[cfg(test)]
mod access_tests;
pub(crate) mod api;
pub(crate) mod api_error;
pub(crate) mod client;
pub(crate) mod credentials;
mod encryption;
pub(crate) mod foreign_id;
pub(crate) mod link;
pub(crate) mod stored;
pub(crate) mod version;

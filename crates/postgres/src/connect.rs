//! Opens SQL and replication connections: host selection, TLS, authentication and session settings.
//!
//! `conninfo` and `options` parse the connection string, and `dial` opens the socket. On top of a socket, there are two
//! kinds of sessions: `control_connection` runs ordinary SQL through tokio-postgres, and `wire` speaks the replication
//! protocol, which that driver lacks. `lazy_connection`, `common`, `shared_connection` and `steps` reuse SQL sessions,
//! to keep the number of connections low. `fence`, `pinned` and `primary` notice that the server was replaced.

#[cfg(test)]
mod access_tests;
mod as_owner;
mod channel_binding;
mod client_stream;
pub(crate) mod commands;
mod common;
pub(crate) mod conninfo;
pub(crate) mod control_connection;
pub(crate) mod dial;
mod environment;
pub(crate) mod fence;
pub(crate) mod frames;
pub(crate) mod identify;
pub(crate) mod keepalives;
pub(crate) mod lazy_connection;
pub(crate) mod login;
pub(crate) mod options;
pub(crate) mod outdated;
pub(crate) mod pinned;
mod pooled;
pub(crate) mod primary;
pub(crate) mod queries;
pub(crate) mod repeated;
#[cfg(test)]
mod repeated_tests;
pub(crate) mod row;
pub(crate) mod server_error;
mod session_cache;
pub(crate) mod settings;
pub(crate) mod shared_connection;
mod silent_hosts;
pub(crate) mod steps;
#[cfg(test)]
mod steps_tests;
mod tls;
pub(crate) mod url_list;
pub(crate) mod wal_functions;
pub(crate) mod wire;

//! What people do to NATS: its logins, limits, streams and clusters.

mod accounts;
mod cluster;
mod connection;
mod deduplication;
mod expiry;
mod forwarding;
mod impostors;
mod leaf;
mod limits;
mod logins;
mod lost_messages;
mod messages;
mod permissions;
mod publishing;
mod refused_events;
mod stream_changes;
mod stream_settings;
mod subjects;

pub(crate) use leaf::behind_leaf;

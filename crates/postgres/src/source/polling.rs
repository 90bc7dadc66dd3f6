//! The database of a polling relay: the statements for the rules in [`waljet_pipeline::poll`].
//!
//! Each request is one transaction and leaves nothing in the session, so all of it works through a pooler in
//! transaction mode.

mod coverage;
mod database;
mod detached;
mod lease;
mod replaced;
mod rounds;
mod rows;
mod tree;

pub use database::PolledDatabase;
pub(crate) use detached::release_partition;
pub(crate) use lease::{check_not_polled, is_owned};

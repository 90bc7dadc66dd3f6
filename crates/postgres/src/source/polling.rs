//! The database side of a polling relay: the SQL statements behind the algorithm in [`waljet_pipeline::poll`].
//!
//! Polling works in rounds. A round is the set of rows whose transactions ended between two snapshots.
//!
//! Each request is one transaction and leaves nothing in the session, so all of it works through a pooler in
//! transaction mode.

mod by_commit;
mod counts;
mod coverage;
mod database;
mod detached;
mod following;
mod lease;
mod replaced;
mod rounds;
mod rows;
mod tree;

pub use database::PolledDatabase;
pub(crate) use detached::release_partition;
pub(crate) use lease::{check_not_polled, is_owned};

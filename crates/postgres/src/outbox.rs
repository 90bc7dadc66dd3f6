//! Reads and deletes rows of the outbox tables with SQL.

pub(crate) mod candidates;
pub(crate) mod clean_up_lock;
#[cfg(test)]
mod clean_up_lock_tests;
pub(crate) mod layout;
pub(crate) mod limits;
pub(crate) mod lookup;
pub(crate) mod readers;
pub(crate) mod retention;
pub(crate) mod row;
pub(crate) mod sample;
pub(crate) mod scan;
pub(crate) mod search;
pub mod time_zone;
pub(crate) mod writer;

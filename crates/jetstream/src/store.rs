//! The data that the relay stores in buckets of the server: its checkpoint and the dead letters.

mod bucket;
pub(crate) mod checkpoint;
pub(crate) mod dead_letter;

//! The sources of changes: a slot, a second reading of a part of its WAL, or the tables, once or again and again.

pub(crate) mod catch_up_lock;
pub(crate) mod polling;
pub(crate) mod repair_lock;
pub(crate) mod replay;
pub(crate) mod replay_lock;
pub(crate) mod replication;
pub(crate) mod table;
pub(crate) mod unread;

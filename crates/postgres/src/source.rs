//! The sources of changes: a replication slot, a replay of part of its WAL, a one-time read of the outbox tables, and
//! polling. Also the advisory locks that coordinate these sources across processes.

pub(crate) mod catch_up_lock;
pub(crate) mod finder;
pub mod first_rows;
pub(crate) mod polling;
pub(crate) mod repair_lock;
pub(crate) mod replay;
pub(crate) mod replay_lock;
pub(crate) mod replication;
pub(crate) mod table;
pub(crate) mod unread;

//! Creates and checks the relay's stream in NATS, for `waljet init`, `waljet check` and `waljet repair`.

pub(crate) mod check;
pub(crate) mod copiers;
pub(crate) mod edits;
mod permission;
pub(crate) mod provision;
pub(crate) mod readers;
pub(crate) mod refill;
pub(crate) mod removal;
